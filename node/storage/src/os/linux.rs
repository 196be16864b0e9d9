//! The system calls of a node.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{FallocateFlags, Mode, OFlags, ResolveFlags};
pub(crate) use rustix::fs::{mknodat, syncfs};
use rustix::io::Result;

/// Opens a directory only to look up names in it.
pub(crate) const LOOKUP: OFlags = OFlags::PATH;

/// Opens a path below `root` that contains no symlink.
pub(crate) fn open_beneath(root: impl AsFd, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags, mode, resolve)
}

pub(crate) fn punch_hole(file: &File, at: u64, length: u64) -> Result<()> {
    rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, length)
}
