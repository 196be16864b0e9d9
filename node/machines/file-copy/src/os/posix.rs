//! Lookups without `openat2`, for the client on macOS.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, fstat, openat, stat};
use rustix::io::{Errno, Result};

/// Unlike Linux's `O_PATH`, this needs read permission.
pub(crate) const LOOKUP: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

/// Supports only the process's root directory, since a symlink could leave any other.
pub(crate) fn open_in_root(root: BorrowedFd<'_>, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let (given, own) = (fstat(root)?, stat("/")?);
    if (given.st_dev, given.st_ino) != (own.st_dev, own.st_ino) {
        return Err(Errno::NOTSUP);
    }
    openat(root, path, flags, mode)
}

/// Opens one component at a time, so that `O_NOFOLLOW` applies to each.
pub(crate) fn open_beneath(root: BorrowedFd<'_>, path: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd> {
    let mut names: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
    if path.starts_with(b"/") || names.contains(&&b".."[..]) {
        return Err(Errno::XDEV);
    }
    let last = names.pop_if(|_| !path.ends_with(b"/")).unwrap_or(b".");
    let mut directory: Option<OwnedFd> = None;
    for name in names {
        let parent = directory.as_ref().map_or(root, AsFd::as_fd);
        directory = Some(openat(parent, name, LOOKUP | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    }
    openat(directory.as_ref().map_or(root, AsFd::as_fd), last, flags | OFlags::NOFOLLOW, mode)
}

pub(crate) fn open_subdirectory(parent: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd> {
    let child = open_beneath(parent, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    if fstat(&child)?.st_dev == fstat(parent)?.st_dev { Ok(child) } else { Err(Errno::XDEV) }
}

/// macOS has `mkfifoat` only since version 13.
#[cfg(not(target_os = "linux"))]
pub(crate) fn create_fifo(_parent: &OwnedFd, _name: &[u8]) -> Result<()> {
    Err(Errno::NOTSUP)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "uses a temporary directory")]

    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn lookups_match_openat2_and_stay_in_the_tree() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("a")).unwrap();
        fs::write(directory.path().join("a/file"), "").unwrap();
        symlink("/", directory.path().join("a/out")).unwrap();
        symlink("file", directory.path().join("a/link")).unwrap();
        let root = File::open(directory.path()).unwrap();
        let inode = |opened: Result<OwnedFd>| opened.and_then(fstat).map(|stat| stat.st_ino);
        for path in ". a a/ ./a//file a/file/ a/file/x a/none a/link a/out a/out/ a/out/etc .. a/../.. /etc".split(' ')
        {
            let expected = crate::os::open_beneath(root.as_fd(), path.as_bytes(), LOOKUP, Mode::empty());
            let found = open_beneath(root.as_fd(), path.as_bytes(), LOOKUP, Mode::empty());
            assert_eq!(inode(found), inode(expected), "{path}");
        }
        assert!(open_subdirectory(root.as_fd(), b"a").is_ok());
        assert_eq!(inode(open_in_root(root.as_fd(), b"a/out", LOOKUP, Mode::empty())), Err(Errno::NOTSUP));

        let host = File::open("/").unwrap();
        assert!(open_in_root(host.as_fd(), b"/etc", LOOKUP, Mode::empty()).is_ok());
        assert_eq!(inode(open_subdirectory(host.as_fd(), b"proc")), Err(Errno::XDEV));
    }
}
