//! Backups that consist of a sequence of frames instead of a volume, such as cluster backups.
//!
//! Frames are grouped into chunks with content-defined boundaries, so the next backup uploads only the chunks that
//! changed.

use std::io::Write;
use std::sync::Arc;

use fabric::Digest;
use futures_util::{StreamExt, stream};

use super::RepoError;
use super::content::BackupContent;
use super::keys::{BLOCK_BYTES_MAX, BackupKey};
use super::repo::{Backup, Repository};
use super::writer::BackupWriter;

const CHUNK_BYTES_MIN: usize = 64 << 10;
/// A chunk ends after a frame whose first digest byte is below this: about every eighth frame.
const BOUNDARY_THRESHOLD: u8 = 32;
/// Chunks that are read concurrently.
const READ_AHEAD: usize = 8;

/// A backup that is being written.
#[derive(Debug, Default)]
pub struct ArchiveBuilder {
    chunk: Vec<u8>,
    content: BackupContent,
    size_bytes: u64,
}

impl ArchiveBuilder {
    /// Adds the next frame.
    pub async fn add(&mut self, writer: &mut BackupWriter, frame: &[u8]) -> Result<(), RepoError> {
        for part in frame.chunks(BLOCK_BYTES_MAX) {
            if self.chunk.len() + part.len() > BLOCK_BYTES_MAX {
                self.end_chunk(writer).await?;
            }
            self.chunk.extend_from_slice(part);
        }
        self.size_bytes += frame.len() as u64;
        let is_boundary = self.chunk.len() >= CHUNK_BYTES_MIN && Digest::of(frame).0[0] < BOUNDARY_THRESHOLD;
        if is_boundary { self.end_chunk(writer).await } else { Ok(()) }
    }

    async fn end_chunk(&mut self, writer: &mut BackupWriter) -> Result<(), RepoError> {
        let chunk = std::mem::take(&mut self.chunk);
        if !chunk.is_empty() {
            let name = writer.put(&Digest::of(&chunk), chunk).await?;
            self.content.set_chunk(self.content.chunks.len() as u64, name);
        }
        Ok(())
    }

    /// Completes the backup of all added frames.
    pub async fn finish(mut self, writer: &mut BackupWriter, metadata: Backup) -> Result<Backup, RepoError> {
        self.end_chunk(writer).await?;
        writer.commit(Backup { size_bytes: self.size_bytes, ..metadata }, &self.content).await
    }
}

impl Repository {
    /// Writes all frames of a backup created by [`ArchiveBuilder`] to `to`, in order.
    pub async fn extract(
        &self,
        key: &Arc<BackupKey>,
        backup: &Backup,
        to: &mut (dyn Write + Send),
    ) -> Result<(), RepoError> {
        let content = self.read_content(backup).await?;
        let index = &self.index_for(&content).await?;
        let read = stream::iter(content.chunks.into_values()).map(|name| self.fetch_block(key, index, name));
        let mut read = read.buffered(READ_AHEAD);
        while let Some(chunk) = read.next().await {
            to.write_all(&chunk?)?;
        }
        Ok(())
    }
}
