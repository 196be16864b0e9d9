//! File access that is confined to one directory tree.
//!
//! Manifests from peers and the content of tenant layers are untrusted. Paths are therefore validated with
//! [`is_safe_path`], then opened with `openat2(RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS)`. Symlinks are never followed,
//! whether in the middle or at the end of a path.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, fsetxattr};

use super::flush;
use super::limits::{COMPONENT_BYTES_MAX, FLUSH_EACH_MAX, PATH_BYTES_MAX};
use crate::os;

/// Whether `path` is a plain relative path: components of 1 to 255 bytes, none of them `.` or `..`, no NUL.
pub fn is_safe_path(path: &[u8]) -> bool {
    let component =
        |c: &[u8]| !c.is_empty() && c.len() <= COMPONENT_BYTES_MAX && c != b"." && c != b".." && !c.contains(&0);
    !path.is_empty() && path.len() <= PATH_BYTES_MAX && path.split(|b| *b == b'/').all(component)
}

/// The path of the containing directory; none for a single component.
pub fn parent(path: &[u8]) -> Option<&[u8]> {
    path.iter().rposition(|b| *b == b'/').map(|at| &path[..at])
}

/// The paths of all containing directories, innermost first, without the root (the empty path).
pub fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(parent(path), |dir| parent(dir))
}

/// Extended attributes: names and values.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// The attributes of an inode.
#[derive(Debug, Clone, Copy)]
pub struct Meta<'a> {
    /// Permission bits, including set-id and sticky.
    pub mode: u32,
    /// User and group id on disk; none leaves them unchanged.
    pub owner: Option<(u32, u32)>,
    /// Modification time, seconds and nanoseconds; none leaves it unchanged.
    pub mtime: Option<(i64, u32)>,
    pub xattrs: &'a [(Vec<u8>, Vec<u8>)],
}

/// An open directory that confines all path lookups to its subtree.
#[derive(Debug)]
pub struct ConfinedDir {
    root: OwnedFd,
}

impl ConfinedDir {
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(ConfinedDir { root: rustix::fs::open(path, flags, Mode::empty())? })
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    fn open_at(&self, path: &[u8], flags: OFlags, mode: Mode) -> io::Result<OwnedFd> {
        if !path.is_empty() && !is_safe_path(path) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "expected a normalized relative path"));
        }
        let path = if path.is_empty() { b"." } else { path };
        let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(os::open_beneath(&self.root, path, flags, mode)?)
    }

    /// Opens a directory; the empty path is the root. Fails if the path contains a symlink.
    pub fn open_dir(&self, path: &[u8]) -> io::Result<OwnedFd> {
        self.open_at(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())
    }

    /// Opens the directory that contains `path`; returns it with the last component.
    fn open_parent<'p>(&self, path: &'p [u8]) -> io::Result<(OwnedFd, &'p [u8])> {
        if !is_safe_path(path) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "expected a normalized relative path"));
        }
        let dir = parent(path);
        let name = dir.map_or(path, |dir| &path[dir.len() + 1..]);
        Ok((self.open_at(dir.unwrap_or_default(), os::LOOKUP | OFlags::DIRECTORY, Mode::empty())?, name))
    }

    /// Creates a directory with mode 0700. Fails if the path exists or its parent is missing.
    pub fn make_dir(&self, path: &[u8]) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        Ok(rustix::fs::mkdirat(dir, name, Mode::RWXU)?)
    }

    /// Creates an empty file with mode 0600, open for reading and writing. Fails if the path exists or its parent is
    /// missing.
    pub fn create(&self, path: &[u8]) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        Ok(self.open_at(path, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens a regular file for reading. Fails for any other file type, without blocking on a FIFO.
    pub fn open_read(&self, path: &[u8]) -> io::Result<File> {
        self.open_regular(path, OFlags::RDONLY)
    }

    pub fn open_write(&self, path: &[u8]) -> io::Result<File> {
        self.open_regular(path, OFlags::RDWR)
    }

    fn open_regular(&self, path: &[u8], flags: OFlags) -> io::Result<File> {
        let fd = self.open_at(path, flags | OFlags::NONBLOCK, Mode::empty())?;
        if FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode) != FileType::RegularFile {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        Ok(fd.into())
    }

    /// Creates a symbolic link. The target is not resolved.
    pub fn symlink(&self, path: &[u8], target: &[u8]) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        Ok(rustix::fs::symlinkat(target, dir, name)?)
    }

    /// Creates `path` as a hard link to `target`.
    pub fn link(&self, target: &[u8], path: &[u8]) -> io::Result<()> {
        let (from, from_name) = self.open_parent(target)?;
        let (dir, name) = self.open_parent(path)?;
        Ok(rustix::fs::linkat(from, from_name, dir, name, AtFlags::empty())?)
    }

    /// Creates a FIFO with mode 0600.
    pub fn make_fifo(&self, path: &[u8]) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        Ok(os::mknodat(dir, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?)
    }

    /// Creates an overlay whiteout: a character device 0/0, which belongs to no driver. Requires permission to create
    /// device nodes.
    pub fn make_whiteout(&self, path: &[u8]) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        Ok(os::mknodat(dir, name, FileType::CharacterDevice, Mode::empty(), 0)?)
    }

    /// Removes `path` with everything below it, if it exists.
    pub fn remove(&self, path: &[u8]) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        fabric::ignore_not_found(remove_at(dir.as_fd(), name, 0))
    }

    /// Sets mode, owner, times and attributes of a file or directory (the empty path is the root).
    ///
    /// # Errors
    /// Fails on file system errors. Changing the owner or `trusted.` attributes requires root.
    pub fn set_meta(&self, path: &[u8], meta: &Meta<'_>) -> io::Result<()> {
        let fd = self.open_at(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())?;
        drop_xattrs(&fd, meta.xattrs)?;
        // The owner comes first, since changing it clears set-id bits and capabilities.
        if let Some((uid, gid)) = meta.owner {
            let stat = rustix::fs::fstat(&fd)?;
            if (stat.st_uid, stat.st_gid) != (uid, gid) {
                rustix::fs::fchown(&fd, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
            }
        }
        rustix::fs::fchmod(&fd, Mode::from_raw_mode((meta.mode & 0o7777) as _))?;
        for (name, value) in meta.xattrs {
            fsetxattr(&fd, name.as_slice(), value, XattrFlags::empty())?;
        }
        if let Some(mtime) = meta.mtime {
            rustix::fs::futimens(&fd, &timestamps(mtime))?;
        }
        Ok(())
    }

    /// Sets the owner and times of a symlink or FIFO without opening it. For a FIFO, also sets the mode.
    pub fn set_meta_unopened(&self, path: &[u8], meta: &Meta<'_>, is_link: bool) -> io::Result<()> {
        let (dir, name) = self.open_parent(path)?;
        if let Some((uid, gid)) = meta.owner {
            let stat = rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            if (stat.st_uid, stat.st_gid) != (uid, gid) {
                let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
                rustix::fs::chownat(&dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
            }
        }
        if !is_link {
            rustix::fs::chmodat(&dir, name, Mode::from_raw_mode((meta.mode & 0o7777) as _), AtFlags::empty())?;
        }
        if let Some(mtime) = meta.mtime {
            rustix::fs::utimensat(&dir, name, &timestamps(mtime), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    /// The status of `path` without following links; none if it does not exist.
    pub fn stat(&self, path: &[u8]) -> io::Result<Option<Stat>> {
        let found = self
            .open_parent(path)
            .and_then(|(dir, name)| rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from));
        fabric::if_found(found)
    }

    /// Flushes `paths` to disk and, if given, an `extra` file outside this directory.
    pub fn sync_paths<'p>(&self, paths: impl Iterator<Item = &'p [u8]>, extra: Option<OwnedFd>) -> io::Result<()> {
        let batch: Vec<_> = paths.take(FLUSH_EACH_MAX + 1).collect();
        if batch.len() > FLUSH_EACH_MAX {
            return self.sync_file_system();
        }
        let opened = batch.into_iter().map(|path| self.open_at(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()));
        flush::fsync_all(opened.chain(extra.map(Ok)).collect::<io::Result<_>>()?)
    }

    /// Flushes the whole file system to the disk.
    pub fn sync_file_system(&self) -> io::Result<()> {
        Ok(os::syncfs(&self.root)?)
    }
}

fn timestamps((seconds, nanos): (i64, u32)) -> Timestamps {
    let time = Timespec { tv_sec: seconds, tv_nsec: i64::from(nanos.min(999_999_999)) };
    Timestamps { last_access: time, last_modification: time }
}

/// Names of a file's extended attributes; empty if the file system does not support them.
pub(super) fn xattr_names(fd: BorrowedFd<'_>) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0; 64 * 1024];
    let length = match rustix::fs::flistxattr(fd, list.as_mut_slice()) {
        Ok(length) => length,
        Err(rustix::io::Errno::OPNOTSUPP) => 0,
        Err(error) => return Err(error.into()),
    };
    let names = list[..length].split(|b| *b == 0).filter(|name| !name.is_empty());
    Ok(names.map(<[u8]>::to_vec).collect())
}

/// Removes attributes that are transferred with layers, except for those in `keep`.
fn drop_xattrs(fd: &OwnedFd, keep: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
    for name in xattr_names(fd.as_fd())? {
        if super::entry::is_portable_xattr(&name) && !keep.iter().any(|(keep_name, _)| *keep_name == name) {
            rustix::fs::fremovexattr(fd, name.as_slice())?;
        }
    }
    Ok(())
}

/// Removes `name` recursively. The recursion depth is bounded by the maximum path length.
fn remove_at(dir: BorrowedFd<'_>, name: &[u8], depth: usize) -> io::Result<()> {
    match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
        Err(rustix::io::Errno::ISDIR) => {}
        other => return Ok(other?),
    }
    if depth > PATH_BYTES_MAX / 2 {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "directories are nested too deeply"));
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let subdir = os::open_beneath(dir, name, flags, Mode::empty())?;
    for child in rustix::fs::Dir::read_from(&subdir)? {
        let child = child?;
        let child = child.file_name().to_bytes();
        if child != b"." && child != b".." {
            remove_at(subdir.as_fd(), child, depth + 1)?;
        }
    }
    Ok(rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn escaping_paths_are_rejected() {
        for good in ["a", "a/b", "...", "a b", "é", "-"] {
            assert!(is_safe_path(good.as_bytes()), "{good}");
        }
        let long = "x".repeat(256);
        for bad in ["", "/", "/a", "a/", "a//b", ".", "..", "a/..", "../a", "a/./b", "a\0b", &long] {
            assert!(!is_safe_path(bad.as_bytes()), "{bad:?}");
        }
    }

    #[test]
    fn symlink_inside_a_path_is_rejected() {
        let outside = tempfile::tempdir().unwrap();
        let inside = tempfile::tempdir().unwrap();
        let root = ConfinedDir::open(inside.path()).unwrap();
        root.symlink(b"out", outside.path().as_os_str().as_encoded_bytes()).unwrap();
        assert!(root.create(b"out/a").is_err());
        assert!(root.make_dir(b"out/d").is_err());
        assert!(root.open_dir(b"out").is_err());
        root.remove(b"out").unwrap();
        assert!(outside.path().exists());
        #[expect(clippy::disallowed_methods, reason = "looks at the real directory beside")]
        let left = std::fs::read_dir(outside.path()).unwrap().count();
        assert_eq!(left, 0);
    }

    #[test]
    fn remove_is_recursive_and_idempotent() {
        let inside = tempfile::tempdir().unwrap();
        let root = ConfinedDir::open(inside.path()).unwrap();
        root.make_dir(b"a").unwrap();
        root.make_dir(b"a/b").unwrap();
        root.create(b"a/b/c").unwrap().write_all(b"x").unwrap();
        root.remove(b"a").unwrap();
        root.remove(b"a").unwrap();
        assert!(root.stat(b"a").unwrap().is_none());
    }
}
