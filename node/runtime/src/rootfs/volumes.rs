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

use fabric::model::{MachineOptions, MountedFrom, VolumeMount};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::unistd::{getegid, geteuid};
use rustix::fs::{Mode, OFlags};

use super::{attr, doing, outside, subpath, sys};
use crate::container::give_to;
use crate::record::{DISK, UPPER, VOLUMES};

/// Directory in a volume that gets the image's files. Earlier versions copied them beside a file of this name.
const FILLING: &str = ".smartnode-filling";
/// Its name once it has all of them, until they are in their places.
const FILLED: &str = ".smartnode-filled";

/// Makes a directory, unless it is there.
fn directory(path: &str) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => doing(path, Err(error)),
        _ => Ok(()),
    }
}

/// The file system on a device.
fn open(device: &str) -> io::Result<OwnedFd> {
    let source = CString::new(device)?;
    // The inode tables of a new file system need not be written: the file below them is all zeros anyway.
    let options = [(c"source", source.as_c_str()), (c"noinit_itable", c"")];
    doing(device, sys::new_mount(c"ext4", &options, attr::NODEV))
}

/// Mounts the volume that is the machine's disk, if there is one, and gives its files to the machine's users, since it may
/// have been another machine's. Returns the directory, below the current one, in which the machine's writable layer is.
///
/// # Errors
/// Names the device that cannot be mounted.
pub fn mount_disk(options: &MachineOptions, uid_base: u32) -> io::Result<&'static str> {
    let Some(wish) = options.disk() else { return Ok(".") };
    directory(DISK)?;
    doing(&wish.source, sys::attach(&open(&wish.source)?, c"disk"))?;
    let layer = Path::new(DISK).join(UPPER);
    if layer.try_exists()? {
        doing(&wish.source, give_to(&layer, uid_base))?;
    }
    Ok(DISK)
}

/// The volumes beside the machine's disk, each with its number.
fn numbered(options: &MachineOptions) -> impl Iterator<Item = (usize, VolumeMount)> + '_ {
    options.mounts().filter(|mount| !mount.is_disk()).enumerate()
}

/// Mounts the other volumes in `volumes` of the current directory, each under its number. Their owners are mapped by
/// `users`, as those of the image are.
///
/// # Errors
/// Names the device that cannot be mounted.
pub fn mount(options: &MachineOptions, users: &OwnedFd) -> io::Result<()> {
    for (number, wish) in numbered(options) {
        directory(VOLUMES)?;
        let place = format!("{VOLUMES}/{number}");
        directory(&place)?;
        let read_only = if wish.read_only { attr::RDONLY } else { 0 };
        let volume = match outside::open(&wish.source, read_only, users) {
            Some(opened) => opened?,
            None => {
                let volume = open(&wish.source)?;
                if !wish.read_only {
                    // Owners are not mapped yet, so new directories belong to the machine's root.
                    doing(&wish.path, subpath::create(&volume, &wish.subpath))?;
                }
                doing(&wish.source, sys::set_mount_attr(&volume, attr::IDMAP | read_only, Some(users)))?;
                volume
            }
        };
        doing(&wish.source, sys::attach(&volume, &CString::new(place)?))?;
    }
    Ok(())
}

/// Copies their mounts, for the machine's own mount namespace.
pub(super) fn take(options: &MachineOptions) -> io::Result<Vec<(VolumeMount, OwnedFd)>> {
    let volumes = numbered(options).map(|(number, wish)| -> io::Result<_> {
        let place = CString::new(format!("{VOLUMES}/{number}"))?;
        let volume = doing(&wish.path, clone_volume(&place, &wish.subpath))?;
        Ok((wish, volume))
    });
    volumes.collect()
}

/// Clones the mount of a volume, or of one directory in it.
fn clone_volume(place: &CStr, directory: &str) -> io::Result<OwnedFd> {
    if directory.is_empty() {
        return sys::clone_mount(place, false);
    }
    let root = rustix::fs::open(place, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    sys::clone_directory(&subpath::open(&root, directory)?)
}

/// Attaches one at its path in the machine. `covered` is the image's directory there.
pub(super) fn attach(wish: &VolumeMount, volume: &OwnedFd, covered: &File) -> io::Result<()> {
    doing(&wish.path, sys::attach(volume, &CString::new(wish.path.as_str())?))?;
    let is_ours = matches!(MountedFrom::parse(&wish.source), Some(MountedFrom::Device(_)));
    if is_ours && !wish.read_only {
        doing(&wish.path, fill(covered, Path::new(&wish.path)).map_err(too_small))?;
    }
    Ok(())
}

/// Copies the image's files into an empty volume, as Docker does, so that programs find their initial files and a
/// directory that they own. After an interruption the copy starts anew. A volume that was given an owner or a mode keeps
/// these: it was filled with a folder that is empty.
///
/// Another machine may start on the same volume at this time, or write to it already: nothing that it has written is
/// replaced or removed.
fn fill(covered: &File, volume: &Path) -> io::Result<()> {
    let root = File::open(volume)?;
    rustix::fs::flock(&root, rustix::fs::FlockOperation::LockExclusive)?;
    let (filling, filled) = (volume.join(FILLING), volume.join(FILLED));
    if !filled.try_exists()? {
        if filling.is_file() {
            clear(volume)?;
            fs::remove_file(&filling)?;
        } else if filling.is_dir() {
            fs::remove_dir_all(&filling)?;
        }
        if fs::read_dir(volume)?.next().is_some() {
            return Ok(());
        }
        // The image's directory lies below the mount now, and can only be reached by the descriptor from before.
        let image = PathBuf::from(format!("/proc/self/fd/{}", covered.as_raw_fd()));
        if fs::read_dir(&image)?.next().is_none() {
            return if is_new(&fs::metadata(volume)?) { dress(&covered.metadata()?, volume) } else { Ok(()) };
        }
        fs::create_dir(&filling)?;
        copy(&image, &filling)?;
        rustix::fs::syncfs(&root)?;
        fs::rename(&filling, &filled)?;
    }
    if is_new(&fs::metadata(volume)?) {
        dress(&covered.metadata()?, volume)?;
    }
    for entry in fs::read_dir(&filled)?.collect::<io::Result<Vec<_>>>()? {
        let place = volume.join(entry.file_name());
        match renameat2(AT_FDCWD, &entry.path(), AT_FDCWD, &place, RenameFlags::RENAME_NOREPLACE) {
            Err(Errno::EEXIST) => {}
            moved => moved?,
        }
    }
    rustix::fs::syncfs(&root)?;
    fs::remove_dir_all(&filled)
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
            _ if entry.file_name() == FILLING => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

fn too_small(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::StorageFull => {
            let words = "the volume is too small for what the image has there (smartnode volume grow NAME SIZE)";
            io::Error::new(error.kind(), words)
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
        dress(&meta, &target)?;
    }
    Ok(())
}

/// Gives a file its owner and mode. The owner comes first, since its change clears the set-user-ID bit.
fn dress(like: &fs::Metadata, target: &Path) -> io::Result<()> {
    lchown(target, Some(like.uid()), Some(like.gid()))?;
    fs::set_permissions(target, like.permissions())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_empty_volume_gets_what_the_image_has_there() {
        let directory = tempfile::tempdir().unwrap();
        let (image, volume) = (directory.path().join("image"), directory.path().join("volume"));
        fs::create_dir_all(image.join("conf.d")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::write(image.join("conf.d/a"), "1").unwrap();
        symlink("conf.d/a", image.join("link")).unwrap();
        fs::set_permissions(&image, fs::Permissions::from_mode(0o700)).unwrap();
        let covered = File::open(&image).unwrap();
        fill(&covered, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "1");
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o777, 0o700);

        fs::write(image.join("conf.d/a"), "2").unwrap();
        fill(&covered, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "1", "it is filled once");

        // The volume was too small for an earlier version, or its host has died.
        fs::write(volume.join(FILLING), "").unwrap();
        fs::remove_file(volume.join("link")).unwrap();
        fill(&covered, &volume).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "2");
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
    }

    #[test]
    fn what_another_machine_has_written_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (image, volume) = (directory.path().join("image"), directory.path().join("volume"));
        fs::create_dir(&image).unwrap();
        fs::write(image.join("settings"), "initial").unwrap();
        // Its host died before the last files of the image were in their places, and another machine went on first.
        fs::create_dir_all(volume.join(FILLED)).unwrap();
        fs::write(volume.join(FILLED).join("settings"), "initial").unwrap();
        fs::write(volume.join(FILLED).join("more"), "initial").unwrap();
        fs::write(volume.join("settings"), "changed").unwrap();
        fill(&File::open(&image).unwrap(), &volume).unwrap();
        let read = |name| fs::read_to_string(volume.join(name)).unwrap();
        assert_eq!((read("settings"), read("more")), ("changed".to_owned(), "initial".to_owned()));
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
        // One that was interrupted while it copied leaves nothing behind.
        fs::create_dir(volume.join(FILLING)).unwrap();
        fill(&File::open(&image).unwrap(), &volume).unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 2);
    }
}
