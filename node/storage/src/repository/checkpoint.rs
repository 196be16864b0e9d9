//! Reads a consistent checkpoint of a volume from its primary, using the protocol that syncs volume copies.
//!
//! Chunks already in the repository are recognised by digest and not sent. New blocks are first spooled to a file near
//! the volume, so that a slow backup target does not delay the volume's copies. If part of an already stored chunk
//! changes during the transfer, only the changed blocks are received. They are stored as a patch on top of that chunk.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;
use fabric::wire::{self, Record};

use super::keys::BlockName;
use super::patch::encode_patch;
use super::repo::BackupContent;
use super::writer::BackupWriter;
use super::{BackupProgress, RepoError};
use crate::images::Pipe;
use crate::stream::{self, StreamError, blocking, read_block, read_frame, write_record};
use crate::transfer::SpaceCheck;
use crate::tree::write::{punch_hole, write_sparsely};
use crate::volumes::{
    BLOCK, BlockRunV1, BlockSet, CHUNK_BLOCKS, CommitAckV1, CommitV1, CompareRequestV1, CompareResponseV1, CopyHelloV1,
    Image, Stamp, digest,
};

/// Timeout for each message from the primary, which may be busy syncing other copies.
const SYNC_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum blocks spooled for upload: 2 GiB.
const SPOOL_BLOCKS_MAX: u64 = 524_288;

/// A volume's content at one point in time.
pub struct VolumeCheckpoint {
    pub stamp: Stamp,
    pub size_bytes: u64,
    spool: ReceivedBlocks,
}

/// The blocks of a volume that were received so far.
struct ReceivedBlocks {
    /// A file with the blocks at their positions in the volume.
    file: Arc<File>,
    received: BlockSet,
    /// Number of received blocks, counting those that were sent again.
    count: u64,
    /// Each chunk's digest at comparison time; `None` for a chunk that is sent in full.
    digests: Vec<Option<Digest>>,
}

/// Opens an unlinked file, which disappears when it is closed, even after a crash.
fn open_unlinked(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

impl ReceivedBlocks {
    /// Returns the chunks that the primary must send. A chunk with blocks already in the spool is always requested in
    /// full, since its digest already covers those blocks.
    fn chunks_to_request(&mut self, request: &CompareRequestV1, writer: &BackupWriter) -> Vec<u64> {
        let end = request.first as usize + request.digests.len();
        self.digests.resize(self.digests.len().max(end), None);
        let is_stored = |digest: &Digest| *digest == Digest::default() || writer.find(digest).is_some();
        let mut needed = Vec::new();
        for (chunk, digest) in (request.first..).zip(&request.digests) {
            let is_reusable = self.received.chunk_bitmap(chunk * CHUNK_BLOCKS) == [0; 4] && is_stored(digest);
            self.digests[chunk as usize] = is_reusable.then_some(*digest);
            if !is_reusable {
                needed.push(chunk);
            }
        }
        needed
    }

    async fn receive_run(
        &mut self,
        part: &BlockRunV1,
        primary: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), RepoError> {
        let (first, count) = (part.first, u64::from(part.count));
        if !(1..=CHUNK_BLOCKS).contains(&count) {
            return Err(StreamError::TooLarge(part.count).into());
        }
        let length = count * BLOCK;
        let mut bytes = None;
        if part.digest != Digest::default() {
            if self.count + count > SPOOL_BLOCKS_MAX || space(length).is_some_and(|space| space < length) {
                return Err(RepoError::SpoolFull);
            }
            let block =
                read_block(&mut primary.reader, &part.digest).await?.filter(|block| block.len() as u64 == length);
            bytes = Some(block.ok_or(StreamError::Corrupt { digest: part.digest })?);
        }
        let file = self.file.clone();
        let written = blocking(move || match bytes {
            Some(bytes) => write_sparsely(&file, first * BLOCK, &bytes),
            None => punch_hole(&file, first * BLOCK, length as usize),
        });
        written.await??;
        self.received.insert(first, count);
        self.count += count;
        Ok(())
    }
}

/// Reads a checkpoint from the volume's primary, skipping blocks that the writer's repository has. Blocks are spooled
/// in a temporary file at `spool_path` until they are stored.
///
/// # Errors
/// [`RepoError::SpoolFull`] when too many blocks would be spooled; stream and disk errors.
pub async fn read_checkpoint(
    writer: &BackupWriter,
    mut primary: Pipe,
    spool_path: &Path,
    space: SpaceCheck<'_>,
) -> Result<VolumeCheckpoint, RepoError> {
    let path = spool_path.to_owned();
    let file = Arc::new(blocking(move || open_unlinked(&path)).await??);
    let mut spool = ReceivedBlocks { file, received: BlockSet::default(), count: 0, digests: Vec::new() };
    write_record(&mut primary.writer, &CopyHelloV1 { stamp: None }).await?;
    stream::flush(&mut primary.writer).await?;
    loop {
        let frame = read_frame(&mut primary.reader, SYNC_TIMEOUT).await?;
        let frame = frame.ok_or(StreamError::Io(io::ErrorKind::UnexpectedEof.into()))?;
        stream::check_not_refused(&frame)?;
        let kind = wire::verify(&frame).map_err(StreamError::from)?.0.kind;
        if kind == CompareRequestV1::TYPE {
            let chunks = spool.chunks_to_request(&stream::decode(&frame)?, writer);
            write_record(&mut primary.writer, &CompareResponseV1 { chunks }).await?;
            stream::flush(&mut primary.writer).await?;
        } else if kind == CommitV1::TYPE {
            let CommitV1 { stamp, size_bytes } = stream::decode(&frame)?;
            write_record(&mut primary.writer, &CommitAckV1 { stamp }).await?;
            stream::flush(&mut primary.writer).await?;
            return Ok(VolumeCheckpoint { stamp, size_bytes, spool });
        } else {
            spool.receive_run(&stream::decode(&frame)?, &mut primary, &mut *space).await?;
        }
    }
}

impl VolumeCheckpoint {
    /// Adds the received blocks to the repository; returns the block names of the whole volume.
    pub async fn upload(
        self,
        writer: &mut BackupWriter,
        progress: BackupProgress<'_>,
    ) -> Result<BackupContent, RepoError> {
        let ReceivedBlocks { file, received, digests, .. } = self.spool;
        let (blocks, total, zeros) = (self.size_bytes / BLOCK, received.count(), Digest::default());
        let (mut content, mut done) = (BackupContent::default(), 0);
        for chunk in 0..blocks.div_ceil(CHUNK_BLOCKS) {
            let first = chunk * CHUNK_BLOCKS;
            let (bits, count) = (received.chunk_bitmap(first), CHUNK_BLOCKS.min(blocks - first));
            let new_blocks: u64 = bits.iter().map(|word| u64::from(word.count_ones())).sum();
            // If the volume grew after the comparison, the added chunks started as zeros.
            let before = digests.get(chunk as usize).copied().unwrap_or(Some(zeros));
            let before = match before {
                Some(digest) if digest == zeros => BlockName::ZEROS,
                Some(digest) => writer.repository.key.block_name(&digest),
                None if new_blocks >= count => BlockName::ZEROS,
                None => return Err(StreamError::Io(io::ErrorKind::UnexpectedEof.into()).into()),
            };
            if new_blocks == 0 {
                content.chunks.push(before);
                continue;
            }
            let (from, length) = (file.clone(), (count * BLOCK) as usize);
            let read = blocking(move || -> io::Result<Vec<u8>> {
                let mut bytes = vec![0; length];
                // Blocks that were not received read as zeros. They are holes in the spool file or lie past its end.
                let readable = (from.metadata()?.len().saturating_sub(first * BLOCK) as usize).min(length);
                from.read_exact_at(&mut bytes[..readable], first * BLOCK)?;
                Ok(bytes)
            });
            let bytes = read.await??;
            if new_blocks >= count || before == BlockName::ZEROS {
                content.chunks.push(upload_chunk(writer, bytes).await?);
            } else {
                content.chunks.push(before);
                content.patches.push((chunk, upload_chunk(writer, encode_patch(bits, &bytes)).await?));
            }
            done += new_blocks;
            progress(done, total);
        }
        Ok(content)
    }
}

async fn upload_chunk(writer: &mut BackupWriter, bytes: Vec<u8>) -> Result<BlockName, RepoError> {
    match digest(&bytes) {
        zeros if zeros == Digest::default() => Ok(BlockName::ZEROS),
        digest => writer.put(&digest, bytes).await,
    }
}

/// Uploads a volume chunk by chunk while it may be in use, so that the following checkpoint has few blocks left to
/// transfer.
pub async fn pre_copy(writer: &mut BackupWriter, volume: &Path, progress: BackupProgress<'_>) -> Result<(), RepoError> {
    let path = volume.to_owned();
    let image = Arc::new(blocking(move || Image::open(&path)).await??);
    let blocks = image.block_count()?;
    for first in (0..blocks).step_by(CHUNK_BLOCKS as usize) {
        progress(first, blocks);
        let (from, count) = (image.clone(), CHUNK_BLOCKS.min(blocks - first));
        let read = blocking(move || -> io::Result<Option<Vec<u8>>> {
            let is_hole = from.is_hole(first * BLOCK, (first + count) * BLOCK);
            if is_hole { Ok(None) } else { from.read(first, count).map(Some) }
        });
        if let Some(bytes) = read.await?? {
            upload_chunk(writer, bytes).await?;
        }
    }
    Ok(())
}
