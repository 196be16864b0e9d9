//! Syncs a volume set to another site.
//!
//! Unlike a local sync, this never holds a volume's lock while it waits for the network. So a slow or stalled link
//! delays neither local copies nor machine starts. While the copy is detached, the volume buffers its writes for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::{NodeId, VolumeId};
use futures_util::future::join_all;
use smartnode_data_io::stream::blocking;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::pause::{self, Capture, Delta, Target};
use super::replica::Pass;
use super::spool::Spool;
use super::{LiveVolume, Replica, filling};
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
        self.buffer_writes(node);
        Ok(replica)
    }

    /// Fails if the volume was closed meanwhile, since writes are not tracked then.
    pub(crate) fn reattach(&mut self, node: NodeId, mut replica: Replica) -> Result<(), VolumeError> {
        let writes = self.detached.remove(&node).ok_or(VolumeError::Preempted)?;
        replica.missing.union_with(&writes.blocks);
        if writes.overflowed {
            replica.restart_comparison();
        }
        self.replicas.insert(node, replica);
        Ok(())
    }
}

impl RemoteSource<'_> {
    /// Sends a batch of missing blocks. Returns the volume's size in chunks.
    async fn run_pass(&self, node: NodeId, set: &SetSync<'_>) -> Result<u64, VolumeError> {
        let mut live = self.live.lock().await;
        let handles = live.handles().ok_or(VolumeError::Preempted)?;
        let verified_chunks = live.verify_for(&self.dir, &[node]).await?;
        let (chunks, may_spool) = (live.collect_writes(&handles).await?, set.may_spool && live.is_traced());
        // Weak, because a closed volume must stop watching its device at once.
        let (mut replica, image, watch) = (live.detach(node)?, handles.1.clone(), Arc::downgrade(&handles.2));
        drop((handles, live));
        let record_read = |chunk, digest: &_| {
            watch.upgrade().into_iter().for_each(|watch| watch.lock().changes.record_read(chunk, digest));
        };
        let limit = set.pass_time_limit;
        let pass = Pass { image, record_read: &record_read, chunks, verified_chunks, limit, may_spool };
        let outcome = replica.run_pass(&pass).await;
        let replica = replica.or_error(outcome).await?;
        self.live.lock().await.reattach(node, replica)?;
        Ok(chunks)
    }

    async fn finish(&self, node: NodeId, mut replica: Replica, is_final: bool) -> Result<(), VolumeError> {
        let (stamp, mut live) = (self.member.stamp, self.live.lock().await);
        replica.reach(stamp);
        (replica.missing, replica.is_damaged) = (BlockSet::default(), false);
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
        live.record_pending();
        live.replicas.get_mut(&node).filter(|_| capture.deltas.is_none()).into_iter().for_each(Replica::mark_outpaced);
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

/// Fills the spools of all volumes, or commits them once they are sent. Updates the volumes' results.
async fn advance_spools(
    (set, sources): (&SetSync<'_>, &[RemoteSource<'_>]),
    mut locked: Vec<OwnedMutexGuard<LiveVolume>>,
    node: NodeId,
    results: &mut [SyncResult],
) -> Result<(), VolumeError> {
    let commits: Option<Vec<CommitV1>> = locked.iter().map(|live| live.spool(node)?.commit).collect();
    let Some(commits) = commits else {
        let stamps = sources.iter().map(|source| source.member.stamp);
        let mut members = Vec::from_iter(locked.iter_mut().map(|live| &mut **live).zip(stamps));
        return filling::fill(&mut members, node, set.is_current).await;
    };
    if !locked.iter().all(|live| live.spool(node).is_some_and(Spool::is_sent)) {
        return Ok(());
    }
    let mut replicas = locked.into_iter().map(|mut live| live.detach(node)).collect::<Result<Vec<_>, _>>()?;
    let mut pending = Vec::new();
    for ((source, replica), commit) in sources.iter().zip(&mut replicas).zip(&commits) {
        pending.push(PendingCommit { volume: source.remote_id, commit: *commit, pipe: &mut replica.pipe });
    }
    if let Err(error) = commit_set(&mut pending, true).await {
        return Err(prefer_refusal(&mut replicas, error).await);
    }
    for (((source, mut replica), commit), result) in sources.iter().zip(replicas).zip(commits).zip(results) {
        replica.abandon_spool();
        replica.reach(commit.stamp);
        replica.mark_outpaced();
        source.live.lock().await.reattach(node, replica)?;
        result.advanced.insert(node, commit.stamp);
    }
    Ok(())
}

/// The error that the other site sent, or else `error`.
async fn prefer_refusal(replicas: &mut [Replica], error: VolumeError) -> VolumeError {
    join_all(replicas.iter_mut().map(Replica::read_refusal)).await.into_iter().flatten().next().unwrap_or(error)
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
    let (mut is_ready, mut is_spooling, mut can_spool) = (true, false, true);
    for ((live, chunks), result) in locked.iter().zip(sizes).zip(&mut results) {
        let replica = live.replicas.get(&node).ok_or(VolumeError::Preempted)?;
        result.lagging.insert(node, replica.lag_bytes(chunks));
        result.outpaced.extend(replica.is_outpaced().then_some(node));
        is_ready &= replica.is_ready(chunks);
        is_spooling |= replica.spool.is_some();
        can_spool &= replica.is_between_rounds(chunks) || replica.spool.as_ref().is_some_and(|it| it.commit.is_some());
    }
    if is_spooling && can_spool {
        advance_spools((set, sources), locked, node, &mut results).await?;
        return Ok(results);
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
        live.begin_checkpoint(source.member.stamp, &[node]);
        replicas.push(live.detach(node)?);
    }
    if let Err(error) = commit(sources, &mut replicas, &deltas).await {
        return Err(prefer_refusal(&mut replicas, error).await);
    }
    for (source, replica) in sources.iter().zip(replicas) {
        source.finish(node, replica, set.is_idle).await?;
    }
    Ok(vec![SyncResult { pause, ..current }; sources.len()])
}
