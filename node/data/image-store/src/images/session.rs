//! Adds one image to the store: chunks first, its record last.
#![expect(clippy::disallowed_methods, reason = "image files are not simulated")]

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use fabric::limits::CHUNK_BYTES;
use fabric::{Digest, wire};
use smartnode_data_io::os::start_writeback;
use smartnode_data_io::tree::entry::{Layer, LayerKindV1};

use super::image::{ContentV1, Image, ImageV2, OriginV1};
use super::staged::Staged;
use super::store::{Store, StoreError, io_error, sync_path};

/// Smaller chunks are left to the commit, which writes them in fewer requests.
const EARLY_WRITEBACK_BYTES: usize = 256 << 10;

/// Adds one image to the store. While the session exists, the chunks that it has written or reused are pinned against
/// garbage collection.
#[derive(Debug)]
pub struct Session {
    store: Store,
    pinned: BTreeSet<Digest>,
    staged: Staged,
    /// False in a dry run.
    should_write: bool,
}

/// Creates a file, which must not exist yet, and writes it.
fn write_new(path: &Path, content: &[u8]) -> std::io::Result<fs::File> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    Ok(file)
}

impl Session {
    pub(super) fn new(store: Store, should_write: bool) -> Self {
        Session { store, pinned: BTreeSet::new(), staged: Staged::default(), should_write }
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    fn pin(&mut self, digest: Digest) {
        if self.pinned.insert(digest) {
            self.store.pins().pin(digest);
        }
    }

    /// Pins the chunk, and returns whether it is stored with this length.
    pub fn pin_and_check(&mut self, digest: &Digest, length: usize) -> bool {
        self.pin(*digest);
        let exists = fs::metadata(self.store.chunk_path(digest)).is_ok_and(|meta| meta.len() == length as u64);
        exists || self.staged.contains(digest)
    }

    /// Adds a chunk.
    ///
    /// # Panics
    /// When it is larger than `CHUNK_BYTES`.
    pub fn put(&mut self, content: &[u8]) -> Result<Digest, StoreError> {
        let digest = Digest::of(content);
        self.put_verified(digest, content)?;
        Ok(digest)
    }

    /// As [`Session::put`], for a chunk whose digest has just been verified.
    pub(super) fn put_verified(&mut self, digest: Digest, content: &[u8]) -> Result<(), StoreError> {
        assert!(content.len() <= CHUNK_BYTES, "chunk of {} bytes exceeds the limit", content.len());
        if !self.should_write || self.pin_and_check(&digest, content.len()) {
            return Ok(());
        }
        let path = self.store.temp_path();
        // The disk then works while further chunks arrive, and the commit has little left to wait for.
        let submit = |file| if content.len() >= EARLY_WRITEBACK_BYTES { start_writeback(&file) } else { Ok(()) };
        if let Err(error) = write_new(&path, content).and_then(submit) {
            // If this removal fails, the file is removed when the store is next opened.
            let _ = fs::remove_file(&path);
            return Err(io_error(&path)(error));
        }
        self.staged.add(&self.store, digest, path, content.len())
    }

    /// Concatenates `parts` and stores the result as chunks.
    pub fn put_all(&mut self, parts: impl Iterator<Item = Vec<u8>>) -> Result<ContentV1, StoreError> {
        let (mut content, mut buffer) = (ContentV1::default(), Vec::new());
        for part in parts {
            content.size += part.len() as u64;
            buffer.extend(part);
            while buffer.len() >= CHUNK_BYTES {
                let rest = buffer.split_off(CHUNK_BYTES);
                content.chunks.push(self.put(&buffer)?);
                buffer = rest;
            }
        }
        if !buffer.is_empty() {
            content.chunks.push(self.put(&buffer)?);
        }
        Ok(content)
    }

    /// Flushes the staged chunks to disk and moves them to their final paths.
    pub fn commit(&mut self) -> Result<(), StoreError> {
        self.staged.commit(&self.store)
    }

    /// Stores the image's record, which completes the image on this node. Returns its digest.
    ///
    /// # Errors
    /// When the image is invalid, a chunk is missing, or I/O fails.
    pub fn finish(mut self, image: &Image) -> Result<Digest, StoreError> {
        image.check()?;
        let (digest, frame) = image.encode();
        if !self.should_write {
            return Ok(digest);
        }
        self.commit()?;
        for (chunk, length) in self.store.image_chunks(image)? {
            if !self.pin_and_check(&chunk, length) {
                return Err(StoreError::Missing(chunk));
            }
        }
        let (temporary, path) = (self.store.temp_path(), self.store.manifest_path(&digest));
        write_new(&temporary, &frame).and_then(|file| file.sync_all()).map_err(io_error(&temporary))?;
        fs::rename(&temporary, &path).map_err(io_error(&path))?;
        path.parent().map_or(Ok(()), sync_path)?;
        Ok(digest)
    }

    /// Stores a format 2 image from a tree and an OCI image configuration. The tree's chunks must already be stored.
    pub fn finish_tree(
        mut self,
        tree: &Layer,
        config: &[u8],
        origin: Option<OriginV1>,
    ) -> Result<(Digest, Image), StoreError> {
        let size = |kind: &LayerKindV1| if let LayerKindV1::File { size, .. } = kind { *size } else { 0 };
        let mut hasher = blake3::Hasher::new();
        let pages = self.put_all(tree.pages().map(|page| {
            let frame = wire::encode(&page);
            hasher.update(&frame);
            frame
        }))?;
        let image = Image::from(ImageV2 {
            tree: Digest(*hasher.finalize().as_bytes()),
            pages,
            config: self.put_all(config.chunks(CHUNK_BYTES).map(<[u8]>::to_vec))?,
            entries: tree.entries.len() as u32,
            size_bytes: tree.entries.iter().map(|entry| size(&entry.kind)).sum(),
            origin,
        });
        let digest = self.finish(&image)?;
        Ok((digest, image))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut pins = self.store.pins();
        for digest in &self.pinned {
            pins.release(digest);
        }
    }
}
