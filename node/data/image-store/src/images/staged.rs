//! New chunks between their temporary files and their final paths.
#![expect(clippy::disallowed_methods, reason = "image files are not simulated")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};

use fabric::Digest;
use smartnode_data_io::tree::limits::FLUSH_EACH_MAX;

use super::limits::COMMIT_BYTES;
use super::store::{Store, StoreError, io_error, make_dir, sync_file_system, sync_path};

/// Temporary files by digest. Dropping the batch removes those that were not committed.
#[derive(Debug, Default)]
struct Batch {
    files: BTreeMap<Digest, PathBuf>,
    bytes: usize,
}

impl Batch {
    /// Flushes the chunks and moves them to their final paths. A large batch uses one file system sync instead of one
    /// `fsync` per chunk.
    fn commit(mut self, store: &Store) -> Result<(), StoreError> {
        if self.files.is_empty() {
            return Ok(());
        }
        let (root, sync_each) = (store.root(), self.files.len() <= FLUSH_EACH_MAX);
        if sync_each {
            self.sync_files()?
        } else {
            sync_file_system(root)?
        }
        let mut shards = BTreeSet::from([root.join("chunks")]);
        for (digest, path) in &self.files {
            let final_path = store.chunk_path(digest);
            let shard = final_path.parent().unwrap_or(root);
            if shards.insert(shard.to_owned()) {
                make_dir(shard)?;
            }
            fs::rename(path, &final_path).map_err(io_error(&final_path))?;
        }
        self.files.clear();
        if sync_each { shards.iter().try_for_each(|path| sync_path(path)) } else { sync_file_system(root) }
    }

    /// Submits all files before waiting for one, so that the disk stays busy and they share a journal commit.
    fn sync_files(&self) -> Result<(), StoreError> {
        let submit = |path| {
            let file = File::open(path).and_then(|file| smartnode_data_io::os::start_writeback(&file).map(|()| file));
            Ok((path, file.map_err(io_error(path))?))
        };
        let files = self.files.values().map(PathBuf::as_path).map(submit).collect::<Result<Vec<_>, StoreError>>()?;
        files.into_iter().try_for_each(|(path, file)| file.sync_all().map_err(io_error(path)))
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        for path in self.files.values() {
            // If this removal fails, the file is removed when the store is next opened.
            let _ = fs::remove_file(path);
        }
    }
}

/// Collects one batch while a thread commits the previous one.
#[derive(Debug, Default)]
pub(super) struct Staged {
    collecting: Batch,
    committing_digests: BTreeSet<Digest>,
    committing: Option<JoinHandle<Result<(), StoreError>>>,
}

impl Staged {
    pub(super) fn contains(&self, digest: &Digest) -> bool {
        self.collecting.files.contains_key(digest) || self.committing_digests.contains(digest)
    }

    /// Takes over a temporary file. Fails if committing the previous batch failed.
    pub(super) fn add(&mut self, store: &Store, digest: Digest, path: PathBuf, bytes: usize) -> Result<(), StoreError> {
        self.collecting.files.insert(digest, path);
        self.collecting.bytes += bytes;
        if self.collecting.bytes < COMMIT_BYTES {
            return Ok(());
        }
        self.wait()?;
        let (batch, own_store) = (std::mem::take(&mut self.collecting), store.clone());
        let digests = batch.files.keys().copied().collect();
        let thread = thread::Builder::new().name("image-commit".into()).spawn(move || batch.commit(&own_store));
        self.committing = Some(thread.map_err(io_error(store.root()))?);
        self.committing_digests = digests;
        Ok(())
    }

    /// Returns once all chunks are durable at their final paths.
    pub(super) fn commit(&mut self, store: &Store) -> Result<(), StoreError> {
        self.wait()?;
        std::mem::take(&mut self.collecting).commit(store)
    }

    fn wait(&mut self) -> Result<(), StoreError> {
        self.committing_digests.clear();
        let joined = self.committing.take().map_or(Ok(Ok(())), JoinHandle::join);
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
