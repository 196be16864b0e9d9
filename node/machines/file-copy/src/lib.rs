//! Copies files as a tar archive, with the semantics of `cp -r` and `docker cp`. Used both in machines and on the
//! client's host.
//!
//! Neither machines nor their archives are trusted: the kernel confines every path to a directory, see [`Tree`].
//! Devices and sockets are skipped.

mod os;
mod pack;
mod tree;
mod unpack;

use std::io;
use std::path::Path;

pub use pack::{pack, pack_filtered};
pub use tree::{FileKind, Tree};
pub use unpack::{UnpackOptions, unpack};

/// Maximum depth of directories that are copied.
const DEPTH_MAX: usize = 256;

/// Number of files and bytes that were copied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyStats {
    /// Files, links and fifos.
    pub files: u64,
    /// Total content size.
    pub bytes: u64,
    /// Devices and sockets, which were not copied.
    pub skipped: u64,
}

/// Adds the path to an error.
fn with_path(path: impl AsRef<Path>, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.as_ref().display()))
}

#[cfg(test)]
mod tests;
