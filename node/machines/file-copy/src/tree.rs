//! A directory tree that path lookups cannot escape.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::{os, with_path};

/// Maximum attempts to open a path. `openat2` fails with `EAGAIN` if a directory is renamed during the lookup.
const ATTEMPTS_MAX: usize = 64;

/// The kind of file at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Missing,
    Directory,
    /// Any file type other than a directory.
    File,
}

/// A directory and its subtree. No path can escape it, whatever links it contains.
#[derive(Debug)]
pub struct Tree {
    root: OwnedFd,
    follows_symlinks: bool,
}

impl Tree {
    /// A tree whose links resolve as if it were the root directory, as in a machine.
    pub fn rooted(root: OwnedFd) -> Self {
        Tree { root, follows_symlinks: true }
    }

    /// The root directory of this process.
    pub fn process_root() -> io::Result<Self> {
        let flags = os::LOOKUP | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Tree::rooted(rustix::fs::open("/", flags, Mode::empty())?))
    }

    /// A tree in which symlinks are never followed. Use it as the target for untrusted archives, which may create
    /// symlinks.
    pub fn no_symlinks(directory: &Path) -> io::Result<Self> {
        let flags = os::LOOKUP | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(directory, flags, Mode::empty())?;
        Ok(Tree { root, follows_symlinks: false })
    }

    /// Opens the file at a path; an empty path is the root.
    ///
    /// # Errors
    /// When it does not exist, or can only be reached by a link that is not allowed.
    pub(super) fn open(&self, path: &[u8], flags: OFlags, mode: Mode) -> io::Result<OwnedFd> {
        let path: &[u8] = if path.is_empty() { b"." } else { path };
        let open = if self.follows_symlinks { os::open_in_root } else { os::open_beneath };
        for _ in 0..ATTEMPTS_MAX {
            match open(self.root.as_fd(), path, flags | OFlags::CLOEXEC, mode) {
                Err(Errno::AGAIN) => {}
                Err(Errno::LOOP) if !self.follows_symlinks => {
                    return Err(io::Error::other("the path contains a symbolic link"));
                }
                opened => return Ok(opened?),
            }
        }
        Err(io::Error::other("a directory was renamed while the path was being resolved"))
    }

    /// Opens a file for reading. The error names the path.
    pub fn open_file(&self, path: &[u8]) -> io::Result<File> {
        let opened = self.open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::empty());
        opened.map(File::from).map_err(|error| with_path(OsStr::from_bytes(path), error))
    }

    /// Opens a path's parent directory, and returns it with the last component.
    pub(super) fn open_parent<'p>(&self, path: &'p [u8]) -> io::Result<(OwnedFd, &'p [u8])> {
        let (parent_path, name) = match path.iter().rposition(|byte| *byte == b'/') {
            // Keep the leading slash, so that the parent of `/name` is `/`.
            Some(at) => (&path[..at.max(1)], &path[at + 1..]),
            None => (&path[..0], path),
        };
        if [&b""[..], b".", b".."].contains(&name) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path does not end in a file name"));
        }
        Ok((self.open(parent_path, os::LOOKUP | OFlags::DIRECTORY, Mode::empty())?, name))
    }

    /// The kind of file at a path, after resolving symlinks if this tree follows them.
    pub fn kind(&self, path: &[u8]) -> io::Result<FileKind> {
        match self.open(path, os::LOOKUP, Mode::empty()) {
            Ok(found) => Ok(match FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) {
                FileType::Directory => FileKind::Directory,
                _ => FileKind::File,
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FileKind::Missing),
            Err(error) => Err(error),
        }
    }
}
