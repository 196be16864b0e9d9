//! The file operations behind a copy's journal, checkpoints and checksums. The simulator implements them on a disk that
//! tears and reorders writes.
#![expect(clippy::disallowed_methods, reason = "implements the seam for this host")]

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::tree::{flush, write};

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

/// An open file. A power cut may keep any part of the changes since its last sync.
pub trait BlockFile: Debug + Send + Sync {
    fn length(&self) -> io::Result<u64>;

    fn resize(&self, length: u64) -> io::Result<()>;

    /// Fills `bytes`, or fails with [`io::ErrorKind::UnexpectedEof`].
    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes a range read as zeros, and frees its space if possible.
    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()>;

    /// Makes the content and length durable, and the name of a new file.
    fn sync_content(&self) -> io::Result<()>;

    /// The first offset at or after `from` that may hold data.
    fn next_data(&self, from: u64) -> Option<u64>;

    /// The first offset at or after `from` that has no disk space. The end of the file counts.
    fn next_hole(&self, from: u64) -> u64;

    /// `None` in the simulator.
    fn host_file(&self) -> Option<&File> {
        None
    }

    /// Waits for the previous writeback, and starts the next. Makes nothing durable.
    fn start_writeback(&self) -> io::Result<()> {
        self.host_file().map_or(Ok(()), crate::os::start_writeback)
    }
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

impl BlockFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn resize(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        write::punch_hole(self, offset, length as usize)
    }

    fn sync_content(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        match rustix::fs::seek(self, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => None,
            found => Some(found.unwrap_or(from)),
        }
    }

    fn next_hole(&self, from: u64) -> u64 {
        match rustix::fs::seek(self, SeekFrom::Hole(from)) {
            Err(Errno::NXIO) => from,
            found => found.unwrap_or(u64::MAX),
        }
    }

    fn host_file(&self) -> Option<&File> {
        Some(self)
    }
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
