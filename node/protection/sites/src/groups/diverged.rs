//! Retains the volumes of a primary that has lost to a forced promotion, so that it can become the standby.

use std::collections::BTreeSet;

use fabric::NodeId;
use raft_store::command::SiteAction;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use super::record::Group;
use crate::handle::Sites;
use crate::protocol::NodeRequest;

/// After a power cut, the node with the volumes may start later than the others. Also far longer than its lease.
const NODE_WAIT_MS: u64 = 30_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Alive,
    Down,
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Retain,
    Wait,
    /// Continue on this node, which has copies, or else on any.
    Relocate(Option<NodeId>),
    /// No content is left.
    Skip,
}

/// `holders` has the live nodes with a copy of each volume. The node with the most of them is chosen.
fn next_step(node: NodeState, holders: &[BTreeSet<NodeId>], waited_ms: u64) -> Step {
    let copies_on = |node: &NodeId| holders.iter().filter(|nodes| nodes.contains(node)).count();
    let best = holders.iter().flatten().copied().max_by_key(copies_on);
    match node {
        NodeState::Alive => Step::Retain,
        NodeState::Down if waited_ms < NODE_WAIT_MS => Step::Wait,
        NodeState::Removed if best.is_none() => Step::Skip,
        NodeState::Down | NodeState::Removed => Step::Relocate(best),
    }
}

impl Sites {
    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        node == self.cluster.me() || self.cluster.membership().active().contains_key(&node)
    }

    fn diverged_step(&self, group: &Group, node: NodeId) -> Step {
        let (is_member, holders) = self.read(|state| {
            let volumes = state.site_volumes(group.tenant(), &group.record).into_iter();
            let holders = volumes.map(|volume| (state.nodes_with_good_copy(volume), volume.dropped_copies().collect()));
            let holders: Vec<(BTreeSet<NodeId>, BTreeSet<NodeId>)> = holders.collect();
            (state.nodes.contains_key(&node), holders)
        });
        // A dropped synchronous copy lacks writes, so it counts only if no other copy is left.
        let usable = |(mut nodes, dropped): (BTreeSet<NodeId>, BTreeSet<NodeId>)| {
            nodes.retain(|holder| self.is_alive(*holder));
            if nodes.is_subset(&dropped) { nodes } else { &nodes - &dropped }
        };
        let holders: Vec<BTreeSet<NodeId>> = holders.into_iter().map(usable).collect();
        let state = match (is_member, self.is_alive(node)) {
            (false, _) => NodeState::Removed,
            (true, false) => NodeState::Down,
            (true, true) => NodeState::Alive,
        };
        next_step(state, &holders, self.cluster.ledger().now_ms().saturating_sub(group.record.changed_ms))
    }

    pub(super) async fn retain_diverged(&self, group: &Group) -> Result<()> {
        let generation = group.record.ownership.generation;
        let node = self.read(|state| group.storage_node(state));
        let node = match node.map_or(Step::Skip, |node| self.diverged_step(group, node)) {
            Step::Retain => node,
            Step::Skip => None,
            Step::Wait => return Err(Failure::unreachable("waiting for the node with the diverged volumes")),
            Step::Relocate(holder) => {
                let offer = self.read(|state| group.offer(state));
                let node = holder.map_or_else(|| self.choose_node(&group.reference, &offer), Ok)?;
                self.submit(&group.key, SiteAction::Relocate { generation, node }).await?;
                Some(node)
            }
        };
        if let Some(node) = node {
            let local = self.read(|state| group.local(state));
            self.call_node::<()>(node, &NodeRequest::Retain(local)).await?;
        }
        self.submit(&group.key, SiteAction::Retained { generation }).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_node_is_replaced_by_the_one_with_the_most_copies() {
        let [a, b] = [1, 2].map(|number| NodeId([number; 32]));
        let holders = [BTreeSet::from([a, b]), BTreeSet::from([a])];
        assert_eq!(next_step(NodeState::Alive, &holders, NODE_WAIT_MS), Step::Retain);
        assert_eq!(next_step(NodeState::Down, &holders, NODE_WAIT_MS - 1), Step::Wait);
        assert_eq!(next_step(NodeState::Down, &holders, NODE_WAIT_MS), Step::Relocate(Some(a)));
        assert_eq!(next_step(NodeState::Removed, &holders, 0), Step::Relocate(Some(a)));
        assert_eq!(next_step(NodeState::Down, &[], NODE_WAIT_MS), Step::Relocate(None));
        assert_eq!(next_step(NodeState::Removed, &[], 0), Step::Skip);
    }
}
