//! Runs one sync of a volume set on the primary: sends the changed blocks, pauses writes to all of the set's volumes,
//! and commits the checkpoint on each receiving node.

use std::io;
use std::time::Duration;

use fabric::{NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use smartnode_data_io::stream::blocking;
use tokio::sync::OwnedMutexGuard;

use super::pause::{self, BlockRun, Capture, Delta, Target};
use super::{LiveVolume, Preemption, Replica, filling, preemptible, spool};
use crate::volumes::blocks::BlockSet;
use crate::volumes::dir::VolumeDir;
use crate::volumes::lag::meter::CopyMeter;
use crate::volumes::messages::{CommitV1, Stamp, SyncOptionsV1, VolumeMeta};
use crate::volumes::set::{PendingCommit, SetMember, SetSync, commit_set, member_failed_error};
use crate::volumes::{SyncResult, VolumeError, boottime, is_backup, is_real_node};

/// Maximum passes per sync before writers are paused.
const PASSES_MAX: usize = 3;
/// A spool's checkpoint is dated at the start of its sync. After this long, the next sync starts the spool.
const SPOOL_DELAY_MAX: Duration = Duration::from_secs(2);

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
    async fn run_pass(
        &mut self,
        options: (&SetSync<'_>, SyncOptionsV1),
        mut preempt: Preemption,
    ) -> Result<bool, VolumeError> {
        let Some(handles) = self.live.handles() else { return Ok(true) };
        self.chunks = self.live.run_pass((&self.dir, &handles), &self.member.copies, options, &mut preempt).await?;
        let mut replicas = self.member.copies.iter().filter_map(|node| self.live.replicas.get(node));
        Ok(replicas.all(|replica| replica.is_ready(self.chunks) && replica.missing.is_empty()))
    }

    fn spool(&self, node: NodeId) -> Option<&spool::Spool> {
        self.live.spool(node).filter(|_| self.member.copies.contains(&node))
    }

    fn prefers_spool(&self) -> bool {
        self.member.copies.iter().filter_map(|node| self.live.replicas.get(node)).any(Replica::prefers_spool)
    }

    fn is_ready(&self, node: NodeId, may_spool: bool) -> bool {
        let is_ready = |replica: &Replica| replica.is_ready(self.chunks) && !(may_spool && replica.prefers_spool());
        self.live.replicas.get(&node).is_some_and(is_ready)
    }

    /// Whether the ready copies already equal the volume.
    async fn is_unchanged(&mut self) -> io::Result<bool> {
        // A checkpoint from an earlier epoch cannot be used for a failover, so a new one is needed even if the content
        // is unchanged.
        let last = self.live.history.unchanged_checkpoint().filter(|last| last.epoch == self.member.stamp.epoch);
        let is_equal = |replica: &Replica| replica.checkpoint == last && !replica.is_damaged;
        // A backup records a checkpoint of its own.
        let needs_none = |node: &NodeId| !is_backup(node) && is_equal(&self.live.replicas[node]);
        if last.is_none() || !self.ready_copies.iter().all(needs_none) {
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
        // After a move, this image is a copy. Corruption that its verification has not reached must stay detectable.
        let unchecked = self.live.unchecked_checksums(&dir);
        tokio::spawn(blocking(move || {
            let _guard = guard;
            let carried = unchecked.map_or(Ok(()), |(checksums, written)| checksums.carry_over(&written, stamp));
            dir.set_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) }).and(carried)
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
    let started = boottime();
    for _ in 0..PASSES_MAX {
        // The earlier checkpoints of a set are useful only together.
        let keeps_earlier = sources.iter().any(|source| source.live.verification.is_some());
        let retains_earlier = sources.iter().any(|source| source.live.is_unproven);
        let options = SyncOptionsV1 { keeps_earlier, retains_earlier, rebuild: None };
        let mut passes = Vec::new();
        for source in &mut sources {
            passes.push(source.run_pass((set, options), preempt.clone()));
        }
        let caught_up = join_all(passes).await.into_iter().collect::<Result<Vec<bool>, _>>()?;
        drop_blocked_copies(set, &mut sources);
        let is_spooling = |source: &Source<'_>| source.member.copies.iter().any(|node| source.spool(*node).is_some());
        let is_hurried = |source: &Source<'_>| source.live.meter.lock().is_hurried(boottime());
        let is_late = set.may_spool && boottime() > started + SPOOL_DELAY_MAX;
        let must_end =
            |source: &Source<'_>| is_spooling(source) || is_hurried(source) || (is_late && source.prefers_spool());
        if !caught_up.contains(&false) || sources.iter().any(must_end) {
            break;
        }
    }
    let (spooling, streaming): (Vec<NodeId>, Vec<NodeId>) =
        set.nodes().into_iter().partition(|node| sources.iter().any(|source| source.spool(*node).is_some()));
    for node in streaming {
        let committable = set.committable_members(node, &|index| sources[index].is_ready(node, set.may_spool));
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
    } else {
        for source in active {
            let ready = source.live.replicas.iter_mut().filter(|(node, _)| source.ready_copies.contains(node));
            ready.for_each(|(_, replica)| replica.mark_outpaced());
        }
    }
    for (index, node) in spooling.into_iter().enumerate() {
        advance_spools(set, &mut sources, (index, node), preempt).await?;
    }
    Ok(sources.into_iter().map(Source::finish).collect())
}

/// Takes the next step for a node whose copies are updated from spools: fills these, or commits them once they are sent.
async fn advance_spools(
    set: &SetSync<'_>,
    sources: &mut [Source<'_>],
    (index, node): (usize, NodeId),
    preempt: &Preemption,
) -> Result<(), VolumeError> {
    let sealed = |source: &Source<'_>| source.spool(node).and_then(|spool| spool.commit);
    let is_sealed = sources.iter().any(|source| sealed(source).is_some());
    if sources.iter().any(|source| sealed(source).is_some() && !source.spool(node).is_some_and(spool::Spool::is_sent)) {
        return Ok(());
    }
    let is_member = |source: &Source<'_>| match is_sealed {
        true => sealed(source).is_some(),
        false => source.live.replicas.get(&node).is_some_and(|replica| replica.is_between_rounds(source.chunks)),
    };
    let indexes = set.committable_members(node, &|index| is_member(&sources[index]));
    if !is_sealed {
        // Each checkpoint needs its own stamp. The lowest bit of the nonce has a meaning.
        let stamp = |stamp: Stamp| Stamp { nonce: stamp.nonce.wrapping_add(2 * (index as u64 + 1)), ..stamp };
        let members = sources.iter_mut().enumerate().filter(|(at, _)| indexes.contains(at));
        let mut members = Vec::from_iter(members.map(|(_, source)| (&mut *source.live, stamp(source.member.stamp))));
        return filling::fill(&mut members, node, set.is_current).await;
    }
    if !(set.is_current)() {
        return Err(VolumeError::Preempted);
    }
    let mut transfers = Vec::new();
    for (index, source) in sources.iter_mut().enumerate() {
        let Some(commit) = sealed(source) else { continue };
        let Some(mut replica) = source.live.replicas.remove(&node) else { continue };
        replica.abandon_spool();
        if indexes.contains(&index) {
            transfers.push(Transfer { index, volume: source.member.volume, commit, runs: &[], replica });
        } else {
            // A member that is required now has missed the checkpoint. The next one includes the blocks sent so far.
            source.live.replicas.insert(node, replica);
        }
    }
    let (transfers, result) = preemptible(&mut preempt.clone(), commit_on_node(transfers, set.atomic)).await?;
    for Transfer { index, commit, mut replica, .. } in transfers {
        let source = &mut sources[index];
        if let Err(reason) = &result {
            source.live.failed.insert(node, reason.clone());
            continue;
        }
        replica.reach(commit.stamp);
        replica.mark_outpaced();
        source.live.replicas.insert(node, replica);
        source.result.advanced.insert(node, commit.stamp);
    }
    Ok(())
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
        source.live.record_pending();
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
    runs: &'a [BlockRun],
    replica: Replica,
}

async fn commit(
    set: &SetSync<'_>,
    sources: &mut [&mut Source<'_>],
    deltas: &[Delta],
    preempt: &Preemption,
) -> Result<(), VolumeError> {
    sources.iter_mut().for_each(|source| source.live.begin_checkpoint(source.member.stamp, &source.ready_copies));
    let (nodes, mut commits) = (set.nodes(), Vec::new());
    for node in &nodes {
        let mut transfers = Vec::new();
        for (index, (source, delta)) in sources.iter_mut().zip(deltas).enumerate() {
            if source.ready_copies.contains(node)
                && let Some(replica) = source.live.replicas.remove(node)
            {
                let commit = CommitV1 { stamp: source.member.stamp, size_bytes: delta.size_bytes };
                replica.update_meter(|meter, now| meter.begin_round(replica.missing.count(), now));
                transfers.push(Transfer { index, volume: source.member.volume, commit, runs: &delta.runs, replica });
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
            replica.reach(commit.stamp);
            (replica.missing, replica.is_damaged) = (BlockSet::default(), false);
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
    for Transfer { volume, commit, runs, replica, .. } in transfers {
        replica.update_meter(CopyMeter::begin_sending);
        for run in *runs {
            replica.send(run).await?;
        }
        pending.push(PendingCommit { volume: *volume, commit: *commit, pipe: &mut replica.pipe });
    }
    commit_set(&mut pending, atomic).await
}
