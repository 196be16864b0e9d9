//! One copy's stream: finds the blocks that the copy lacks, and sends them in rounds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId};
use smartnode_data_io::stream::{self, Pipe, StreamError, blocking, read_record, write_block, write_record};
use smartnode_data_io::zeros::is_zero;

use super::pause::BlockRun;
use super::spool::Spool;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::image::{BlockHash, CHUNK_BLOCKS, CHUNK_BYTES, Image, block_hashes, digest};
use crate::volumes::lag::meter::{CopyMeter, SharedMeter, Work};
use crate::volumes::messages::*;
use crate::volumes::{VolumeError, boottime, is_backup};

/// Comparison requests in one pass.
const COMPARISONS_PER_PASS: usize = 16;
/// Data that one pass sends to a copy.
const BYTES_PER_PASS: u64 = 256 << 20;
/// Fewer trailing zero blocks are sent as data, since each hole fragments the copy.
const ZERO_TAIL_BLOCKS_MIN: usize = 32;
/// A copy counts as slow if its transfer rate stays below this for `SLOW_AFTER`.
const SLOW_BYTES_PER_SEC: u128 = 4 << 20;
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// A copy joins the next checkpoint if it lacks at most this many blocks (32 MiB).
const READY_BLOCKS_MAX: u64 = 8_192;
const FAILED_SPOOLS_MAX: u32 = 2;
/// A round that would take longer than this is spooled.
const SLOW_ROUND_SECS: u64 = 3;
/// A larger round is spooled only if the rounds have stopped halving.
const EAGER_SPOOL_BYTES_MAX: u64 = 4 << 30;
/// Timeout for a copy's response. Long, because the copy may have to write to its disk first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time-out for reading why a copy closed its stream.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the volume and of the sync during one pass.
pub(super) struct Pass<'a> {
    pub image: Arc<Image>,
    pub record_read: &'a (dyn Fn(u64, &Digest) + Sync),
    /// The volume's size.
    pub chunks: u64,
    /// Later chunks may be corrupt, so they must not be compared yet.
    pub verified_chunks: u64,
    pub limit: Option<Duration>,
    pub may_spool: bool,
}

/// A copy that is being updated.
pub(crate) struct Replica {
    pub pipe: Pipe,
    /// The copy's last complete checkpoint.
    pub checkpoint: Option<Stamp>,
    /// Whether the copy describes its blocks and accepts options. Backups and copies at other sites do not.
    pub is_extended: bool,
    pub(super) compares_blocks: bool,
    /// Number of chunks compared so far; the state of the others is unknown.
    pub(super) compared_chunks: u64,
    /// An estimate of the data in the other chunks.
    uncompared_bytes: u64,
    /// Blocks for the next round.
    pub missing: BlockSet,
    /// Whether some missing blocks are being resent because they are corrupt on the copy's disk.
    pub is_damaged: bool,
    /// The rest of the current round. It is sent before newer writes, which could otherwise starve it.
    backlog: BlockSet,
    /// The size of the last round, in blocks.
    pub(super) round_blocks: u64,
    /// The smallest round so far, in blocks.
    smallest_round: u64,
    /// Set while writes outpace the link.
    pub(super) spool: Option<Spool>,
    /// Rounds that needed a spool, and got none.
    pub(super) failed_spools: u32,
    options: Option<SyncOptionsV1>,
    /// Bytes sent in this sync, and the time that took.
    pub(super) sent: (u128, Duration),
    meter: Meters,
}

/// Ends the report of a transfer with its stream.
struct Meters {
    node: NodeId,
    shared: SharedMeter,
}

impl Drop for Meters {
    fn drop(&mut self) {
        self.shared.lock().transfers.remove(&self.node);
    }
}

impl Replica {
    /// `written` has the blocks since the copy's checkpoint, if they are known. `data_bytes` is the volume's disk usage.
    pub(super) fn new(
        (node, pipe, checkpoint): (NodeId, Pipe, Option<Stamp>),
        written: Option<BlockSet>,
        data_bytes: u64,
        meter: SharedMeter,
    ) -> Self {
        meter.lock().copies.entry(node).and_modify(CopyMeter::begin_sync);
        Replica {
            pipe,
            checkpoint,
            is_extended: false,
            compares_blocks: false,
            compared_chunks: if written.is_some() { u64::MAX } else { 0 },
            uncompared_bytes: if written.is_some() { 0 } else { data_bytes },
            missing: written.unwrap_or_default(),
            is_damaged: false,
            backlog: BlockSet::default(),
            round_blocks: 0,
            smallest_round: u64::MAX,
            spool: None,
            failed_spools: 0,
            options: None,
            sent: Default::default(),
            meter: Meters { node, shared: meter },
        }
    }

    pub(super) fn into_pipe(self) -> Pipe {
        self.pipe
    }

    /// Updates the copy's meter, which exists only for regular syncs.
    pub(super) fn update_meter<T>(&self, update: impl FnOnce(&mut CopyMeter, Duration) -> T) -> Option<T> {
        self.meter.shared.lock().copies.get_mut(&self.meter.node).map(|copy| update(copy, boottime()))
    }

    fn update_progress(&self, update: impl FnOnce(&mut Work)) {
        update(self.meter.shared.lock().transfers.entry(self.meter.node).or_insert_with(|| Work::begin(boottime())));
    }

    /// Records that the copy has committed everything that was sent.
    pub(super) fn reach(&mut self, stamp: Stamp) {
        (self.checkpoint, self.failed_spools) = (Some(stamp), 0);
        self.update_meter(CopyMeter::end_round);
        self.meter.shared.lock().transfers.remove(&self.meter.node);
    }

    /// Divides the run if the meter needs a smaller sample.
    pub(super) async fn send(&mut self, run: &BlockRun) -> Result<(), VolumeError> {
        if self.update_meter(|meter, _| meter.needs_latency()) == Some(true) {
            let started = boottime();
            self.wait_handled().await?;
            self.update_meter(|meter, now| meter.record_latency(now.saturating_sub(started), now));
        }
        let sample_bytes = self.update_meter(|meter, _| meter.sample_bytes()).unwrap_or(u64::MAX);
        if run.digest == Digest::default() || run.bytes.len() as u64 <= sample_bytes {
            return self.send_part((run.first, run.count), run.digest, &run.bytes).await;
        }
        let mut first = run.first;
        for part in run.bytes.chunks(sample_bytes as usize) {
            let count = (part.len() as u64).div_ceil(BLOCK);
            self.send_part((first, count), digest(part), part).await?;
            first += count;
        }
        Ok(())
    }

    /// Leaves out a long tail of zeros. Chunks with file system metadata consist of little else.
    async fn send_part(&mut self, (first, count): (u64, u64), hash: Digest, bytes: &[u8]) -> Result<(), VolumeError> {
        let mut data = if hash == Digest::default() { &[] } else { bytes };
        let zero_blocks = data.rchunks(BLOCK as usize).take_while(|block| is_zero(block)).count();
        if zero_blocks < ZERO_TAIL_BLOCKS_MIN {
            self.send_blocks((first, count), hash, data).await?;
        } else {
            let data_blocks = count - zero_blocks as u64;
            data = &data[..(data_blocks * BLOCK) as usize];
            self.send_blocks((first, data_blocks), digest(data), data).await?;
            self.send_blocks((first + data_blocks, zero_blocks as u64), Digest::default(), &[]).await?;
        }
        self.update_meter(|meter, now| meter.record_sent(count, data.len() as u64, now));
        self.measure_link(false).await
    }

    /// Waits for the copy if its meter needs that, since send buffers hide the link's rate.
    async fn measure_link(&mut self, is_last: bool) -> Result<(), VolumeError> {
        if self.update_meter(|meter, _| meter.needs_confirmation(is_last)) == Some(true) {
            self.wait_handled().await?;
            self.update_meter(CopyMeter::record_confirmation);
        }
        Ok(())
    }

    async fn send_blocks(
        &mut self,
        (first, count): (u64, u64),
        digest: Digest,
        bytes: &[u8],
    ) -> Result<(), VolumeError> {
        write_record(&mut self.pipe.writer, &BlockRunV1 { first, count: count as u32, digest }).await?;
        if digest != Digest::default() {
            let started = boottime();
            write_block(&mut self.pipe.writer, Some(bytes)).await?;
            self.sent = (self.sent.0 + bytes.len() as u128, self.sent.1 + boottime().saturating_sub(started));
        }
        Ok(())
    }

    pub(super) fn is_slow(&self) -> bool {
        let (bytes, spent) = self.sent;
        spent > SLOW_AFTER && bytes * 1_000 < SLOW_BYTES_PER_SEC * spent.as_millis()
    }

    /// Returns `self` if `result` is `Ok`. Otherwise returns the error that the copy sent, or else the local error.
    pub(crate) async fn or_error(mut self, result: Result<(), VolumeError>) -> Result<Self, VolumeError> {
        let Err(error) = result else { return Ok(self) };
        Err(self.read_refusal().await.unwrap_or(error))
    }

    /// The reason that the copy sent before it closed its stream, if any.
    pub(super) async fn read_refusal(&mut self) -> Option<VolumeError> {
        match read_record::<CommitAckV1>(&mut self.pipe.reader, CLOSE_REASON_TIMEOUT).await {
            Err(refused @ StreamError::Refused(_)) => Some(refused.into()),
            _ => None,
        }
    }

    pub(crate) async fn compare(&mut self, request: CompareRequestV1) -> Result<CompareResponseV1, VolumeError> {
        write_record(&mut self.pipe.writer, &request).await?;
        stream::flush(&mut self.pipe.writer).await?;
        Ok(read_record::<CompareResponseV1>(&mut self.pipe.reader, RESPONSE_TIMEOUT).await?)
    }

    /// Waits until the copy has handled everything sent so far. It handles requests in order, so any response will do.
    pub(super) async fn wait_handled(&mut self) -> Result<(), VolumeError> {
        self.compare(CompareRequestV1 { first: 0, digests: Vec::new() }).await.map(drop)
    }

    pub(crate) async fn describe(&mut self, request: DescribeRequestV1) -> Result<DescribeResponseV1, VolumeError> {
        write_record(&mut self.pipe.writer, &request).await?;
        stream::flush(&mut self.pipe.writer).await?;
        let mut response: DescribeResponseV1 = read_record(&mut self.pipe.reader, RESPONSE_TIMEOUT).await?;
        if !(request.first + 1..=request.end).contains(&response.end) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the copy described another range").into());
        }
        let range = request.first..response.end;
        response.chunks.retain(|(chunk, _)| range.contains(chunk));
        Ok(response)
    }

    /// Sends the options, unless the copy has them or cannot read them.
    pub(super) async fn configure(&mut self, options: SyncOptionsV1) -> Result<(), VolumeError> {
        // A rebuild is possible only before the first blocks.
        let lasting = SyncOptionsV1 { rebuild: None, ..options };
        if self.is_extended && self.options.replace(lasting) != Some(lasting) {
            write_record(&mut self.pipe.writer, &options).await?;
        }
        Ok(())
    }

    /// Compares the next chunks by their digests. Returns the bytes that were read.
    async fn compare_chunks(&mut self, pass: &Pass<'_>, end: u64) -> Result<u64, VolumeError> {
        let (next, reader) = (self.compared_chunks, pass.image.clone());
        // A backup starts over at chunk 0, and takes the chunks that are skipped later for zeros.
        let skips_holes = next > 0 && is_backup(&self.meter.node);
        let read = blocking(move || -> io::Result<_> {
            let first = if skips_holes { reader.next_data_chunk(next)?.unwrap_or(end).min(end - 1) } else { next };
            Ok((first, reader.digests(first, reader.batch_length(first, end)?)?))
        });
        let (first, digests) = read.await??;
        let (count, with_data) = (digests.len() as u64, digests.iter().filter(|it| **it != Digest::default()).count());
        digests.iter().zip(first..).for_each(|(digest, chunk)| (pass.record_read)(chunk, digest));
        let response = self.compare(CompareRequestV1 { first, digests }).await?;
        for chunk in response.chunks.into_iter().filter(|chunk| (first..first + count).contains(chunk)) {
            self.backlog.insert(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS);
        }
        self.compared_chunks = first + count;
        Ok(with_data as u64 * CHUNK_BYTES)
    }

    /// Compares the next chunks block by block. Returns the bytes that were read.
    async fn compare_blocks(&mut self, pass: &Pass<'_>, end: u64) -> Result<u64, VolumeError> {
        let (first, reader) = (self.compared_chunks, pass.image.clone());
        let described = self.describe(DescribeRequestV1 { first, end, with_hashes: true }).await?;
        let end = described.end;
        let found = blocking(move || find_differences(&reader, first, &described)).await??;
        self.backlog.union_with(&found.blocks);
        // These writes were recorded before the comparison read their blocks, and would be sent twice.
        self.missing.remove_chunks(first..end);
        self.uncompared_bytes = self.uncompared_bytes.saturating_sub(found.unread_bytes);
        self.compared_chunks = end;
        Ok(found.read_bytes)
    }

    /// Compares some chunks of unknown state, and sends some of the missing blocks.
    pub(super) async fn run_pass(&mut self, pass: &Pass<'_>) -> Result<(), VolumeError> {
        let deadline = pass.limit.map(|limit| boottime() + limit);
        if !pass.may_spool {
            self.abandon_spool();
        }
        // A comparison could undo what a sealed spool has sent.
        if let Some(spool) = self.spool.as_mut().filter(|spool| spool.commit.is_some()) {
            let (image, mut blocks) = (spool.image.clone(), std::mem::take(&mut spool.blocks));
            let sent = self.send_round(&image, &mut blocks, deadline, &|_, _| {}).await;
            self.spool.iter_mut().for_each(|spool| spool.blocks = std::mem::take(&mut blocks));
            return sent;
        }
        let end = pass.chunks.min(pass.verified_chunks);
        for _ in 0..COMPARISONS_PER_PASS {
            if self.compared_chunks >= end {
                break;
            }
            let read_bytes = match self.compares_blocks {
                true => self.compare_blocks(pass, end).await?,
                false => self.compare_chunks(pass, end).await?,
            };
            self.uncompared_bytes = self.uncompared_bytes.saturating_sub(read_bytes);
            self.update_progress(|work| work.done_bytes += read_bytes);
            if self.is_past(deadline) {
                break;
            }
        }
        let may_pause = !self.is_between_rounds(pass.chunks) || self.spool.is_some() || self.begin_round(pass);
        let mut blocks = std::mem::take(&mut self.backlog);
        let sent = self.send_round(&pass.image, &mut blocks, deadline.filter(|_| may_pause), pass.record_read).await;
        self.backlog = blocks;
        sent
    }

    /// Whether a pass must end. One with a deadline also ends while a snapshot needs the volume.
    fn is_past(&self, deadline: Option<Duration>) -> bool {
        let now = boottime();
        deadline.is_some_and(|deadline| now >= deadline || self.meter.shared.lock().is_hurried(now))
    }

    /// Starts to send the missing blocks, or to spool them if that is slow or no longer converges. Returns whether the time
    /// limit may cut the round short. Small rounds that no longer shrink are sent whole, so that a volume with constant
    /// writes still reaches a checkpoint.
    fn begin_round(&mut self, pass: &Pass<'_>) -> bool {
        let count = self.missing.count();
        let previous = std::mem::replace(&mut self.round_blocks, count);
        let rate = self.update_meter(|meter, now| meter.bytes_per_sec(now)).flatten();
        let is_slow = rate.is_some_and(|rate| count * BLOCK / SLOW_ROUND_SECS > rate);
        let is_outpaced = count.min(previous) > READY_BLOCKS_MAX && 2 * count > previous;
        // A slow round without a checkpoint would double the copy's age.
        if is_outpaced || (is_slow && self.checkpoint.is_some() && count * BLOCK <= EAGER_SPOOL_BYTES_MAX) {
            self.spool = pass.may_spool.then(|| Spool::create(&pass.image, count * BLOCK)).flatten();
            self.failed_spools += u32::from(self.spool.is_none() && count >= previous);
        }
        if self.spool.is_none() {
            self.backlog = std::mem::take(&mut self.missing);
            self.update_meter(|meter, now| meter.begin_round(count, now));
        }
        let may_pause = count > READY_BLOCKS_MAX || (self.checkpoint.is_none() && count < self.smallest_round);
        self.smallest_round = self.smallest_round.min(count);
        may_pause
    }

    /// Sends `blocks` until the deadline, and leaves the rest there.
    async fn send_round(
        &mut self,
        image: &Arc<Image>,
        blocks: &mut BlockSet,
        deadline: Option<Duration>,
        record_read: &(dyn Fn(u64, &Digest) + Sync),
    ) -> Result<(), VolumeError> {
        let left_bytes = blocks.count() * BLOCK + self.uncompared_bytes;
        self.update_progress(|work| work.left_bytes = left_bytes);
        self.update_meter(CopyMeter::begin_sending);
        let mut sent_bytes = 0;
        loop {
            let (runs, reader) = (blocks.pop_runs(CHUNK_BLOCKS), image.clone());
            let is_last = runs.is_empty();
            let read = move || runs.into_iter().map(|run| BlockRun::read(&reader, run)).collect::<io::Result<Vec<_>>>();
            for run in if is_last { Vec::new() } else { blocking(read).await?? } {
                record_read(run.first / CHUNK_BLOCKS, &run.digest);
                self.send(&run).await?;
                sent_bytes += run.bytes.len() as u64;
                self.update_progress(|work| work.advance(run.count * BLOCK));
            }
            if is_last || sent_bytes >= BYTES_PER_PASS || self.is_past(deadline) {
                self.measure_link(true).await?;
                return Ok(stream::flush(&mut self.pipe.writer).await?);
            }
        }
    }

    /// Whether the copy lacks nothing but the blocks of the next round.
    pub(super) fn is_between_rounds(&self, chunks: u64) -> bool {
        self.compared_chunks >= chunks && self.backlog.is_empty()
    }

    pub(super) fn is_ready(&self, chunks: u64) -> bool {
        self.is_between_rounds(chunks) && self.spool.is_none() && self.missing.count() <= READY_BLOCKS_MAX
    }

    /// Whether the writes during the last round should be spooled by the next sync. A checkpoint is dated at the start of its
    /// sync, so one that follows a slow round would be outdated before it is sent.
    pub(super) fn prefers_spool(&self) -> bool {
        let is_slow = |meter: &mut CopyMeter, now: Duration| {
            meter.bytes_per_sec(now).is_some_and(|rate| meter.pending_bytes() / SLOW_ROUND_SECS > rate)
        };
        self.checkpoint.is_some() && self.failed_spools == 0 && self.update_meter(is_slow) == Some(true)
    }

    /// Makes the next large round use a spool, since this one left too much for a checkpoint.
    pub(super) fn mark_outpaced(&mut self) {
        self.round_blocks = READY_BLOCKS_MAX + 1;
    }

    /// Whether no checkpoint is in sight.
    pub(super) fn is_outpaced(&self) -> bool {
        self.failed_spools >= FAILED_SPOOLS_MAX && self.spool.is_none()
    }

    /// Call this when writes were lost. An unsealed spool may have older versions of their blocks, and would be sent last.
    pub(super) fn restart_comparison(&mut self) {
        self.compared_chunks = 0;
        if self.spool.as_ref().is_some_and(|spool| spool.commit.is_none()) {
            self.abandon_spool();
        }
    }

    pub(super) fn abandon_spool(&mut self) {
        self.spool.take().into_iter().for_each(|spool| self.missing.union_with(&spool.blocks));
    }

    /// The bytes that the copy may lack.
    pub(super) fn lag_bytes(&self, chunks: u64) -> u64 {
        let uncompared = match chunks.saturating_sub(self.compared_chunks) * CHUNK_BYTES {
            // Holes are skipped, so only a little is added for them, to show progress.
            bytes if self.compares_blocks => bytes.min(self.uncompared_bytes + bytes / CHUNK_BYTES),
            bytes => bytes,
        };
        let spooled = self.spool.as_ref().map_or(0, |spool| spool.blocks.count());
        uncompared + (self.backlog.count() + self.missing.count() + spooled) * BLOCK
    }
}

#[derive(Default)]
struct Differences {
    blocks: BlockSet,
    read_bytes: u64,
    /// The data in chunks that the copy lacks altogether.
    unread_bytes: u64,
}

/// Finds the blocks in which the image differs from a copy's description of the chunks from `first` on.
fn find_differences(image: &Image, mut first: u64, described: &DescribeResponseV1) -> io::Result<Differences> {
    let (mut found, mut differing, end) = (Differences::default(), BlockSet::default(), image.block_count()?);
    for (chunk, theirs) in &described.chunks {
        image.add_data_blocks(first..*chunk, &mut found.blocks)?;
        let bytes = image.read_chunk(*chunk)?.unwrap_or_default();
        let ours = block_hashes(&bytes);
        for (index, block) in (chunk * CHUNK_BLOCKS..end).take(CHUNK_BLOCKS as usize).enumerate() {
            let hash = |hashes: &[BlockHash]| hashes.get(index).copied().unwrap_or_default();
            if theirs.is_empty() || hash(theirs) != hash(&ours) {
                differing.insert(block, 1);
            }
        }
        (first, found.read_bytes) = (first.max(chunk + 1), found.read_bytes + bytes.len() as u64);
    }
    image.add_data_blocks(first..described.end, &mut found.blocks)?;
    found.unread_bytes = found.blocks.count() * BLOCK;
    found.blocks.union_with(&differing);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lost_writes_discard_a_spool_unless_it_is_sealed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sealed = CommitV1 { stamp: Stamp { epoch: 1, at_ms: 1, nonce: 1 }, size_bytes: 0 };
        for commit in [None, Some(sealed)] {
            let copy = (NodeId([2; 32]), Pipe::split(tokio::io::duplex(1).0), None);
            let mut replica = Replica::new(copy, Some(BlockSet::default()), 0, SharedMeter::default());
            let mut spool = Spool { commit, ..Spool::create(&Image::open(file.path()).unwrap(), 0).unwrap() };
            spool.blocks.insert(7, 2);
            replica.spool = Some(spool);
            replica.restart_comparison();
            let expected = if commit.is_some() { (true, 0) } else { (false, 2) };
            assert_eq!((replica.spool.is_some(), replica.missing.count()), expected);
            assert!(!replica.is_between_rounds(1));
        }
    }
}
