//! Keeps volume files readable on btrfs.
//!
//! btrfs computes a page's checksum before it writes the page. With direct I/O, a machine can change the page in
//! between, and the block is then unreadable until its next write, which a power cut prevents. New files therefore get
//! the NOCOW attribute, which disables checksums. A file with data cannot get it, and uses buffered I/O instead.

use std::fs::File;

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, fstatfs};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// `FS_NOCOMP_FL` from linux/fs.h.
const NO_COMPRESSION: IFlags = IFlags::from_bits_retain(0x400);

pub(super) fn is_on_btrfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|stat| stat.filesystem_type() == BTRFS_SUPER_MAGIC)
}

/// Whether direct writes could leave the file with wrong checksums.
pub(super) fn has_checksums(file: &File) -> bool {
    is_on_btrfs(file) && !ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Disables checksums if the file is still empty.
pub(super) fn disable_checksums(file: &File) {
    if !has_checksums(file) || !file.metadata().is_ok_and(|meta| meta.len() == 0) {
        return;
    }
    // btrfs rejects NOCOW while the file has a compression attribute, which it may have inherited.
    let disabled = ioctl_getflags(file).and_then(|flags| {
        let flags = flags.difference(IFlags::COMPRESSED | NO_COMPRESSION);
        ioctl_setflags(file, flags)?;
        ioctl_setflags(file, flags | IFlags::NOCOW)
    });
    if let Err(error) = disabled {
        tracing::warn!(%error, "failed to set the NOCOW attribute on a volume file; using buffered I/O");
    }
}
