//! Keeps a failover within the maximum loss of its volumes. Every automatic promotion of a copy passes [`screen`].
//!
//! The loss ends at the primary's last possible write. A writer needs a lease, so that write was at most one lease
//! after the voters last saw the primary, or a leader last renewed its lease unseen. The loss therefore does not grow
//! while the primary, or the whole cluster, is down.

pub(crate) mod dropped;
mod monitor;
mod split;
mod times;

use fabric::model::{EpochOrigin, VolumePrimary, VolumeRecord, VolumeRepair};
use fabric::{Code, NodeId, Reason, Refusal, reason};
use futures_util::future::join_all;
use raft_store::command::{Command, FailoverCommand, VolumeCommand};

pub(crate) use self::monitor::run;
pub(crate) use self::times::register;
pub use self::times::{TimesRequestV1, TimesResponseV1};
use crate::manager::VolumeManager;

/// Whether `node` has the content that the ledger treats as current, so that using it promotes no copy.
pub(crate) fn has_latest(volume: &VolumeRecord, node: NodeId) -> bool {
    volume.primary.is_none_or(|primary| {
        let is_new = !primary.settled && primary.origin == EpochOrigin::Empty;
        let is_holder = (primary.node == node && !primary.lost) || primary.previous_node == Some(node);
        // A synchronous copy is listed only if it is in sync, or its loss has been recorded and accepted.
        let is_listed = volume.options.sync.is_some() && volume.copies.iter().any(|copy| copy.node == node);
        is_new || is_holder || is_listed || volume.snapshot_of.is_some()
    })
}

/// The candidates whose copies may replace the primaries of `volumes`, in their original order.
///
/// # Errors
/// The reason to wait, if no candidate qualifies.
pub(crate) async fn screen(
    manager: &VolumeManager,
    volumes: &[VolumeRecord],
    mut candidates: Vec<NodeId>,
) -> Result<Vec<NodeId>, Reason> {
    let is_dropped = |node: &NodeId| {
        let is_previous = |it: &VolumeRecord| it.primary.is_some_and(|primary| primary.previous_node == Some(*node));
        volumes.iter().any(|it| !is_previous(it) && it.dropped_copies().any(|dropped| dropped == *node))
    };
    // A copy that is in sync may have returned since a loss was accepted.
    if !candidates.iter().all(is_dropped) {
        candidates.retain(|node| !is_dropped(node));
    }
    let is_requested = volumes.iter().any(|volume| volume.repair() == Some(VolumeRepair::FromCopy));
    if candidates.is_empty() || is_requested {
        return Ok(candidates);
    }
    let is_lossless = |node: &NodeId| volumes.iter().all(|volume| has_latest(volume, *node));
    if candidates.iter().any(is_lossless) {
        candidates.retain(is_lossless);
        return Ok(candidates);
    }
    let mut checks = Vec::new();
    for volume in volumes {
        checks.push(assess(manager, volume, &candidates));
    }
    let results = join_all(checks).await;
    for (volume, allowed) in volumes.iter().zip(results) {
        let allowed = allowed.unwrap_or_default();
        candidates.retain(|node| allowed.contains(node) || has_latest(volume, *node));
        if candidates.is_empty() {
            let blocked = manager.cluster.ledger().read(|state| {
                let current = state.volumes.get(&volume.id)?;
                split::waiting_reason(state, current).or_else(|| state.blocked_failover_reason(current))
            });
            return Err(blocked.unwrap_or_else(|| reason!(CopyAgeUnknown, volume.name)));
        }
    }
    Ok(candidates)
}

/// Records the loss of the best candidate, and returns the candidates whose loss is allowed. `None` if it is unknown.
async fn assess(manager: &VolumeManager, volume: &VolumeRecord, candidates: &[NodeId]) -> Option<Vec<NodeId>> {
    let (cluster, primary) = (&manager.cluster, volume.primary?);
    // A primary that has lost its content is a candidate only while there is no copy.
    if candidates.iter().all(|node| *node == primary.node || has_latest(volume, *node)) {
        return Some(candidates.to_vec());
    }
    // The ledger refuses this takeover, with a better reason.
    if cluster.ledger().read(|state| state.users_of(volume).iter().any(|user| state.is_lease_waived(user)))
        && !primary.lost
    {
        return Some(candidates.to_vec());
    }
    let from = cluster.ledger().read(|state| state.last_writer(volume))?;
    let request = TimesRequestV1 { volume: volume.id, primary: from, now_ms: cluster.ledger().stamp_ms() };
    let responses = times::query(manager, request, candidates).await;
    let synced = times::current_until_ms(manager, volume, candidates, &responses).await;
    let Some((&to, &synced_ms)) = synced.iter().max_by_key(|(_, at_ms)| **at_ms) else {
        // No machine can start on an incomplete copy, and the attempt reports it as lost.
        return Some(candidates.iter().copied().filter(|node| responses.contains_key(node)).collect());
    };
    let until_ms = times::last_write_ms(manager, volume, from, &responses).await?;
    let synced_ms = synced_ms.min(until_ms);
    let recorded = volume.options.failover.as_ref().map(|it| (it.assessed_epoch, it.to, it.synced_ms, it.until_ms));
    if recorded != Some((primary.epoch, to, synced_ms, until_ms)) {
        let (epoch, revision) = (primary.epoch, volume.revision);
        let command = FailoverCommand::Assess { volume: volume.id, epoch, revision, to, synced_ms, until_ms };
        cluster.submit(command.into()).await.ok()?;
    }
    let is_split = cluster.ledger().read(|state| split::waiting_reason(state, volume).is_some());
    let is_allowed = |loss_ms: u64| volume.allows_loss(loss_ms) && (loss_ms == 0 || !is_split);
    Some(synced.into_iter().filter(|(_, at_ms)| is_allowed(until_ms.saturating_sub(*at_ms))).map(|it| it.0).collect())
}

/// Commits this node to its copy. The old primary can take the volume back until then, so no machine may start before.
pub(crate) async fn commit(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    primary: VolumePrimary,
) -> Result<(), Refusal> {
    let (cluster, pending) = (manager.cluster.clone(), volume.promoted_failover());
    let stored = manager.store.list_local().await?.remove(&volume.id).unwrap_or_default();
    let is_done = pending.map_or(stored.epoch == primary.epoch, |it| it.resumed_epoch == Some(primary.epoch));
    let lead_ms = manager.sync_times.measure_lead_ms(volume.id, cluster.ledger().stamp_ms());
    let Some(synced_ms) = times::local_sync_ms(manager, volume.id, &stored, lead_ms).filter(|_| !is_done) else {
        return Ok(());
    };
    let detached = manager.sync_times.detached(volume.id, cluster.me(), primary.epoch.saturating_sub(1));
    let next_use_ms = cluster.ledger().read(|state| detached?.end_ms(state, volume.id)).unwrap_or(0);
    let as_of_ms = cluster.ledger().time_of(synced_ms).max(next_use_ms.min(cluster.ledger().now_ms()));
    let resume = VolumeCommand::Resume { volume: volume.id, epoch: primary.epoch, as_of_ms };
    cluster.submit(Command::Volume(Box::new(resume))).await.map(drop).map_err(|refusal| {
        Refusal::new(
            Code::Filling,
            format!("failed to record the failover of volume {}: {}", volume.name, refusal.message),
        )
    })
}
