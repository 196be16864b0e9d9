//! The primary's side of volume replication. Each sync brings the copies from one checkpoint to a later one.
//!
//! While the volume is in use, each copy receives its missing blocks until few are left. Writers are then paused just
//! long enough to read those, which defines the new checkpoint. The blocks are sent after the writers resume. An
//! interruption at any point loses nothing, since written blocks are recorded for every copy before any other step.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId, Refusal};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::blocks::{BLOCK, BlockSet};
use super::changes::{ChangeTracker, SharedTracer};
use super::device::Device;
use super::dir::{IMAGE, UnwrittenImage, VolumeDir};
use super::history::History;
use super::image::{CHUNK_BLOCKS, Image, digest};
use super::messages::*;
use super::{SyncResult, VolumeError, boottime};
use crate::images::Pipe;
use crate::stream::{self, IDLE_TIMEOUT, StreamError, blocking, read_record, write_block, write_record};
use crate::zeros::is_zero;

pub(crate) mod checkpoint;
mod pause;
pub(crate) mod remote;

/// Comparison requests in one pass.
const COMPARISONS_PER_PASS: usize = 16;
/// Blocks that one pass sends to a copy: 256 MiB.
const BLOCKS_PER_PASS: u64 = 65_536;
/// Fewer trailing zero blocks are sent as data, since each hole fragments the copy.
const ZERO_TAIL_BLOCKS_MIN: usize = 32;
/// A copy counts as slow if its transfer rate stays below this for `SLOW_AFTER`.
const SLOW_BYTES_PER_SEC: u128 = 4 << 20;
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// A copy joins the next checkpoint if it lacks at most this many blocks (32 MiB).
const READY_BLOCKS_MAX: u64 = 8_192;
/// Timeout for a copy's response. Long, because the copy may have to write to its disk first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time-out for reading why a copy closed its stream.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches the number of urgent tasks, such as machine starts, that wait for the volume's lock. Any such task preempts
/// waits for copies.
pub(crate) type Preemption = watch::Receiver<usize>;

/// Awaits responses from copies, unless more urgent work needs the volume. Only such waits may be preempted: reading
/// the volume and recording its changes must finish before other work starts.
pub(super) async fn preemptible<T>(preempt: &mut Preemption, work: impl Future<Output = T>) -> Result<T, VolumeError> {
    let preempted = async { drop(preempt.wait_for(|waiting| *waiting > 0).await) };
    tokio::select! {
        biased;
        () = preempted => Err(VolumeError::Preempted),
        output = work => Ok(output),
    }
}

/// A run of blocks with their content.
#[derive(Debug)]
struct BlockRun {
    first: u64,
    digest: Digest,
    bytes: Vec<u8>,
}

impl BlockRun {
    fn read(image: &Image, (first, count): (u64, u64)) -> io::Result<Self> {
        let bytes = image.read(first, count)?;
        Ok(BlockRun { first, digest: digest(&bytes), bytes })
    }
}

/// Buffers a volume's writes until they are added to the missing blocks of every copy.
#[derive(Debug)]
pub(super) struct WriteWatch {
    pub(super) changes: ChangeTracker,
    /// Written blocks not yet recorded for the copies.
    pending: BlockSet,
    /// Write events were lost, so any block may have changed.
    overflowed: bool,
}

impl WriteWatch {
    /// Returns whether anything may have been written since the last call.
    pub(super) fn collect_changes(&mut self, image: &Image) -> io::Result<bool> {
        let changed = self.changes.take(image)?;
        match &changed {
            Some(changed) => self.pending.union_with(changed),
            None => self.overflowed = true,
        }
        Ok(changed.is_none_or(|changed| !changed.is_empty()))
    }
}

/// A copy that is being updated.
pub(super) struct Replica {
    pub(super) pipe: Pipe,
    /// The copy's last complete checkpoint.
    pub(super) checkpoint: Option<Stamp>,
    /// Number of chunks compared so far; the state of the others is unknown.
    compared_chunks: u64,
    pub(super) missing: BlockSet,
    /// Whether some missing blocks are being resent because they are corrupt on the copy's disk.
    pub(super) is_damaged: bool,
    /// Blocks left over from a batch that hit its time limit. They are sent before newer writes, which could otherwise
    /// starve them.
    backlog: BlockSet,
    /// The smallest batch sent to this copy so far, in blocks.
    smallest_batch: u64,
    /// Bytes sent in this sync, and the time that took.
    sent: (u128, Duration),
}

impl Replica {
    /// Leaves out a long tail of zeros. Chunks with file system metadata consist of little else.
    async fn send(&mut self, run: &BlockRun) -> Result<(), VolumeError> {
        let zero_blocks = match run.digest == Digest::default() {
            true => 0,
            false => run.bytes.rchunks(BLOCK as usize).take_while(|block| is_zero(block)).count(),
        };
        if zero_blocks < ZERO_TAIL_BLOCKS_MIN {
            return self.send_blocks(run.first, run.digest, &run.bytes).await;
        }
        let (data, zeros) = run.bytes.split_at(run.bytes.len() - zero_blocks * BLOCK as usize);
        self.send_blocks(run.first, digest(data), data).await?;
        self.send_blocks(run.first + data.len() as u64 / BLOCK, Digest::default(), zeros).await
    }

    async fn send_blocks(&mut self, first: u64, digest: Digest, bytes: &[u8]) -> Result<(), VolumeError> {
        let count = (bytes.len() as u64 / BLOCK) as u32;
        write_record(&mut self.pipe.writer, &BlockRunV1 { first, count, digest }).await?;
        if digest != Digest::default() {
            let started = boottime();
            write_block(&mut self.pipe.writer, Some(bytes)).await?;
            self.sent = (self.sent.0 + bytes.len() as u128, self.sent.1 + boottime().saturating_sub(started));
        }
        Ok(())
    }

    fn is_slow(&self) -> bool {
        let (bytes, spent) = self.sent;
        spent > SLOW_AFTER && bytes * 1_000 < SLOW_BYTES_PER_SEC * spent.as_millis()
    }

    /// Returns `self` if `result` is `Ok`. Otherwise returns the error that the copy sent, or else the local error.
    pub(super) async fn or_error(mut self, result: Result<(), VolumeError>) -> Result<Self, VolumeError> {
        let Err(error) = result else { return Ok(self) };
        Err(self.read_refusal().await.unwrap_or(error))
    }

    /// The reason that the copy sent before it closed its stream, if any.
    async fn read_refusal(&mut self) -> Option<VolumeError> {
        match read_record::<CommitAckV1>(&mut self.pipe.reader, CLOSE_REASON_TIMEOUT).await {
            Err(refused @ StreamError::Refused(_)) => Some(refused.into()),
            _ => None,
        }
    }

    async fn compare(&mut self, request: CompareRequestV1) -> Result<CompareResponseV1, VolumeError> {
        write_record(&mut self.pipe.writer, &request).await?;
        stream::flush(&mut self.pipe.writer).await?;
        Ok(read_record::<CompareResponseV1>(&mut self.pipe.reader, RESPONSE_TIMEOUT).await?)
    }

    /// Compares some chunks of unknown state, and sends some of the missing blocks.
    async fn run_pass(
        &mut self,
        image: Arc<Image>,
        record_read: &(dyn Fn(u64, &Digest) + Sync),
        chunks: u64,
        limit: Option<Duration>,
    ) -> Result<(), VolumeError> {
        for _ in 0..COMPARISONS_PER_PASS {
            if self.compared_chunks >= chunks {
                break;
            }
            let (first, reader) = (self.compared_chunks, image.clone());
            let digests = blocking(move || reader.digests(first, reader.batch_length(first, chunks))).await??;
            let count = digests.len() as u64;
            digests.iter().zip(first..).for_each(|(digest, chunk)| record_read(chunk, digest));
            let response = self.compare(CompareRequestV1 { first, digests }).await?;
            for chunk in response.chunks.into_iter().filter(|chunk| (first..first + count).contains(chunk)) {
                self.missing.insert(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS);
            }
            self.compared_chunks += count;
        }
        let (batch, may_pause) = self.next_batch();
        let deadline = limit.filter(|_| may_pause).map(|limit| boottime() + limit);
        for (index, run) in batch.runs(CHUNK_BLOCKS).into_iter().enumerate() {
            if index > 0 && deadline.is_some_and(|deadline| boottime() >= deadline) {
                self.backlog.insert(run.0, run.1);
                continue;
            }
            let reader = image.clone();
            let part = blocking(move || BlockRun::read(&reader, run)).await??;
            record_read(part.first / CHUNK_BLOCKS, &part.digest);
            self.send(&part).await?;
        }
        Ok(stream::flush(&mut self.pipe.writer).await?)
    }

    /// Returns the next blocks to send, and whether the time limit may cut the batch short. Small batches that no
    /// longer shrink are sent whole, so that a volume with constant writes still reaches a checkpoint.
    fn next_batch(&mut self) -> (BlockSet, bool) {
        if !self.backlog.is_empty() {
            return (std::mem::take(&mut self.backlog), true);
        }
        let batch = self.missing.take_first(BLOCKS_PER_PASS);
        let count = batch.count();
        let may_pause = count > READY_BLOCKS_MAX || (self.checkpoint.is_none() && count < self.smallest_batch);
        self.smallest_batch = self.smallest_batch.min(count);
        (batch, may_pause)
    }

    fn is_ready(&self, chunks: u64) -> bool {
        self.compared_chunks >= chunks && self.backlog.is_empty() && self.missing.count() <= READY_BLOCKS_MAX
    }

    /// Upper bound of the bytes that the copy lacks.
    fn lag_bytes(&self, chunks: u64) -> u64 {
        (chunks.saturating_sub(self.compared_chunks) * CHUNK_BLOCKS + self.backlog.count() + self.missing.count())
            * BLOCK
    }
}

/// Runtime state of a volume on its primary, while it is in use or has copies.
#[derive(Default)]
pub(crate) struct LiveVolume {
    pub device: Option<Arc<Device>>,
    /// Incremented by [`Self::close`], so that a running transfer notices that another operation has taken over the
    /// volume.
    pub generation: u64,
    /// Held by each operation on the device. An operation continues even if its sync is cancelled, and no machine can
    /// mount the device meanwhile.
    pub device_lock: Arc<tokio::sync::Mutex<()>>,
    /// The generation in which this node last received a copy.
    pub received_generation: u64,
    /// The checkpoint that the local copy has prepared, while it awaits the volume set's commit decision.
    pub prepared: Option<Stamp>,
    /// The checkpoint of the current content, while the metadata marks the volume as in use but no machine has attached
    /// it yet.
    pub unwritten: Option<UnwrittenImage>,
    pub(super) image: Option<Arc<Image>>,
    pub(super) watch: Option<Arc<Mutex<WriteWatch>>>,
    pub(super) history: History,
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    /// Copies at other sites that are being updated without the volume's lock.
    detached: BTreeMap<NodeId, remote::DetachedWrites>,
    /// Copies that have failed since the last sync, with the reasons.
    failed: BTreeMap<NodeId, Refusal>,
    /// Bytes that each copy lacked when the last sync started.
    initial_lag: BTreeMap<NodeId, u64>,
    /// Blocks written since the last sync.
    written_blocks: u64,
}

impl LiveVolume {
    /// Drops the device, the write tracking and all copy streams. The kernel frees the device after its last unmount.
    pub(crate) fn close(&mut self) {
        // The old device has to be unwatched before the next one is watched.
        self.watch = None;
        let (generation, received_generation, device_lock) =
            (self.generation + 1, self.received_generation, std::mem::take(&mut self.device_lock));
        *self = LiveVolume { generation, received_generation, device_lock, ..LiveVolume::default() };
    }

    /// Opens the volume's loop device, attaching one if needed. Fails if the volume is not on this node or no device is
    /// free.
    pub(crate) fn open_device(&mut self, dir: &VolumeDir) -> io::Result<Arc<Device>> {
        if let Some(device) = &self.device {
            return Ok(device.clone());
        }
        let device = Arc::new(Device::attach(&dir.file(IMAGE))?);
        Ok(self.device.insert(device).clone())
    }

    /// Starts to record writes to the volume.
    pub(crate) fn start_watching(&mut self, dir: &VolumeDir, tracer: Option<&SharedTracer>) -> io::Result<()> {
        let device = self.open_device(dir)?;
        if self.watch.is_some() {
            return Ok(());
        }
        let changes = ChangeTracker::new(tracer, device.number);
        let image = Image::open(&dir.file(IMAGE))?;
        // Check the image's state only after write tracking has started, so that no write is missed.
        let unwritten =
            self.unwritten.take().filter(|unwritten| unwritten.is_unchanged(dir)).map(|unwritten| unwritten.stamp);
        let current = if device.is_mounted() { None } else { unwritten.or(dir.checkpoint()?) };
        self.history = changes.restore_history(dir, &device, current);
        self.image = Some(Arc::new(image));
        self.watch =
            Some(Arc::new(Mutex::new(WriteWatch { changes, pending: BlockSet::default(), overflowed: false })));
        Ok(())
    }

    /// Starts a checkpoint, in memory and in the dirty log.
    fn begin_checkpoint(&mut self, stamp: Stamp) {
        self.history.add_checkpoint(stamp);
        self.watch.iter().for_each(|watch| watch.lock().changes.log_checkpoint(stamp));
    }

    /// Adds a copy, after reading which checkpoint it has.
    pub(crate) async fn connect_copy(
        &mut self,
        node: NodeId,
        mut pipe: Pipe,
        preempt: &mut Preemption,
    ) -> Result<(), VolumeError> {
        let hello: CopyHelloV1 = preemptible(preempt, read_record(&mut pipe.reader, IDLE_TIMEOUT)).await??;
        let written = hello.stamp.and_then(|stamp| self.history.since(stamp));
        let compared = if written.is_some() { u64::MAX } else { 0 };
        let (missing, is_damaged, sent) = (written.unwrap_or_default(), false, Default::default());
        let (backlog, smallest_batch) = (BlockSet::default(), u64::MAX);
        let replica = Replica {
            pipe,
            checkpoint: hello.stamp,
            compared_chunks: compared,
            missing,
            is_damaged,
            backlog,
            smallest_batch,
            sent,
        };
        self.replicas.insert(node, replica);
        Ok(())
    }

    /// Removes a copy, which keeps its content; returns its pipe, which the caller has to close.
    pub(crate) fn disconnect_copy(&mut self, node: NodeId) -> Option<Pipe> {
        self.detached.remove(&node);
        let removed = self.replicas.remove(&node);
        let is_used = self.device.as_ref().is_some_and(|device| device.is_mounted());
        if self.replicas.is_empty() && self.detached.is_empty() && !is_used {
            // The watch is locked only while a cancelled sync finishes. The tracer then closes the log later.
            if let (Some(watch), Some(device)) = (self.watch.as_ref().and_then(|it| it.try_lock()), &self.device) {
                watch.changes.close_log_if_unmounted(device);
            }
            self.close();
        }
        removed.map(|replica| replica.pipe)
    }

    /// Adds the pending writes to the history and to every copy's missing blocks. Synchronous, so that it cannot be
    /// cancelled halfway.
    pub(super) fn record_writes(&mut self, watch: &Mutex<WriteWatch>) {
        let (pending, overflowed) = {
            let mut watch = watch.lock();
            (std::mem::take(&mut watch.pending), std::mem::take(&mut watch.overflowed))
        };
        self.written_blocks += pending.count();
        self.history.record_writes((!overflowed).then_some(&pending));
        for writes in self.detached.values_mut() {
            writes.blocks.union_with(&pending);
            writes.overflowed |= overflowed;
        }
        for replica in self.replicas.values_mut() {
            replica.missing.union_with(&pending);
            if overflowed {
                replica.compared_chunks = 0;
            }
        }
    }

    fn handles(&self) -> Option<VolumeHandles> {
        Some((self.device.clone()?, self.image.clone()?, self.watch.clone()?))
    }

    /// See [`super::Volumes::wait_applied`]. A copy that fails or is preempted is disconnected.
    pub(crate) async fn wait_applied(&mut self, node: NodeId, preempt: &mut Preemption) {
        let Some(mut replica) = self.replicas.remove(&node) else { return };
        // A copy handles requests in order, so any response will do.
        let empty = CompareRequestV1 { first: 0, digests: Vec::new() };
        let Ok(response) = preemptible(preempt, replica.compare(empty)).await else { return };
        self.restore_replicas(vec![(node, response.map(|_| replica))]);
    }

    /// The largest lag of an active copy in bytes, including unflushed data; 0 if measuring it would take as long as a
    /// sync.
    pub(crate) async fn unsent_bytes(&mut self) -> Result<u64, VolumeError> {
        let Some(handles) = self.handles().filter(|(_, _, watch)| watch.lock().changes.is_traced()) else {
            return Ok(0);
        };
        let chunks = self.collect_writes(&handles).await?;
        Ok(self.replicas.values().map(|replica| replica.lag_bytes(chunks)).max().unwrap_or(0))
    }

    /// Records all writes so far for every copy. Returns the volume's size in chunks.
    async fn collect_writes(&mut self, (device, image, watch): &VolumeHandles) -> Result<u64, VolumeError> {
        let (owned_device, owned_image, shared) = (device.clone(), image.clone(), watch.clone());
        let device_lock = self.device_lock.clone().lock_owned().await;
        let collected = blocking(move || -> io::Result<u64> {
            let _guard = device_lock;
            if owned_device.is_mounted() {
                // Flushed now, so that little is left to flush while writers are paused.
                rustix::fs::syncfs(owned_device.mount_root()?)?;
            }
            shared.lock().collect_changes(&owned_image)?;
            owned_image.block_count()
        });
        let chunks = collected.await??.div_ceil(CHUNK_BLOCKS);
        self.record_writes(watch);
        Ok(chunks)
    }

    /// Sends missing blocks to these copies. Returns the volume's size in chunks.
    async fn run_pass(
        &mut self,
        handles: &VolumeHandles,
        copies: &[NodeId],
        limit: Option<Duration>,
        preempt: &mut Preemption,
    ) -> Result<u64, VolumeError> {
        let chunks = self.collect_writes(handles).await?;
        let (_, image, watch) = handles;
        let replicas: Vec<_> = copies.iter().filter_map(|node| self.replicas.remove_entry(node)).collect();
        for (node, replica) in &replicas {
            self.initial_lag.entry(*node).or_insert(replica.lag_bytes(chunks));
        }
        let passes = replicas.into_iter().map(|(node, mut replica)| async move {
            let record_read = |chunk, digest: &Digest| watch.lock().changes.record_read(chunk, digest);
            let outcome = replica.run_pass(image.clone(), &record_read, chunks, limit).await;
            (node, replica.or_error(outcome).await)
        });
        self.restore_replicas(preemptible(preempt, join_all(passes)).await?);
        Ok(chunks)
    }

    /// Reinserts the copies that succeeded, and records the errors of the others.
    pub(super) fn restore_replicas(&mut self, outcome: Vec<(NodeId, Result<Replica, VolumeError>)>) {
        for (node, outcome) in outcome {
            match outcome {
                Ok(replica) => drop(self.replicas.insert(node, replica)),
                Err(error) => {
                    tracing::info!(node = %node.short(), error = &error as &dyn std::error::Error, "failed to sync a volume copy");
                    self.failed.insert(node, error.into());
                }
            }
        }
    }

    /// Adds the state of these copies to the sync result.
    fn complete_result(&mut self, copies: &[NodeId], chunks: u64, mut result: SyncResult) -> SyncResult {
        for node in copies {
            let (initial_lag, failure) = (self.initial_lag.remove_entry(node), self.failed.remove_entry(node));
            let Some(replica) = self.replicas.get_mut(node) else {
                result.failed_lag.extend(initial_lag);
                result.failed.extend(failure);
                continue;
            };
            if !result.copies.contains(node) {
                result.lagging.insert(*node, replica.lag_bytes(chunks));
                result.incomplete.extend(replica.checkpoint.is_none().then_some(*node));
                result.slow.extend(replica.is_slow().then_some(*node));
            }
            replica.sent = Default::default();
        }
        SyncResult { written_bytes: std::mem::take(&mut self.written_blocks) * BLOCK, ..result }
    }
}

/// A volume's device, its file, and the record of its writes.
pub(super) type VolumeHandles = (Arc<Device>, Arc<Image>, Arc<Mutex<WriteWatch>>);
