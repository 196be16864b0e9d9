//! The node's interface to images: ensure that one is here, make a new one from this host, a registry or an archive, and
//! send images to peers.
//!
//! Callers that make a new image must name it in the ledger within [`Images::collect`]'s grace period. Images from
//! registries and archives are of format 2, which nodes before version 0.3 cannot run: callers request these only at
//! feature level 3 and above.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use fabric::human::{self, with_causes};
use fabric::ids::{Digest, NodeId};
use fabric::model::Name;
use fabric::rpc::{Kind, Refusal};
use fabric::shares::Shares;
use fabric::transport::{Class, Stream, Transport};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::config::ImageConfig;
use super::fetch::{Dial, FetchError, Fetcher, Pipe};
use super::flights::Flights;
use super::image::{Image, OriginV1};
use super::limits::TAKEN_AT_ONCE;
use super::unneeded::Unneeded;
use super::{Given, Pack, PackError, Packed, Server, Store, StoreError, from_host};
use crate::oci::archive::import;
use crate::oci::export::export;
use crate::oci::layer::LayerReadError;
use crate::registry::{Patience, RegistryError, TakeError, newest, pull};
use crate::stream::blocking;

pub use super::Progress;
pub use crate::oci::archive::Import;
pub use crate::registry::{Credentials, Platform, Pull, Reach, Reference, Tell};

/// Time-out for opening a stream to a peer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// An image is removed after it was unneeded for this long: longer than creating a machine from it takes.
const GRACE: Duration = Duration::from_secs(30);
/// Images that one call of [`Images::collect`] removes.
const REMOVED_MAX: usize = 8;
/// A pull or import that takes longer is aborted, since others wait for its place.
const TAKE_MAX: Duration = Duration::from_secs(6 * 3600);

/// An image that is unpacked on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    /// Its unpacked directory, which is never written to.
    pub rootfs: PathBuf,
    /// Program and arguments for machines that set none.
    pub command: Vec<String>,
    /// Its environment.
    pub env: Vec<(String, String)>,
    /// Its working directory; empty means `/`.
    pub workdir: String,
    /// All of its settings, including the three above.
    pub config: ImageConfig,
}

/// A description of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageDetails {
    /// Its digest.
    pub digest: Digest,
    /// Bytes of all its files.
    pub size_bytes: u64,
    /// Its files, directories and links.
    pub entries: usize,
    /// Its settings for its program.
    pub config: ImageConfig,
    /// Its origin; none for an image that was packed from a host.
    pub origin: Option<OriginV1>,
}

impl ImageDetails {
    fn of(digest: Digest, image: &Image, config: ImageConfig) -> Self {
        let (size_bytes, entries, origin) = (image.size_bytes(), image.entries(), image.origin().cloned());
        ImageDetails { digest, size_bytes, entries, config, origin }
    }
}

/// A stream from which an archive is read.
pub type Incoming = Box<dyn AsyncRead + Send + Unpin>;
/// A stream to which an archive is written.
pub type Outgoing = Box<dyn AsyncWrite + Send + Unpin>;

/// The images of one node.
#[async_trait]
pub trait Images: Send + Sync + Debug {
    /// Ensures that the image is here and verified; fetches it from one of `holders` if need be. It stays for the grace
    /// period of [`Images::collect`], and after that while `needed` there contains it.
    ///
    /// # Errors
    /// When no node can send it, or the disk refuses.
    async fn ensure(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Ready, Refusal> {
        self.fetch(digest, holders).await
    }
    /// Fetches an image anew that is here but damaged. Its unpacked files are intact, and stay in use meanwhile.
    ///
    /// # Errors
    /// As those of [`Images::ensure`].
    async fn fetch(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Ready, Refusal>;
    /// Packs programs and files of this host. With `rehearse`, reports the result without writing anything.
    ///
    /// # Errors
    /// When a path is missing, unreadable, too large, or leads to a node's data.
    async fn pack(&self, paths: Vec<String>, rehearse: bool) -> Result<Packed, Refusal>;
    /// Packs files that a client has sent; `with_program` adds this program and all that apps need of a host.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn pack_given(&self, _given: Vec<Given>, _with_program: bool) -> Result<Packed, Refusal> {
        Err(self.unable())
    }
    /// Packs this program with further programs and files of this host.
    ///
    /// # Errors
    /// When one of them cannot be read, or the disk refuses.
    async fn pack_program(&self, _with: Vec<PathBuf>) -> Result<Packed, Refusal> {
        Err(self.unable())
    }

    /// Pulls an image from its registry for a tenant; parts that are here are not fetched again.
    ///
    /// # Errors
    /// When the registry does not send it, it is no valid image, or the disk refuses.
    async fn pull(&self, _: &Name, _: Pull, _: Tell) -> Result<ImageDetails, Refusal> {
        Err(self.unable())
    }
    /// The digest to which a name refers in its registry now. If it differs from the [`OriginV1::named`] of an image pulled
    /// by that name, there is a newer one. Fetches nothing.
    ///
    /// # Errors
    /// When the registry does not answer.
    async fn newest(&self, _: Pull) -> Result<String, Refusal> {
        Err(self.unable())
    }
    /// Imports an image from a tenant's archive: an OCI layout or the output of `docker save`, compressed or not.
    ///
    /// # Errors
    /// When the archive is damaged or has no such image, or the disk refuses.
    async fn import(&self, _: &Name, _: Incoming, _: Import, _: Tell) -> Result<ImageDetails, Refusal> {
        Err(self.unable())
    }
    /// Writes an image as an archive that Docker and others can load, under the given name or its original one.
    ///
    /// # Errors
    /// When the image is not here or damaged, or the stream breaks.
    async fn export(&self, _: Digest, _: Option<Reference>, _: Outgoing) -> Result<(), Refusal> {
        Err(self.unable())
    }
    /// Describes an image that is here.
    ///
    /// # Errors
    /// When it is not here or damaged.
    async fn inspect(&self, _: Digest) -> Result<ImageDetails, Refusal> {
        Err(self.unable())
    }
    /// Describes an image that may exist only on `holders`. Stores nothing.
    ///
    /// # Errors
    /// When no node answers.
    async fn describe(&self, digest: Digest, _: Vec<NodeId>) -> Result<ImageDetails, Refusal> {
        self.inspect(digest).await
    }
    /// The refusal of everything that this node cannot do with images.
    fn unable(&self) -> Refusal {
        Refusal::internal("this node takes no images from elsewhere")
    }
    /// Digests of the images that are complete here.
    fn held(&self) -> Vec<Digest>;
    /// Removes images that were not in `needed` for a while; `now` is the current time. Removes only a few per call.
    /// Returns a damaged image, if there is one: until it was fetched anew, nothing is removed.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn collect(&self, needed: BTreeSet<Digest>, now: Duration) -> Result<Option<Digest>, Refusal>;
    /// The parts of an image that is here: its framed record, and the digests of all chunks that it needs.
    ///
    /// # Errors
    /// When it is not here, or damaged.
    async fn parts(&self, _: Digest) -> Result<(Vec<u8>, Vec<Digest>), Refusal> {
        Err(self.unable())
    }
    /// A chunk of an image that is here.
    ///
    /// # Errors
    /// As those of [`Images::parts`].
    async fn chunk(&self, _: Digest) -> Result<Vec<u8>, Refusal> {
        Err(self.unable())
    }
    /// Serves a peer's stream.
    async fn serve(&self, stream: Stream, withheld: BTreeSet<Digest>);
}

/// The real store, in a directory.
#[derive(Debug)]
pub struct ImageStore {
    store: Store,
    fetcher: Fetcher,
    server: Server,
    known: Arc<Mutex<Remembered>>,
    /// Running pulls, by reference.
    pulls: Flights<String>,
    /// Places for pulls and imports, by tenant.
    taking: Arc<Shares<Name>>,
}

/// State of images that the daemon keeps in memory.
#[derive(Debug, Default)]
struct Remembered {
    /// Images that were found complete and unpacked once: starting a machine checks no further.
    ready: BTreeMap<Digest, Ready>,
    unneeded: Unneeded,
    /// Remains of interrupted fetches and removals, including those of former daemons, have been collected.
    collected: bool,
}

impl Remembered {
    /// Records that an image is needed; returns it if it is known to be ready.
    fn want(&mut self, digest: &Digest) -> Option<Ready> {
        self.unneeded.wanted(digest);
        self.ready.get(digest).cloned()
    }
}

#[derive(Debug)]
struct Peers {
    transport: Transport,
    kind: Kind,
}

#[async_trait]
impl Dial for Peers {
    async fn open(&self, peer: NodeId) -> std::io::Result<Pipe> {
        let opened = self.transport.open(peer, Class::Bulk, self.kind, Vec::new(), OPEN_TIMEOUT).await;
        let stream = opened.map_err(std::io::Error::other)?;
        Ok(Pipe { reader: Box::new(stream.reader), writer: Box::new(stream.writer) })
    }
}

impl ImageStore {
    /// Opens the store in `root`, fetching by streams of `kind`.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn open(root: &Path, transport: &Transport, kind: Kind) -> Result<Self, StoreError> {
        let store = Store::open(root)?;
        let dial = Arc::new(Peers { transport: transport.clone(), kind });
        let (fetcher, server) = (Fetcher::new(store.clone(), dial), Server::new(store.clone()));
        let (pulls, taking) = (Flights::default(), Shares::new(TAKEN_AT_ONCE, TAKEN_AT_ONCE));
        Ok(ImageStore { store, fetcher, server, known: Arc::default(), pulls, taking })
    }

    fn known(&self) -> MutexGuard<'_, Remembered> {
        lock(&self.known)
    }

    /// Called after an image was not completed: its chunks are here, and the next collection removes them.
    fn left_over(&self) {
        self.known().collected = false;
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let store = self.store.clone();
        let done = blocking(move || work(&store)).await;
        done.map_err(|error| Refusal::internal(error.to_string()))?.map_err(|error| failure(&error))
    }

    async fn unpacked(&self, digest: Digest, image: Image) -> Result<Ready, Refusal> {
        let (rootfs, config) = self.on_disk(move |store| Ok((store.rootfs(&digest)?, store.config(&image)?))).await?;
        let (env, workdir) = (config.env.clone(), config.workdir.clone());
        let ready = Ready { rootfs, command: config.command(), env, workdir, config };
        self.known().ready.insert(digest, ready.clone());
        Ok(ready)
    }

    async fn details(&self, digest: Digest, image: Image) -> Result<ImageDetails, Refusal> {
        let known = image.clone();
        let config = self.on_disk(move |store| store.config(&known)).await?;
        Ok(ImageDetails::of(digest, &image, config))
    }

    /// Waits for a place of the tenant, makes an image, and describes it.
    async fn take(
        &self,
        whose: &Name,
        work: impl Future<Output = Result<(Digest, Image), TakeError>>,
    ) -> Result<ImageDetails, Refusal> {
        let _place = self.taking.wait(whose).await;
        let mut unfinished = Unfinished(Some(self));
        let taken = tokio::time::timeout(TAKE_MAX, work).await;
        let taken = taken.map_err(|_| Refusal::timeout("taking the image", TAKE_MAX))?;
        let (digest, image) = taken.map_err(|error| not_taken(&error))?;
        unfinished.0 = None;
        self.still_here(&digest)?;
        self.details(digest, image).await
    }

    async fn packed(&self, pack: Pack) -> Result<Packed, Refusal> {
        let (store, rehearse) = (self.store.clone(), pack.rehearse);
        // The store lies within the node's data directory.
        let pack = Pack { keep_out: store.root().parent().map(Path::to_owned).into_iter().collect(), ..pack };
        let packed = blocking(move || from_host(&store, &pack)).await;
        let packed = packed.map_err(|error| Refusal::internal(error.to_string()))?;
        let packed = packed.inspect_err(|_| self.left_over()).map_err(not_packed)?;
        if !rehearse {
            self.still_here(&packed.digest)?;
        }
        Ok(packed)
    }

    /// Keeps a new image long enough for the caller to name it.
    fn still_here(&self, digest: &Digest) -> Result<(), Refusal> {
        self.known().want(digest);
        match self.store.has(digest) {
            true => Ok(()),
            // An equal image existed before, and was removed just now.
            false => Err(Refusal::internal("the image was removed while it was made").hint("run the command again")),
        }
    }
}

/// This program with what apps need: certificate authorities, and the libraries of other JavaScript engines.
fn own_program() -> Result<Pack, Refusal> {
    const AUTHORITIES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
    const LIBRARIES: [&str; 4] = ["libdl.so.2", "libm.so.6", "libpthread.so.0", "librt.so.1"];
    let program = std::env::current_exe().map_err(|error| Refusal::internal(format!("this program: {error}")))?;
    // The kernel marks a program whose file an upgrade has replaced.
    let program = PathBuf::from(program.to_string_lossy().trim_end_matches(" (deleted)"));
    let authorities = AUTHORITIES.map(PathBuf::from).into_iter().filter(|path| path.exists());
    let paths = std::iter::once(program).chain(authorities).collect();
    Ok(Pack { paths, libraries: LIBRARIES.map(str::to_owned).into(), ..Pack::default() })
}

/// An image that is being made. The caller may give up at any time, which drops this.
struct Unfinished<'a>(Option<&'a ImageStore>);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        self.0.into_iter().for_each(ImageStore::left_over);
    }
}

fn lock(known: &Mutex<Remembered>) -> MutexGuard<'_, Remembered> {
    // Entries are changed whole, so the data is valid even after a panic under the lock.
    known.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Forgets images that were unneeded for the grace period, then removes files that no image refers to.
fn collect(
    store: &Store,
    known: &Mutex<Remembered>,
    needed: &BTreeSet<Digest>,
    now: Duration,
) -> Result<Option<Digest>, StoreError> {
    let held = store.held()?;
    let (over, collected) = {
        let mut known = lock(known);
        (known.unneeded.look(now, GRACE, &held, needed), std::mem::replace(&mut known.collected, true))
    };
    if over.is_empty() && collected {
        return Ok(None);
    }
    for digest in over.into_iter().take(REMOVED_MAX) {
        // One step under the lock: a caller that needs the image comes either before, and it stays, or after, and fetches
        // it anew.
        let mut known = lock(known);
        if known.unneeded.is_unwanted(&digest) {
            known.ready.remove(&digest);
            store.forget(&digest)?;
            tracing::info!(image = %digest, "removed: nothing needs it");
        }
    }
    match store.collect() {
        Ok(0) => Ok(None),
        Ok(bytes) => {
            tracing::info!(bytes, "removed what no image names");
            Ok(None)
        }
        Err(StoreError::Damaged(digest)) => {
            lock(known).collected = false;
            // A damaged image that is not needed is removed when its grace period ends.
            Ok(needed.contains(&digest).then_some(digest))
        }
        Err(error) => Err(error),
    }
}

/// Refusal code when the node's disk has no room for an image.
pub const NO_ROOM: &str = "disk-full";

fn failure(error: &(dyn std::error::Error + 'static)) -> Refusal {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    if let Some(StoreError::NoRoom { needed, spare }) = causes.find_map(|error| error.downcast_ref()) {
        let (needed, spare) = (human::bytes(*needed), human::bytes(*spare));
        return Refusal::new(NO_ROOM, format!("no room for the image: {needed} are needed, and {spare} can be used"))
            .hint("delete images, volumes or machines there");
    }
    Refusal::new("image", with_causes(error))
        .hint("smartnode image from-host NAME PATH... packs programs that are on this host")
}

/// The request's field with the paths to pack.
const FIELD: &str = "from_host";

fn not_packed(error: PackError) -> Refusal {
    let told = |code, path: &str, hint: &str| -> Refusal {
        Refusal::new(code, with_causes(&error)).field(FIELD, path).hint(hint)
    };
    match &error {
        PackError::Missing { path } => told("not-found", path, "name absolute paths of this node's host"),
        PackError::Path { path, .. } => told("invalid", path, "name absolute paths of programs, files and directories"),
        PackError::Keys { path, .. } => told(
            "denied",
            path,
            "an image is given to every node and machine: name directories that hold no node's data",
        ),
        PackError::Manifest(_) => told("invalid", "", "name less, or smaller directories"),
        PackError::Io { .. } | PackError::Library { .. } | PackError::Store(_) => failure(&error),
    }
}

fn not_taken(error: &TakeError) -> Refusal {
    let told = |code: &str, hint: &str| Refusal::new(code, with_causes(error)).hint(hint);
    match error {
        TakeError::Registry(error) => match error {
            RegistryError::Login { registry, .. } => told("denied", &format!("smartnode image login {registry}")),
            RegistryError::NotFound { .. } => told("not-found", "is the name right? [REGISTRY/]NAME[:TAG]"),
            RegistryError::Address(_) => told("invalid", "expected [REGISTRY/]NAME[:TAG], for example nginx:1.27"),
            RegistryError::Tls(_) => told("internal", "install the package ca-certificates on this node's host"),
            RegistryError::Status { status: 429, registry, .. } => {
                told("busy", &format!("registries give more to those they know: smartnode image login {registry}"))
            }
            // This is the error of rustls for an answer in plain HTTP; the HTTP client has no error kind for it.
            RegistryError::Http(_) if with_causes(error).contains("InvalidContentType") => {
                told("unreachable", "it answers without TLS: begin the name of the image with http://")
            }
            _ => told("unreachable", "can this node's host reach the registry? Plain HTTP is used only with http://"),
        },
        TakeError::Platform { .. } => told("invalid", "name one of them: --platform linux/arm64"),
        TakeError::Disk(_) => told(
            "invalid",
            "disks are qcow2, raw, VMDK, VHDX, VHD, VDI, OVA or ISO; qemu-img convert makes one file of several",
        ),
        TakeError::Unsupported { hint, .. } => told("invalid", hint),
        TakeError::DiskImage(_) => told("invalid", "download or copy the file again, and compare its checksum"),
        TakeError::Choice(_) => told("invalid", "name the image as the archive does"),
        TakeError::Store(_) | TakeError::Layer(LayerReadError::Store(_)) => {
            told("image", "has the node's disk room? smartnode node list")
        }
        TakeError::Layer(_)
        | TakeError::Flatten(_)
        | TakeError::Forged { .. }
        | TakeError::Document(_)
        | TakeError::Io(_) => told("invalid", "make or copy the image anew: it is damaged, or made for something else"),
    }
}

#[async_trait]
impl Images for ImageStore {
    async fn ensure(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Ready, Refusal> {
        let known = self.known().want(&digest);
        match known {
            Some(ready) => Ok(ready),
            None => self.fetch(digest, holders).await,
        }
    }

    async fn fetch(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Ready, Refusal> {
        let image = self.fetcher.fetch(digest, &holders, &|_| {}).await;
        // Chunks from a peer that then failed are kept for the next try. But when the store failed, perhaps for lack of
        // space, they should be removed.
        let image = image.inspect_err(|error| match error {
            FetchError::Store { .. } => self.left_over(),
            FetchError::Nowhere(_) | FetchError::Failed { .. } => {}
        });
        let image =
            image.map_err(|error| failure(&error).hint("is a node that has the image up? smartnode node list"))?;
        self.unpacked(digest, image).await
    }

    async fn pack(&self, paths: Vec<String>, rehearse: bool) -> Result<Packed, Refusal> {
        self.packed(Pack { paths: paths.into_iter().map(PathBuf::from).collect(), rehearse, ..Pack::default() }).await
    }

    async fn pack_given(&self, given: Vec<Given>, with_program: bool) -> Result<Packed, Refusal> {
        let own = if with_program { own_program()? } else { Pack::default() };
        self.packed(Pack { given, ..own }).await
    }

    async fn pack_program(&self, with: Vec<PathBuf>) -> Result<Packed, Refusal> {
        let mut own = own_program()?;
        own.paths.extend(with);
        self.packed(own).await
    }

    async fn pull(&self, whose: &Name, ask: Pull, tell: Tell) -> Result<ImageDetails, Refusal> {
        let flight = self.pulls.of(ask.reference.to_string());
        self.take(whose, async {
            let _alone = flight.lock().await;
            pull(&self.store, &ask, Patience::default(), tell).await
        })
        .await
    }

    async fn newest(&self, ask: Pull) -> Result<String, Refusal> {
        newest(&ask).await.map_err(|error| not_taken(&error))
    }

    async fn import(&self, whose: &Name, from: Incoming, ask: Import, tell: Tell) -> Result<ImageDetails, Refusal> {
        let taken = self.take(whose, import(&self.store, from, ask, tell)).await;
        // The archive may have contained other images, and files that later layers replace.
        self.left_over();
        taken
    }

    async fn export(&self, digest: Digest, name: Option<Reference>, mut to: Outgoing) -> Result<(), Refusal> {
        export(&self.store, digest, name, &mut to).await.map_err(|error| failure(&error))?;
        // Without a proper end, the reader would take the stream for cut.
        to.shutdown().await.map_err(|error| failure(&error))
    }

    async fn inspect(&self, digest: Digest) -> Result<ImageDetails, Refusal> {
        let image = self.on_disk(move |store| store.image(&digest)).await?;
        self.details(digest, image).await
    }

    async fn describe(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ImageDetails, Refusal> {
        if self.store.has(&digest) {
            return self.inspect(digest).await;
        }
        let told = self.fetcher.describe(digest, &holders).await;
        let (image, config) =
            told.map_err(|error| failure(&error).hint("is a node that has the image up? smartnode node list"))?;
        Ok(ImageDetails::of(digest, &image, config))
    }

    fn held(&self) -> Vec<Digest> {
        self.store.held().map(|held| held.into_iter().collect()).unwrap_or_default()
    }

    async fn collect(&self, needed: BTreeSet<Digest>, now: Duration) -> Result<Option<Digest>, Refusal> {
        let (store, known) = (self.store.clone(), self.known.clone());
        let collected = blocking(move || collect(&store, &known, &needed, now)).await;
        collected.map_err(|error| Refusal::internal(error.to_string()))?.map_err(|error| failure(&error))
    }

    async fn parts(&self, digest: Digest) -> Result<(Vec<u8>, Vec<Digest>), Refusal> {
        self.on_disk(move |store| {
            let chunks = store.pieces(&store.image(&digest)?)?.into_keys().collect();
            Ok((store.record(&digest)?, chunks))
        })
        .await
    }

    async fn chunk(&self, digest: Digest) -> Result<Vec<u8>, Refusal> {
        self.on_disk(move |store| store.chunk(&digest)).await
    }

    async fn serve(&self, mut stream: Stream, withheld: BTreeSet<Digest>) {
        if let Err(error) = self.server.serve(&mut stream.reader, &mut stream.writer, &withheld).await {
            tracing::debug!(%error, "an image was not given");
        }
        let _ = stream.writer.finish().await;
    }
}

/// The image store of a node whose store cannot be opened: it reports the reason.
#[derive(Debug)]
pub struct NoImages(String);

impl NoImages {
    /// `reason` is the error of the store.
    pub fn new(reason: String) -> Self {
        NoImages(reason)
    }
}

#[async_trait]
impl Images for NoImages {
    async fn fetch(&self, _: Digest, _: Vec<NodeId>) -> Result<Ready, Refusal> {
        Err(self.unable())
    }
    async fn pack(&self, _: Vec<String>, _: bool) -> Result<Packed, Refusal> {
        Err(self.unable())
    }
    fn unable(&self) -> Refusal {
        Refusal::internal(format!("the image store of this node cannot be used: {}", self.0))
    }
    fn held(&self) -> Vec<Digest> {
        Vec::new()
    }
    async fn collect(&self, _: BTreeSet<Digest>, _: Duration) -> Result<Option<Digest>, Refusal> {
        Ok(None)
    }
    async fn serve(&self, mut stream: Stream, _: BTreeSet<Digest>) {
        let _ = stream.writer.finish().await;
    }
}
