//! Part of invariant I14: a worker never has a CA key, and every role change finishes once faults stop.

use fabric::NodeId;
use fabric::model::Role;
use raft_store::state::State;

/// Checks the ledger of a node whose daemon runs with the role `running`.
pub fn check_erased(state: &State, node: NodeId, running: Role) -> Option<String> {
    (running == Role::Worker && state.cas.values().any(|ca| ca.key_pkcs8.is_some()))
        .then(|| format!("I14: worker {} has a CA key", node.short()))
}

/// Compares a node with a full replica at the end of the fault-free phase.
pub fn check_converged(state: &State, node: NodeId, running: Role) -> Option<String> {
    (state.nodes.get(&node)?.role != running || state.pending_role(node).is_some())
        .then(|| format!("I14: node {} has not finished its role change", node.short()))
}
