//! Keeps node data out of images. Images are distributed to every node and machine, so they must not contain the node
//! key, the operator token or the ledger, which holds the cluster's CA key.
//!
//! Comparing paths is not enough, because a link, bind mount or parent directory can reach the same files. Files and
//! directories are therefore recognised by device and inode, and other nodes' data directories by their key file.
#![expect(clippy::disallowed_methods, reason = "inspects real host files")]

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::KEY_FILE;
use fabric::wire::MAGIC;

/// Maximum number of top-level entries recorded per data directory. A real data directory has fewer.
const ENTRIES_MAX: usize = 1_024;

#[derive(Debug)]
pub(crate) struct NodeDataFound {
    pub path: PathBuf,
}

/// Recognises the data of this host's nodes.
#[derive(Debug, Default)]
pub(crate) struct NodeDataGuard {
    /// Device and inode of each data directory and of its direct entries.
    inodes: BTreeMap<(u64, u64), PathBuf>,
    /// The data directories, with links resolved.
    directories: Vec<PathBuf>,
}

impl NodeDataGuard {
    /// A guard for these data directories. Missing ones are ignored: they cannot be packed either.
    pub(crate) fn new(directories: &[PathBuf]) -> Self {
        let mut guard = NodeDataGuard::default();
        for directory in directories {
            let Ok(real) = fs::canonicalize(directory) else { continue };
            let entries = fs::read_dir(&real).into_iter().flatten().flatten().take(ENTRIES_MAX);
            for path in entries.map(|entry| entry.path()).chain([real.clone()]) {
                if let Ok(meta) = fs::symlink_metadata(&path) {
                    guard.inodes.insert((meta.dev(), meta.ino()), path);
                }
            }
            guard.directories.push(real);
        }
        guard
    }

    /// Refuses a directory that contains a known data directory.
    pub(crate) fn check_subtree(&self, directory: &Path) -> Result<(), NodeDataFound> {
        let Ok(real) = fs::canonicalize(directory) else { return Ok(()) };
        match self.directories.iter().find(|data_dir| data_dir.starts_with(&real)) {
            Some(data_dir) => Err(NodeDataFound { path: data_dir.to_owned() }),
            None => Ok(()),
        }
    }

    /// Refuses files and directories that belong to a node's data.
    pub(crate) fn check_entry(&self, path: &Path, meta: &Metadata) -> Result<(), NodeDataFound> {
        if let Some(protected) = self.inodes.get(&(meta.dev(), meta.ino())) {
            return Err(NodeDataFound { path: protected.to_owned() });
        }
        if meta.is_dir() && has_key(path) {
            return Err(NodeDataFound { path: path.to_owned() });
        }
        Ok(())
    }
}

/// Whether a directory contains the key of a node.
fn has_key(directory: &Path) -> bool {
    let key = directory.join(KEY_FILE);
    // Checked first, since opening a named pipe would block.
    if !fs::symlink_metadata(&key).is_ok_and(|meta| meta.is_file()) {
        return false;
    }
    let mut head = [0; MAGIC.len()];
    let read = File::open(key).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head == MAGIC
}
