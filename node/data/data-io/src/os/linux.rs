//! The system calls of a node.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

pub(crate) use rustix::fs::mknodat;
pub use rustix::fs::syncfs;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Result;

/// Opens a directory only to look up names in it.
pub(crate) const LOOKUP: OFlags = OFlags::PATH;

/// Opens a path below `root` that contains no symlink.
pub(crate) fn open_beneath(root: impl AsFd, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags, mode, resolve)
}

/// Waits for the file's previous writeback, and starts the next. The data is not durable until the file is flushed.
///
/// # Errors
/// Returns write errors, which a later `fsync` does not report again.
#[expect(unsafe_code, reason = "no dependency wraps sync_file_range")]
pub fn start_writeback(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the descriptor is open, and no pointers are passed.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
