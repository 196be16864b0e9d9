//! Opens a store in a directory of this host.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use fabric::model::StoreId;
use fabric::{KernelEntropy, random_bytes};
use rustix::fs::{Advice, fadvise};

use crate::file::BlockFile;
use crate::store::{Store, StoreError, StoreOptions};

/// A file that says that the store must be verified before its checksums are removed.
pub const CORRUPTION_MARKER: &str = "has-corrupt-blocks";
const LOG_BYTES: u64 = 64 << 20;
/// Smaller writes go through the page cache, so that the next sync submits them all at once.
const DIRECT_WRITE_BYTES_MIN: usize = 128 << 10;

/// An image that bypasses the page cache. The mounted file system caches the same data.
#[derive(Debug)]
struct UncachedFile {
    buffered: File,
    direct: File,
}

impl BlockFile for UncachedFile {
    fn length(&self) -> io::Result<u64> {
        self.buffered.length()
    }

    fn resize(&self, length: u64) -> io::Result<()> {
        self.buffered.resize(length)
    }

    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.direct.read_into(bytes, offset)
    }

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if bytes.len() < DIRECT_WRITE_BYTES_MIN { &self.buffered } else { &self.direct }.write_from(bytes, offset)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.buffered.punch_hole(offset, length)
    }

    fn sync_content(&self) -> io::Result<()> {
        self.buffered.sync_content()?;
        Ok(fadvise(&self.buffered, 0, None, Advice::DontNeed)?)
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        self.buffered.next_data(from)
    }

    fn next_hole(&self, from: u64) -> u64 {
        self.buffered.next_hole(from)
    }
}

fn open_file(dir: &Path, name: &str) -> io::Result<Arc<dyn BlockFile>> {
    let (path, mut options) = (dir.join(name), OpenOptions::new());
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
    match name {
        Store::LOG => file.try_lock()?,
        Store::IMAGE => match options.custom_flags(libc::O_DIRECT).open(&path) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            direct => return Ok(Arc::new(UncachedFile { buffered: file, direct: direct? })),
        },
        _ => {}
    }
    Ok(Arc::new(file))
}

/// Opens the store in a volume's directory, or creates it with `id`.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] while it is open elsewhere.
pub fn open_store(dir: &Path, id: Option<StoreId>) -> Result<Store, StoreError> {
    let open = |nonce| Store::open(&|name| open_file(dir, name), StoreOptions { log_bytes: LOG_BYTES, nonce });
    if let Some(StoreId(id)) = id.filter(|_| matches!(identify_store(dir), Ok(None))) {
        // The next open replaces this predictable salt.
        open(id)?;
        File::open(dir)?.sync_all()?;
    }
    open(u64::from_le_bytes(random_bytes(&KernelEntropy)))
}

/// See [`Store::identify`]. Works while the store is open elsewhere.
pub fn identify_store(dir: &Path) -> Result<Option<(StoreId, u64)>, StoreError> {
    fabric::if_found(File::open(dir.join(Store::LOG)))?.map_or(Ok(None), |log| Store::identify(&log))
}

/// The directory of `image`, if the file belongs to a store.
pub fn store_of(image: &Path) -> Option<&Path> {
    image.parent().filter(|dir| image.ends_with(Store::IMAGE) && dir.join(Store::LOG).exists())
}
