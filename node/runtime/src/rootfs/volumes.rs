//! Volumes in a machine: file systems of their own, which outlive the machine's disk.
//!
//! The supervisor mounts each volume once, from its device and with the machine's owners, and the machine's pid 1 takes
//! copies of these mounts along. So a volume is in use from the machine's first run until its supervisor ends. Instead of a
//! device, a volume may be a folder of the host or an export of an NFS server: these are in `outside.rs`.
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
use crate::container::shift_owners;
use crate::record::{DISK, UPPER, VOLUMES};

/// Directory in a volume that gets the image's files. Earlier versions copied them beside a file of this name.
const STAGING_DIR: &str = ".smartnode-filling";
/// Its name once it has all of them, until they are in their places.
const STAGED_DIR: &str = ".smartnode-filled";

/// Makes a directory, unless it is there.
fn ensure_dir(path: &str) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => io_context(path, Err(error)),
        _ => Ok(()),
    }
}

/// The file system on a device.
fn open(device: &str) -> io::Result<OwnedFd> {
    let source = CString::new(device)?;
    // The inode tables of a new file system need not be written: the file below them is all zeros anyway.
    let options = [(c"source", source.as_c_str()), (c"noinit_itable", c"")];
    io_context(device, sys::new_mount(c"ext4", &options, attr::NODEV))
}

/// Mounts the volume that is the machine's disk, if there is one, and gives its files to the machine's users, since it may
/// have been another machine's. Returns the directory, below the current one, in which the machine's writable layer is.
///
/// # Errors
/// Names the device that cannot be mounted.
pub fn mount_disk(options: &MachineOptions, uid_base: u32) -> io::Result<&'static str> {
    let Some(spec) = options.disk() else { return Ok(".") };
    ensure_dir(DISK)?;
    io_context(&spec.source, sys::attach(&open(&spec.source)?, c"disk"))?;
    let layer = Path::new(DISK).join(UPPER);
    if layer.try_exists()? {
        io_context(&spec.source, shift_owners(&layer, uid_base))?;
    }
    Ok(DISK)
}

/// The volumes beside the machine's disk, each with its number.
fn data_volumes(options: &MachineOptions) -> impl Iterator<Item = (usize, VolumeMount)> + '_ {
    options.mounts().filter(|mount| !mount.is_disk()).enumerate()
}

/// Mounts the other volumes in `volumes` of the current directory, each under its number. Their owners are mapped by
/// `users`, as those of the image are.
///
/// # Errors
/// Names the device that cannot be mounted.
pub fn mount(options: &MachineOptions, users: &OwnedFd) -> io::Result<()> {
    for (number, spec) in data_volumes(options) {
        ensure_dir(VOLUMES)?;
        let target = format!("{VOLUMES}/{number}");
        ensure_dir(&target)?;
        let read_only = if spec.read_only { attr::RDONLY } else { 0 };
        let volume = match external::open(&spec.source, read_only, users) {
            Some(opened) => opened?,
            None => {
                let volume = open(&spec.source)?;
                if !spec.read_only {
                    // Owners are not mapped yet, so new directories belong to the machine's root.
                    io_context(&spec.path, subpath::create(&volume, &spec.subpath))?;
                }
                io_context(&spec.source, sys::set_mount_attr(&volume, attr::IDMAP | read_only, Some(users)))?;
                volume
            }
        };
        io_context(&spec.source, sys::attach(&volume, &CString::new(target)?))?;
    }
    Ok(())
}

/// Copies their mounts, for the machine's own mount namespace.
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

/// Attaches one at its path in the machine. `covered` is the image's directory there.
pub(super) fn attach(spec: &VolumeMount, volume: &OwnedFd, image_dir: &File) -> io::Result<()> {
    io_context(&spec.path, sys::attach(volume, &CString::new(spec.path.as_str())?))?;
    let is_managed = matches!(MountSource::parse(&spec.source), Some(MountSource::Device(_)));
    if is_managed && !spec.read_only {
        io_context(&spec.path, populate(image_dir, Path::new(&spec.path)).map_err(explain_full))?;
    }
    Ok(())
}

/// Copies the image's files into an empty volume, as Docker does, so that programs find their initial files and a
/// directory that they own. After an interruption the copy starts anew. A volume that was given an owner or a mode keeps
/// these: it was filled with a folder that is empty.
///
/// Another machine may start on the same volume at this time, or write to it already: nothing that it has written is
/// replaced or removed.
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
        // The image's directory lies below the mount now, and can only be reached by the descriptor from before.
        let image = PathBuf::from(format!("/proc/self/fd/{}", image_dir.as_raw_fd()));
        if fs::read_dir(&image)?.next().is_none() {
            return if is_new(&fs::metadata(volume)?) {
                copy_owner_and_mode(&image_dir.metadata()?, volume)
            } else {
                Ok(())
            };
        }
        fs::create_dir(&staging)?;
        copy(&image, &staging)?;
        rustix::fs::syncfs(&root)?;
        fs::rename(&staging, &staged)?;
    }
    if is_new(&fs::metadata(volume)?) {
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

/// Whether a volume's root directory still is as it was made.
fn is_new(root: &fs::Metadata) -> bool {
    (root.uid(), root.gid(), root.mode() & 0o7777) == (geteuid().as_raw(), getegid().as_raw(), 0o755)
}

/// Removes all but the mark of an earlier version.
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
            let message = "the volume is too small for what the image has there (smartnode volume grow NAME SIZE)";
            io::Error::new(error.kind(), message)
        }
        _ => error,
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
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
            copy(&source, &target)?;
        } else if meta.is_file() {
            fs::copy(&source, &target)?;
        } else {
            // Sockets and pipes are useless without the program that listens there.
            continue;
        }
        copy_owner_and_mode(&meta, &target)?;
    }
    Ok(())
}

/// Gives a file its owner and mode. The owner comes first, since its change clears the set-user-ID bit.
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

        // The volume was too small for an earlier version, or its host has died.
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
        // Its host died before the last files of the image were in their places, and another machine went on first.
        fs::create_dir_all(volume.join(STAGED_DIR)).unwrap();
        fs::write(volume.join(STAGED_DIR).join("settings"), "initial").unwrap();
        fs::write(volume.join(STAGED_DIR).join("more"), "initial").unwrap();
        fs::write(volume.join("settings"), "changed").unwrap();
        populate(&File::open(&image).unwrap(), &volume).unwrap();
        let read = |name| fs::read_to_string(volume.join(name)).unwrap();
        assert_eq!((read("settings"), read("more")), ("changed".to_owned(), "initial".to_owned()));
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
        // One that was interrupted while it copied leaves nothing behind.
        fs::create_dir(volume.join(STAGING_DIR)).unwrap();
        populate(&File::open(&image).unwrap(), &volume).unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
    }
}
