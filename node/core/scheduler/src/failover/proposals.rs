//! Builds and submits one batch of placements or takeovers.

use std::borrow::Cow;
use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{Code, MachineId, NodeId, reason};
use futures_util::future::{BoxFuture, join_all};
use raft_store::command::{Command, Outcome, PlaceItem, PlaceResult};
use raft_store::lease::LeaseVerdict;
use tokio::time::timeout;

use super::candidate_nodes;
use crate::cluster_view::ClusterView;
use crate::placement::balance::pending_machine;
use crate::placement::inventory::BatchInventory;
use crate::scheduler::{Scheduler, VolumeLocality};

/// Pause between two sweeps while a machine could not be placed or taken over yet.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The pause while a newly elected leader cannot check leases yet.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// At least one machine got a node.
    pub has_placed: bool,
    /// Set if unfinished work may succeed soon.
    pub retry_after: Option<Duration>,
}

impl Progress {
    pub(super) fn retry(after: Duration) -> Self {
        Progress { has_placed: false, retry_after: Some(after) }
    }

    pub(super) fn merge(self, other: Progress) -> Self {
        let retry_after = self.retry_after.into_iter().chain(other.retry_after).min();
        Progress { has_placed: self.has_placed || other.has_placed, retry_after }
    }
}

/// Proposes nodes for at most `PLACE_BATCH_MAX` machines, in one ledger entry.
pub(super) async fn place(scheduler: &Scheduler, records: &[MachineRecord]) -> Progress {
    if records.is_empty() {
        return Progress::default();
    }
    let Some(locality) = scheduler.locality() else { return Progress::retry(RETRY_DELAY) };
    // A service's machines are spread over nodes, so each batch must wait for the result of the previous one.
    let _guard = match records.iter().any(|record| record.spec.service().is_some()) {
        true => Some(scheduler.placement_lock.lock().await),
        false => None,
    };
    let cluster = &*scheduler.cluster;
    let (mut batch, mut items) = (BatchInventory::observe(cluster), Vec::new());
    for record in records {
        let item = build_place_item(&mut batch, &*locality, record).await;
        let item = select_copies(cluster, &*locality, record, item).await;
        // Skip an unchanged wait reason: writing it would wake this sweep again and cause a busy loop.
        if !item.candidates.is_empty() || item.reason != record.wait_reason {
            items.push(item);
        }
    }
    drop(batch);
    if !items.is_empty()
        && let Err(failure) = cluster.submit(Command::Place { items }).await
    {
        tracing::warn!(reason = %failure, "failed to schedule machines");
        return Progress::retry(RETRY_DELAY);
    }
    let unplaced = cluster.ledger().read(|state| {
        records.iter().filter_map(|record| state.machines.get(&record.id)).filter(|it| it.placement.is_none()).count()
    });
    Progress { has_placed: unplaced < records.len(), retry_after: (unplaced > 0).then_some(RETRY_DELAY) }
}

/// Builds the placement proposal for one machine, with the reason if no node fits.
async fn build_place_item(
    batch: &mut BatchInventory,
    locality: &dyn VolumeLocality,
    record: &MachineRecord,
) -> PlaceItem {
    let (state, machine, expected_epoch) = (batch.state(), record.id, record.epoch);
    if let Some(reason) = state.move_wait_reason(record).filter(|_| record.placement.is_none()) {
        return PlaceItem {
            machine,
            expected_epoch,
            candidates: Vec::new(),
            reason: Some(state.encode_reason(&reason)),
        };
    }
    let group = state.scheduling_group(record);
    let combined = MachineRecord { spec: group.spec(), ..record.clone() };
    let (inventory, has_volumes) = (batch.candidates_for(record), !record.spec.options.volumes.is_empty());
    let mut eligible = match has_volumes {
        true => Cow::Owned(locality.nodes_with_volumes(record, inventory)),
        false => Cow::Borrowed(inventory),
    };
    let (mut candidates, mut reason) = candidate_nodes(&combined, &eligible);
    let is_stuck = candidates.is_empty() || record.failures > 0;
    if is_stuck && record.placement.is_none() && has_volumes {
        eligible = Cow::Owned(locality.nodes_in_sync(record, inventory).await);
        (candidates, reason) = candidate_nodes(&combined, &eligible);
    }
    let reason = reason.map(|reason| {
        let mut message = reason.for_group(group.describe().as_deref()).reason();
        if pending_machine(machine, &combined.spec, inventory, &eligible).is_some() {
            message = reason!(Fragmented, message);
        }
        state.encode_reason(&locality.waiting_reason(record, &eligible).unwrap_or(message))
    });
    drop(eligible);
    if let Some(node) = candidates.first() {
        batch.assume_placed(combined, *node);
    }
    PlaceItem { machine, expected_epoch, candidates, reason }
}

/// Keeps the candidates whose volume copies are recent enough, newest first.
async fn select_copies(
    cluster: &dyn ClusterView,
    locality: &dyn VolumeLocality,
    record: &MachineRecord,
    mut item: PlaceItem,
) -> PlaceItem {
    match locality.within_max_loss(record, std::mem::take(&mut item.candidates)).await {
        Ok(allowed) => item.candidates = locality.newest_first(record, allowed).await,
        Err(reason) => item.reason = Some(cluster.ledger().read(|state| state.encode_reason(&reason))),
    }
    item
}

/// Takes machines from their dead owners. The proposals are concurrent, so that they share the leader's disk syncs.
pub(super) async fn take_over(scheduler: &Scheduler, machines: &[(MachineId, NodeId, u64)]) -> Progress {
    let Some(locality) = scheduler.locality().filter(|_| !machines.is_empty()) else { return Progress::default() };
    let cluster = &*scheduler.cluster;
    let (mut records, mut leases) = (Vec::new(), Vec::<(NodeId, bool)>::new());
    cluster.ledger().read(|state| {
        for (id, from, epoch) in machines {
            let Some(record) = state.machines.get(id).filter(|record| record.epoch == *epoch) else { continue };
            // Leases are per node, so one check covers all its machines with the same lease requirement.
            let lease = (*from, state.is_leased(record));
            let at = leases.iter().position(|other| *other == lease).unwrap_or(leases.len());
            if at == leases.len() {
                leases.push(lease);
            }
            records.push((record.clone(), at));
        }
    });
    let mut checks: Vec<BoxFuture<'_, Progress>> = Vec::new();
    for (owner, is_leased) in &leases {
        checks.push(Box::pin(check_lease(cluster, *owner, *is_leased)));
    }
    let verdicts = join_all(checks).await;
    let (mut batch, mut proposals) = (BatchInventory::observe(cluster), Vec::<BoxFuture<'_, Progress>>::new());
    for (record, lease) in &records {
        if verdicts[*lease].retry_after.is_none() {
            let item = build_place_item(&mut batch, &*locality, record).await;
            proposals.push(Box::pin(propose_takeover(cluster, &*locality, record, leases[*lease].0, item)));
        }
    }
    drop(batch);
    let results = join_all(proposals).await;
    results.into_iter().chain(verdicts).fold(Progress::default(), Progress::merge)
}

/// Requests a retry while the owner's lease is held. This only saves work: the leader checks each takeover itself.
async fn check_lease(cluster: &dyn ClusterView, owner: NodeId, is_leased: bool) -> Progress {
    match timeout(RETRY_DELAY, cluster.ledger().check_lease(owner, is_leased)).await {
        Ok(Ok(LeaseVerdict::Held { until })) => {
            // Leaders report times in whole milliseconds.
            Progress::retry(RETRY_DELAY.min(until.saturating_sub(cluster.boottime()) + Duration::from_millis(1)))
        }
        Ok(Ok(LeaseVerdict::Unknown)) => Progress::retry(LEASE_RETRY_DELAY),
        // Unlike this request, a proposal can reach the leader through a relay.
        Ok(Ok(LeaseVerdict::Expired { .. }) | Err(_)) | Err(_) => Progress::default(),
    }
}

async fn propose_takeover(
    cluster: &dyn ClusterView,
    locality: &dyn VolumeLocality,
    record: &MachineRecord,
    from: NodeId,
    item: PlaceItem,
) -> Progress {
    let PlaceItem { machine, expected_epoch: epoch, candidates, reason } =
        select_copies(cluster, locality, record, item).await;
    let reason = reason.unwrap_or_else(|| cluster.ledger().read(|state| state.encode_reason(&reason!(NodeDead))));
    let is_recorded = cluster.ledger().read(|state| {
        let wait_reason = state.takeover_wait_reason(record, &candidates, &reason);
        wait_reason.is_some() && state.scheduling_group(record).machines()[0].wait_reason == wait_reason
    });
    if is_recorded {
        // The ledger has this reason already, and another proposal would only write it again.
        return Progress::default();
    }
    // The leader checks the lease and fills in `leader_term`.
    match cluster.submit(Command::Takeover { machine, epoch, from, candidates, leader_term: 0, reason }).await {
        Ok(Outcome::Placed { items }) => match items.into_iter().next() {
            Some(PlaceResult::Refused { refusal, .. }) => {
                tracing::debug!(machine = %record.name, reason = %refusal.message, "no node is available for failover");
                Progress::retry(RETRY_DELAY)
            }
            _ => {
                tracing::info!(name: "taken-over", machine = %record.name, from = %from.short(), "rescheduled a machine from a failed node");
                Progress { has_placed: true, retry_after: None }
            }
        },
        Ok(_) => Progress::default(),
        Err(error) => {
            tracing::debug!(machine = %record.name, reason = %error, "failed to reschedule a machine; retrying");
            Progress::retry(if error.code == Code::LeaseUnknown { LEASE_RETRY_DELAY } else { RETRY_DELAY })
        }
    }
}
