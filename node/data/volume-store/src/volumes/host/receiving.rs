//! The receiving side of a sync: applies the primary's messages to a copy.

use std::io;
use std::sync::Arc;

use fabric::Digest;
use fabric::wire::{self, Record};
use parking_lot::Mutex;
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{self, Pipe, StreamError, blocking, read_block, write_record};

use crate::volumes::blocks::BLOCK;
use crate::volumes::checksums::CheckChunksV1;
use crate::volumes::image::{CHUNK_BLOCKS, CHUNK_BYTES};
use crate::volumes::incoming::{DESCRIBED_CHUNKS_MAX, IncomingCopy};
use crate::volumes::messages::*;
use crate::volumes::primary::LiveVolume;
use crate::volumes::scrub::RECHECK_CHUNKS;
use crate::volumes::throttle::ScrubThrottle;
use crate::volumes::{VolumeError, boottime};

/// Maximum blocks per volume: 16 TiB.
const BLOCKS_MAX: u64 = 1 << 32;

/// Free space without which a copy that is updated in place might not finish.
const REBUILD_SPARE_BYTES: u64 = 32 << 20;

/// Maximum chunks in one request from the primary.
pub(crate) const REQUEST_CHUNKS_MAX: usize = 256;

/// A copy that is being received.
pub(crate) struct ReceivingCopy {
    pub copy: IncomingCopy,
    /// The volume's generation when receiving started. A different current generation means that another operation has
    /// taken over the volume.
    pub generation: u64,
    pub live: Arc<tokio::sync::Mutex<LiveVolume>>,
    pub throttle: Arc<Mutex<ScrubThrottle>>,
}

impl ReceivingCopy {
    /// Sends the digests of `chunks`, if the scrub throttle allows it.
    async fn send_digests(self, chunks: Vec<u64>, primary: &mut Pipe) -> Result<Self, VolumeError> {
        let throttle = self.throttle.clone();
        let throttle = || throttle.lock();
        let started = boottime();
        let is_due = chunks.len() <= RECHECK_CHUNKS || throttle().is_due(started);
        let wanted = if is_due { chunks } else { Vec::new() };
        let (receiving, digests) = self.with_copy(move |copy| copy.digests(&wanted)).await?;
        if is_due {
            let now = boottime();
            throttle().record(now.saturating_sub(started), now);
        }
        write_record(&mut primary.writer, &DigestResponseV1 { digests }).await?;
        stream::flush(&mut primary.writer).await?;
        Ok(receiving)
    }

    async fn describe(
        mut self,
        mut request: DescribeRequestV1,
        primary: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<Self, VolumeError> {
        request.end = request.end.min(BLOCKS_MAX / CHUNK_BLOCKS);
        request.first = request.first.min(request.end);
        let needed = DESCRIBED_CHUNKS_MAX as u64 * CHUNK_BYTES;
        if self.copy.has_seed() && space(needed).is_some_and(|space| space < needed) {
            self.copy.set_seed(None);
        }
        let (receiving, response) = self.with_copy(move |copy| copy.describe(&request)).await?;
        write_record(&mut primary.writer, &response).await?;
        stream::flush(&mut primary.writer).await?;
        Ok(receiving)
    }

    async fn configure(self, options: SyncOptionsV1, space: SpaceCheck<'_>) -> Result<Self, VolumeError> {
        let mut fits = |bytes: u64| {
            let needed = bytes.saturating_add(REBUILD_SPARE_BYTES);
            space(needed).is_none_or(|space| space >= needed)
        };
        // A busy volume sends blocks more than once, and the journal holds each of them.
        let is_in_place = options.rebuild.is_some_and(|RebuildV1 { data_bytes, changed_bytes }| {
            !fits(changed_bytes.saturating_mul(2)) && fits(data_bytes.saturating_sub(self.copy.disk_usage()))
        });
        let configured = self.with_copy(move |copy| {
            let is_retained = options.retains_earlier && copy.request_retention()?;
            copy.keep_earlier(options.keeps_earlier || is_retained)?;
            if is_in_place { copy.update_in_place() } else { Ok(()) }
        });
        Ok(configured.await?.0)
    }

    /// Runs blocking work on the copy's files. Fails with `Preempted` if another operation has taken over the volume.
    pub(crate) async fn with_copy<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut IncomingCopy) -> io::Result<T> + Send + 'static,
    ) -> Result<(Self, T), VolumeError> {
        let live = self.live.clone().lock_owned().await;
        if live.generation != self.generation {
            return Err(VolumeError::Preempted);
        }
        let done = blocking(move || {
            let done = work(&mut self.copy);
            drop(live);
            done.map(|done| (self, done))
        });
        Ok(done.await??)
    }

    pub(crate) async fn handle_frame(
        self,
        frame: &[u8],
        primary: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<Self, VolumeError> {
        stream::check_not_refused(frame)?;
        let kind = wire::verify(frame).map_err(StreamError::from)?.0.kind;
        if kind == CompareRequestV1::TYPE {
            let request: CompareRequestV1 = stream::decode(frame)?;
            let (receiving, chunks) = self.with_copy(move |copy| copy.differing_chunks(&request)).await?;
            write_record(&mut primary.writer, &CompareResponseV1 { chunks }).await?;
            stream::flush(&mut primary.writer).await?;
            return Ok(receiving);
        }
        if kind == CommitV1::TYPE {
            let commit: CommitV1 = stream::decode(frame)?;
            let (receiving, ()) = self.with_copy(move |copy| copy.commit(&commit)).await?;
            write_record(&mut primary.writer, &CommitAckV1 { stamp: commit.stamp }).await?;
            stream::flush(&mut primary.writer).await?;
            // Apply after the acknowledgement, so that the primary does not wait for it.
            return Ok(receiving.with_copy(IncomingCopy::apply).await?.0);
        }
        if kind == DescribeRequestV1::TYPE {
            return self.describe(stream::decode(frame)?, primary, space).await;
        }
        if kind == SyncOptionsV1::TYPE {
            return self.configure(stream::decode(frame)?, space).await;
        }
        if kind == CheckChunksV1::TYPE {
            return self.handle_check_chunks(stream::decode(frame)?, primary).await;
        }
        if kind == DigestRequestV1::TYPE {
            let DigestRequestV1 { chunks } = stream::decode(frame)?;
            let count = chunks.len();
            return if count > REQUEST_CHUNKS_MAX {
                Err(StreamError::TooLarge(count as u32).into())
            } else {
                self.send_digests(chunks, primary).await
            };
        }
        let run: BlockRunV1 = stream::decode(frame)?;
        let length = u64::from(run.count) * BLOCK;
        if !(1..=CHUNK_BLOCKS).contains(&u64::from(run.count)) || run.first >= BLOCKS_MAX {
            return Err(StreamError::TooLarge(run.count).into());
        }
        let mut bytes = None;
        if run.digest != Digest::default() {
            let needed = length + self.copy.reserved_bytes();
            if space(needed).is_some_and(|space| space < needed) {
                return Err(VolumeError::NoSpace);
            }
            bytes = read_block(&mut primary.reader, &run.digest).await?;
            if bytes.as_ref().is_none_or(|bytes| bytes.len() as u64 != length) {
                return Err(StreamError::Corrupt { digest: run.digest }.into());
            }
        }
        Ok(self.with_copy(move |copy| copy.store_run(&run, bytes.as_deref())).await?.0)
    }
}
