//! The file operations behind a copy's journal, checkpoints and checksums. The simulator implements them on a disk that
//! tears and reorders writes.
#![expect(clippy::disallowed_methods, reason = "implements the seam for this host")]

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use smartnode_data_io::tree::flush;

pub use smartnode_sync_volumes::BlockFile;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    Read,
    /// Bypasses the page cache if possible. Reads need page-aligned offsets, lengths and memory.
    ReadDirect,
    /// Reads and writes an existing file.
    Write,
    /// Like `Write`, but creates a missing file.
    Create,
}

/// A file system. Renames, links and removals are durable once their directory is synced.
pub trait Files: Debug + Send + Sync {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn BlockFile>>;

    /// The time of the file's last change. Fails with [`io::ErrorKind::NotFound`] if there is no such file.
    fn modified(&self, path: &Path) -> io::Result<SystemTime>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Durably creates a directory, unless it exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Makes the files durable with their modification times, in any order.
    fn sync_files(&self, files: &[&dyn BlockFile]) -> io::Result<()>;
}

#[derive(Debug)]
pub(crate) struct HostFiles;

impl Files for HostFiles {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn BlockFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(matches!(mode, OpenMode::Write | OpenMode::Create));
        options.create(mode == OpenMode::Create).truncate(false).mode(0o600);
        if mode == OpenMode::ReadDirect {
            match options.clone().custom_flags(libc::O_DIRECT).open(path) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                opened => return Ok(Arc::new(opened?)),
            }
        }
        Ok(Arc::new(options.open(path)?))
    }

    fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        fs::metadata(path)?.modified()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        // Without flushing the parent directories, a power failure could remove this one with its content.
        path.ancestors().skip(1).take(2).try_for_each(|parent| self.sync_dir(parent))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn sync_files(&self, files: &[&dyn BlockFile]) -> io::Result<()> {
        let descriptor = |file: &&dyn BlockFile| -> io::Result<_> {
            Ok(file.host_file().ok_or(io::ErrorKind::Unsupported)?.try_clone()?.into())
        };
        flush::fsync_all(files.iter().map(descriptor).collect::<io::Result<_>>()?)
    }
}
