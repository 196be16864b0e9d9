//! Mounts a machine's volumes: separate file systems that outlive its disk.
//!
//! The supervisor mounts each volume once, idmapped, and the machine's PID 1 clones these mounts. A volume is therefore
//! in use from the machine's first run until its supervisor exits. Host directories and NFS exports are handled in
//! `external.rs`.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use fabric::model::{MachineOptions, MountSource, VolumeMount};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::unistd::{getegid, geteuid};
use rustix::fs::{Mode, OFlags};

use super::{attr, external, io_context, subpath, sys};
use crate::owners::shift_owners;
use crate::record::{DISK, UPPER, VOLUMES};

/// Staging directory for the image files that populate a new volume. Older versions copied in place, and used a regular
/// file of this name to mark an unfinished copy.
const STAGING_DIR: &str = ".smartnode-filling";
/// The staging directory is renamed to this once the copy is complete. Its files are then moved into place.
const STAGED_DIR: &str = ".smartnode-filled";

fn ensure_dir(path: &str) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => io_context(path, Err(error)),
        _ => Ok(()),
    }
}

/// Creates a detached mount of the ext4 file system on a device.
fn open_ext4(device: &str) -> io::Result<OwnedFd> {
    let source = CString::new(device)?;
    // Skip zeroing the inode tables: the backing file of a new file system is already all zeros.
    let options = [(c"source", source.as_c_str()), (c"noinit_itable", c"")];
    io_context(device, sys::new_mount(c"ext4", &options, attr::NODEV))
}

/// Mounts the root disk volume, if any, and chowns its files to the machine's users, since another machine may have
/// used it. Returns the relative directory that contains the writable layer.
pub(crate) fn mount_disk(options: &MachineOptions, uid_base: u32) -> io::Result<&'static str> {
    let Some(spec) = options.root_disk() else { return Ok(".") };
    ensure_dir(DISK)?;
    io_context(&spec.source, sys::attach_mount(&open_ext4(&spec.source)?, c"disk"))?;
    let layer = Path::new(DISK).join(UPPER);
    if layer.try_exists()? {
        io_context(&spec.source, shift_owners(&layer, uid_base))?;
    }
    Ok(DISK)
}

/// All volumes except the root disk, with their indexes.
fn data_volumes(options: &MachineOptions) -> impl Iterator<Item = (usize, VolumeMount)> + '_ {
    options.mounts().filter(|mount| !mount.is_root_disk()).enumerate()
}

/// Mounts the data volumes at `./volumes/<index>`, idmapped through `user_ns` like the image.
pub(crate) fn mount(options: &MachineOptions, user_ns: &OwnedFd) -> io::Result<()> {
    for (number, spec) in data_volumes(options) {
        ensure_dir(VOLUMES)?;
        let target = format!("{VOLUMES}/{number}");
        ensure_dir(&target)?;
        let read_only = if spec.read_only { attr::RDONLY } else { 0 };
        let volume = match external::open(&spec.source, read_only, user_ns) {
            Some(opened) => opened?,
            None => {
                let volume = open_ext4(&spec.source)?;
                if !spec.read_only {
                    // Owners are not mapped yet, so new directories belong to the machine's root.
                    io_context(&spec.path, subpath::create(&volume, &spec.subpath))?;
                }
                io_context(&spec.source, sys::set_mount_attr(&volume, attr::IDMAP | read_only, Some(user_ns)))?;
                volume
            }
        };
        io_context(&spec.source, sys::attach_mount(&volume, &CString::new(target)?))?;
    }
    Ok(())
}

/// The mount points of the writable volumes among those of [`mount`].
pub(super) fn writable_mounts(options: &MachineOptions) -> impl Iterator<Item = String> + '_ {
    data_volumes(options).filter(|(_, spec)| !spec.read_only).map(|(number, _)| format!("{VOLUMES}/{number}"))
}

/// Clones the data volume mounts for the machine's mount namespace.
pub(super) fn clone_mounts(options: &MachineOptions) -> io::Result<Vec<(VolumeMount, OwnedFd)>> {
    let volumes = data_volumes(options).map(|(number, spec)| -> io::Result<_> {
        let target = CString::new(format!("{VOLUMES}/{number}"))?;
        let volume = io_context(&spec.path, clone_volume(&target, &spec.subpath))?;
        Ok((spec, volume))
    });
    volumes.collect()
}

/// Clones the mount of a volume, or of one directory in it.
fn clone_volume(target: &CStr, directory: &str) -> io::Result<OwnedFd> {
    if directory.is_empty() {
        return sys::clone_mount(target, false);
    }
    let root = rustix::fs::open(target, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    sys::clone_directory(&subpath::open(&root, directory)?)
}

/// Attaches a volume at its path in the machine. `image_dir` is the directory that the mount hides.
pub(super) fn attach(spec: &VolumeMount, volume: &OwnedFd, image_dir: &File) -> io::Result<()> {
    io_context(&spec.path, sys::attach_mount(volume, &CString::new(spec.path.as_str())?))?;
    let is_managed = matches!(MountSource::parse(&spec.source), Some(MountSource::Device(_)));
    if is_managed && !spec.read_only {
        io_context(&spec.path, populate(image_dir, Path::new(&spec.path)).map_err(explain_full))?;
    }
    Ok(())
}

/// Copies the image's files into an empty volume, as Docker does, so that applications find their initial files and own
/// the directory. An interrupted copy starts over. If the volume's root already has a custom owner or mode (from
/// importing an empty directory), that is preserved.
///
/// Another machine may be using the volume concurrently; its files are never replaced or removed.
fn populate(image_dir: &File, volume: &Path) -> io::Result<()> {
    let root = File::open(volume)?;
    rustix::fs::flock(&root, rustix::fs::FlockOperation::LockExclusive)?;
    let (staging, staged) = (volume.join(STAGING_DIR), volume.join(STAGED_DIR));
    if !staged.try_exists()? {
        if staging.is_file() {
            clear(volume)?;
            fs::remove_file(&staging)?;
        } else if staging.is_dir() {
            fs::remove_dir_all(&staging)?;
        }
        if fs::read_dir(volume)?.next().is_some() {
            return Ok(());
        }
        // The mount now hides the image's directory, so use the descriptor opened earlier.
        let image = PathBuf::from(format!("/proc/self/fd/{}", image_dir.as_raw_fd()));
        if fs::read_dir(&image)?.next().is_none() {
            return if has_default_meta(&fs::metadata(volume)?) {
                copy_owner_and_mode(&image_dir.metadata()?, volume)
            } else {
                Ok(())
            };
        }
        fs::create_dir(&staging)?;
        copy_tree(&image, &staging)?;
        rustix::fs::syncfs(&root)?;
        fs::rename(&staging, &staged)?;
    }
    if has_default_meta(&fs::metadata(volume)?) {
        copy_owner_and_mode(&image_dir.metadata()?, volume)?;
    }
    for entry in fs::read_dir(&staged)?.collect::<io::Result<Vec<_>>>()? {
        let target = volume.join(entry.file_name());
        match renameat2(AT_FDCWD, &entry.path(), AT_FDCWD, &target, RenameFlags::RENAME_NOREPLACE) {
            Err(Errno::EEXIST) => {}
            moved => moved?,
        }
    }
    rustix::fs::syncfs(&root)?;
    fs::remove_dir_all(&staged)
}

/// Whether a volume's root directory still has its initial owner and mode.
fn has_default_meta(root: &fs::Metadata) -> bool {
    (root.uid(), root.gid(), root.mode() & 0o7777) == (geteuid().as_raw(), getegid().as_raw(), 0o755)
}

/// Removes everything except the legacy marker file.
fn clear(volume: &Path) -> io::Result<()> {
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            _ if entry.file_name() == STAGING_DIR => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

fn explain_full(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::StorageFull => {
            let message = "the volume is too small to hold the files that the image has under the mount path; run `smartnode \
                 volume grow NAME SIZE`";
            io::Error::new(error.kind(), message)
        }
        _ => error,
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target, meta) = (entry.path(), to.join(entry.file_name()), entry.metadata()?);
        if meta.is_symlink() {
            symlink(fs::read_link(&source)?, &target)?;
            lchown(&target, Some(meta.uid()), Some(meta.gid()))?;
            continue;
        }
        if meta.is_dir() {
            fs::create_dir(&target)?;
            copy_tree(&source, &target)?;
        } else if meta.is_file() {
            fs::copy(&source, &target)?;
        } else {
            // Sockets and pipes are useless without their process.
            continue;
        }
        copy_owner_and_mode(&meta, &target)?;
    }
    Ok(())
}

/// Sets the owner first, because chown clears the setuid bit.
fn copy_owner_and_mode(source: &fs::Metadata, target: &Path) -> io::Result<()> {
    lchown(target, Some(source.uid()), Some(source.gid()))?;
    fs::set_permissions(target, source.permissions())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn empty_volume_is_populated_from_the_image() {
        let directory = tempfile::tempdir().unwrap();
        let (image, volume) = (directory.path().join("image"), directory.path().join("volume"));
        fs::create_dir_all(image.join("conf.d")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::write(image.join("conf.d/a"), "1").unwrap();
        symlink("conf.d/a", image.join("link")).unwrap();
        fs::set_permissions(&image, fs::Permissions::from_mode(0o700)).unwrap();
        let image_dir = File::open(&image).unwrap();
        populate(&image_dir, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "1");
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o777, 0o700);

        fs::write(image.join("conf.d/a"), "2").unwrap();
        populate(&image_dir, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "1", "it is filled once");

        // An older version left a partial copy after running out of space or crashing.
        fs::write(volume.join(STAGING_DIR), "").unwrap();
        fs::remove_file(volume.join("link")).unwrap();
        populate(&image_dir, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "2");
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
    }

    #[test]
    fn populating_preserves_another_machines_writes() {
        let directory = tempfile::tempdir().unwrap();
        let (image, volume) = (directory.path().join("image"), directory.path().join("volume"));
        fs::create_dir(&image).unwrap();
        fs::write(image.join("settings"), "initial").unwrap();
        // The host crashed before all staged files were moved, and another machine then wrote to the volume.
        fs::create_dir_all(volume.join(STAGED_DIR)).unwrap();
        fs::write(volume.join(STAGED_DIR).join("settings"), "initial").unwrap();
        fs::write(volume.join(STAGED_DIR).join("more"), "initial").unwrap();
        fs::write(volume.join("settings"), "changed").unwrap();
        populate(&File::open(&image).unwrap(), &volume).unwrap();
        let read = |name| fs::read_to_string(volume.join(name)).unwrap();
        assert_eq!((read("settings"), read("more")), ("changed".to_owned(), "initial".to_owned()));
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
        // An interrupted copy is cleaned up.
        fs::create_dir(volume.join(STAGING_DIR)).unwrap();
        populate(&File::open(&image).unwrap(), &volume).unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
    }
}
