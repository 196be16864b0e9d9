//! Invariant I18: a machine with a required constraint is only on, or moving to, a node that an operator has approved.
//!
//! The workload uses one label, and never revokes an approval.

use fabric::NodeId;
use raft_store::state::State;

pub const LABEL: &str = "trusted";

pub fn is_approved(state: &State, node: NodeId) -> bool {
    state.settings.extension.locked_labels.contains(&node)
        && state.nodes.get(&node).is_some_and(|record| record.labels.contains_key(LABEL))
}

/// Describes the first violation.
pub fn check(state: &State) -> Option<String> {
    state.machines.values().filter(|machine| !machine.spec.options.constraints.is_empty()).find_map(|machine| {
        let placement = machine.placement?;
        let mut nodes = placement.active_move.map(|it| it.to).into_iter().chain([placement.node]);
        let node = nodes.find(|node| state.nodes.contains_key(node) && !is_approved(state, *node))?;
        Some(format!("I18: constrained machine {} is on unapproved node {}", machine.name, node.short()))
    })
}
