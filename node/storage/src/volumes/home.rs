//! The home's side of copying; a volume's home is the node that has it. Each round brings the copies from one moment of the
//! volume to a later one.
//!
//! While the volume is in use, each copy receives the blocks that it lacks until only few are left. Then writers are paused
//! just long enough to read these: that is the new moment. The blocks are sent after the writers continue. An interruption
//! at any point loses nothing, since written blocks are recorded for every copy before any other step.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::{Digest, NodeId};
use fabric::rpc::Refusal;
use futures_util::future::join_all;
use tokio::sync::watch;

use super::blocks::{BLOCK, Blocks};
use super::changes::{Changes, SharedTracer};
use super::device::Device;
use super::history::History;
use super::image::{Image, PIECE, digest};
use super::messages::*;
use super::place::{IMAGE, Unwritten, VolumeDir};
use super::{Round, VolumeError, boottime};
use crate::images::Pipe;
use crate::stream::{self, IDLE_MAX, StreamError, blocking, read_record, write_block, write_record};

pub mod checkpoint;
mod pause;

/// Comparison requests in one pass.
const COMPARISONS_PER_PASS: usize = 16;
/// Blocks that one pass sends to a copy: 256 MiB.
const SENT_PER_PASS: u64 = 65_536;
/// A copy that receives fewer bytes per second counts as slow, if that lasts for `SLOW_AFTER`.
const SLOW_BYTES: u128 = 4 << 20;
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// A copy that lacks at most this many blocks, 32 MiB, takes part in the next moment.
const FEW: u64 = 8_192;
/// Time-out for the answer of a copy, which may have to write to its disk before.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// Time-out for reading why a copy closed its stream.
const LAST_WORDS_MAX: Duration = Duration::from_secs(1);

/// The number of tasks that wait for the volume and must not wait for copies, such as the start of a machine.
pub type Hurry = watch::Receiver<usize>;

/// Waits for answers of copies until more urgent work needs the volume. Only waiting for answers may be interrupted this
/// way: reading the volume and recording its changes must end before other work starts.
pub(super) async fn unless<T>(hurry: &mut Hurry, answered: impl Future<Output = T>) -> Result<T, VolumeError> {
    let hurried = async { drop(hurry.wait_for(|waiting| *waiting > 0).await) };
    tokio::select! {
        biased;
        () = hurried => Err(VolumeError::Outrun),
        answer = answered => Ok(answer),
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

/// Collects the writes to a volume until they were recorded for every copy.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) changes: Changes,
    /// Blocks written since the last time.
    fresh: Blocks,
    /// Further blocks may have been written.
    lost: bool,
}

impl Watch {
    pub(super) fn gather(&mut self, image: &Image) -> io::Result<()> {
        match self.changes.take(image)? {
            Some(changed) => self.fresh.add(&changed),
            None => self.lost = true,
        }
        Ok(())
    }
}

pub(super) fn hold(watch: &Mutex<Watch>) -> MutexGuard<'_, Watch> {
    watch.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A copy that is being updated.
pub(super) struct Replica {
    pub(super) pipe: Pipe,
    /// The moment of its last complete content.
    pub(super) has: Option<Stamp>,
    /// The number of pieces that were compared; the state of the others is unknown.
    compared: u64,
    /// Blocks that it lacks.
    pub(super) behind: Blocks,
    /// Some of these blocks were written before its moment, and are damaged on its disk.
    pub(super) is_damaged: bool,
    /// The rest of a paused bulk transfer. It is sent before newer writes, which could otherwise starve it.
    backlog: Blocks,
    /// The size of its smallest batch so far, in blocks.
    smallest_batch: u64,
    /// Bytes sent to it in this round, and the time that took.
    sent: (u128, Duration),
}

impl Replica {
    async fn send(&mut self, part: &BlockRun) -> Result<(), VolumeError> {
        let BlockRun { first, digest, bytes } = part;
        let count = (bytes.len() as u64 / BLOCK) as u32;
        write_record(&mut self.pipe.writer, &PartV1 { first: *first, count, digest: *digest }).await?;
        if *digest != Digest::default() {
            let begun = boottime();
            write_block(&mut self.pipe.writer, Some(bytes)).await?;
            self.sent = (self.sent.0 + bytes.len() as u128, self.sent.1 + boottime().saturating_sub(begun));
        }
        Ok(())
    }

    fn is_slow(&self) -> bool {
        let (bytes, spent) = self.sent;
        spent > SLOW_AFTER && bytes * 1_000 < SLOW_BYTES * spent.as_millis()
    }

    /// Returns the copy if `done` is a success. Otherwise the error is the reason that the copy itself has sent, if there
    /// is one.
    pub(super) async fn after(mut self, done: Result<(), VolumeError>) -> Result<Self, VolumeError> {
        let Err(error) = done else { return Ok(self) };
        Err(self.refusal().await.unwrap_or(error))
    }

    /// The reason that the copy sent before it closed its stream, if any.
    async fn refusal(&mut self) -> Option<VolumeError> {
        match read_record::<TakenV1>(&mut self.pipe.reader, LAST_WORDS_MAX).await {
            Err(refused @ StreamError::Refused(_)) => Some(refused.into()),
            _ => None,
        }
    }

    /// Compares some pieces of unknown state, and sends some of the missing blocks.
    async fn pass(
        &mut self,
        image: Arc<Image>,
        watch: &Mutex<Watch>,
        pieces: u64,
        limit: Option<Duration>,
    ) -> Result<(), VolumeError> {
        for _ in 0..COMPARISONS_PER_PASS {
            if self.compared >= pieces {
                break;
            }
            let (first, from) = (self.compared, image.clone());
            let digests = blocking(move || from.digests(first, from.batch_length(first, pieces))).await??;
            let count = digests.len() as u64;
            digests.iter().zip(first..).for_each(|(digest, piece)| hold(watch).changes.rely(piece, digest));
            write_record(&mut self.pipe.writer, &CompareV1 { first, digests }).await?;
            stream::flush(&mut self.pipe.writer).await?;
            let differs: DiffersV1 = read_record(&mut self.pipe.reader, ANSWER_MAX).await?;
            for piece in differs.pieces.into_iter().filter(|piece| (first..first + count).contains(piece)) {
                self.behind.insert(piece * PIECE, PIECE);
            }
            self.compared += count;
        }
        let (batch, may_pause) = self.next_batch();
        let deadline = limit.filter(|_| may_pause).map(|limit| boottime() + limit);
        for (index, run) in batch.runs(PIECE).into_iter().enumerate() {
            if index > 0 && deadline.is_some_and(|deadline| boottime() >= deadline) {
                self.backlog.insert(run.0, run.1);
                continue;
            }
            let from = image.clone();
            let part = blocking(move || BlockRun::read(&from, run)).await??;
            hold(watch).changes.rely(part.first / PIECE, &part.digest);
            self.send(&part).await?;
        }
        Ok(stream::flush(&mut self.pipe.writer).await?)
    }

    /// The blocks to send next, and whether their transfer may pause. Small batches that no longer shrink are sent whole,
    /// so that a volume with constant writes still reaches a checkpoint.
    fn next_batch(&mut self) -> (Blocks, bool) {
        if !self.backlog.is_empty() {
            return (std::mem::take(&mut self.backlog), true);
        }
        let batch = self.behind.split(SENT_PER_PASS);
        let count = batch.count();
        let may_pause = count > FEW || (self.has.is_none() && count < self.smallest_batch);
        self.smallest_batch = self.smallest_batch.min(count);
        (batch, may_pause)
    }

    fn is_ready(&self, pieces: u64) -> bool {
        self.compared >= pieces && self.backlog.is_empty() && self.behind.count() <= FEW
    }

    /// Bytes that it may lack.
    fn lacks(&self, pieces: u64) -> u64 {
        (pieces.saturating_sub(self.compared) * PIECE + self.backlog.count() + self.behind.count()) * BLOCK
    }
}

/// A volume on its home, if it is in use or has copies.
#[derive(Default)]
pub struct Live {
    /// Its device.
    pub device: Option<Arc<Device>>,
    /// Incremented whenever other work in the volume's directory begins.
    pub turn: u64,
    /// Locked by each operation on the device. An operation continues even if its round is cancelled, and no machine could
    /// mount the device meanwhile.
    pub working: Arc<tokio::sync::Mutex<()>>,
    /// The turn in which a copy was last received here.
    pub came: u64,
    /// The checkpoint that the copy here has prepared in this turn, until its set is decided.
    pub prepared: Option<Stamp>,
    /// The moment of the volume's present content, if its note says that a machine is writing to it, but no machine has it
    /// yet.
    pub begun: Option<Unwritten>,
    pub(super) image: Option<Arc<Image>>,
    pub(super) watch: Option<Arc<Mutex<Watch>>>,
    pub(super) history: History,
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    /// Copies that have failed since the last round, with the reasons.
    left: BTreeMap<NodeId, Refusal>,
    /// Bytes that each copy lacked when the last round began.
    lacked: BTreeMap<NodeId, u64>,
    /// Blocks written since the last round.
    written: u64,
}

impl Live {
    /// Releases everything. The device disappears with its last mount.
    pub fn close(&mut self) {
        // The old device has to be unwatched before the next one is watched.
        self.watch = None;
        let (turn, came, working) = (self.turn + 1, self.came, std::mem::take(&mut self.working));
        *self = Live { turn, came, working, ..Live::default() };
    }

    /// Opens the volume's device; creates it if need be.
    ///
    /// # Errors
    /// When the volume is not here, or there is no free device.
    pub fn open(&mut self, place: &VolumeDir) -> io::Result<Arc<Device>> {
        if let Some(device) = &self.device {
            return Ok(device.clone());
        }
        let device = Arc::new(Device::of(&place.file(IMAGE))?);
        Ok(self.device.insert(device).clone())
    }

    /// Starts to record writes to the volume.
    ///
    /// # Errors
    /// As [`Live::open`].
    pub fn watch(&mut self, place: &VolumeDir, tracer: Option<&SharedTracer>) -> io::Result<()> {
        let device = self.open(place)?;
        if self.watch.is_some() {
            return Ok(());
        }
        let changes = Changes::begin(tracer, device.number);
        let image = Image::open(&place.file(IMAGE))?;
        // Checked after recording has begun, so that no write is missed.
        let begun = self.begun.take().filter(|begun| begun.is_still(place)).map(|begun| begun.stamp);
        let is_at = if device.is_mounted() { None } else { begun.or(place.is_at()?) };
        self.history = changes.restore_history(place, &device, is_at);
        self.image = Some(Arc::new(image));
        self.watch = Some(Arc::new(Mutex::new(Watch { changes, fresh: Blocks::default(), lost: false })));
        Ok(())
    }

    /// Starts a checkpoint, in memory and in the dirty log.
    fn begin_checkpoint(&mut self, stamp: Stamp) {
        self.history.begin(stamp);
        self.watch.iter().for_each(|watch| hold(watch).changes.checkpoint(stamp));
    }

    /// Adds a copy, after reading which moment it has.
    ///
    /// # Errors
    /// When the copy does not answer.
    pub async fn join(&mut self, node: NodeId, mut pipe: Pipe, hurry: &mut Hurry) -> Result<(), VolumeError> {
        let have: HaveV1 = unless(hurry, read_record(&mut pipe.reader, IDLE_MAX)).await??;
        let known = have.stamp.and_then(|stamp| self.history.since(stamp));
        let compared = if known.is_some() { u64::MAX } else { 0 };
        let (behind, is_damaged, sent) = (known.unwrap_or_default(), false, Default::default());
        let (backlog, smallest_batch) = (Blocks::default(), u64::MAX);
        let replica = Replica { pipe, has: have.stamp, compared, behind, is_damaged, backlog, smallest_batch, sent };
        self.replicas.insert(node, replica);
        Ok(())
    }

    /// Removes a copy, which keeps its content; returns its pipe, which the caller has to close.
    pub fn leave(&mut self, node: NodeId) -> Option<Pipe> {
        let left = self.replicas.remove(&node);
        let is_used = self.device.as_ref().is_some_and(|device| device.is_mounted());
        if self.replicas.is_empty() && !is_used {
            self.close();
        }
        left.map(|replica| replica.pipe)
    }

    /// Records the latest writes for every copy. Must not be interrupted half-way, so it is not async.
    pub(super) fn tell(&mut self, watch: &Mutex<Watch>) {
        let (fresh, lost) = {
            let mut watch = hold(watch);
            (std::mem::take(&mut watch.fresh), std::mem::take(&mut watch.lost))
        };
        self.written += fresh.count();
        self.history.note((!lost).then_some(&fresh));
        for replica in self.replicas.values_mut() {
            replica.behind.add(&fresh);
            if lost {
                replica.compared = 0;
            }
        }
    }

    fn parts(&self) -> Option<Parts> {
        Some((self.device.clone()?, self.image.clone()?, self.watch.clone()?))
    }

    /// The most bytes that an active copy may lack, including data that is not on disk yet; 0 if finding this out would
    /// take as long as a round.
    ///
    /// # Errors
    /// When the volume cannot be read.
    pub async fn unsent(&mut self) -> Result<u64, VolumeError> {
        let Some(parts) = self.parts().filter(|(_, _, watch)| hold(watch).changes.are_told()) else { return Ok(0) };
        let pieces = self.gather(&parts).await?;
        Ok(self.replicas.values().map(|replica| replica.lacks(pieces)).max().unwrap_or(0))
    }

    /// Records all writes until now for every copy; returns the number of pieces of the volume.
    async fn gather(&mut self, (device, image, watch): &Parts) -> Result<u64, VolumeError> {
        let (of, from, noted) = (device.clone(), image.clone(), watch.clone());
        let working = self.working.clone().lock_owned().await;
        let gathered = blocking(move || -> io::Result<u64> {
            let _working = working;
            if of.is_mounted() {
                // Flushed now, so that little is left to flush while writers are paused.
                rustix::fs::syncfs(of.root()?)?;
            }
            hold(&noted).gather(&from)?;
            from.blocks()
        });
        let pieces = gathered.await??.div_ceil(PIECE);
        self.tell(watch);
        Ok(pieces)
    }

    /// Sends missing blocks to these copies; returns the number of pieces of the volume.
    async fn pass(
        &mut self,
        parts: &Parts,
        copies: &[NodeId],
        limit: Option<Duration>,
        hurry: &mut Hurry,
    ) -> Result<u64, VolumeError> {
        let pieces = self.gather(parts).await?;
        let (_, image, watch) = parts;
        let replicas: Vec<_> = copies.iter().filter_map(|node| self.replicas.remove_entry(node)).collect();
        for (node, replica) in &replicas {
            self.lacked.entry(*node).or_insert(replica.lacks(pieces));
        }
        let passes = replicas.into_iter().map(|(node, mut replica)| async move {
            let passed = replica.pass(image.clone(), watch, pieces, limit).await;
            (node, replica.after(passed).await)
        });
        self.take_back(unless(hurry, join_all(passes)).await?);
        Ok(pieces)
    }

    /// Keeps the copies without errors.
    pub(super) fn take_back(&mut self, passed: Vec<(NodeId, Result<Replica, VolumeError>)>) {
        for (node, passed) in passed {
            match passed {
                Ok(replica) => drop(self.replicas.insert(node, replica)),
                Err(error) => {
                    tracing::info!(node = %node.short(), error = &error as &dyn std::error::Error, "a copy takes no part");
                    self.left.insert(node, error.into());
                }
            }
        }
    }

    /// Adds the state of these copies to the result of their round.
    fn report(&mut self, copies: &[NodeId], pieces: u64, mut round: Round) -> Round {
        for node in copies {
            let (lacked, failure) = (self.lacked.remove_entry(node), self.left.remove_entry(node));
            let Some(replica) = self.replicas.get_mut(node) else {
                round.lacked.extend(lacked);
                round.left.extend(failure);
                continue;
            };
            if !round.copies.contains(node) {
                round.behind.insert(*node, replica.lacks(pieces));
                round.bare.extend(replica.has.is_none().then_some(*node));
                round.slow.extend(replica.is_slow().then_some(*node));
            }
            replica.sent = Default::default();
        }
        Round { written: std::mem::take(&mut self.written) * BLOCK, ..round }
    }
}

/// A volume's device, its file, and the record of its writes.
pub(super) type Parts = (Arc<Device>, Arc<Image>, Arc<Mutex<Watch>>);
