//! Reads a consistent checkpoint of a volume from its primary, using the protocol that syncs volume copies.
//!
//! A capture starts from the content list of the previous backup. If the primary knows the writes since then, it sends
//! only those. Otherwise it compares all chunks, and those in the repository are recognised by digest and not sent.
//! Changed parts of stored chunks become patches.
//!
//! Received blocks are spooled, and uploaded only while no sync holds the volume's lock. A slow backup target therefore
//! does not delay the volume's copies.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;
use fabric::wire::{self, Record};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{self, Pipe, StreamError, blocking, read_block, read_frame, write_record};
use smartnode_volume_store::{
    BLOCK, BlockRunV1, CHUNK_BLOCKS, CommitAckV1, CommitV1, CompareRequestV1, CompareResponseV1, CopyHelloV1, Image,
    digest,
};
use tokio::sync::Mutex;

use super::content::BackupContent;
use super::keys::BlockName;
use super::patch::{ChunkBitmap, Patch, block_at, blocks_in, encode_overlay};
use super::spool::{Spool, SpoolLimits, UploadPolicy};
use super::writer::BackupWriter;
use super::{BackupProgress, RepoError};

const WHOLE_CHUNK: ChunkBitmap = [u64::MAX; 4];
const ALL_CHUNKS: Range<u64> = 0..u64::MAX;

/// The volume as far as it has been received: `content`, with the blocks of `spool` on top.
struct Received {
    content: BackupContent,
    /// Whether the backup has format 2.
    has_patches: bool,
    spool: Spool,
    policy: UploadPolicy,
    /// Chunks that the primary must send in full.
    awaited: BTreeSet<u64>,
    /// The chunk of the last run. The next run may complete it.
    last_chunk: u64,
}

fn unexpected_end() -> RepoError {
    StreamError::Io(io::ErrorKind::UnexpectedEof.into()).into()
}

impl Received {
    fn forget(&mut self, chunks: Range<u64>) {
        let mut known: Vec<u64> = self.content.chunks.range(chunks.clone()).map(|(chunk, _)| *chunk).collect();
        known.extend(self.awaited.range(chunks.clone()));
        known.extend(self.spool.chunks(chunks).into_iter().map(|(chunk, _)| chunk));
        for chunk in known {
            self.content.set_chunk(chunk, BlockName::ZEROS);
            self.awaited.remove(&chunk);
            self.spool.discard(chunk);
        }
    }

    /// Returns the chunks that the primary must send. The digests are newer than all blocks received so far.
    fn compare(&mut self, request: &CompareRequestV1, writer: &BackupWriter) -> Vec<u64> {
        let starts_over = request.first == 0 && !request.digests.is_empty();
        if starts_over {
            self.content = BackupContent::default();
        }
        self.forget(if starts_over { ALL_CHUNKS } else { request.first..request.first + request.digests.len() as u64 });
        let (zeros, mut needed) = (Digest::default(), Vec::new());
        for (chunk, digest) in (request.first..).zip(&request.digests).filter(|(_, digest)| **digest != zeros) {
            match writer.find(digest) {
                Some(name) => self.content.set_chunk(chunk, name),
                None => needed.push(chunk),
            }
        }
        self.awaited.extend(&needed);
        needed
    }

    /// Without `bytes`, the blocks are zeros.
    async fn store(&mut self, blocks: Range<u64>, bytes: Option<&[u8]>) -> Result<(), RepoError> {
        for chunk in blocks.start / CHUNK_BLOCKS..blocks.end.div_ceil(CHUNK_BLOCKS) {
            let part = blocks.start.max(chunk * CHUNK_BLOCKS)..blocks.end.min((chunk + 1) * CHUNK_BLOCKS);
            let (skipped, count) = (part.start - blocks.start, part.end - part.start);
            let bytes = bytes.map(|bytes| &bytes[(skipped * BLOCK) as usize..][..(count * BLOCK) as usize]);
            let may_have_data = self.content.chunks.contains_key(&chunk)
                || self.awaited.contains(&chunk)
                || self.spool.has_chunk(chunk);
            if bytes.is_some() || (may_have_data && count < CHUNK_BLOCKS) {
                self.policy.record(&part);
                self.spool.store(part, bytes).await?;
            } else if may_have_data {
                self.forget(chunk..chunk + 1);
            }
            self.last_chunk = chunk;
        }
        if self.policy.is_outpaced() { Err(RepoError::Outpaced) } else { Ok(()) }
    }

    /// Whether a partly received chunk can be uploaded before the checkpoint. Format 1 allows only one overlay.
    fn is_uploadable(&self, chunk: u64) -> bool {
        self.has_patches && chunk != self.last_chunk && !self.awaited.contains(&chunk)
    }

    /// Moves spooled blocks to the repository: all of them if the checkpoint `is_complete`.
    async fn upload(
        &mut self,
        writer: &mut BackupWriter,
        is_complete: bool,
        progress: BackupProgress<'_>,
    ) -> Result<(), RepoError> {
        let (total, mut patch) = (self.spool.block_count(), Patch::default());
        for (chunk, bits) in self.spool.chunks(ALL_CHUNKS) {
            if bits == WHOLE_CHUNK {
                self.awaited.remove(&chunk);
            } else if !is_complete && !self.is_uploadable(chunk) {
                continue;
            }
            let bytes = self.spool.take(chunk, !is_complete).await?;
            if bits == WHOLE_CHUNK || !self.content.chunks.contains_key(&chunk) {
                self.content.set_chunk(chunk, upload_chunk(writer, bytes).await?);
            } else if self.has_patches {
                for index in blocks_in(bits) {
                    patch.add(chunk * CHUNK_BLOCKS + index, block_at(&bytes, index));
                    if patch.is_full() {
                        self.upload_patch(writer, std::mem::take(&mut patch)).await?;
                    }
                }
            } else {
                self.content.overlays.insert(chunk, upload_chunk(writer, encode_overlay(bits, &bytes)).await?);
            }
            progress((total - self.spool.block_count()) * BLOCK, total * BLOCK);
        }
        self.upload_patch(writer, patch).await
    }

    async fn upload_patch(&mut self, writer: &mut BackupWriter, patch: Patch) -> Result<(), RepoError> {
        let Patch { blocks, encoded } = patch;
        if !blocks.is_empty() {
            let name = writer.put(&Digest::of(&encoded), encoded).await?;
            self.content.add_patch(name, &blocks);
        }
        Ok(())
    }
}

/// One attempt to read a checkpoint. After an error it must be dropped.
pub struct Capture<'a>(Mutex<(&'a mut BackupWriter, Received)>);

impl<'a> Capture<'a> {
    /// With a `base`, which may be empty, the backup has format 2. `spool_path` names a temporary file.
    pub async fn open(
        writer: &'a mut BackupWriter,
        base: Option<BackupContent>,
        spool_path: &Path,
        limits: SpoolLimits,
    ) -> Result<Self, RepoError> {
        let received = Received {
            has_patches: base.is_some(),
            content: base.unwrap_or_default(),
            spool: Spool::open(spool_path, limits.memory_bytes).await?,
            policy: UploadPolicy::new(limits.upload_bytes),
            awaited: BTreeSet::new(),
            last_chunk: 0,
        };
        Ok(Capture(Mutex::new((writer, received))))
    }

    /// Receives blocks until the primary commits a checkpoint. Waits without a timeout, since the primary is in this
    /// process and sends nothing during an upload.
    ///
    /// # Errors
    /// [`RepoError::SpoolFull`], [`RepoError::Outpaced`]; stream, disk and target errors.
    pub async fn receive(&self, mut primary: Pipe, space: SpaceCheck<'_>) -> Result<CommitV1, RepoError> {
        let stamp = self.0.lock().await.1.content.stamp;
        write_record(&mut primary.writer, &CopyHelloV1 { stamp }).await?;
        stream::flush(&mut primary.writer).await?;
        loop {
            let frame = read_frame(&mut primary.reader, Duration::MAX).await?.ok_or_else(unexpected_end)?;
            stream::check_not_refused(&frame)?;
            let kind = wire::verify(&frame).map_err(StreamError::from)?.0.kind;
            if kind == CompareRequestV1::TYPE {
                let request: CompareRequestV1 = stream::decode(&frame)?;
                let (writer, received) = &mut *self.0.lock().await;
                let chunks = received.compare(&request, writer);
                write_record(&mut primary.writer, &CompareResponseV1 { chunks }).await?;
                stream::flush(&mut primary.writer).await?;
            } else if kind == CommitV1::TYPE {
                let commit: CommitV1 = stream::decode(&frame)?;
                write_record(&mut primary.writer, &CommitAckV1 { stamp: commit.stamp }).await?;
                stream::flush(&mut primary.writer).await?;
                return Ok(commit);
            } else {
                self.receive_run(stream::decode(&frame)?, &mut primary, &mut *space).await?;
            }
        }
    }

    async fn receive_run(&self, run: BlockRunV1, primary: &mut Pipe, space: SpaceCheck<'_>) -> Result<(), RepoError> {
        let count = u64::from(run.count);
        let (blocks, length) = (run.first..run.first + count, count * BLOCK);
        let (writer, received) = &mut *self.0.lock().await;
        if run.digest == Digest::default() {
            return received.store(blocks, None).await;
        }
        let bytes = read_block(&mut primary.reader, &run.digest).await?.filter(|bytes| bytes.len() as u64 == length);
        let bytes = bytes.ok_or(StreamError::Corrupt { digest: run.digest })?;
        let mut is_full = |spool: &Spool| !spool.fits_in_memory(count) && space(length).is_some_and(|it| it < length);
        if is_full(&received.spool) {
            // The sync has to wait for the target, which is better than no backup.
            received.upload(writer, false, &|_, _| ()).await?;
            if is_full(&received.spool) {
                return Err(RepoError::SpoolFull);
            }
        }
        received.store(blocks, Some(&bytes)).await
    }

    /// Uploads the spool if it is large. Call it between two syncs.
    pub async fn upload_if_large(&self, progress: BackupProgress<'_>) -> Result<(), RepoError> {
        let (writer, received) = &mut *self.0.lock().await;
        if received.policy.should_upload(received.spool.block_count()) {
            received.upload(writer, false, progress).await?;
        }
        Ok(())
    }

    /// `commit` is the result of [`Capture::receive`].
    pub fn into_checkpoint(self, commit: CommitV1) -> VolumeCheckpoint {
        VolumeCheckpoint { commit, received: self.0.into_inner().1 }
    }
}

/// A volume's content at one point in time.
pub struct VolumeCheckpoint {
    pub commit: CommitV1,
    received: Received,
}

impl VolumeCheckpoint {
    /// Adds the remaining blocks to the repository, and returns the content list of the whole volume.
    pub async fn upload(
        self,
        writer: &mut BackupWriter,
        progress: BackupProgress<'_>,
    ) -> Result<BackupContent, RepoError> {
        let VolumeCheckpoint { commit, mut received } = self;
        received.upload(writer, true, progress).await?;
        if !received.awaited.is_empty() {
            return Err(unexpected_end());
        }
        received.content.stamp = received.has_patches.then_some(commit.stamp);
        Ok(received.content)
    }
}

async fn upload_chunk(writer: &mut BackupWriter, bytes: Vec<u8>) -> Result<BlockName, RepoError> {
    match digest(&bytes) {
        zeros if zeros == Digest::default() => Ok(BlockName::ZEROS),
        digest => writer.put(&digest, bytes).await,
    }
}

/// Uploads the present content of some chunks of a volume that may be in use, and returns their names.
pub(super) async fn upload_from_image(
    writer: &mut BackupWriter,
    volume: &Path,
    chunks: &[u64],
    progress: BackupProgress<'_>,
) -> Result<Vec<BlockName>, RepoError> {
    let path = volume.to_owned();
    let image = Arc::new(blocking(move || Image::open(&path)).await??);
    let (mut names, bytes_of) = (Vec::new(), |chunks: usize| chunks as u64 * CHUNK_BLOCKS * BLOCK);
    for &chunk in chunks {
        let from = image.clone();
        names.push(match blocking(move || from.read_chunk(chunk)).await?? {
            Some(bytes) => upload_chunk(writer, bytes).await?,
            None => BlockName::ZEROS,
        });
        progress(bytes_of(names.len()), bytes_of(chunks.len()));
    }
    Ok(names)
}

/// Uploads a volume chunk by chunk while it may be in use, so that the following checkpoint has few blocks left to
/// transfer.
pub async fn pre_copy(writer: &mut BackupWriter, volume: &Path, progress: BackupProgress<'_>) -> Result<(), RepoError> {
    let path = volume.to_owned();
    let chunks = blocking(move || Image::open(&path)?.data_chunks(ALL_CHUNKS, usize::MAX)).await??;
    upload_from_image(writer, volume, &chunks, progress).await.map(drop)
}
