//! Syncs a volume set to another site.
//!
//! Unlike a local sync, this never holds a volume's lock while it waits for the network. So a slow or stalled link
//! delays neither local copies nor machine starts. While the copy is detached, the volume buffers its writes for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::{NodeId, VolumeId};
use futures_util::future::join_all;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::pause::{self, Capture, Delta, Target};
use super::{LiveVolume, Replica};
use crate::stream::blocking;
use crate::volumes::blocks::BlockSet;
use crate::volumes::dir::VolumeDir;
use crate::volumes::messages::{CommitV1, VolumeMeta};
use crate::volumes::set::{PendingCommit, SetMember, SetSync, commit_set};
use crate::volumes::{SyncResult, VolumeError};

/// The writes since a copy was detached.
#[derive(Default)]
pub(super) struct DetachedWrites {
    pub blocks: BlockSet,
    /// Write events were lost, so any block may have changed.
    pub overflowed: bool,
}

pub(crate) struct RemoteSource<'a> {
    pub member: &'a SetMember,
    /// The volume's id at the other site, which the commit decision must name.
    pub remote_id: VolumeId,
    pub dir: VolumeDir,
    pub live: Arc<Mutex<LiveVolume>>,
}

impl LiveVolume {
    pub(crate) fn detach(&mut self, node: NodeId) -> Result<Replica, VolumeError> {
        let replica = self.replicas.remove(&node).ok_or(VolumeError::Preempted)?;
        self.detached.insert(node, DetachedWrites::default());
        Ok(replica)
    }

    /// Fails if the volume was closed meanwhile, since writes are not tracked then.
    pub(crate) fn reattach(&mut self, node: NodeId, mut replica: Replica) -> Result<(), VolumeError> {
        let writes = self.detached.remove(&node).ok_or(VolumeError::Preempted)?;
        replica.missing.union_with(&writes.blocks);
        if writes.overflowed {
            replica.compared_chunks = 0;
        }
        self.replicas.insert(node, replica);
        Ok(())
    }
}

impl RemoteSource<'_> {
    /// Sends a batch of missing blocks. Returns the volume's size in chunks.
    async fn run_pass(&self, node: NodeId, set: &SetSync<'_>) -> Result<u64, VolumeError> {
        let (mut replica, image, watch, chunks) = {
            let mut live = self.live.lock().await;
            let handles = live.handles().ok_or(VolumeError::Preempted)?;
            let chunks = live.collect_writes(&handles).await?;
            // Weak, because a closed volume must stop watching its device at once.
            (live.detach(node)?, handles.1, Arc::downgrade(&handles.2), chunks)
        };
        let record_read = |chunk, digest: &_| {
            watch.upgrade().into_iter().for_each(|watch| watch.lock().changes.record_read(chunk, digest));
        };
        let outcome = replica.run_pass(image, &record_read, chunks, set.pass_time_limit).await;
        let replica = replica.or_error(outcome).await?;
        self.live.lock().await.reattach(node, replica)?;
        Ok(chunks)
    }

    async fn finish(&self, node: NodeId, mut replica: Replica, is_final: bool) -> Result<(), VolumeError> {
        let (stamp, mut live) = (self.member.stamp, self.live.lock().await);
        (replica.checkpoint, replica.missing, replica.is_damaged) = (Some(stamp), BlockSet::default(), false);
        live.reattach(node, replica)?;
        if is_final && live.history.unchanged_checkpoint() == Some(stamp) {
            // The stamp lets the new primary send only its changes back.
            let (dir, guard) = (self.dir.clone(), live.device_lock.clone().lock_owned().await);
            tokio::spawn(blocking(move || {
                let _guard = guard;
                dir.set_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) })
            }));
        }
        Ok(())
    }
}

/// Whether the copy equals the volume, apart from the in-use flag in block 0.
fn is_unchanged(live: &LiveVolume, node: NodeId) -> bool {
    let Some(replica) = live.replicas.get(&node).filter(|it| it.missing.is_empty() && !it.is_damaged) else {
        return false;
    };
    let written = replica.checkpoint.and_then(|stamp| live.history.since(stamp));
    written.is_some_and(|written| written.count() == written.chunk_bitmap(0)[0] & 1)
}

async fn capture(
    locked: &mut [OwnedMutexGuard<LiveVolume>],
    node: NodeId,
    is_idle: bool,
) -> Result<Capture, VolumeError> {
    let (mut targets, mut guards) = (Vec::new(), Vec::new());
    for live in locked.iter_mut() {
        let (handles, replica) = live.handles().zip(live.replicas.get(&node)).ok_or(VolumeError::Preempted)?;
        targets.push(Target { handles, missing: replica.missing.clone() });
        guards.push(live.device_lock.clone().lock_owned().await);
    }
    let captured = blocking(move || {
        let _guards = guards;
        pause::capture(targets, is_idle)
    });
    let capture = captured.await??;
    for live in locked {
        if let Some(watch) = live.watch.clone() {
            live.record_writes(&watch);
        }
    }
    Ok(capture)
}

async fn commit(sources: &[RemoteSource<'_>], replicas: &mut [Replica], deltas: &[Delta]) -> Result<(), VolumeError> {
    let mut pending = Vec::new();
    for ((source, replica), delta) in sources.iter().zip(replicas).zip(deltas) {
        for run in &delta.runs {
            replica.send(run).await?;
        }
        let commit = CommitV1 { stamp: source.member.stamp, size_bytes: delta.size_bytes };
        pending.push(PendingCommit { volume: source.remote_id, commit, pipe: &mut replica.pipe });
    }
    commit_set(&mut pending, true).await
}

/// Locks in id order, like a machine start. Returns the guards in the order of `sources`.
async fn lock_all(sources: &[RemoteSource<'_>]) -> Vec<OwnedMutexGuard<LiveVolume>> {
    let by_id: BTreeMap<VolumeId, _> = sources.iter().map(|source| (source.member.volume, &source.live)).collect();
    let mut locked = BTreeMap::new();
    for (volume, live) in by_id {
        locked.insert(volume, live.clone().lock_owned().await);
    }
    sources.iter().filter_map(|source| locked.remove(&source.member.volume)).collect()
}

/// Sends one batch of each volume to `node`, and commits a checkpoint if little is left. A checkpoint is skipped if
/// nothing has changed, unless the set is idle.
///
/// # Errors
/// Any failure. The caller must then disconnect the copies.
pub(crate) async fn sync(
    set: &SetSync<'_>,
    sources: &[RemoteSource<'_>],
    node: NodeId,
) -> Result<Vec<SyncResult>, VolumeError> {
    let passes = join_all(sources.iter().map(|source| source.run_pass(node, set))).await;
    let sizes = passes.into_iter().collect::<Result<Vec<u64>, _>>()?;
    let mut locked = lock_all(sources).await;
    let mut results = vec![SyncResult::default(); sources.len()];
    let mut is_ready = true;
    for ((live, chunks), result) in locked.iter().zip(sizes).zip(&mut results) {
        let replica = live.replicas.get(&node).ok_or(VolumeError::Preempted)?;
        result.lagging.insert(node, replica.lag_bytes(chunks));
        is_ready &= replica.is_ready(chunks);
    }
    let current = SyncResult { copies: vec![node], ..SyncResult::default() };
    if !is_ready {
        return Ok(results);
    }
    if !set.is_idle && locked.iter().all(|live| is_unchanged(live, node)) {
        return Ok(vec![current; sources.len()]);
    }
    let Capture { deltas, pause } = capture(&mut locked, node, set.is_idle).await?;
    let Some(deltas) = deltas else { return Ok(results.into_iter().map(|it| SyncResult { pause, ..it }).collect()) };
    if !(set.is_current)() || (set.is_idle && !deltas.iter().all(|delta| delta.is_unmounted)) {
        return Err(VolumeError::InUse);
    }
    let mut replicas = Vec::new();
    for (source, mut live) in sources.iter().zip(locked) {
        let replica = live.detach(node)?;
        // If the acknowledgement is lost, the copy is at either checkpoint.
        live.history.pin([replica.checkpoint, Some(source.member.stamp)]);
        live.begin_checkpoint(source.member.stamp);
        replicas.push(replica);
    }
    if let Err(error) = commit(sources, &mut replicas, &deltas).await {
        let refusals = join_all(replicas.iter_mut().map(Replica::read_refusal)).await;
        return Err(refusals.into_iter().flatten().next().unwrap_or(error));
    }
    for (source, replica) in sources.iter().zip(replicas) {
        source.finish(node, replica, set.is_idle).await?;
    }
    Ok(vec![SyncResult { pause, ..current }; sources.len()])
}
