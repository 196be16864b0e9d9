//! Reports damaged volumes to the ledger, keeps machines off them, and verifies the copies that a failover uses.

use std::time::Duration;

use fabric::model::{EpochOrigin, MachineRecord, Role, VolumePrimary, VolumeRecord, VolumeRepair};
use fabric::{Code, NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use smartnode_volume_store::{Damage, VolumeError};

use crate::lookup::{group_volumes, local_primary};
use crate::manager::VolumeManager;

pub(crate) mod background;

/// Interval between two checks of this node's primaries.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

async fn submit(manager: &VolumeManager, command: VolumeCommand) -> Result<(), Refusal> {
    manager.cluster.submit(Command::Volume(Box::new(command))).await.map(drop)
}

/// The epoch of the complete content on this node, or 0.
async fn stored_epoch(manager: &VolumeManager, id: VolumeId) -> Result<u64, VolumeError> {
    Ok(manager.store.list_local().await?.get(&id).map_or(0, |stored| stored.epoch))
}

/// Runs until the node stops.
pub(crate) async fn run(manager: &VolumeManager) {
    tokio::join!(report_regularly(manager), background::run(manager));
}

/// Keeps the ledger's damage reports current.
async fn report_regularly(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    loop {
        let volumes: Vec<VolumeRecord> =
            cluster.ledger().read(|state| state.volumes_on(cluster.me()).cloned().collect());
        for volume in &volumes {
            let is_due = |primary: &VolumePrimary| primary.settled || volume.damage().is_some();
            let Some(primary) = local_primary(cluster, volume).filter(is_due) else { continue };
            if let Err(refusal) = repair_and_report(manager, volume, primary).await {
                tracing::warn!(volume = %volume.name, reason = %refusal, "failed to report volume damage");
            }
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = manager.damage_found.notified() => {}
        }
    }
}

/// Runs a requested repair, then reports and returns the remaining damage.
async fn repair_and_report(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
) -> Result<Option<Damage>, Refusal> {
    let (ledger, volumes) = (manager.cluster.ledger(), &manager.store);
    if volume.repair() == Some(VolumeRepair::AcceptDamage) {
        // Catch up first: on a stale ledger replica, the request to accept the damage may refer to earlier damage.
        ledger.linearizable().await?;
        if ledger.read(|state| state.volumes.get(&volume.id).and_then(VolumeRecord::damage) == volume.damage()) {
            volumes.accept_damage(volume.id).await?;
        }
    }
    let damage = volumes.damage(volume.id).await;
    let is_quarantined = damage.is_none() && volume.damage().is_some() && stored_epoch(manager, volume.id).await? == 0;
    if !is_quarantined {
        report_damage(manager, volume, primary, damage.as_ref()).await?;
    }
    if damage.is_some() && volume.repair() == Some(VolumeRepair::FromCopy) && !primary.lost {
        // Set the `lost` flag again: a report that was in flight during the repair request has cleared it.
        submit(manager, VolumeCommand::Lost { volume: volume.id, epoch: primary.epoch }).await?;
    }
    Ok(damage)
}

async fn report_damage(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
    damage: Option<&Damage>,
) -> Result<(), Refusal> {
    let recorded = manager.cluster.ledger().read(|state| Some(state.volumes.get(&volume.id)?.damage()?.is_mountable));
    let current = damage.map(|damage| damage.is_mountable);
    if recorded == current {
        return Ok(());
    }
    let (reason, is_mountable) = (damage.map(|damage| damage.reason.clone()), current.unwrap_or(true));
    submit(manager, VolumeCommand::Damaged { volume: volume.id, epoch: primary.epoch, reason, is_mountable }).await
}

/// Whether one of these local primaries is damaged or lost, so that its repair needs the copies of all of them.
pub(crate) async fn needs_copies(manager: &VolumeManager, set: &[VolumeRecord]) -> bool {
    for volume in set.iter().filter(|volume| !volume.copies.is_empty()) {
        if volume.damage_or_loss().is_some() || manager.store.damage(volume.id).await.is_some() {
            return true;
        }
    }
    false
}

/// Why the copies of a volume must not be updated.
pub(crate) async fn sync_block_reason(manager: &VolumeManager, id: VolumeId) -> Option<String> {
    match manager.store.damage(id).await {
        Some(damage) => {
            // The ledger protects the copies that a repair needs only after the report.
            if manager.cluster.ledger().read(|state| state.volumes.get(&id).is_some_and(|it| it.damage().is_none())) {
                manager.damage_found.notify_one();
            }
            Some(format!("the primary is damaged: {}", damage.reason))
        }
        None => manager.store.fs_error(id).await,
    }
}

/// Checks the volumes of a placement group before any of them is used, so that the whole group can still fail over to
/// another node. `is_failover` returns whether a new primary was promoted from an unverified copy. Fails if a volume is
/// damaged or missing.
pub(crate) async fn verify_all(
    manager: &VolumeManager,
    mut volumes: Vec<VolumeRecord>,
    is_failover: &(dyn Fn(VolumePrimary) -> bool + Sync),
) -> Result<(), Refusal> {
    volumes.sort_by_key(|volume| volume.id);
    volumes.dedup_by_key(|volume| volume.id);
    join_all(volumes.iter().map(|volume| verify(manager, volume, is_failover))).await.into_iter().collect()
}

/// Like [`verify_all`], for the group of a volume that settles without a machine start.
pub(crate) async fn verify_group(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    let group = cluster.ledger().read(|state| possible_group(state, cluster.me(), volume));
    // The ledger does not distinguish a move from a failover here, and a failed primary may already be back.
    verify_all(manager, group, &|_| true).await
}

/// A volume and the others that may belong to its placement group. A worker's view has no unscheduled machines, but the
/// ledger promotes all volumes of a group together, and marks them as lost together.
fn possible_group(state: &State, me: NodeId, volume: &VolumeRecord) -> Vec<VolumeRecord> {
    let is_worker = state.nodes.get(&me).is_some_and(|node| node.role == Role::Worker);
    let mut group = state.sibling_volumes(volume);
    if is_worker && state.users_of(volume).is_empty() {
        group.extend(state.volumes_on(me).filter(|other| may_be_unseen_sibling(volume, other)));
    }
    group.into_iter().chain([volume]).cloned().collect()
}

/// Whether `other` must be verified before `volume` settles, judging only by their records.
fn may_be_unseen_sibling(volume: &VolumeRecord, other: &VolumeRecord) -> bool {
    let (Some(ours), Some(theirs)) = (volume.primary, other.primary) else { return false };
    // Reported damage must not block an unrelated volume. The ledger refuses to settle a real sibling.
    let is_unverified = !theirs.settled && !theirs.lost && other.damage().is_none();
    let is_promoted_together = (ours.node, ours.since_ms) == (theirs.node, theirs.since_ms);
    !other.deleted
        && other.tenant == volume.tenant
        && ((ours.lost && theirs.lost) || (is_promoted_together && is_unverified))
}

/// Verifies the first part of a new primary's content. The caller finds any damage.
async fn verify_copy(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
    is_moved: bool,
) -> Result<(), VolumeError> {
    // The promotion would discard the earlier checkpoint. Without space for it, a repair is still better than none.
    if manager.cluster.ledger().read(|state| background::is_group_damaged(state, volume))
        && let Err(refusal) = background::retain_earlier(manager, volume).await
    {
        tracing::warn!(volume = %volume.name, reason = %refusal, "failed to retain a copy's earlier checkpoint");
    }
    let first = background::first_part(manager, volume, is_moved).await;
    match manager.store.verify(volume.id, primary.epoch, first).await {
        Err(VolumeError::Damaged(_)) => Ok(()),
        verified => verified,
    }
}

async fn verify(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    is_failover: &(dyn Fn(VolumePrimary) -> bool + Sync),
) -> Result<(), Refusal> {
    let has_content = |primary: &VolumePrimary| primary.settled || matches!(primary.origin, EpochOrigin::Epoch(_));
    let Some(primary) = local_primary(&manager.cluster, volume).filter(has_content) else { return Ok(()) };
    let is_copy = !primary.settled && is_failover(primary);
    if is_copy {
        verify_copy(manager, volume, primary, false).await?;
    } else if !primary.settled && volume.desired_copies > 0 && !volume.options.verify_first {
        verify_copy(manager, volume, primary, true).await?;
    }
    if let Some(damage) = repair_and_report(manager, volume, primary).await? {
        return Err(reject_damaged(manager, volume, primary, &damage).await);
    }
    if (is_copy || primary.lost) && stored_epoch(manager, volume.id).await? == 0 {
        return Err(report_lost(manager, volume, primary, volume.damage().map(|damage| damage.reason.as_str())).await);
    }
    Ok(())
}

/// Reports damaged content, and returns the error that fails the machine's start. Falls back to a good copy
/// automatically, unless that would discard writes that are still readable.
pub(crate) async fn reject_damaged(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
    damage: &Damage,
) -> Refusal {
    if let Err(refusal) = report_damage(manager, volume, primary, Some(damage)).await {
        return refusal;
    }
    let has_copy = manager.cluster.ledger().read(|state| !state.secondary_nodes(volume).is_empty())
        || volume.dropped_copies().next().is_some();
    let (name, reason) = (&volume.name, &damage.reason);
    let remedy = match (has_copy, damage.is_mountable) {
        // A repair, failover or move may have promoted a damaged copy.
        (false, is_mountable) if !primary.settled || is_mountable => {
            let accept = is_mountable.then(|| format!(", or run `smartnode volume repair {name} --accept-damage`"));
            format!(
                "restore retained data (`smartnode volume retained list`), a snapshot or a backup{}",
                accept.unwrap_or_default()
            )
        }
        (false, _) => "no other node has a copy, so restore a snapshot or a backup".to_owned(),
        (true, true) if primary.settled && !primary.lost && volume.options.sync.is_none() => {
            format!("to switch to another node's copy, run `smartnode volume repair {name}`")
        }
        (true, is_mountable) => {
            if !is_mountable && let Err(error) = manager.store.quarantine(volume.id).await {
                tracing::warn!(volume = %name, %error, "failed to quarantine a damaged volume");
            }
            return report_lost(manager, volume, primary, Some(reason)).await;
        }
    };
    Refusal::new(Code::Damaged, format!("volume {name} is damaged ({reason}); {remedy}"))
}

/// Reports that the local content is missing or damaged, so that a copy can replace it. Returns the error for the
/// machine start.
pub(crate) async fn report_lost(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
    damage: Option<&str>,
) -> Refusal {
    let (cluster, name) = (&manager.cluster, &volume.name);
    let (holder, is_reported, is_manual) = cluster.ledger().read(|state| {
        let plan = state.resume_plan(volume);
        let is_reported = plan.rolled_back.iter().all(|other| other.primary.is_some_and(|primary| primary.lost));
        (
            plan.nodes.first().copied().or(volume.dropped_copies().next()).map(|node| state.name_of(node)),
            primary.lost && is_reported,
            state.needs_manual_repair(volume),
        )
    });
    let lost = VolumeCommand::Lost { volume: volume.id, epoch: primary.epoch };
    let refused = if is_reported { None } else { submit(manager, lost).await.err() };
    if let Some(refusal) = &refused {
        tracing::warn!(volume = %name, reason = %refusal, "failed to report a lost volume");
    }
    let problem = match damage {
        Some(reason) => format!("volume {name} is damaged on {} ({reason})", cluster.name()),
        None => format!("the data of volume {name} is missing on {}", cluster.name()),
    };
    let next = match (holder, refused) {
        (Some(_), Some(refusal)) => format!("failed to request a switch to a copy: {}", refusal.message),
        (Some(_), None) if is_manual => {
            format!("to switch to another node's copy, run `smartnode volume repair {name}`")
        }
        // The ledger may still refuse the switch: the loss is not assessed yet, and a worker sees only part of a group.
        (Some(holder), None) => format!("{holder} has a copy; for its status, run `smartnode volume inspect {name}`"),
        (None, _) => {
            "no other node has a copy; check that the disk that holds volumes/ in the data directory is mounted"
                .to_owned()
        }
    };
    Refusal::new(
        if primary.previous_node.is_none() { Code::VolumeLost } else { Code::Volume },
        format!("{problem}; {next}"),
    )
}

/// Removes from `volumes` those that a move must not send. If one volume is lost and must resume from its copy, every
/// volume with a copy on the destination does too, so that they stay consistent.
pub(crate) async fn retain_sendable(manager: &VolumeManager, volumes: &mut Vec<VolumeRecord>, to: NodeId) {
    let lost = |volume: &VolumeRecord| volume.primary.filter(|primary| primary.lost);
    let mut resumes = false;
    for volume in volumes.iter() {
        let Some(primary) = lost(volume) else { continue };
        // Lost content may be back, e.g. if its disk was merely unmounted.
        resumes |= stored_epoch(manager, volume.id).await.ok() != Some(primary.epoch)
            || manager.store.damage(volume.id).await.is_some();
    }
    if resumes {
        volumes.retain(|volume| lost(volume).is_none() && volume.copies.iter().all(|copy| copy.node != to));
    }
}

impl VolumeManager {
    /// Whether a move may roll a machine's volumes back, in which case a live-migrated guest's memory would not match
    /// them.
    pub fn may_roll_back(&self, record: &MachineRecord) -> bool {
        group_volumes(&self.cluster, record).iter().any(|volume| volume.damage_or_loss().is_some())
    }
}

#[cfg(test)]
mod tests {
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn volumes_promoted_together_are_verified_together() {
        let (node, origin) = (NodeId([1; 32]), EpochOrigin::Epoch(1));
        let promoted =
            VolumePrimary { node, epoch: 2, origin, previous_node: None, settled: false, lost: false, since_ms: 7 };
        let lost = VolumePrimary { lost: true, ..promoted };
        let is_included = |ours: VolumePrimary, theirs: VolumePrimary| {
            may_be_unseen_sibling(&fixtures::volume("data", Some(ours)), &fixtures::volume("wal", Some(theirs)))
        };
        assert!(is_included(promoted, promoted));
        assert!(is_included(lost, lost));
        assert!(!is_included(promoted, lost));
        assert!(!is_included(promoted, VolumePrimary { since_ms: 8, ..promoted }));
        assert!(!is_included(promoted, VolumePrimary { settled: true, ..promoted }));
    }
}
