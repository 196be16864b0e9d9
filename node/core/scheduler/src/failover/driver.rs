//! Runs the failover sweep, which finds machines that need a node, and proposes the results to the ledger. A sweep runs
//! when membership or the ledger changes, and every few seconds otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::{PLACE_BATCH_MAX, SWEEP_INTERVAL};
use fabric::model::{MachineRecord, RaftRole};
use fabric::{BoxFuture, Code, MachineId, NodeId};
use futures_util::future;
use raft_store::command::{Command, Outcome};
use raft_store::state::Topic;
use tokio::time::Instant;

use super::proposals::{Progress, RETRY_DELAY, place, take_over};
use super::{SweepPlan, group_representative, merge_groups, ownerless_machines, rescheduler_of, sweep};
use crate::cluster_view::ClusterView;
use crate::scheduler::Scheduler;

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
        let records: Vec<MachineRecord> = machines.iter().filter_map(|id| records.get(id)).cloned().collect();
        Box::pin(async move { place(self, &records).await.retry_after.is_some() })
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
            Err(refusal) if refusal.code == Code::FeatureLevel => false,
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
    let (mut ledger, mut members) = (cluster.ledger().watch(&[Topic::Placements, Topic::Nodes]), cluster.members());
    // Use a fixed deadline. A relative delay would restart on every ledger change, and might never expire on a busy
    // cluster.
    let mut due = Instant::now() + SWEEP_INTERVAL;
    let mut pass = 0;
    loop {
        tokio::select! {
            biased;
            () = cluster.stopped() => return,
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
                () = cluster.stopped() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Runs one sweep. Returns the retry delay if unfinished work may succeed soon.
async fn sweep_once(scheduler: &Scheduler, pass: usize) -> Option<Duration> {
    let (cluster, me) = (&*scheduler.cluster, scheduler.cluster.ledger().node());
    let nodes = reschedulers(cluster);
    if !nodes.contains(&me) || scheduler.locality().is_none() {
        return None;
    }
    let mut plan = {
        // A clone does not block writes, however many machines wait.
        let (state, owners) = (cluster.ledger().read(|state| state.clone()), cluster.owner_states());
        let is_assigned =
            |machine: &MachineRecord| rescheduler_of(group_representative(&state, machine), &nodes) == Some(me);
        sweep(pass, now_ms(cluster), ownerless_machines(&state, &owners), is_assigned, &owners)
    };
    let mut progress = Progress::default();
    if clean_up(scheduler, &plan).await {
        progress = Progress::retry(RETRY_DELAY);
    }
    let is_full = plan.is_full();
    while let Some(machines) = plan.next_batch() {
        // Plan each batch again, since machines and nodes may have changed during the previous one.
        let (owners, now_ms) = (cluster.owner_states(), now_ms(cluster));
        let (takeovers, unplaced) = cluster.ledger().read(|state| {
            let machines = machines.iter().filter_map(|id| state.machines.get(id));
            let batch = merge_groups(state, sweep(0, now_ms, machines, |_| true, &owners), &owners);
            let unplaced = batch.place.iter().filter_map(|id| state.machines.get(id)).take(PLACE_BATCH_MAX);
            let unplaced: Vec<MachineRecord> = unplaced.cloned().collect();
            (batch.take_over, unplaced)
        });
        let (taken, placed) = (take_over(scheduler, &takeovers).await, place(scheduler, &unplaced).await);
        // Stop after a batch that placed nothing, which bounds the cost of machines that fit nowhere.
        if !takeovers.is_empty() && !taken.has_placed {
            plan.take_over.clear();
        }
        if !unplaced.is_empty() && !placed.has_placed {
            plan.place.clear();
        }
        progress = progress.merge(taken).merge(placed);
    }
    if is_full && progress.has_placed { Some(Duration::ZERO) } else { progress.retry_after }
}

/// Ledger time, against which proposals are validated. With a clock that is ahead, they would be rejected repeatedly.
fn now_ms(cluster: &dyn ClusterView) -> u64 {
    cluster.ledger().confirmed_time().as_millis() as u64
}

/// Removes deleted machines and aborts moves. Returns true if any attempt should be retried soon.
async fn clean_up(scheduler: &Scheduler, plan: &SweepPlan) -> bool {
    let mut retry = false;
    for &(machine, epoch) in &plan.forget {
        retry |= scheduler.cluster.submit(Command::Forget { machine, epoch }).await.is_err();
    }
    for &(machine, from, epoch) in &plan.forget_lost {
        retry |= scheduler.forget_lost(machine, from, epoch).await;
    }
    for &(machine, id, from_epoch) in &plan.abort {
        retry |= scheduler.cluster.submit(Command::MoveAbort { machine, id, from_epoch }).await.is_err();
    }
    retry
}

/// The nodes that share the rescheduling work: the voters that this node sees as alive. Empty outside the Raft group.
///
/// Standbys help only below three voters. A failure often adds a standby, whose share would wait for its snapshot.
pub fn reschedulers(cluster: &dyn ClusterView) -> BTreeSet<NodeId> {
    let status = cluster.ledger().status();
    if status.role == RaftRole::Spare {
        return BTreeSet::new();
    }
    let members = cluster.members();
    let members = members.borrow();
    let alive =
        |node: &NodeId| *node == cluster.ledger().node() || members.get(node).is_some_and(|member| member.is_active());
    let has_enough_voters = status.voters.iter().copied().filter(alive).count() >= 3;
    status.voters.iter().chain(status.standbys.iter().filter(|_| !has_enough_voters)).copied().filter(alive).collect()
}
