//! Reconciles volumes with the ledger, apart from machine starts: creates clones and snapshots, grows volumes, and
//! removes unused content.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{EpochOrigin, VolumePrimary, VolumeRecord};
use fabric::{Code, NewEvent, NodeId, Refusal, VolumeId};
use raft_store::state::{State, Topic};
use smartnode_agent::QUARANTINE;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::{LocalVolume, VolumeError, percent_used, pseudo_node_id, supports_reflinks};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::activity::verification;
use crate::fs_errors::FsckRestarts;
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::server_checks;
use crate::settle::settle;
use crate::{damage, deletion, group_snapshot, retained, sets, synchronous, unfinished_clones};

const RETRY_DELAY: Duration = Duration::from_secs(2);
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How long an unused copy is kept in case it is needed again.
const UNUSED_COPY_TTL: Duration = Duration::from_secs(600);
/// Maximum volumes that are filled (populated from a source volume) at once. Each buffers up to 64 MiB in memory.
const CONCURRENT_FILLS: usize = 4;
/// A volume is reported as nearly full from this usage until it drops below `FULL_CLEAR_PERCENT`.
const FULL_PERCENT: u64 = 90;
const FULL_CLEAR_PERCENT: u64 = 85;
/// Size of the buffer between two volumes of this node.
pub(crate) const PIPE_BYTES: usize = 4 << 20;

/// A step for one volume.
#[derive(Debug)]
enum Step {
    /// Start the volume's epoch here, because no machine start will do it.
    Activate(VolumeRecord, VolumePrimary),
    /// Grow the volume, whose size may have been raised.
    Grow(VolumeRecord),
    /// Remove a deleted volume.
    Remove(VolumeRecord),
}

/// The source volume from which a local clone, snapshot or restored volume still has to be populated.
fn fill_source(me: NodeId, volume: &VolumeRecord) -> Option<VolumeId> {
    match volume
        .primary
        .filter(|primary| primary.node == me && !primary.settled && !primary.lost && !volume.deleted)?
        .origin
    {
        EpochOrigin::Volume(source) => Some(source),
        _ => None,
    }
}

/// The next step for a volume that is not filled from another one. `size` is the size that this node last applied.
fn next_step(state: &State, me: NodeId, volume: &VolumeRecord, size: Option<u64>) -> Option<Step> {
    if volume.deleted {
        return Some(Step::Remove(volume.clone()));
    }
    let primary = volume.primary.filter(|primary| primary.node == me && !volume.options.is_standby())?;
    if primary.settled {
        // Growing preempts transfers, and is retried periodically, so it would abort every long move.
        let is_moving =
            || state.users_of(volume).iter().any(|user| user.placement.is_some_and(|it| it.active_move.is_some()));
        return (!primary.lost && size != Some(volume.size_bytes) && !is_moving()).then(|| Step::Grow(volume.clone()));
    }
    let users = state.users_of(volume).into_iter().filter_map(|user| {
        let placement = user.placement.filter(|placement| placement.node == me)?;
        Some((placement.confirmed, user.spec.options.writes_to(Some(&volume.name))))
    });
    let users: Vec<(bool, bool)> = users.collect();
    // Settle the volume once a confirmed machine writes to it, even if another of its machines fails to start.
    let is_written = users.contains(&(true, true));
    let activate = is_written || must_activate(primary.origin, users.iter().map(|(confirmed, _)| *confirmed));
    activate.then(|| Step::Activate(volume.clone(), primary))
}

/// Whether this node must activate a volume itself. `machines` yields, for each local machine that mounts the volume,
/// whether its placement is confirmed.
///
/// Normally a newly placed machine activates its volumes, and confirming its placement marks them as settled (present
/// on their primary) in the ledger. A machine that gained the volume after its confirmation is not confirmed again. The
/// node must then settle the volume, or it would count as empty if the node died.
///
/// An empty volume without a machine is never settled, since it may still be needed on another node.
fn must_activate(origin: EpochOrigin, machines: impl Iterator<Item = bool>) -> bool {
    let confirmed: Vec<bool> = machines.collect();
    confirmed.iter().all(|confirmed| *confirmed) && (!confirmed.is_empty() || origin != EpochOrigin::Empty)
}

/// Runs until shutdown.
pub(crate) async fn run(manager: Arc<VolumeManager>) {
    let cluster = &manager.cluster;
    let (mut ledger, mut sizes) = (cluster.ledger().watch(&[Topic::Node(cluster.me())]), BTreeMap::new());
    let (mut unneeded, mut due) = (BTreeMap::new(), Instant::now() + SWEEP_INTERVAL);
    let mut restarts = FsckRestarts::default();
    // Filling a volume may take hours, so it runs in the background.
    let (mut filling, mut busy) = (JoinSet::new(), BTreeSet::new());
    loop {
        if due <= Instant::now() {
            sweep(&manager, &mut unneeded, &mut sizes).await;
            restart_for_fsck(&manager, &mut restarts).await;
            due = Instant::now() + SWEEP_INTERVAL;
        }
        let (steps, empty) = cluster.ledger().read(|state| {
            let local = state.volumes_on(cluster.me()).filter(|volume| !busy.contains(&volume.id));
            let (empty, others): (Vec<_>, Vec<_>) =
                local.partition(|volume| fill_source(cluster.me(), volume).is_some());
            let next = |volume: &VolumeRecord| next_step(state, cluster.me(), volume, sizes.get(&volume.id).copied());
            let steps: Vec<Step> = others.into_iter().filter_map(next).collect();
            // One task fills all members of a group snapshot.
            let tasks = empty.into_iter().map(|volume| group_snapshot::pending_group(volume).unwrap_or(volume.id));
            (steps, tasks.filter(|id| !busy.contains(id)).collect::<BTreeSet<VolumeId>>())
        });
        for id in empty.into_iter().take(CONCURRENT_FILLS.saturating_sub(busy.len())) {
            busy.insert(id);
            filling.spawn(fill_volume(manager.clone(), id));
        }
        // Poll while deleting: a deletion may be waiting for the primary, whose death causes no ledger change.
        let is_deleting = steps.iter().any(|step| matches!(step, Step::Remove(_)));
        let mut failed = false;
        for step in steps {
            if let Err(refusal) = apply_step(&manager, &step, &mut sizes).await {
                tracing::info!(?step, reason = %refusal, "failed to reconcile a volume; retrying");
                failed = true;
            }
        }
        let changed = async {
            match failed {
                true => tokio::time::sleep(RETRY_DELAY).await,
                false => drop(ledger.changed().await),
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(due) => {}
            Some(Ok(id)) = filling.join_next() => {
                busy.remove(&id);
                // The new content may be smaller, and lacks the volume's name.
                sizes.remove(&id);
            }
            () = changed => {}
            () = tokio::time::sleep(RETRY_DELAY), if is_deleting => {}
        }
    }
}

/// Fills a volume from its source. Returns its ID when done or ready for a retry.
async fn fill_volume(manager: Arc<VolumeManager>, id: VolumeId) -> VolumeId {
    let filled = async {
        if group_snapshot::fill(&manager, id).await? {
            return Ok(());
        }
        // A stale replica could show a finished clone or restore as pending, which would overwrite later writes.
        manager.cluster.ledger().linearizable().await?;
        let volume = manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
        let parts =
            volume.and_then(|volume| Some((volume.primary?, fill_source(manager.cluster.me(), &volume)?, volume)));
        let Some((primary, source, volume)) = parts else { return Ok(()) };
        // An earlier attempt may have filled the volume without settling it. Do not refill it then, since a machine may
        // have written to it.
        let begin = || manager.store.begin_epoch(id, primary.epoch, primary.origin, volume.size_bytes);
        if begin().await.is_err() {
            if manager.cluster.ledger().read(|state| unfinished_clones::is_source_replaced(state, &volume)) {
                report_fill_space(&manager, &volume, false);
                unfinished_clones::keep_or_fail(&manager, &volume).await?;
            } else if manager.cluster.ledger().read(|state| state.volumes.contains_key(&source)) {
                let cloned = match primary.epoch {
                    1 => clone_content(&manager, id, source, primary.epoch).await,
                    _ => restore_snapshot(&manager, &volume, primary, source).await,
                };
                report_fill_space(
                    &manager,
                    &volume,
                    cloned.as_ref().is_err_and(|refusal| refusal.code == Code::DiskFull),
                );
                unfinished_clones::fail_if_corrupt(&manager, std::slice::from_ref(&volume), cloned).await?;
            } else {
                retained::restore(&manager, id, (source, primary.epoch)).await?;
                begin().await?;
            }
        }
        settle(&manager, id, primary.epoch).await
    };
    let filled: Result<(), Refusal> = filled.await;
    if let Err(refusal) = filled {
        tracing::info!(volume = %id.short(), reason = %refusal, "failed to write the initial data of a volume; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    id
}

/// Retains a volume's content, and replaces it with a snapshot's.
async fn restore_snapshot(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
    snapshot: VolumeId,
) -> Result<(), Refusal> {
    retained::retain_replaced(manager, volume, primary.since_ms).await?;
    // An attempt that filled the disk could evict the content that was just retained.
    let stored = manager.store.list_local().await?;
    let bytes = |id: VolumeId| stored.get(&id).map_or(0, |stored| stored.bytes);
    let is_shared =
        manager.store.image_path(snapshot).is_some_and(|image| image.parent().is_some_and(supports_reflinks));
    let needed = if is_shared { 0 } else { bytes(snapshot).saturating_sub(bytes(volume.id)) };
    if manager.agent.host().disk().is_some_and(|disk| usable_bytes(disk) < needed) {
        return Err(VolumeError::NoSpace.into());
    }
    clone_content(manager, volume.id, snapshot, primary.epoch).await
}

/// Shows as the volume's problem whether its clone or restore waits for disk space.
pub(crate) fn report_fill_space(manager: &VolumeManager, volume: &VolumeRecord, is_full: bool) {
    let mut problems = manager.replication.problems();
    problems.remove(&volume.id);
    if is_full {
        let node = manager.cluster.name();
        let advice = "free some, for example with `smartnode volume retained delete ID`";
        problems.insert(volume.id, format!("waiting for disk space on {node}; {advice}"));
    }
    manager.replication.set_problems(problems);
}

/// Growing a synchronous volume whose flushes block would delay all other steps.
async fn check_can_grow(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    match server_checks::check_writable(manager, volume) {
        Err(refusal) if manager.store.size(volume.id).await < Some(volume.size_bytes) => Err(refusal),
        _ => Ok(()),
    }
}

async fn apply_step(manager: &VolumeManager, step: &Step, sizes: &mut BTreeMap<VolumeId, u64>) -> Result<(), Refusal> {
    let volumes = &manager.store;
    match step {
        Step::Activate(volume, primary) => {
            synchronous::start::prepare(manager, volume.id).await?;
            damage::verify_group(manager, volume).await?;
            // Without an assessment, only this node can tell the ledger how old its copy is.
            if volume.promoted_failover().is_some_and(|pending| pending.synced_ms == 0) {
                crate::failover::commit(manager, volume, *primary).await?;
            }
            check_can_grow(manager, volume).await?;
            volumes.begin_epoch(volume.id, primary.epoch, primary.origin, volume.size_bytes).await?;
            settle(manager, volume.id, primary.epoch).await
        }
        Step::Grow(volume) => {
            check_can_grow(manager, volume).await?;
            volumes.grow(volume.id, volume.size_bytes).await?;
            volumes.save_identity(volume.id, retained::identity_of(volume)).await?;
            sizes.insert(volume.id, volume.size_bytes);
            Ok(())
        }
        Step::Remove(volume) => {
            sizes.remove(&volume.id);
            deletion::remove(manager, volume).await
        }
    }
}

/// Sends a point-in-time capture of a volume to a local receiver, as long as it is `wanted`.
///
/// # Errors
/// Fails if the volume cannot be read now or the receiver does not keep up.
pub(crate) async fn send_capture(
    manager: &VolumeManager,
    (from, epoch): (VolumeId, u64),
    (copy, to): (NodeId, Pipe),
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<(), Refusal> {
    sets::export(manager, vec![((from, epoch), to)], copy, wanted).await.map(drop)
}

/// Fills a volume from a point-in-time capture of another local volume, with reflinks or else the copy protocol.
async fn clone_content(manager: &VolumeManager, to: VolumeId, from: VolumeId, epoch: u64) -> Result<(), Refusal> {
    let (volumes, source) = (&manager.store, manager.cluster.ledger().read(|state| state.volumes.get(&from).cloned()));
    let source = source.and_then(|source| local_primary(&manager.cluster, &source));
    let source = source.ok_or_else(|| Refusal::new(Code::Volume, "the source volume is no longer on this node"))?;
    let copy = pseudo_node_id(to.0);
    let (tx, rx) = tokio::io::duplex(PIPE_BYTES);
    let is_wanted =
        |volume: &VolumeRecord| !volume.deleted && volume.primary.is_some_and(|primary| primary.epoch == epoch);
    let wanted = || manager.cluster.ledger().read(|state| state.volumes.get(&to).is_some_and(is_wanted));
    if sets::reflink(manager, &[(from, source.epoch, to)], &wanted).await? {
        return Ok(volumes.promote_clone(to, epoch).await?);
    }
    let sending = send_capture(manager, (from, source.epoch), (copy, Pipe::split(tx)), &wanted);
    let _incoming = manager.replication.mark_incoming(to);
    let mut claim = manager.agent.incoming_bytes().claim();
    let mut reserve = |needed| manager.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
    let (sent, received) = tokio::join!(sending, volumes.receive(to, Pipe::split(rx), &mut reserve));
    // Return the receiver's error first, since it causes the sender's error.
    received?;
    sent?;
    Ok(volumes.promote_clone(to, epoch).await?)
}

/// How long to keep unassigned content that other nodes also have.
fn unused_ttl(stored: &LocalVolume) -> Duration {
    // Keep damaged content longer, because it cannot be checked whether another node has it.
    if stored.problem.is_none() { UNUSED_COPY_TTL } else { QUARANTINE }
}

/// The message for a nearly full volume. `was_reported` is whether it had a problem at the last check.
fn nearly_full_message(volume: &VolumeRecord, percent: u64, was_reported: bool) -> Option<String> {
    let threshold = if was_reported { FULL_CLEAR_PERCENT } else { FULL_PERCENT };
    (percent >= threshold).then(|| format!("{percent} % full; run `smartnode volume grow {} SIZE`", volume.name))
}

/// The nearly full volumes, with a message for each.
async fn find_nearly_full(manager: &VolumeManager, volumes: &[VolumeRecord]) -> BTreeMap<VolumeId, String> {
    let (reported, mut full) = (manager.replication.problems(), BTreeMap::new());
    for volume in volumes.iter().filter(|volume| server_checks::check_writable(manager, volume).is_ok()) {
        let Some(file) = manager.store.image_path(volume.id) else { continue };
        let percent = percent_used(file).await.unwrap_or_default();
        full.extend(
            nearly_full_message(volume, percent, reported.contains_key(&volume.id)).map(|message| (volume.id, message)),
        );
    }
    full
}

/// Checks this node's primaries: reports errors and low space, and retries growth that failed while a volume was in
/// use.
async fn check_primaries(
    manager: &VolumeManager,
    stored: &BTreeMap<VolumeId, LocalVolume>,
    sizes: &mut BTreeMap<VolumeId, u64>,
) {
    let cluster = &manager.cluster;
    let volumes: Vec<VolumeRecord> = cluster.ledger().read(|state| {
        let local = state.volumes_on(cluster.me()).filter(|volume| local_primary(cluster, volume).is_some());
        local.cloned().collect()
    });
    let mut problems = find_nearly_full(manager, &volumes).await;
    let local = || volumes.iter().filter_map(|volume| Some((volume.id, volume, stored.get(&volume.id)?)));
    let is_small = |(_, volume, stored): &(VolumeId, &VolumeRecord, &LocalVolume)| {
        stored.size_bytes.is_some_and(|bytes| bytes < volume.size_bytes)
    };
    for (id, volume, _) in local().filter(is_small) {
        sizes.remove(&id);
        let size = fabric::human::bytes(volume.size_bytes);
        problems.entry(id).and_modify(|it| *it = format!("nearly full; restart its machines to grow it to {size}"));
    }
    problems.extend(local().filter_map(|(id, _, stored)| Some((id, stored.problem.clone()?))));
    let is_filling = |id: &VolumeId| volumes.iter().any(|it| it.id == *id && fill_source(cluster.me(), it).is_some());
    problems.extend(manager.replication.problems().into_iter().filter(|(id, _)| is_filling(id)));
    let new_problems = manager.replication.set_problems(problems.clone());
    for (id, volume, stored) in local().filter(|(id, ..)| new_problems.contains(id)) {
        let (problem, subject) = (&problems[&id], volume.name.to_string());
        let message = format!("volume {} on {} is unhealthy: {problem}", volume.name, cluster.name());
        tracing::warn!(volume = %id.short(), "{message}");
        cluster.events().record(match stored.problem {
            Some(_) => NewEvent { kind: "volume-errors", subject, message, data: vec![] },
            None => NewEvent { kind: "volume-full", subject, message, data: vec![] },
        });
    }
}

/// Restarts the machines of volumes with file system errors, which triggers a check.
async fn restart_for_fsck(manager: &VolumeManager, restarts: &mut FsckRestarts) {
    for id in manager.replication.problems().into_keys() {
        let volume = manager.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
        if let (Some(volume), Some(_)) = (volume, manager.store.fs_error(id).await) {
            restarts.restart_machines(manager, &volume).await;
        }
    }
}

/// Removes volume content that has been unused for long enough.
async fn sweep(
    manager: &VolumeManager,
    unneeded: &mut BTreeMap<VolumeId, Instant>,
    sizes: &mut BTreeMap<VolumeId, u64>,
) {
    let (cluster, volumes) = (&manager.cluster, &manager.store);
    retained::remove_expired(manager).await;
    let Ok(stored) = volumes.list_local().await else { return };
    check_primaries(manager, &stored, sizes).await;
    volumes
        .prune_quarantined(
            cluster.ledger().confirmed_time().min(cluster.clock().wall()).saturating_sub(QUARANTINE).as_millis() as u64,
        )
        .await;
    if let Err(refusal) = retained::retain_orphans(manager).await {
        tracing::info!(reason = %refusal, "failed to save leftover volume data as a retained volume");
    }
    let assigned = || retained::assigned_volumes(manager);
    let needed = assigned();
    unneeded.retain(|id, _| stored.contains_key(id) && !needed.contains(id));
    let now = Instant::now();
    let unassigned = stored.iter().filter(|(id, _)| !needed.contains(id));
    let old: Vec<VolumeId> = unassigned
        .filter(|(id, stored)| now.duration_since(*unneeded.entry(**id).or_insert(now)) > unused_ttl(stored))
        .map(|(id, _)| *id)
        .collect();
    // Catch up first: a stale ledger replica may not show that these volumes were assigned to this node.
    if old.is_empty() || cluster.ledger().linearizable().await.is_err() {
        return;
    }
    for id in old {
        if let Err(refusal) = retained::retain_on_worker(manager, id).await {
            tracing::warn!(volume = %id.short(), reason = %refusal, "failed to retain an unused volume copy; keeping it");
            continue;
        }
        // If the new primary turns out to be damaged, this copy may be the only good one.
        if verification::is_verifying(manager, id).await != Some(false) {
            continue;
        }
        // The responses or the previous removal may have been slow, so check again.
        if assigned().contains(&id) || retained::is_lost(manager, id) {
            continue;
        }
        // The content may have changed since the check. If only this node has it, retain it.
        if let Err(refusal) = retained::retain_unique(manager, id).await {
            tracing::warn!(volume = %id.short(), reason = %refusal, "did not remove unused volume data, because saving it for a later restore failed");
            continue;
        }
        match volumes.remove(id).await {
            Ok(()) => tracing::info!(volume = %id.short(), "removed unused volume data"),
            Err(error) => tracing::warn!(volume = %id.short(), %error, "failed to remove unused volume data"),
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::MoveId;
    use fabric::model::{MoveV1, Placement};
    use smartnode_cluster::fixtures;
    use smartnode_volume_store::Stamp;

    use super::*;
    use crate::retained::has_unsynced_writes;

    #[test]
    fn growth_waits_until_a_move_has_finished() {
        let (node, origin) = (NodeId([1; 32]), EpochOrigin::Empty);
        let primary =
            VolumePrimary { node, epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
        let step = |active_move| {
            let mut machine = fixtures::machine(1, Some(Placement { active_move, ..fixtures::placement_on(node, 1) }));
            machine.spec.options.volumes = vec!["data:/data".into()];
            let mut state = State::default();
            state.machines.insert(machine.id, machine);
            state.rebuild_index();
            next_step(&state, node, &fixtures::volume("data", Some(primary)), None)
        };
        assert!(matches!(step(None), Some(Step::Grow(_))));
        assert!(step(Some(MoveV1 { id: MoveId([1; 16]), to: NodeId([2; 32]), since_ms: 0 })).is_none());
    }

    #[test]
    fn node_activates_volume_added_to_a_confirmed_machine() {
        let activates = |origin, confirmed: &[bool]| must_activate(origin, confirmed.iter().copied());
        assert!(activates(EpochOrigin::Empty, &[true]) && activates(EpochOrigin::Epoch(1), &[]));
        assert!(!activates(EpochOrigin::Empty, &[]), "it is nowhere yet");
        assert!(
            !activates(EpochOrigin::Empty, &[false]) && !activates(EpochOrigin::Epoch(1), &[true, false]),
            "a machine will say so"
        );
    }

    #[test]
    fn nearly_full_volume_is_reported_with_hysteresis() {
        let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let volume = VolumeRecord::new(key, 1 << 30, (0, 10_000), 0);
        let full = |percent, was_reported| nearly_full_message(&volume, percent, was_reported);
        assert_eq!(full(93, false).unwrap(), "93 % full; run `smartnode volume grow data SIZE`");
        assert_eq!([full(89, false), full(84, true)], [None, None]);
        assert!(full(89, true).is_some(), "small changes do not repeat the report");
    }

    #[test]
    fn content_unique_to_this_node_is_retained() {
        let stamp = Some(Stamp { epoch: 2, at_ms: 0, nonce: 0 });
        let stored = |stamp| LocalVolume { epoch: 2, stamp, ..LocalVolume::default() };
        assert!(!has_unsynced_writes(&stored(stamp)), "others have it, too");
        assert!(!has_unsynced_writes(&LocalVolume::default()), "part of a copy");
        assert!(has_unsynced_writes(&stored(None)));
        assert_eq!(unused_ttl(&stored(stamp)), UNUSED_COPY_TTL);
        assert_eq!(
            unused_ttl(&LocalVolume { problem: Some("its note is damaged".into()), ..LocalVolume::default() }),
            QUARANTINE
        );
    }
}
