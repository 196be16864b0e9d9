//! Ends the evictions of operations that were lost when their daemon restarted. Each would otherwise block every other
//! move of its service until it expires.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineRecord, ReplicaEviction};
use fabric::{Code, NodeId};
use raft_store::state::State;
use smartnode_cluster::find_operation;

use crate::budget::{EvictionRequestV1, StageV1};
use crate::budget_driver::advance;
use crate::migrator::Migrator;

const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Whether the machine has yet to leave `node`. One that has moved keeps its share of the budget while it settles.
fn is_unmoved(eviction: &ReplicaEviction, machine: &MachineRecord, node: NodeId) -> bool {
    eviction.from == node && machine.placement.is_some_and(|at| at.node == node && at.active_move.is_none())
}

fn unmoved_evictions(state: &State, node: NodeId) -> Vec<ReplicaEviction> {
    let evictions = state.services.values().flat_map(|service| &service.options.evictions);
    let unmoved = evictions.filter(|it| state.machines.get(&it.machine).is_some_and(|one| is_unmoved(it, one, node)));
    unmoved.copied().collect()
}

/// Runs on the source, since only it knows whether a move is about to start.
pub(crate) async fn run(migrator: Arc<Migrator>) {
    let cluster = &migrator.cluster;
    let scan = async {
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            for eviction in cluster.ledger().read(|state| unmoved_evictions(state, cluster.me())) {
                end_if_lost(&migrator, eviction).await;
            }
        }
    };
    cluster.unless_shutdown(scan).await;
}

async fn end_if_lost(migrator: &Migrator, ReplicaEviction { machine, operation, from, .. }: ReplicaEviction) {
    let found = find_operation(&migrator.cluster, migrator.requests.operations(), operation, false).await;
    // An operation whose node does not respond may still be running.
    let is_lost = found.is_err_and(|refusal| refusal.code == Code::NotFound);
    if !is_lost || migrator.agent.locks().is_moving(machine) {
        return;
    }
    let request = EvictionRequestV1 { machine, operation, from, stage: StageV1::Abandon, ..Default::default() };
    match advance(migrator, request).await {
        Ok(_) => tracing::info!(machine = %machine.short(), "ended the eviction of an interrupted operation"),
        Err(refusal) => tracing::debug!(machine = %machine.short(), %refusal, "failed to end an eviction"),
    }
}

#[cfg(test)]
mod tests {
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn only_the_source_ends_an_eviction_and_only_before_the_move() {
        let (source, other) = (NodeId([1; 32]), NodeId([2; 32]));
        let eviction = ReplicaEviction { from: source, ..ReplicaEviction::default() };
        let machine_on = |node| fixtures::machine(1, Some(fixtures::placement_on(node, 1)));
        assert!(is_unmoved(&eviction, &machine_on(source), source));
        assert!(!is_unmoved(&eviction, &machine_on(other), source));
        assert!(!is_unmoved(&eviction, &machine_on(other), other));
        assert!(!is_unmoved(&eviction, &fixtures::machine(1, None), source));
    }
}
