//! The node's image service: makes images available locally, creates them from this host, a registry or an archive, and
//! sends them to peers.
//!
//! A caller that creates an image must register it in the ledger within [`Images::collect_garbage`]'s grace period.
//! Images from registries and archives use format 2.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;
use fabric::{ConnectionClass, Digest, NodeId, Refusal, RpcKind, Shares, Stream, Transport};
use parking_lot::{Mutex, MutexGuard};
use smartnode_data_io::stream::{Pipe, blocking};
use smartnode_http_client::Timeouts;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::config::ImageConfig;
use super::exchange;
use super::fetch::{Dial, FetchError, Fetcher};
use super::image::{Image, OriginV1};
use super::keyed_locks::KeyedLocks;
use super::limits::IMPORTS_MAX;
use super::manifest::{ImageEntryV1, ImageKindV1};
use super::unneeded::UnneededImages;
use super::{ImageManifest, PackOptions, PackedImage, Server, Store, StoreError, UploadedFile, from_host};
use crate::oci::archive::import;
use crate::oci::export::export;
use crate::oci::folder::import_folder;
use crate::oci::speculation::Speculator;
use crate::registry::{ImportError, pull, resolve_digest};

mod blobs;
mod errors;
mod pushed;

pub use self::blobs::{Blob, BlobWriter};
pub use self::errors::PLATFORM_FIELD;
use self::errors::{exchange_error, image_error, import_error, pack_error, unavailable};
pub use self::pushed::Bundle;
pub use super::Progress;
pub use crate::oci::archive::{ImportOptions, LayerCache};
pub use crate::registry::{Credentials, Platform, ProgressFn, PullRequest, Reference, RegistryPolicy};

/// Time-out for opening a stream to a peer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unneeded image is kept. Longer than it takes to create a machine from the image.
const GC_GRACE_PERIOD: Duration = Duration::from_secs(30);
const REMOVALS_PER_GC_MAX: usize = 64;
/// How long an image that no machine uses stays unpacked.
const UNPACKED_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Timeout for a pull or import. It bounds how long one operation can hold a slot that others are waiting for.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// An image that is unpacked on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyImage {
    /// The unpacked directory. Never written to.
    pub rootfs: PathBuf,
    /// Default command line, for machines that set none.
    pub command: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Empty means `/`.
    pub workdir: String,
    /// The full configuration, including the three fields above.
    pub config: ImageConfig,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageDetails {
    pub digest: Digest,
    /// Total file size.
    pub size_bytes: u64,
    /// Number of files, directories and links.
    pub entries: usize,
    pub config: ImageConfig,
    /// `None` for an image packed from a host.
    pub origin: Option<OriginV1>,
}

impl ImageDetails {
    fn new(digest: Digest, image: &Image, config: ImageConfig) -> Self {
        let (size_bytes, entries, origin) = (image.size_bytes(), image.entry_count(), image.origin().cloned());
        ImageDetails { digest, size_bytes, entries, config, origin }
    }
}

pub type SizeCheck<'a> = &'a (dyn Fn(u64) -> Result<(), Refusal> + Sync);
pub type ArchiveReader = Box<dyn AsyncRead + Send + Unpin>;
pub type ArchiveWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// The images of one node.
#[async_trait]
pub trait Images: Send + Sync + Debug {
    /// Ensures that the image is stored locally, verified and unpacked, fetching it from one of `holders` if necessary.
    /// The image is safe from [`Images::collect_garbage`] for the grace period, and after that only while it is in the
    /// `needed` set.
    async fn ensure(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ReadyImage, Refusal> {
        self.fetch(digest, holders).await
    }
    /// Like [`Images::ensure`], but checks the store even if the image is cached as ready, and fetches any missing or
    /// damaged data. Files that are already unpacked stay in use meanwhile.
    async fn fetch(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ReadyImage, Refusal>;
    /// Stores an image locally without unpacking it.
    async fn download(&self, digest: Digest, holders: Vec<NodeId>) -> Result<(), Refusal> {
        self.ensure(digest, holders).await.map(drop)
    }
    /// Removes the unpacked files of images that have not been `active` for some minutes.
    async fn trim_unpacked(&self, _active: BTreeSet<Digest>, _now: Duration) -> Result<(), Refusal> {
        Ok(())
    }
    /// The size of each layer of a local image, lowest first. All zero or empty if unknown.
    async fn layer_sizes(&self, _: Digest) -> Result<Vec<u64>, Refusal> {
        Ok(Vec::new())
    }
    /// Packs binaries and files of this host. With `dry_run`, reports the result without writing anything.
    ///
    /// # Errors
    /// When a path is missing, unreadable or too large, or reaches node data.
    async fn pack(&self, paths: Vec<String>, dry_run: bool) -> Result<PackedImage, Refusal>;
    /// Packs uploaded files. `with_binary` adds the smartnode binary and the host files that apps need.
    async fn pack_uploads(&self, _uploads: Vec<UploadedFile>, _with_binary: bool) -> Result<PackedImage, Refusal> {
        Err(self.unsupported_error())
    }
    /// Packs an image from uploaded files and files of other local images.
    async fn pack_files(&self, _: PackOptions) -> Result<PackedImage, Refusal> {
        Err(self.unsupported_error())
    }
    /// The manifest of an image that may exist only on `holders`. `None` for format 2. Stores nothing.
    async fn manifest(&self, _: Digest, _holders: Vec<NodeId>) -> Result<Option<ImageManifest>, Refusal> {
        Ok(None)
    }
    /// Packs the smartnode binary together with additional host files.
    async fn pack_own_binary(&self, _extra_paths: Vec<PathBuf>) -> Result<PackedImage, Refusal> {
        Err(self.unsupported_error())
    }

    /// Pulls an image from its registry for a tenant, skipping parts that are already local.
    async fn pull(&self, _: &Name, _: PullRequest, _: ProgressFn) -> Result<ImageDetails, Refusal> {
        Err(self.unsupported_error())
    }
    /// Resolves an image reference to its current digest in the registry, without pulling the image. If it differs from
    /// a pulled image's [`OriginV1::resolved_digest`], a newer version is available.
    async fn resolve_digest(&self, _: PullRequest) -> Result<String, Refusal> {
        Err(self.unsupported_error())
    }
    /// Imports an image from a tenant's archive: an OCI layout or the output of `docker save`, compressed or not.
    async fn import(
        &self,
        _: &Name,
        _: ArchiveReader,
        _: ImportOptions,
        _: ProgressFn,
    ) -> Result<ImageDetails, Refusal> {
        Err(self.unsupported_error())
    }
    /// Creates an image from the tar archive of a directory, given as files to concatenate.
    async fn import_folder(&self, _: &Name, _parts: Vec<PathBuf>) -> Result<ImageDetails, Refusal> {
        Err(self.unsupported_error())
    }
    /// Writes an image as an archive that Docker and others can load, under the given name or its original one.
    async fn export(&self, _: Digest, _: Option<Reference>, _: ArchiveWriter) -> Result<(), Refusal> {
        Err(self.unsupported_error())
    }
    /// Describes a local image.
    async fn inspect(&self, _: Digest) -> Result<ImageDetails, Refusal> {
        Err(self.unsupported_error())
    }
    /// Describes an image that may exist only on `holders`. Stores nothing.
    async fn inspect_local_or_remote(&self, digest: Digest, _: Vec<NodeId>) -> Result<ImageDetails, Refusal> {
        self.inspect(digest).await
    }
    /// The error for image operations that this node does not support.
    fn unsupported_error(&self) -> Refusal {
        Refusal::internal("this node does not support pulling or importing images")
    }
    /// The store on disk, which the cluster's registry needs.
    fn on_disk(&self) -> Result<&ImageStore, Refusal> {
        Err(self.unsupported_error())
    }
    /// Digests of the complete local images.
    fn local_images(&self) -> Vec<Digest>;
    /// Removes images that have not been in `needed` for the grace period, a few per call. Returns the digest of a
    /// needed image that is damaged, if any. The caller must fetch it again before unreferenced data can be removed.
    async fn collect_garbage(&self, needed: BTreeSet<Digest>, now: Duration) -> Result<Option<Digest>, Refusal>;
    /// Returns a local image's framed record and the digests of all its chunks.
    async fn record_and_chunk_digests(&self, _: Digest) -> Result<(Vec<u8>, Vec<Digest>), Refusal> {
        Err(self.unsupported_error())
    }
    /// Reads a chunk of a local image.
    async fn read_chunk(&self, _: Digest) -> Result<Vec<u8>, Refusal> {
        Err(self.unsupported_error())
    }
    /// Sends a local image to another site's [`Images::receive_from_site`].
    async fn send_to_site(&self, _: Digest, _: &mut Pipe) -> Result<(), Refusal> {
        Err(self.unsupported_error())
    }

    /// Stores an image from another site. The list has the receiving tenant's images, whose content is not transferred
    /// again. The function checks the image's size.
    async fn receive_from_site(&self, _: (Digest, Vec<Digest>), _: SizeCheck<'_>, _: &mut Pipe) -> Result<(), Refusal> {
        Err(self.unsupported_error())
    }

    /// Serves a peer's image request. Images in `withheld` are denied.
    async fn serve(&self, stream: Stream, withheld: BTreeSet<Digest>);
}

/// The on-disk implementation of [`Images`].
#[derive(Debug)]
pub struct ImageStore {
    store: Store,
    fetcher: Fetcher,
    server: Server,
    cache: Arc<Mutex<ImageCache>>,
    /// One lock per image reference, which serializes pulls of the same image.
    pull_locks: KeyedLocks<String>,
    /// Slots for pulls and imports, by tenant.
    import_slots: Arc<Shares<Name>>,
    speculator: Speculator,
}

/// State of images that the daemon keeps in memory.
#[derive(Debug, Default)]
struct ImageCache {
    /// Verified, unpacked images. They are not rechecked when a machine starts.
    ready: BTreeMap<Digest, ReadyImage>,
    unneeded: UnneededImages,
    /// Images that need not be unpacked.
    idle: UnneededImages,
    /// The local images and the idle ones when unpacked files were last removed.
    last_trimmed: (BTreeSet<Digest>, BTreeSet<Digest>),
    /// Whether data left by interrupted fetches and removals has been garbage-collected. False at startup, to cover
    /// leftovers from before a restart.
    leftovers_removed: bool,
}

impl ImageCache {
    /// Records that an image is needed; returns it if it is known to be ready.
    fn mark_needed(&mut self, digest: &Digest) -> Option<ReadyImage> {
        self.unneeded.mark_needed(digest);
        self.idle.mark_needed(digest);
        self.ready.get(digest).cloned()
    }
}

#[derive(Debug)]
struct PeerDialer {
    transport: Transport,
    kind: RpcKind,
}

#[async_trait]
impl Dial for PeerDialer {
    async fn open(&self, peer: NodeId) -> std::io::Result<Pipe> {
        let opened = self.transport.open_stream(peer, ConnectionClass::Bulk, self.kind, Vec::new(), OPEN_TIMEOUT).await;
        let stream = opened.map_err(std::io::Error::other)?;
        Ok(Pipe { reader: Box::new(stream.reader), writer: Box::new(stream.writer) })
    }
}

impl ImageStore {
    /// Opens the store in `root`. Images are fetched over streams of `kind`.
    pub fn open(root: &Path, transport: &Transport, kind: RpcKind) -> Result<Self, StoreError> {
        let store = Store::open(root)?;
        let dial = Arc::new(PeerDialer { transport: transport.clone(), kind });
        let (fetcher, server) = (Fetcher::new(store.clone(), dial), Server::new(store.clone()));
        let (cache, pull_locks, speculator) = Default::default();
        let import_slots = Shares::new(IMPORTS_MAX, IMPORTS_MAX);
        Ok(ImageStore { store, fetcher, server, cache, pull_locks, import_slots, speculator })
    }

    fn cache(&self) -> MutexGuard<'_, ImageCache> {
        self.cache.lock()
    }

    /// Makes the next collection remove the chunks of an incomplete image.
    fn request_gc(&self) {
        self.cache().leftovers_removed = false;
    }

    async fn with_store_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let store = self.store.clone();
        let done = blocking(move || work(&store)).await;
        done.map_err(|error| Refusal::internal(error.to_string()))?.map_err(|error| image_error(&error))
    }

    async fn unpack(&self, digest: Digest, image: Image) -> Result<ReadyImage, Refusal> {
        let cache = self.cache.clone();
        self.with_store_blocking(move |store| {
            let config = store.read_config(&image)?;
            loop {
                let rootfs = store.ensure_unpacked(&digest)?;
                let mut cache = cache.lock();
                cache.idle.mark_needed(&digest);
                // `trim_unpacked` may have removed the directory before the cache was locked.
                if rootfs.exists() {
                    let (env, workdir) = (config.env.clone(), config.workdir.clone());
                    let ready = ReadyImage { rootfs, command: config.command(), env, workdir, config };
                    cache.ready.insert(digest, ready.clone());
                    return Ok(ready);
                }
            }
        })
        .await
    }

    async fn fetch_chunks(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Image, Refusal> {
        let image = self.fetcher.fetch(digest, &holders, &|_| {}).await;
        // After a peer failure, keep the received chunks for the next attempt. After a local store failure, which may
        // mean that the disk is full, have them garbage-collected.
        let image = image.inspect_err(|error| match error {
            FetchError::Store { .. } => self.request_gc(),
            FetchError::NoHolder(_) | FetchError::Failed { .. } => {}
        });
        image.map_err(|error| unavailable(&error))
    }

    async fn load_details(&self, digest: Digest, image: Image) -> Result<ImageDetails, Refusal> {
        let owned_image = image.clone();
        let config = self.with_store_blocking(move |store| store.read_config(&owned_image)).await?;
        Ok(ImageDetails::new(digest, &image, config))
    }

    /// Waits for one of the tenant's slots, runs the pull or import, and describes the resulting image.
    async fn run_import(
        &self,
        tenant: &Name,
        work: impl Future<Output = Result<(Digest, Image), ImportError>>,
    ) -> Result<ImageDetails, Refusal> {
        let _slot = self.import_slots.acquire(tenant).await;
        let mut guard = ImportGuard(Some(self));
        let result = tokio::time::timeout(IMPORT_TIMEOUT, work).await;
        let result = result.map_err(|_| Refusal::timeout("the image pull or import", IMPORT_TIMEOUT))?;
        let (digest, image) = result.map_err(|error| import_error(&error))?;
        guard.0 = None;
        self.retain_new(&digest)?;
        self.load_details(digest, image).await
    }

    async fn run_pack(&self, pack: PackOptions) -> Result<PackedImage, Refusal> {
        let (store, dry_run) = (self.store.clone(), pack.dry_run);
        // The store lies within the node's data directory.
        let pack = PackOptions { data_dirs: store.root().parent().map(Path::to_owned).into_iter().collect(), ..pack };
        let packed = blocking(move || from_host(&store, &pack)).await;
        let packed = packed.map_err(|error| Refusal::internal(error.to_string()))?;
        let packed = packed.inspect_err(|_| self.request_gc()).map_err(pack_error)?;
        if !dry_run {
            self.retain_new(&packed.digest)?;
        }
        Ok(packed)
    }

    /// Retains a new image long enough for the caller to register it.
    fn retain_new(&self, digest: &Digest) -> Result<(), Refusal> {
        self.cache().mark_needed(digest);
        match self.store.has(digest) {
            true => Ok(()),
            // An identical image already existed and was just garbage-collected.
            false => {
                Err(Refusal::internal("the image was garbage-collected during creation").hint("run the command again"))
            }
        }
    }
}

/// A link to the node's binary in the machines of apps. The binary itself has the same path as on its node.
pub const OWN_BINARY_LINK: &str = "/.smartnode/smartnode";

/// Options to pack the smartnode binary with what apps need: CA certificates, and libraries for other JavaScript
/// engines.
fn own_binary_options() -> Result<PackOptions, Refusal> {
    // Before version 2.34, glibc loads the last two to resolve names.
    const LIBRARIES: [&str; 6] =
        ["libdl.so.2", "libm.so.6", "libpthread.so.0", "librt.so.1", "libnss_dns.so.2", "libnss_files.so.2"];
    let binary = std::env::current_exe()
        .map_err(|error| Refusal::internal(format!("failed to locate the smartnode binary: {error}")))?;
    // The kernel appends this suffix after an upgrade has replaced the binary.
    let binary = PathBuf::from(binary.to_string_lossy().trim_end_matches(" (deleted)"));
    let ca_bundles = super::host_ca_bundles();
    if ca_bundles.is_empty() {
        tracing::warn!("apps cannot make HTTPS requests: install the ca-certificates package, and restart the daemon");
    }
    let kind = ImageKindV1::Symlink { target: binary.to_string_lossy().into_owned() };
    let stored = vec![ImageEntryV1 { path: OWN_BINARY_LINK.trim_start_matches('/').to_owned(), kind, mode: 0o777 }];
    let paths = std::iter::once(binary).chain(ca_bundles).collect();
    Ok(PackOptions { paths, stored, libraries: LIBRARIES.map(str::to_owned).into(), ..PackOptions::default() })
}

/// Requests garbage collection if an import fails or is cancelled.
struct ImportGuard<'a>(Option<&'a ImageStore>);

impl Drop for ImportGuard<'_> {
    fn drop(&mut self) {
        self.0.into_iter().for_each(ImageStore::request_gc);
    }
}

/// Removes the records of images that have been unneeded for the grace period, then the files that no remaining image
/// refers to.
fn collect_garbage(
    store: &Store,
    cache: &Mutex<ImageCache>,
    needed: &BTreeSet<Digest>,
    now: Duration,
) -> Result<Option<Digest>, StoreError> {
    let held = store.local_images()?;
    let (expired, collected) = {
        let mut cache = cache.lock();
        (
            cache.unneeded.update(now, GC_GRACE_PERIOD, &held, needed),
            std::mem::replace(&mut cache.leftovers_removed, true),
        )
    };
    if expired.is_empty() && collected {
        return Ok(None);
    }
    for digest in expired.into_iter().take(REMOVALS_PER_GC_MAX) {
        // Recheck and remove under the cache lock. A concurrent `ensure` then either marks the image as needed in time,
        // or finds it gone and fetches it again.
        let mut cache = cache.lock();
        if cache.unneeded.is_unneeded(&digest) {
            cache.ready.remove(&digest);
            store.remove_record(&digest)?;
            tracing::info!(image = %digest, "removed an unused image");
        }
    }
    match store.collect_garbage() {
        Ok(0) => Ok(None),
        Ok(bytes) => {
            tracing::info!(bytes, "removed unreferenced image data");
            Ok(None)
        }
        Err(StoreError::Damaged(digest)) => {
            cache.lock().leftovers_removed = false;
            // A damaged image that is not needed is removed when its grace period ends.
            Ok(needed.contains(&digest).then_some(digest))
        }
        Err(error) => Err(error),
    }
}

fn trim_unpacked(
    store: &Store,
    cache: &Mutex<ImageCache>,
    active: &BTreeSet<Digest>,
    now: Duration,
) -> Result<(), StoreError> {
    let local = store.local_images()?;
    let idle: BTreeSet<Digest> =
        cache.lock().idle.update(now, UNPACKED_GRACE_PERIOD, &local, active).into_iter().collect();
    let inputs = (local, idle);
    if !inputs.1.is_empty() && cache.lock().last_trimmed != inputs {
        store.remove_unpacked(&inputs.1, |images| {
            let mut cache = cache.lock();
            if !images.iter().all(|digest| cache.idle.is_unneeded(digest)) {
                return None;
            }
            images.iter().for_each(|digest| drop(cache.ready.remove(digest)));
            Some(cache)
        })?;
    }
    cache.lock().last_trimmed = inputs;
    Ok(())
}

#[async_trait]
impl Images for ImageStore {
    async fn ensure(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ReadyImage, Refusal> {
        let cached = self.cache().mark_needed(&digest);
        match cached {
            Some(ready) => Ok(ready),
            None => self.fetch(digest, holders).await,
        }
    }

    async fn fetch(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ReadyImage, Refusal> {
        // Unpacking can take longer than the grace period.
        let _pin = self.cache().unneeded.pin(digest);
        let image = self.fetch_chunks(digest, holders).await?;
        self.unpack(digest, image).await
    }

    async fn download(&self, digest: Digest, holders: Vec<NodeId>) -> Result<(), Refusal> {
        let _pin = self.cache().unneeded.pin(digest);
        self.fetch_chunks(digest, holders).await.map(drop)
    }

    async fn trim_unpacked(&self, active: BTreeSet<Digest>, now: Duration) -> Result<(), Refusal> {
        let cache = self.cache.clone();
        self.with_store_blocking(move |store| trim_unpacked(store, &cache, &active, now)).await
    }

    async fn layer_sizes(&self, digest: Digest) -> Result<Vec<u64>, Refusal> {
        self.with_store_blocking(move |store| store.layer_sizes(&digest)).await
    }

    async fn pack(&self, paths: Vec<String>, dry_run: bool) -> Result<PackedImage, Refusal> {
        self.run_pack(PackOptions {
            paths: paths.into_iter().map(PathBuf::from).collect(),
            dry_run,
            ..PackOptions::default()
        })
        .await
    }

    async fn pack_uploads(&self, uploads: Vec<UploadedFile>, with_binary: bool) -> Result<PackedImage, Refusal> {
        let own = if with_binary { own_binary_options()? } else { PackOptions::default() };
        self.run_pack(PackOptions { uploads, ..own }).await
    }

    async fn pack_files(&self, options: PackOptions) -> Result<PackedImage, Refusal> {
        self.run_pack(options).await
    }

    async fn manifest(&self, digest: Digest, holders: Vec<NodeId>) -> Result<Option<ImageManifest>, Refusal> {
        let image = match self.store.has(&digest) {
            true => self.with_store_blocking(move |store| store.read_image(&digest)).await?,
            false => self.fetcher.fetch_metadata(digest, &holders).await.map_err(|error| unavailable(&error))?.0,
        };
        Ok(if let Image::V1(manifest) = image { Some(manifest) } else { None })
    }

    async fn pack_own_binary(&self, extra_paths: Vec<PathBuf>) -> Result<PackedImage, Refusal> {
        let mut own = own_binary_options()?;
        own.paths.extend(extra_paths);
        self.run_pack(own).await
    }

    async fn pull(&self, tenant: &Name, request: PullRequest, progress: ProgressFn) -> Result<ImageDetails, Refusal> {
        let pull_lock = self.pull_locks.get(request.reference.to_string());
        self.run_import(tenant, async {
            let _guard = pull_lock.lock().await;
            pull(&self.store, &request, Timeouts::default(), progress).await
        })
        .await
    }

    async fn resolve_digest(&self, request: PullRequest) -> Result<String, Refusal> {
        resolve_digest(&request).await.map_err(|error| import_error(&error))
    }

    async fn import(
        &self,
        tenant: &Name,
        from: ArchiveReader,
        request: ImportOptions,
        progress: ProgressFn,
    ) -> Result<ImageDetails, Refusal> {
        let result = self.run_import(tenant, import(&self.store, from, request, progress)).await;
        // Clean up unused chunks: the archive may have contained other images, and files that later layers replace.
        self.request_gc();
        result
    }

    async fn import_folder(&self, tenant: &Name, parts: Vec<PathBuf>) -> Result<ImageDetails, Refusal> {
        let store = self.store.clone();
        let work = async move {
            let done = blocking(move || import_folder(&store, parts)).await;
            done.unwrap_or_else(|error| Err(ImportError::Io(error)))
        };
        self.run_import(tenant, work).await
    }

    async fn export(&self, digest: Digest, name: Option<Reference>, mut to: ArchiveWriter) -> Result<(), Refusal> {
        let _pin = self.cache().unneeded.pin(digest);
        export(&self.store, digest, name, &mut to).await.map_err(|error| image_error(&error))?;
        // Without a clean shutdown the reader would treat the stream as truncated.
        to.shutdown().await.map_err(|error| image_error(&error))
    }

    async fn inspect(&self, digest: Digest) -> Result<ImageDetails, Refusal> {
        let image = self.with_store_blocking(move |store| store.read_image(&digest)).await?;
        self.load_details(digest, image).await
    }

    async fn inspect_local_or_remote(&self, digest: Digest, holders: Vec<NodeId>) -> Result<ImageDetails, Refusal> {
        if self.store.has(&digest) {
            return self.inspect(digest).await;
        }
        let result = self.fetcher.fetch_metadata(digest, &holders).await;
        let (image, config) = result.map_err(|error| unavailable(&error))?;
        Ok(ImageDetails::new(digest, &image, config))
    }

    fn on_disk(&self) -> Result<&ImageStore, Refusal> {
        Ok(self)
    }

    fn local_images(&self) -> Vec<Digest> {
        self.store.local_images().map(|held| held.into_iter().collect()).unwrap_or_default()
    }

    async fn collect_garbage(&self, needed: BTreeSet<Digest>, now: Duration) -> Result<Option<Digest>, Refusal> {
        let (store, cache) = (self.store.clone(), self.cache.clone());
        let collected = blocking(move || collect_garbage(&store, &cache, &needed, now)).await;
        collected.map_err(|error| Refusal::internal(error.to_string()))?.map_err(|error| image_error(&error))
    }

    async fn record_and_chunk_digests(&self, digest: Digest) -> Result<(Vec<u8>, Vec<Digest>), Refusal> {
        self.with_store_blocking(move |store| {
            let chunks = store.image_chunks(&store.read_image(&digest)?)?.into_keys().collect();
            Ok((store.read_record(&digest)?, chunks))
        })
        .await
    }

    async fn read_chunk(&self, digest: Digest) -> Result<Vec<u8>, Refusal> {
        self.with_store_blocking(move |store| store.read_chunk(&digest)).await
    }

    async fn send_to_site(&self, digest: Digest, pipe: &mut Pipe) -> Result<(), Refusal> {
        let _pin = self.cache().unneeded.pin(digest);
        exchange::send(&self.store, digest, pipe).await.map_err(exchange_error)
    }

    async fn receive_from_site(
        &self,
        image: (Digest, Vec<Digest>),
        admit: SizeCheck<'_>,
        pipe: &mut Pipe,
    ) -> Result<(), Refusal> {
        let _pin = self.cache().unneeded.pin(image.0);
        let received = exchange::receive(&self.store, image, admit, pipe).await;
        received.inspect_err(|_| self.request_gc()).map_err(exchange_error)
    }

    async fn serve(&self, mut stream: Stream, withheld: BTreeSet<Digest>) {
        if let Err(error) = self.server.serve(&mut stream.reader, &mut stream.writer, &withheld).await {
            tracing::debug!(%error, "failed to send an image to a peer");
        }
        let _ = stream.writer.finish().await;
    }
}

/// Stand-in for a store that failed to open. Operations return that error.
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
    async fn fetch(&self, _: Digest, _: Vec<NodeId>) -> Result<ReadyImage, Refusal> {
        Err(self.unsupported_error())
    }
    async fn pack(&self, _: Vec<String>, _: bool) -> Result<PackedImage, Refusal> {
        Err(self.unsupported_error())
    }
    fn unsupported_error(&self) -> Refusal {
        Refusal::internal(format!("the image store on this node is unavailable: {}", self.0))
    }
    fn local_images(&self) -> Vec<Digest> {
        Vec::new()
    }
    async fn collect_garbage(&self, _: BTreeSet<Digest>, _: Duration) -> Result<Option<Digest>, Refusal> {
        Ok(None)
    }
    async fn serve(&self, mut stream: Stream, _: BTreeSet<Digest>) {
        let _ = stream.writer.finish().await;
    }
}
