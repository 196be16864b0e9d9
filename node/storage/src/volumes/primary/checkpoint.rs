//! Runs one sync of a volume set on the primary: sends the changed blocks, pauses writes to all of the set's volumes,
//! and commits the checkpoint on each receiving node.

use std::io;
use std::time::Duration;

use fabric::{NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use tokio::sync::OwnedMutexGuard;

use super::pause::{self, Capture, Delta, Target};
use super::{LiveVolume, Preemption, Replica, preemptible};
use crate::stream::blocking;
use crate::volumes::blocks::BlockSet;
use crate::volumes::dir::VolumeDir;
use crate::volumes::messages::{CommitV1, VolumeMeta};
use crate::volumes::set::{PendingCommit, SetMember, SetSync, commit_set, member_failed_error};
use crate::volumes::{SyncResult, VolumeError, is_real_node};

/// Maximum passes per sync before writers are paused.
const PASSES_MAX: usize = 3;

/// A volume of the set, locked for this sync.
pub(crate) struct Source<'a> {
    member: &'a SetMember,
    dir: VolumeDir,
    live: OwnedMutexGuard<LiveVolume>,
    /// The volume's size in chunks.
    chunks: u64,
    /// The copies that take part in the checkpoint.
    ready_copies: Vec<NodeId>,
    result: SyncResult,
}

impl<'a> Source<'a> {
    pub(crate) fn new(member: &'a SetMember, dir: VolumeDir, live: OwnedMutexGuard<LiveVolume>) -> Self {
        Source { member, dir, live, chunks: 0, ready_copies: Vec::new(), result: SyncResult::default() }
    }

    /// Sends missing blocks. Returns whether all copies have caught up.
    async fn run_pass(&mut self, limit: Option<Duration>, mut preempt: Preemption) -> Result<bool, VolumeError> {
        let Some(handles) = self.live.handles() else { return Ok(true) };
        self.chunks = self.live.run_pass(&handles, &self.member.copies, limit, &mut preempt).await?;
        let mut replicas = self.member.copies.iter().filter_map(|node| self.live.replicas.get(node));
        Ok(replicas.all(|replica| replica.is_ready(self.chunks) && replica.missing.is_empty()))
    }

    fn is_ready(&self, node: NodeId) -> bool {
        self.live.replicas.get(&node).is_some_and(|replica| replica.is_ready(self.chunks))
    }

    /// Whether the ready copies already equal the volume.
    async fn is_unchanged(&mut self) -> io::Result<bool> {
        // A checkpoint from an earlier epoch cannot be used for a failover, so a new one is needed even if the content
        // is unchanged.
        let last = self.live.history.unchanged_checkpoint().filter(|last| last.epoch == self.member.stamp.epoch);
        let is_equal = |replica: &Replica| replica.checkpoint == last && !replica.is_damaged;
        if last.is_none() || !self.ready_copies.iter().all(|node| is_equal(&self.live.replicas[node])) {
            return Ok(false);
        }
        if self.live.device.as_ref().is_some_and(|device| device.is_mounted()) {
            return Ok(true);
        }
        let dir = self.dir.clone();
        Ok(blocking(move || dir.meta()).await??.stamp == last)
    }

    fn pause_target(&self) -> Result<Target, VolumeError> {
        let mut missing = BlockSet::default();
        self.ready_copies.iter().for_each(|node| missing.union_with(&self.live.replicas[node].missing));
        Ok(Target { handles: self.live.handles().ok_or(VolumeError::Preempted)?, missing })
    }

    /// Saves an unmounted volume's checkpoint in its metadata, to record that another node has its last writes. Runs in
    /// the background so that a move is not delayed; the next operation on the volume waits for it.
    async fn save_stamp(&mut self) {
        let (dir, stamp) = (self.dir.clone(), self.member.stamp);
        let guard = self.live.device_lock.clone().lock_owned().await;
        tokio::spawn(blocking(move || {
            let _guard = guard;
            dir.set_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) })
        }));
    }

    fn finish(mut self) -> SyncResult {
        self.live.complete_result(&self.member.copies, self.chunks, self.result)
    }
}

/// Brings the copies of all members to the same point in time, except copies that lag too far behind. `sources` are in
/// the order of the members.
///
/// # Errors
/// When a volume cannot be read, urgent work is waiting, or the request is outdated. A failed copy is disconnected
/// without failing the sync.
pub(crate) async fn sync(
    set: &SetSync<'_>,
    mut sources: Vec<Source<'_>>,
    preempt: &Preemption,
) -> Result<Vec<SyncResult>, VolumeError> {
    drop_blocked_copies(set, &mut sources);
    for _ in 0..PASSES_MAX {
        let mut passes = Vec::new();
        for source in &mut sources {
            passes.push(source.run_pass(set.pass_time_limit, preempt.clone()));
        }
        let caught_up = join_all(passes).await.into_iter().collect::<Result<Vec<bool>, _>>()?;
        drop_blocked_copies(set, &mut sources);
        if !caught_up.contains(&false) {
            break;
        }
    }
    for node in set.nodes() {
        let committable = set.committable_members(node, &|index| sources[index].is_ready(node));
        committable.into_iter().for_each(|index| sources[index].ready_copies.push(node));
    }
    let mut active: Vec<&mut Source<'_>> =
        sources.iter_mut().filter(|source| !source.ready_copies.is_empty()).collect();
    let mut is_unchanged = true;
    for source in &mut active {
        is_unchanged = is_unchanged && source.is_unchanged().await?;
    }
    if is_unchanged {
        active.iter_mut().for_each(|source| source.result.copies = source.ready_copies.clone());
    } else if let Some(deltas) = capture_deltas(&mut active, set.is_idle).await? {
        if !(set.is_current)() {
            return Err(VolumeError::Preempted);
        }
        commit(set, &mut active, &deltas, preempt).await?;
    }
    Ok(sources.into_iter().map(Source::finish).collect())
}

/// Disconnects all of the set's copies on a node if a required volume has no stream to that node, since the node cannot
/// commit.
fn drop_blocked_copies(set: &SetSync<'_>, sources: &mut [Source<'_>]) {
    for node in set.nodes() {
        if !set.committable_members(node, &|index| sources[index].live.replicas.contains_key(&node)).is_empty() {
            continue;
        }
        let reason = sources.iter().find_map(|source| source.live.failed.get(&node).cloned());
        for source in sources.iter_mut().filter(|source| source.member.copies.contains(&node)) {
            if source.live.replicas.remove(&node).is_some() {
                source.live.failed.insert(node, reason.clone().unwrap_or_else(member_failed_error));
            }
        }
    }
}

/// Reads the remaining changes of all sources as of one instant. Returns `None` if too much has changed.
async fn capture_deltas(sources: &mut [&mut Source<'_>], is_idle: bool) -> Result<Option<Vec<Delta>>, VolumeError> {
    let (mut targets, mut guards) = (Vec::new(), Vec::new());
    for source in sources.iter_mut() {
        targets.push(source.pause_target()?);
        guards.push(source.live.device_lock.clone().lock_owned().await);
    }
    let captured = blocking(move || {
        let _guards = guards;
        pause::capture(targets, is_idle)
    });
    let Capture { deltas, pause } = captured.await??;
    for source in sources {
        if let Some(watch) = source.live.watch.clone() {
            source.live.record_writes(&watch);
        }
        source.result.pause = pause;
    }
    Ok(deltas)
}

/// One member's part of the commit on one node.
struct Transfer<'a> {
    /// The index of the source.
    index: usize,
    volume: VolumeId,
    commit: CommitV1,
    delta: &'a Delta,
    replica: Replica,
}

async fn commit(
    set: &SetSync<'_>,
    sources: &mut [&mut Source<'_>],
    deltas: &[Delta],
    preempt: &Preemption,
) -> Result<(), VolumeError> {
    sources.iter_mut().for_each(|source| source.live.begin_checkpoint(source.member.stamp));
    let (nodes, mut commits) = (set.nodes(), Vec::new());
    for node in &nodes {
        let mut transfers = Vec::new();
        for (index, (source, delta)) in sources.iter_mut().zip(deltas).enumerate() {
            if source.ready_copies.contains(node)
                && let Some(replica) = source.live.replicas.remove(node)
            {
                let commit = CommitV1 { stamp: source.member.stamp, size_bytes: delta.size_bytes };
                transfers.push(Transfer { index, volume: source.member.volume, commit, delta, replica });
            }
        }
        commits.push(commit_on_node(transfers, set.atomic));
    }
    let results = preemptible(&mut preempt.clone(), join_all(commits)).await?;
    for (node, (transfers, result)) in nodes.into_iter().zip(results) {
        for Transfer { index, commit, mut replica, .. } in transfers {
            let source = &mut sources[index];
            if let Err(reason) = &result {
                tracing::info!(node = %node.short(), %reason, "failed to commit the synced changes to a volume copy");
                source.live.failed.insert(node, reason.clone());
                continue;
            }
            (replica.checkpoint, replica.missing, replica.is_damaged) =
                (Some(commit.stamp), BlockSet::default(), false);
            source.live.replicas.insert(node, replica);
            source.result.copies.push(node);
        }
    }
    for (source, delta) in sources.iter_mut().zip(deltas) {
        source.result.pause_bytes = delta.runs.iter().map(|run| run.bytes.len() as u64).sum();
        if delta.is_unmounted && source.result.copies.iter().any(is_real_node) {
            source.save_stamp().await;
        }
    }
    Ok(())
}

/// Sends the last blocks to a node and commits them. On failure, prefers the error that the node sent over the local
/// one.
async fn commit_on_node(mut transfers: Vec<Transfer<'_>>, atomic: bool) -> (Vec<Transfer<'_>>, Result<(), Refusal>) {
    let Err(error) = send_and_commit(&mut transfers, atomic).await else { return (transfers, Ok(())) };
    let mut refusals = Vec::new();
    for transfer in &mut transfers {
        refusals.push(transfer.replica.read_refusal());
    }
    let refusal = join_all(refusals).await.into_iter().flatten().next();
    (transfers, Err(refusal.unwrap_or(error).into()))
}

async fn send_and_commit(transfers: &mut [Transfer<'_>], atomic: bool) -> Result<(), VolumeError> {
    let mut pending = Vec::new();
    for Transfer { volume, commit, delta, replica, .. } in transfers {
        for run in &delta.runs {
            replica.send(run).await?;
        }
        pending.push(PendingCommit { volume: *volume, commit: *commit, pipe: &mut replica.pipe });
    }
    commit_set(&mut pending, atomic).await
}
