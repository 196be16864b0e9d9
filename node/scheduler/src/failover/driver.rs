//! Runs the failover sweep, which finds machines that need a node, and proposes the results to the ledger. A sweep runs
//! when membership or the ledger changes, and every few seconds otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::compact::CompactCollect;
use fabric::ids::{MachineId, NodeId};
use fabric::limits::SWEEP_INTERVAL;
use fabric::model::{MachineRecord, RaftRole};
use fabric::reason;
use fabric::reason::Reason;
use fabric::rpc::{BoxFuture, Refusal};
use futures_util::future;
use raft_store::codes;
use raft_store::command::{Command, Outcome, PlaceItem, PlaceResult};
use raft_store::lease::LeaseVerdict;
use raft_store::state::State;
use smartnode_cluster::{Cluster, owner_states};
use tokio::time::Instant;

use super::{candidate_nodes, group_representative, merge_groups, rescheduler_of, sweep};
use crate::placement::balance::pending_machine;
use crate::placement::inventory::inventory;
use crate::scheduler::{Scheduler, VolumeLocality};

/// Pause between two sweeps while a machine could not be placed or taken over yet.
const RETRY_DELAY: Duration = Duration::from_millis(250);

impl Scheduler {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(run(self.clone()))]
    }

    /// Proposes nodes for a batch of machines. Returns true if any machine remains unplaced.
    pub fn place<'a>(
        &'a self,
        machines: &'a [MachineId],
        records: &'a BTreeMap<MachineId, MachineRecord>,
    ) -> future::BoxFuture<'a, bool> {
        Box::pin(place(self, machines, records))
    }

    /// Removes the ledger record of a deleted machine whose node is dead. Returns true if the attempt failed and should
    /// be retried soon.
    pub async fn forget_lost(&self, machine: MachineId, from: NodeId, epoch: u64) -> bool {
        // The leader checks the lease and fills in `leader_term`.
        let forget = Command::ForgetLost { machine, epoch, from, leader_term: 0 };
        match self.cluster.submit(forget).await {
            // The machine has a lease waiver, so its record stays.
            Ok(Outcome::Owner { .. }) => false,
            Ok(_) => {
                tracing::info!(machine = %machine.short(), from = %from.short(), "deleted a machine whose node is down");
                false
            }
            // The cluster's feature level does not support this command yet, so a retry would not help. The record
            // stays until the node returns or is removed.
            Err(refusal) if refusal.code == codes::FEATURE_LEVEL => false,
            Err(refusal) => {
                tracing::debug!(machine = %machine.short(), reason = %refusal, "failed to delete a machine whose node is down; retrying");
                true
            }
        }
    }
}

/// Reschedules machines while this node is a voter or standby. Returns when the node stops.
async fn run(scheduler: Arc<Scheduler>) {
    let cluster = &scheduler.cluster;
    let (mut ledger, mut members) = (cluster.ledger().changed(), cluster.membership().members());
    // Use a fixed deadline. A relative delay would restart on every ledger change, and might never expire on a busy
    // cluster.
    let mut due = Instant::now() + SWEEP_INTERVAL;
    let mut pass = 0;
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = members.changed() => if changed.is_err() { return },
            changed = ledger.changed() => {
                let any_unplaced = cluster.ledger().read(|state| state.unplaced().next().is_some());
                if changed.is_err() { return }
                if !any_unplaced { continue }
            }
            () = tokio::time::sleep_until(due) => {}
        }
        let retry_after = sweep_once(&scheduler, pass).await;
        pass += 1;
        due = Instant::now() + retry_after.unwrap_or(SWEEP_INTERVAL);
        if let Some(pause) = retry_after {
            // Pause without watching the ledger. The sweep has just recorded why machines are still waiting, and that
            // write would immediately trigger another sweep.
            tokio::select! {
                biased;
                () = cluster.shutdown().cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Runs one sweep. Returns the retry delay if unfinished work may succeed soon.
async fn sweep_once(scheduler: &Scheduler, pass: usize) -> Option<Duration> {
    let (cluster, locality) = (&scheduler.cluster, scheduler.locality()?);
    let nodes = reschedulers(cluster);
    if !nodes.contains(&cluster.me()) {
        return None;
    }
    let owners = owner_states(cluster);
    // Use ledger time, since the ledger validates proposals against it. Proposals based on a clock that is ahead would
    // be rejected repeatedly.
    let now_ms = cluster.ledger().confirmed_time().as_millis() as u64;
    let (plan, records) = cluster.ledger().read(|state| {
        // Skip machines that wait for their disks, so that they do not delay machines that can be placed.
        let machines = state.machines.values().filter(|it| !state.waits_for_disk(it) && !state.waits_for_stop(it));
        let is_assigned = |machine: &MachineRecord| {
            rescheduler_of(group_representative(state, machine), &nodes) == Some(cluster.me())
        };
        let plan = merge_groups(state, sweep(pass, now_ms, machines, is_assigned, &owners), &owners);
        let ids = plan.place.iter().chain(plan.take_over.iter().map(|(machine, ..)| machine));
        let records: BTreeMap<_, _> =
            ids.filter_map(|id| Some((*id, state.machines.get(id)?.clone()))).compact_collect();
        (plan, records)
    });
    let (mut retry, mut lease_wait) = (false, None);
    for (machine, epoch) in plan.forget {
        retry |= cluster.submit(Command::Forget { machine, epoch }).await.is_err();
    }
    for (machine, from, epoch) in plan.forget_lost {
        retry |= scheduler.forget_lost(machine, from, epoch).await;
    }
    for (machine, id, from_epoch) in plan.abort {
        retry |= cluster.submit(Command::MoveAbort { machine, id, from_epoch }).await.is_err();
    }
    // Leases are per node. Once a takeover is rejected because a lease is still held, skip that node's other machines
    // with the same lease requirement.
    let mut held_leases = BTreeSet::new();
    for (machine, from, epoch) in plan.take_over {
        let Some(record) = records.get(&machine) else { continue };
        let is_leased = cluster.ledger().read(|state| state.is_leased(record));
        if held_leases.contains(&(from, is_leased)) {
            continue;
        }
        match take_over(cluster, &*locality, record, (from, epoch)).await {
            TakeoverResult::Done => {}
            TakeoverResult::Retry => retry = true,
            TakeoverResult::RetryAfter(pause) => {
                held_leases.insert((from, is_leased));
                lease_wait = Some(lease_wait.map_or(pause, |shortest: Duration| shortest.min(pause)));
            }
        }
    }
    if !plan.place.is_empty() {
        retry |= scheduler.place(&plan.place, &records).await;
    }
    retry.then_some(RETRY_DELAY).into_iter().chain(lease_wait).min()
}

/// Result of an attempt to take a machine over.
enum TakeoverResult {
    /// No retry is needed.
    Done,
    /// The attempt failed but may succeed soon.
    Retry,
    /// The old owner's lease has not expired.
    RetryAfter(Duration),
}

/// Delay before retrying a refused takeover: until the old owner's lease expires, and at most [`RETRY_DELAY`].
async fn takeover_retry_delay(cluster: &Cluster, from: NodeId, exclusive: bool) -> Duration {
    // Leaders report times in whole milliseconds.
    let min_delay = Duration::from_millis(1);
    match cluster.ledger().check_lease(from, exclusive).await {
        Ok(LeaseVerdict::Held { until }) => {
            RETRY_DELAY.min(until.saturating_sub(cluster.clock().boottime()) + min_delay)
        }
        Ok(LeaseVerdict::Expired { .. }) => min_delay,
        // A newly elected leader cannot check leases yet.
        Ok(LeaseVerdict::Unknown) => RETRY_DELAY / 5,
        Err(_) => RETRY_DELAY,
    }
}

/// The nodes that share the rescheduling work: the voters and standbys that this node sees as alive. Empty if this node
/// is neither a voter nor a standby.
pub fn reschedulers(cluster: &Cluster) -> BTreeSet<NodeId> {
    let status = cluster.ledger().status();
    if status.role == RaftRole::Spare {
        return BTreeSet::new();
    }
    let members = cluster.membership().members();
    let members = members.borrow();
    let alive = |node: &NodeId| *node == cluster.me() || members.get(node).is_some_and(|member| member.is_active());
    status.voters.iter().chain(&status.standbys).copied().filter(alive).collect()
}

async fn place(scheduler: &Scheduler, machines: &[MachineId], records: &BTreeMap<MachineId, MachineRecord>) -> bool {
    let Some(locality) = scheduler.locality() else { return true };
    let mut rest: Vec<&MachineRecord> = machines.iter().filter_map(|id| records.get(id)).collect();
    // A service's machines are spread over nodes, so each placement must wait for the result of the previous one.
    let _guard = match rest.iter().any(|record| record.spec.service().is_some()) {
        true => Some(scheduler.placement_lock.lock().await),
        false => None,
    };
    let mut retry = false;
    while !rest.is_empty() {
        let mut services = BTreeSet::new();
        let is_first = |record: &&MachineRecord| {
            record.spec.service().is_none_or(|service| services.insert((record.tenant.clone(), service.to_owned())))
        };
        let (batch, deferred) = rest.into_iter().partition(is_first);
        match place_batch(&scheduler.cluster, &*locality, batch).await {
            Ok(unplaced) => retry |= unplaced,
            Err(failure) => {
                tracing::warn!(reason = %failure, "failed to schedule machines");
                return true;
            }
        }
        rest = deferred;
    }
    retry
}

async fn place_batch(
    cluster: &Cluster,
    locality: &dyn VolumeLocality,
    records: Vec<&MachineRecord>,
) -> Result<bool, Refusal> {
    let machines: Vec<MachineId> = records.iter().map(|record| record.id).collect();
    let (mut items, mut no_candidates) = (Vec::new(), false);
    for record in records {
        let mut item = build_place_item(cluster, locality, record).await;
        item.candidates = locality.newest_first(record, item.candidates).await;
        no_candidates |= item.candidates.is_empty();
        // Skip an unchanged wait reason: writing it would wake this sweep again and cause a busy loop.
        if !item.candidates.is_empty() || item.reason != record.wait_reason {
            items.push(item);
        }
    }
    if items.is_empty() {
        return Ok(no_candidates);
    }
    cluster.submit(Command::Place { items }).await?;
    Ok(no_candidates || any_unplaced(cluster, &machines))
}

/// Whether any of these machines is still without a node.
fn any_unplaced(cluster: &Cluster, machines: &[MachineId]) -> bool {
    let is_unplaced = |state: &State, id: &MachineId| state.machines.get(id).is_some_and(|m| m.placement.is_none());
    cluster.ledger().read(|state| machines.iter().any(|id| is_unplaced(state, id)))
}

fn encode_reason(cluster: &Cluster, reason: &Reason) -> String {
    cluster.ledger().read(|state| state.encode_reason(reason))
}

/// Builds the placement proposal for one machine, with the reason if no node fits.
async fn build_place_item(cluster: &Cluster, locality: &dyn VolumeLocality, record: &MachineRecord) -> PlaceItem {
    let (wait_reason, spec, machines) = cluster.ledger().read(|state| {
        let group = state.scheduling_group(record);
        (state.move_wait_reason(record), group.spec(), group.describe())
    });
    if let Some(reason) = wait_reason.filter(|_| record.placement.is_none()) {
        let (machine, expected_epoch) = (record.id, record.epoch);
        return PlaceItem {
            machine,
            expected_epoch,
            candidates: Vec::new(),
            reason: Some(encode_reason(cluster, &reason)),
        };
    }
    let combined = MachineRecord { spec, ..record.clone() };
    let inventory = inventory(cluster, record);
    let mut eligible = locality.nodes_with_volumes(record, &inventory);
    let (mut nodes, mut reason) = candidate_nodes(&combined, &eligible);
    let is_stuck = nodes.is_empty() || record.failures > 0;
    if is_stuck && record.placement.is_none() && !record.spec.options.volumes.is_empty() {
        eligible = locality.nodes_in_sync(record, &inventory).await;
        (nodes, reason) = candidate_nodes(&combined, &eligible);
    }
    let reason = reason.map(|reason| {
        let mut message = reason.for_group(machines.as_deref()).reason();
        let has_codes = cluster.ledger().read(|state| state.settings.feature_level >= reason::CODES_LEVEL);
        if has_codes && pending_machine(record.id, &combined.spec, &inventory, &eligible).is_some() {
            message = reason!(Fragmented, message);
        }
        encode_reason(cluster, &locality.waiting_reason(record, &eligible).unwrap_or(message))
    });
    PlaceItem { machine: record.id, expected_epoch: record.epoch, candidates: nodes, reason }
}

async fn take_over(
    cluster: &Cluster,
    locality: &dyn VolumeLocality,
    record: &MachineRecord,
    (from, epoch): (NodeId, u64),
) -> TakeoverResult {
    let PlaceItem { candidates, reason, .. } = build_place_item(cluster, locality, record).await;
    let reason = reason.unwrap_or_else(|| encode_reason(cluster, &reason!(NodeDead)));
    let candidates = locality.newest_first(record, candidates).await;
    let is_recorded = cluster.ledger().read(|state| {
        let wait_reason = state.takeover_wait_reason(record, &candidates, &reason);
        wait_reason.is_some() && state.scheduling_group(record).machines()[0].wait_reason == wait_reason
    });
    if is_recorded {
        // The ledger has this reason already, and another proposal would only write it again.
        return TakeoverResult::Done;
    }
    let takeover = Command::Takeover {
        machine: record.id,
        epoch,
        from,
        candidates,
        leader_term: 0, // the leader checks the lease and fills this in
        reason,
    };
    match cluster.submit(takeover).await {
        Ok(Outcome::Placed { items }) => match items.into_iter().next() {
            Some(PlaceResult::Refused { refusal, .. }) => {
                tracing::debug!(machine = %record.name, reason = %refusal.message, "no node is available for failover");
                TakeoverResult::Retry
            }
            _ => {
                tracing::info!(name: "taken-over", machine = %record.name, from = %from.short(), "rescheduled a machine from a failed node");
                TakeoverResult::Done
            }
        },
        Ok(_) => TakeoverResult::Done,
        Err(error) => {
            tracing::debug!(machine = %record.name, reason = %error, "failed to reschedule a machine; retrying");
            if [codes::LEASE_HELD, codes::LEASE_UNKNOWN].contains(&error.code.as_str()) {
                let is_leased = cluster.ledger().read(|state| state.is_leased(record));
                return TakeoverResult::RetryAfter(takeover_retry_delay(cluster, from, is_leased).await);
            }
            TakeoverResult::Retry
        }
    }
}
