//! The content-addressed image store on this node's disk: `chunks/ab/<digest>`, `manifests/<digest>` (image records of
//! both formats), and the unpacked `rootfs/<digest>`, which machines use as their read-only lower layer.
//!
//! Chunks are verified on every read; a damaged one is removed, so that it can be fetched again. New chunks are written
//! to `tmp/`, flushed in batches and then renamed into place. An image's record is stored after all its chunks, so an
//! image with a record is complete. A crash can leave partial files only in `tmp/`, which is emptied when the store is
//! opened.
#![expect(clippy::disallowed_methods, reason = "image files are not simulated")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fabric::limits::{CHUNK_BYTES, FRAME_BYTES_MAX};
use fabric::wire::WireError;
use fabric::{Digest, NodeCapacity, human, remove_tree};
use parking_lot::{Mutex, MutexGuard};
use smartnode_data_io::space::{space, usable_bytes};
use smartnode_data_io::tree::entry::LayerError;
use thiserror::Error;

use super::image::{Image, ImageError};
use super::manifest::ManifestError;
use super::session::Session;

/// Maximum disk usage of a file beyond its content: one block on common file systems.
pub(crate) const FILE_OVERHEAD_BYTES: usize = 4096;
/// The store's subdirectories.
pub const DIRECTORIES: [&str; 4] = ["chunks", "manifests", "rootfs", "tmp"];

/// Why an operation of the store failed.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("failed to access {path:?} in the image store")]
    Io { path: PathBuf, source: io::Error },
    /// Writing this much would leave the host too little space.
    #[error("{}", fabric::reason!(NoSpaceOnNode, human::bytes(*.needed), NodeCapacity::bytes(*.spare)))]
    NoSpace {
        needed: u64,
        /// Bytes that may be written.
        spare: u64,
    },
    /// There is no such image, or a chunk of it is missing.
    #[error("image data {0} not found on this node")]
    Missing(Digest),
    /// The stored data does not match its digest.
    #[error("image data {0} is corrupt on this node; fetch the image again")]
    Damaged(Digest),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("invalid image contents")]
    Tree(#[from] LayerError),
    #[error("failed to parse the image configuration")]
    Config(#[from] serde_json::Error),
    #[error("failed to decode the image record")]
    Wire(#[from] WireError),
}

impl From<ImageError> for StoreError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Wire(error) => error.into(),
            ImageError::Manifest(error) => error.into(),
        }
    }
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StoreError + '_ {
    move |source| StoreError::Io { path: path.to_owned(), source }
}

/// Chunks that are in use and must not be removed.
#[derive(Debug, Default)]
pub(super) struct Pins {
    /// Chunks of images that are being packed or fetched, each with its number of users.
    pinned: BTreeMap<Digest, usize>,
    /// All chunks pinned at any time since the current garbage collection began. `None` outside a collection.
    pinned_during_gc: Option<BTreeSet<Digest>>,
}

impl Pins {
    /// Protects a chunk from garbage collection. Pins are counted, so each needs a matching [`Self::release`].
    pub(super) fn pin(&mut self, digest: Digest) {
        *self.pinned.entry(digest).or_default() += 1;
        self.pinned_during_gc.as_mut().map(|recent| recent.insert(digest));
    }

    pub(super) fn release(&mut self, digest: &Digest) {
        if let Some(count) = self.pinned.get_mut(digest) {
            *count -= 1;
            if *count == 0 {
                self.pinned.remove(digest);
            }
        }
    }
}

#[derive(Debug)]
struct Inner {
    root: PathBuf,
    pins: Mutex<Pins>,
    /// Serializes unpacking. Parallel unpacks would compete for the disk, and could unpack the same image twice.
    unpacking: Mutex<()>,
    collecting: Mutex<()>,
    next_temp_id: AtomicU64,
}

/// The images of this node. All methods block on the disk.
#[derive(Debug, Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

impl Store {
    /// Opens or creates the store in `root`, and removes leftovers of a crash.
    pub fn open(root: &Path) -> Result<Self, StoreError> {
        let inner = Inner {
            root: root.to_owned(),
            pins: Mutex::default(),
            unpacking: Mutex::default(),
            collecting: Mutex::default(),
            next_temp_id: AtomicU64::new(0),
        };
        let store = Store { inner: Arc::new(inner) };
        let tmp = root.join("tmp");
        if tmp.exists() {
            remove_tree(&tmp).map_err(io_error(&tmp))?;
        }
        for name in DIRECTORIES {
            make_dir(&root.join(name))?;
        }
        // Remove unused unpacked directories. If an image record is damaged, it is unknown which are in use, so leave
        // them all for a later collection.
        if let Ok(needed) = store.unpacked_names() {
            digests_in(&root.join("rootfs"))?
                .difference(&needed)
                .try_for_each(|unused| store.discard_rootfs(unused))?;
        }
        Ok(store)
    }

    pub fn root(&self) -> &Path {
        &self.inner.root
    }

    pub(super) fn pins(&self) -> MutexGuard<'_, Pins> {
        self.inner.pins.lock()
    }

    pub(super) fn lock_unpacking(&self) -> MutexGuard<'_, ()> {
        self.inner.unpacking.lock()
    }

    /// An unused path in `tmp/`.
    pub(super) fn temp_path(&self) -> PathBuf {
        let number = self.inner.next_temp_id.fetch_add(1, Ordering::Relaxed);
        self.inner.root.join("tmp").join(number.to_string())
    }

    pub(super) fn chunk_path(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.inner.root.join("chunks").join(&name[..2]).join(name)
    }

    pub(super) fn manifest_path(&self, digest: &Digest) -> PathBuf {
        self.inner.root.join("manifests").join(digest.to_string())
    }

    /// The directory of an unpacked image, by [`Image::rootfs_name`]. It may not exist yet.
    pub fn rootfs_path(&self, name: &Digest) -> PathBuf {
        self.inner.root.join("rootfs").join(name.to_string())
    }

    /// Names of the unpacked directories used by local images.
    fn unpacked_names(&self) -> Result<BTreeSet<Digest>, StoreError> {
        self.local_images()?.iter().map(|digest| Ok(self.read_image(digest)?.rootfs_name(digest))).collect()
    }

    /// Images that are complete on this node, for gossip.
    pub fn local_images(&self) -> Result<BTreeSet<Digest>, StoreError> {
        digests_in(&self.inner.root.join("manifests"))
    }

    /// Whether the image is complete on this node.
    pub fn has(&self, digest: &Digest) -> bool {
        self.manifest_path(digest).exists()
    }

    /// Fails with [`StoreError::NoSpace`] if writing `bytes` would leave the host too little space: a full disk would
    /// stop machines.
    pub fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        match space(&self.inner.root).map(usable_bytes) {
            Some(spare) if bytes > spare => Err(StoreError::NoSpace { needed: bytes, spare }),
            _ => Ok(()),
        }
    }

    /// The chunk's content, verified.
    ///
    /// # Errors
    /// [`StoreError::Missing`] or [`StoreError::Damaged`].
    pub fn read_chunk(&self, digest: &Digest) -> Result<Vec<u8>, StoreError> {
        let path = self.chunk_path(digest);
        let content = read_bounded(&path, CHUNK_BYTES, digest)?;
        if Digest::of(&content) != *digest {
            fs::remove_file(&path).map_err(io_error(&path))?;
            return Err(StoreError::Damaged(*digest));
        }
        Ok(content)
    }

    /// The framed record of an image, verified.
    ///
    /// # Errors
    /// [`StoreError::Missing`] or [`StoreError::Damaged`].
    pub fn read_record(&self, digest: &Digest) -> Result<Vec<u8>, StoreError> {
        let frame = read_bounded(&self.manifest_path(digest), FRAME_BYTES_MAX, digest)?;
        match Digest::of(&frame) == *digest {
            true => Ok(frame),
            // Keep the damaged record until the image is fetched again: without it, files in use by machines would seem
            // unneeded.
            false => Err(StoreError::Damaged(*digest)),
        }
    }

    pub fn read_image(&self, digest: &Digest) -> Result<Image, StoreError> {
        Ok(Image::decode(&self.read_record(digest)?)?)
    }

    /// Reads an image's record and checks that all its chunks exist. Chunks can be missing because damaged ones are
    /// removed.
    ///
    /// # Errors
    /// [`StoreError::Missing`] or [`StoreError::Damaged`].
    pub fn read_complete_image(&self, digest: &Digest) -> Result<Image, StoreError> {
        let image = self.read_image(digest)?;
        let exists = |chunk: &Digest, length: usize| {
            fs::metadata(self.chunk_path(chunk)).is_ok_and(|meta| meta.len() == length as u64)
        };
        match self.image_chunks(&image)?.into_iter().find(|(chunk, length)| !exists(chunk, *length)) {
            Some((chunk, _)) => Err(StoreError::Missing(chunk)),
            None => Ok(image),
        }
    }

    /// Starts adding an image.
    pub fn session(&self) -> Session {
        Session::new(self.clone(), true)
    }

    /// Starts a session that computes the image's digest and writes nothing.
    pub fn dry_run_session(&self) -> Session {
        Session::new(self.clone(), false)
    }

    /// Removes an image's record, if any, so that the image is no longer local. [`Store::collect_garbage`] removes its
    /// files. The image must not be in use.
    pub fn remove_record(&self, digest: &Digest) -> Result<(), StoreError> {
        let path = self.manifest_path(digest);
        fabric::ignore_not_found(fs::remove_file(&path)).map_err(io_error(&path))?;
        sync_path(&self.inner.root.join("manifests"))
    }

    /// Removes an unpacked directory unless a local image still uses it.
    fn discard_rootfs(&self, name: &Digest) -> Result<(), StoreError> {
        let _guard = self.lock_unpacking();
        if self.unpacked_names()?.contains(name) {
            return Ok(());
        }
        let (path, trash) = (self.rootfs_path(name), self.temp_path());
        match fs::rename(&path, &trash) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other.map_err(io_error(&path))?,
        }
        remove_tree(&trash).map_err(io_error(&trash))
    }

    /// Removes unpacked directories and unpinned chunks that no local image needs. Returns the size of the removed
    /// chunks.
    ///
    /// # Errors
    /// I/O errors, or [`StoreError::Damaged`] if an image's chunks cannot be determined.
    pub fn collect_garbage(&self) -> Result<u64, StoreError> {
        let (needed, unpacked) = (self.unpacked_names()?, digests_in(&self.inner.root.join("rootfs"))?);
        unpacked.difference(&needed).try_for_each(|unused| self.discard_rootfs(unused))?;
        self.collect_chunks()
    }

    /// Removes chunks that no image refers to and no session has pinned.
    fn collect_chunks(&self) -> Result<u64, StoreError> {
        let _guard = self.inner.collecting.lock();
        {
            let mut pins = self.pins();
            pins.pinned_during_gc = Some(pins.pinned.keys().copied().collect());
        }
        let result = self.collect_unpinned();
        self.pins().pinned_during_gc = None;
        result
    }

    fn collect_unpinned(&self) -> Result<u64, StoreError> {
        let (mut referenced, mut layers) = (BTreeSet::new(), BTreeSet::new());
        for digest in self.local_images()? {
            let chunks = self.read_image(&digest).and_then(|image| self.unvisited_chunks(&image, &mut layers));
            referenced.extend(chunks.map_err(|error| as_damaged(digest, error))?.into_keys());
        }
        let mut freed = 0;
        let shards = self.inner.root.join("chunks");
        for shard in fs::read_dir(&shards).map_err(io_error(&shards))? {
            let shard = shard.map_err(io_error(&shards))?.path();
            for digest in digests_in(&shard)? {
                // Remove under the lock, so that no session can pin the chunk meanwhile. An image completed after
                // `referenced` was built is safe too, because its chunks are in `pinned_during_gc`.
                let pins = self.pins();
                if referenced.contains(&digest)
                    || pins.pinned_during_gc.as_ref().is_some_and(|recent| recent.contains(&digest))
                {
                    continue;
                }
                let path = self.chunk_path(&digest);
                let length = fs::metadata(&path).map_or(0, |meta| meta.len());
                fs::remove_file(&path).map_err(io_error(&path))?;
                freed += length;
            }
        }
        Ok(freed)
    }
}

/// Reports missing or corrupt metadata chunks as damage to the whole image, since its other chunks cannot be determined
/// without them.
fn as_damaged(image: Digest, error: StoreError) -> StoreError {
    match error {
        StoreError::Missing(_) | StoreError::Damaged(_) => StoreError::Damaged(image),
        error => error,
    }
}

fn read_bounded(path: &Path, max: usize, digest: &Digest) -> Result<Vec<u8>, StoreError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(StoreError::Missing(*digest)),
        other => other.map_err(io_error(path))?,
    };
    // `Take` hides the size, so the buffer would grow by repeated copying.
    let mut content = Vec::with_capacity(file.metadata().map_or(0, |meta| meta.len().min(max as u64)) as usize + 1);
    match file.take(max as u64 + 1).read_to_end(&mut content) {
        // On an I/O error from the disk, return empty content. It fails the digest check, so the data is treated as
        // corrupt and fetched again.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => Ok(Vec::new()),
        read => read.map(|_| content).map_err(io_error(path)),
    }
}

/// The digests among the file names in a directory; other names are ignored.
fn digests_in(path: &Path) -> Result<BTreeSet<Digest>, StoreError> {
    let mut out = BTreeSet::new();
    for item in fs::read_dir(path).map_err(io_error(path))? {
        let name = item.map_err(io_error(path))?.file_name();
        out.extend(name.to_str().and_then(|name| name.parse::<Digest>().ok()));
    }
    Ok(out)
}

pub(super) fn make_dir(path: &Path) -> Result<(), StoreError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error(path))
}

pub(super) fn sync_path(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error(path))
}

pub(super) fn sync_file_system(path: &Path) -> Result<(), StoreError> {
    let dir = File::open(path).map_err(io_error(path))?;
    smartnode_data_io::os::syncfs(&dir).map_err(|errno| io_error(path)(errno.into()))
}
