//! Resolves a directory inside a volume. Tenants control the volume's content, so no symbolic link is followed, and the
//! result is a descriptor that a later rename cannot redirect.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat2};
use rustix::io::Errno;

/// Opens the directory `subpath` below `root`.
pub(super) fn open(root: &OwnedFd, subpath: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(root, subpath, flags, Mode::empty(), resolve).map_err(|errno| {
        let cause = match errno {
            Errno::LOOP => "symbolic links are not allowed in a subpath".to_owned(),
            other => other.to_string(),
        };
        io::Error::other(format!("cannot mount {subpath:?} from the volume: {cause}"))
    })
}

/// Creates the missing directories of `subpath` below `root`.
pub(super) fn create(root: &OwnedFd, subpath: &str) -> io::Result<()> {
    let (mut parent, mode) = (root.try_clone()?, Mode::from_raw_mode(0o755));
    for name in subpath.split_terminator('/') {
        let is_new = match mkdirat(&parent, name, mode) {
            Err(Errno::EXIST) => false,
            created => created.map(|()| true)?,
        };
        parent = open(&parent, name)?;
        if is_new {
            // The daemon's umask must not apply.
            fchmod(&parent, mode)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_cannot_escape_the_volume() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = rustix::fs::open(volume.path(), OFlags::PATH, Mode::empty()).unwrap();
        create(&root, "a/b").unwrap();
        create(&root, "a/b").unwrap();
        open(&root, "a/b").unwrap();
        symlink(outside.path(), volume.path().join("absolute")).unwrap();
        let relative = std::path::Path::new("../..").join(outside.path().file_name().unwrap());
        symlink(relative, volume.path().join("a/relative")).unwrap();
        for path in ["absolute", "absolute/new", "a/relative", "a/relative/new"] {
            assert!(create(&root, path).is_err(), "{path}");
            assert!(open(&root, path).unwrap_err().to_string().contains("symbolic links"), "{path}");
        }
        assert!(open(&root, "..").is_err() && !outside.path().join("new").exists());
    }
}
