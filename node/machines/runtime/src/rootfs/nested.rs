//! Mounts a machine's volumes and tmpfs directories, which may be nested.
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

/// Explains the error for a mount point that is missing from a read-only volume.
fn explain_read_only(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            io::Error::new(error.kind(), "cannot create a mount point inside a read-only volume")
        }
        _ => error,
    }
}

/// Mounts parents first, since they would hide nested mounts.
pub(super) fn mount(options: &MachineOptions, volumes: &[(VolumeMount, OwnedFd)]) -> io::Result<()> {
    let tmpfs = system_mounts::tmpfs_mounts(options).map(NestedMount::Tmpfs);
    let mut all = Vec::new();
    for entry in tmpfs.chain(volumes.iter().map(|(spec, volume)| NestedMount::Volume(spec, volume))) {
        let path = entry.path();
        io_context(path, fs::create_dir_all(path))?;
        // Open the image's directory now, before a parent mount hides it. It is needed later to populate the volume.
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
