//! The primary's side of volume replication. Each sync brings the copies from one checkpoint to a later one.
//!
//! While the volume is in use, each copy receives its missing blocks until few are left. Writers are then paused just
//! long enough to read those, which defines the new checkpoint. The blocks are sent after the writers resume. An
//! interruption at any point loses nothing, since written blocks are recorded for every copy before any other step.
//!
//! If writes outpace the link, the checkpoint is taken first and sent afterwards (`spool`).

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId, Refusal};
use futures_util::future::join_all;
use parking_lot::Mutex;
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, blocking, read_record};
use tokio::sync::watch;

use self::replica::Pass;
pub(crate) use self::replica::Replica;
use self::writes::{VolumeHandles, WriteWatch};
use super::blocks::{BLOCK, BlockSet};
use super::changes::{ChangeTracker, SharedTracer};
use super::device::Device;
use super::dir::{IMAGE, UnwrittenImage, VolumeDir};
use super::history::{History, Pin, Reader};
use super::image::{CHUNK_BLOCKS, Image};
use super::lag::meter::SharedMeter;
use super::messages::*;
use super::{SetSync, SyncResult, VolumeError, boottime};

pub(crate) mod checkpoint;
mod converge;
mod filling;
mod pause;
pub(crate) mod reflink;
pub(crate) mod remote;
mod replica;
mod spool;
pub(crate) mod verification;
mod writes;

/// How long a pass verifies a new primary for a copy that waits for that.
const VERIFICATION_PER_PASS: Duration = Duration::from_secs(1);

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
    /// Copies at other sites, and clones, that are being updated without the volume's lock.
    detached: BTreeMap<NodeId, remote::DetachedWrites>,
    /// Copies that have failed since the last sync, with the reasons.
    failed: BTreeMap<NodeId, Refusal>,
    /// Bytes that each copy lacked when the last sync started.
    initial_lag: BTreeMap<NodeId, u64>,
    /// Blocks written since the last sync.
    written_blocks: u64,
    /// Set while blocks from before this epoch are unverified.
    pub(super) verification: Option<verification::VerificationV1>,
    /// Whether the verification was abandoned.
    is_unproven: bool,
    pub meter: SharedMeter,
    /// The connection on which a synchronous copy is being received.
    pub block_stream: Option<UnixStream>,
}

impl LiveVolume {
    pub(crate) fn new(meter: SharedMeter) -> Self {
        LiveVolume { meter, ..LiveVolume::default() }
    }

    /// Drops the device, the write tracking and all copy streams. The kernel frees the device after its last unmount.
    pub(crate) fn close(&mut self) {
        // The old device has to be unwatched before the next one is watched.
        self.watch = None;
        self.meter.lock().verification = None;
        let (generation, received_generation, device_lock) =
            (self.generation + 1, self.received_generation, std::mem::take(&mut self.device_lock));
        let (block_stream, closed) = (self.block_stream.take(), LiveVolume::new(self.meter.clone()));
        *self = LiveVolume { generation, received_generation, device_lock, block_stream, ..closed };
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
        if let Some(tracer) = tracer {
            tracer.lock().set_meter(device.number, self.meter.clone());
            self.meter.lock().device = Arc::downgrade(&device);
        }
        let image = Image::open(&dir.file(IMAGE))?;
        // Check the image's state only after write tracking has started, so that no write is missed.
        let unwritten =
            self.unwritten.take().filter(|unwritten| unwritten.is_unchanged(dir)).map(|unwritten| unwritten.stamp);
        let current = if device.is_mounted() { None } else { unwritten.or(dir.checkpoint()?) };
        self.history = changes.restore_history(dir, &device, current);
        self.image = Some(Arc::new(image));
        self.watch =
            Some(Arc::new(Mutex::new(WriteWatch { changes, pending: BlockSet::default(), overflowed: false })));
        self.load_verification(dir)
    }

    fn pin(&mut self, pin: Pin) {
        self.history.pin(pin);
        self.watch.iter().for_each(|watch| watch.lock().changes.log_pin(pin));
    }

    /// Starts a checkpoint for these copies, in memory and in the dirty log.
    fn begin_checkpoint(&mut self, stamp: Stamp, copies: &[NodeId]) {
        for node in copies {
            // If the acknowledgement is lost, the copy is at either checkpoint.
            let before = self.replicas.get(node).and_then(|replica| replica.checkpoint).unwrap_or(stamp);
            Reader::of(*node).into_iter().for_each(|reader| self.pin((reader, [before.nonce, stamp.nonce])));
        }
        self.history.add_checkpoint(stamp);
        self.watch.iter().for_each(|watch| watch.lock().changes.log_checkpoint(stamp));
    }

    pub(super) fn is_traced(&self) -> bool {
        self.watch.as_ref().is_some_and(|watch| watch.lock().changes.is_traced())
    }

    /// Adds a copy, after reading which checkpoint it has.
    pub(crate) async fn connect_copy(
        &mut self,
        dir: &VolumeDir,
        node: NodeId,
        mut pipe: Pipe,
        preempt: &mut Preemption,
    ) -> Result<(), VolumeError> {
        let hello: CopyHelloV1 = preemptible(preempt, read_record(&mut pipe.reader, IDLE_TIMEOUT)).await??;
        let written = hello.stamp.and_then(|stamp| self.history.since(stamp));
        if let Some((reader, stamp)) = Reader::of(node).zip(hello.stamp.filter(|_| written.is_some())) {
            let is_pinned =
                self.history.pins().iter().any(|(it, nonces)| *it == reader && nonces.contains(&stamp.nonce));
            if !is_pinned {
                self.pin((reader, [stamp.nonce; 2]));
            }
        }
        let mut replica = Replica::new((node, pipe, hello.stamp), written, dir.disk_usage(), self.meter.clone());
        replica.is_extended = !super::is_remote(&node) && !super::is_backup(&node);
        // Without tracing, changes are found by the digests of whole chunks.
        replica.compares_blocks = replica.is_extended && self.is_traced();
        self.replicas.insert(node, replica);
        Ok(())
    }

    /// Starts to buffer the volume's writes for a reader that works without the volume's lock.
    pub(crate) fn buffer_writes(&mut self, reader: NodeId) {
        self.detached.insert(reader, remote::DetachedWrites::default());
    }

    /// Removes a copy, which keeps its content; returns its pipe, which the caller has to close.
    pub(crate) fn disconnect_copy(&mut self, node: NodeId) -> Option<Pipe> {
        self.detached.remove(&node);
        let removed = self.replicas.remove(&node);
        self.close_if_unused();
        removed.map(Replica::into_pipe)
    }

    /// Releases the device, unless a machine or a copy needs it.
    pub(crate) fn close_if_unused(&mut self) {
        let is_used = self.device.as_ref().is_some_and(|device| device.is_mounted());
        if self.replicas.is_empty() && self.detached.is_empty() && !is_used {
            // The watch is locked only while a cancelled sync finishes. The tracer then closes the log later.
            if let (Some(watch), Some(device)) = (self.watch.as_ref().and_then(|it| it.try_lock()), &self.device) {
                watch.changes.close_log_if_unmounted(device);
            }
            self.close();
        }
    }

    /// Adds the pending writes to the history and to every copy's missing blocks. Synchronous, so that it cannot be
    /// cancelled halfway.
    pub(super) fn record_pending(&mut self) {
        let Some(watch) = &self.watch else { return };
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
                replica.restart_comparison();
            }
        }
    }

    fn handles(&self) -> Option<VolumeHandles> {
        Some((self.device.clone()?, self.image.clone()?, self.watch.clone()?))
    }

    /// See [`super::Volumes::wait_applied`]. A copy that fails or is preempted is disconnected.
    pub(crate) async fn wait_applied(&mut self, node: NodeId, preempt: &mut Preemption) {
        let Some(mut replica) = self.replicas.remove(&node) else { return };
        let Ok(response) = preemptible(preempt, replica.wait_handled()).await else { return };
        self.restore_replicas(vec![(node, response.map(|()| replica))]);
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
            // Flushed now, so that little is left to flush while writers are paused.
            owned_device.flush()?;
            shared.lock().collect_changes(&owned_image)?;
            owned_image.block_count()
        });
        let chunks = collected.await??.div_ceil(CHUNK_BLOCKS);
        self.record_pending();
        Ok(chunks)
    }

    /// Verifies some more of a new primary if one of these copies must be compared, which would otherwise spread
    /// corruption. Returns the number of verified chunks.
    async fn verify_for(&mut self, dir: &VolumeDir, copies: &[NodeId]) -> Result<u64, VolumeError> {
        let deadline = boottime() + VERIFICATION_PER_PASS;
        while let Some(state) = self.verification {
            let is_waiting =
                copies.iter().filter_map(|node| self.replicas.get(node)).any(|it| it.compared_chunks != u64::MAX);
            if boottime() >= deadline || !is_waiting {
                return Ok(state.next_chunk);
            }
            self.verify_batch(dir).await?;
        }
        Ok(u64::MAX)
    }

    /// Sends missing blocks to these copies. Returns the volume's size in chunks.
    async fn run_pass(
        &mut self,
        (dir, handles): (&VolumeDir, &VolumeHandles),
        copies: &[NodeId],
        (set, options): (&SetSync<'_>, SyncOptionsV1),
        preempt: &mut Preemption,
    ) -> Result<u64, VolumeError> {
        let verified_chunks = self.verify_for(dir, copies).await?;
        let chunks = self.collect_writes(handles).await?;
        let (_, image, watch) = handles;
        let (limit, may_spool, data_bytes) = (set.pass_time_limit, set.may_spool && self.is_traced(), dir.disk_usage());
        for node in copies.iter().filter(|node| may_spool && super::is_real_node(node)) {
            self.meter.lock().copies.entry(*node).or_default();
        }
        let replicas: Vec<_> = copies.iter().filter_map(|node| self.replicas.remove_entry(node)).collect();
        for (node, replica) in &replicas {
            self.initial_lag.entry(*node).or_insert(replica.lag_bytes(chunks));
        }
        let passes = replicas.into_iter().map(|(node, mut replica)| async move {
            let record_read = |chunk, digest: &Digest| watch.lock().changes.record_read(chunk, digest);
            let pass =
                Pass { image: image.clone(), record_read: &record_read, chunks, verified_chunks, limit, may_spool };
            let changed_bytes = replica.lag_bytes(chunks).min(data_bytes);
            let rebuild = (set.rebuild == Some(node) && !options.keeps_earlier)
                .then_some(RebuildV1 { data_bytes, changed_bytes });
            let mut outcome = replica.configure(SyncOptionsV1 { rebuild, ..options }).await;
            if outcome.is_ok() {
                outcome = replica.run_pass(&pass).await;
            }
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
                result.outpaced.extend(replica.is_outpaced().then_some(*node));
                result.slow.extend(replica.is_slow().then_some(*node));
            }
            replica.sent = Default::default();
        }
        SyncResult { written_bytes: std::mem::take(&mut self.written_blocks) * BLOCK, ..result }
    }
}
