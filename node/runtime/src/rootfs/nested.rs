//! What a machine has at paths of its own: volumes, and directories in memory. Some may be inside of others.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;

use fabric::model::{MachineOptions, TmpfsMount, VolumeMount};

use super::{io_context, system_mounts, volumes};

enum NestedMount<'a> {
    Tmpfs(TmpfsMount),
    Volume(&'a VolumeMount, &'a OwnedFd),
}

impl NestedMount<'_> {
    fn path(&self) -> &str {
        match self {
            NestedMount::Tmpfs(mount) => &mount.path,
            NestedMount::Volume(spec, _) => &spec.path,
        }
    }
}

/// Names the mount that lacks a directory for another one.
fn explain_read_only(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            io::Error::new(error.kind(), "it is inside of a volume that can only be read and lacks this directory")
        }
        _ => error,
    }
}

/// Mounts them. Outer ones come first, since they would hide inner ones.
pub(super) fn mount(options: &MachineOptions, volumes: &[(VolumeMount, OwnedFd)]) -> io::Result<()> {
    let tmpfs = system_mounts::tmpfs_mounts(options).map(NestedMount::Tmpfs);
    let mut all = Vec::new();
    for entry in tmpfs.chain(volumes.iter().map(|(spec, volume)| NestedMount::Volume(spec, volume))) {
        let path = entry.path();
        io_context(path, fs::create_dir_all(path))?;
        // Opened before anything covers it: an inner volume begins with what the image has there, too.
        let image_dir = io_context(path, File::open(path))?;
        all.push((io_context(path, fs::canonicalize(path))?, image_dir, entry));
    }
    all.sort_by(|(one, ..), (other, ..)| one.cmp(other));
    for (_, image_dir, entry) in all {
        let path = entry.path();
        io_context(path, fs::create_dir_all(path).map_err(explain_read_only))?;
        match &entry {
            NestedMount::Tmpfs(mount) => system_mounts::mount_tmpfs(mount)?,
            NestedMount::Volume(spec, volume) => volumes::attach(spec, volume, &image_dir)?,
        }
    }
    Ok(())
}
