//! Chunks uploaded by clients, stored by tenant and content: folders, built images and apps being sent to the cluster.
//!
//! A client queries which chunks are missing and sends only those, so an interrupted transfer resumes and a small
//! change uploads little. Chunks have no lasting references, and are removed some time after their last use.
#![expect(clippy::disallowed_methods, reason = "uploaded files are not simulated")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fabric::Digest;
use smartnode_data_io::space::{space, usable_bytes};

/// A chunk is kept for this long after its last use.
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Retention while disk space is low.
pub const LOW_SPACE_RETENTION: Duration = Duration::from_secs(600);

/// The chunks of one owner on this node. All methods block.
#[derive(Debug, Clone)]
pub struct Uploads {
    dir: PathBuf,
}

impl Uploads {
    /// Uses the directory `root/owner`; `owner` must be a plain file name.
    pub fn new(root: &Path, owner: &str) -> Self {
        Uploads { dir: root.join(owner) }
    }

    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    /// Returns whether the chunk exists, and restarts its retention period.
    pub fn has(&self, digest: &Digest) -> bool {
        File::open(self.path(digest)).and_then(|file| file.set_modified(SystemTime::now())).is_ok()
    }

    /// Reads a chunk. A damaged chunk is removed, so that clients send it again.
    pub fn read(&self, digest: &Digest) -> Option<Vec<u8>> {
        let content = fs::read(self.path(digest)).ok()?;
        if Digest::of(&content) != *digest {
            let _ = fs::remove_file(self.path(digest));
            return None;
        }
        self.has(digest).then_some(content)
    }

    /// Stores a chunk durably. Fails with `StorageFull` when disk space is low.
    pub fn put(&self, content: &[u8]) -> io::Result<Digest> {
        static WRITES: AtomicU64 = AtomicU64::new(0);
        let digest = Digest::of(content);
        if self.has(&digest) {
            return Ok(digest);
        }
        fs::create_dir_all(&self.dir)?;
        if space(&self.dir).is_some_and(|disk| usable_bytes(disk) < content.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let temp_path = self.dir.join(format!("new-{}", WRITES.fetch_add(1, Ordering::Relaxed)));
        let mut file = File::create(&temp_path)?;
        file.write_all(content).and_then(|()| file.sync_all())?;
        fs::rename(temp_path, self.path(&digest))?;
        File::open(&self.dir)?.sync_all()?;
        Ok(digest)
    }

    /// Disk usage of all the owner's chunks.
    pub fn disk_usage(&self) -> u64 {
        list_dir(&self.dir).map(|(_, meta)| meta.len().next_multiple_of(4096)).sum()
    }
}

fn list_dir(dir: &Path) -> impl Iterator<Item = (PathBuf, fs::Metadata)> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

/// Removes all chunks that were unused for `retention`.
pub fn remove_expired(root: &Path, retention: Duration) {
    // If the clock jumped back, the last use may be in the future, so take the absolute difference.
    let age = |at: SystemTime| at.elapsed().unwrap_or_else(|ahead| ahead.duration());
    for (dir, _) in list_dir(root) {
        for (path, _) in list_dir(&dir).filter(|(_, meta)| meta.modified().is_ok_and(|at| age(at) >= retention)) {
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_private_and_removed_when_damaged_or_old() {
        let root = tempfile::tempdir().unwrap();
        let (own, other) = (Uploads::new(root.path(), "acme"), Uploads::new(root.path(), "other"));
        let (first, second) = (own.put(b"first").unwrap(), own.put(b"second").unwrap());
        assert_eq!(
            (own.read(&first).as_deref(), other.has(&first), own.disk_usage()),
            (Some(&b"first"[..]), false, 8192)
        );
        fs::write(own.path(&first), "rotten").unwrap();
        assert!(own.read(&first).is_none() && !own.has(&first));
        remove_expired(root.path(), RETENTION);
        assert!(own.has(&second));
        remove_expired(root.path(), Duration::ZERO);
        assert!(!own.has(&second));
    }
}
