//! The system calls of a node.

use std::fs::File;

use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
pub(crate) use nix::sys::socket::sockopt::RcvBufForce;
use nix::time::ClockId;

/// A monotonic clock that advances while the host is suspended.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;

/// Allocates blocks without changing the file's size.
pub(crate) fn preallocate(file: &File, at: i64, length: i64) -> nix::Result<()> {
    fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, at, length)
}

pub(crate) fn evict_from_page_cache(file: &File) -> nix::Result<()> {
    posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
}
