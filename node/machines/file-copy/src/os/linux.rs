//! Lookups that the kernel confines, with `openat2`.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, mknodat, openat2};
use rustix::io::Result;

/// Opens a file only to inspect it, or to look up names in it.
pub(crate) const LOOKUP: OFlags = OFlags::PATH;

const NO_SYMLINKS: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS);

/// Resolves `path` as if `root` were the root directory.
pub(crate) fn open_in_root(root: BorrowedFd<'_>, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    openat2(root, path, flags, mode, ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)
}

/// Fails with `LOOP` at a symlink, and with `XDEV` if `path` leaves `root`.
pub(crate) fn open_beneath(root: BorrowedFd<'_>, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    openat2(root, path, flags, mode, NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS)
}

/// Fails with `XDEV` at a mount point.
pub(crate) fn open_subdirectory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    openat2(parent, name, flags, Mode::empty(), NO_SYMLINKS | ResolveFlags::NO_XDEV)
}

pub(crate) fn create_fifo(parent: &OwnedFd, name: &[u8]) -> Result<()> {
    mknodat(parent, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)
}
