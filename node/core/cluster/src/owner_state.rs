//! Classifies nodes by whether their machines may be rescheduled elsewhere.

use std::collections::BTreeMap;

use fabric::NodeId;
use fabric::model::NodeRecord;
use raft_store::state::State;

use crate::cluster::Cluster;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// Membership reports the node alive.
    Alive,
    /// Membership has confirmed the node dead, and it has no planned absence.
    Dead,
    /// The node has a planned absence or is only suspected, so it keeps its machines.
    Away,
    /// The node was removed from the cluster.
    Removed,
}

/// Whether a node has a planned absence at `now_ms`, in cluster time. The ledger revalidates any command that is based
/// on this result.
pub fn has_planned_absence(node: &NodeRecord, now_ms: u64) -> bool {
    node.absent_until_ms.is_some_and(|until| until > now_ms)
}

/// The states of all nodes in the ledger.
pub fn owner_states(cluster: &Cluster) -> BTreeMap<NodeId, OwnerState> {
    let members = cluster.membership().members();
    let members = members.borrow();
    let now_ms = cluster.ledger().confirmed_time().as_millis() as u64;
    let classify = |state: &State, node: NodeId| {
        let absent = state.nodes.get(&node).is_some_and(|record| has_planned_absence(record, now_ms));
        if node == cluster.me() {
            return OwnerState::Alive;
        }
        match members.get(&node).map(|member| member.state) {
            Some(fabric::MemberState::Alive) => OwnerState::Alive,
            Some(fabric::MemberState::Down) if !absent => OwnerState::Dead,
            // A node not seen since this daemon started counts as dead only after the startup grace period.
            None if !absent && cluster.has_settled() => OwnerState::Dead,
            _ => OwnerState::Away,
        }
    };
    cluster.ledger().read(|state| state.nodes.keys().map(|node| (*node, classify(state, *node))).collect())
}
