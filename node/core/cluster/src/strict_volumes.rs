//! Refuses changes of membership that would leave a strict volume without a copy, and so block its writes.

use std::collections::BTreeSet;

use fabric::model::{NodeRecord, Role, VolumeRecord};
use fabric::{Code, NodeId, Refusal};
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;

use crate::cluster::Cluster;
use crate::liveness::liveness;

/// Whether a primary and a copy would have a node each without `node`. `spare` are the nodes that could take either.
fn has_two_nodes_without(volume: &VolumeRecord, node: NodeId, spare: impl Iterator<Item = NodeId>) -> bool {
    let holders = volume.current_sync().into_iter().flat_map(|sync| sync.set.in_sync().chain([sync.set.primary]));
    holders.chain(spare).filter(|it| *it != node).collect::<BTreeSet<_>>().len() >= 2
}

fn lacks_replacement(state: &State, volume: &VolumeRecord, node: NodeId, down: &BTreeSet<NodeId>) -> bool {
    let is_spare = |it: &&NodeRecord| {
        it.role == Role::Voter
            && it.capacity.memory_bytes > 0
            && !it.draining
            && !down.contains(&it.id)
            && state.find_mismatch(it.id, &volume.options.constraints).is_none()
    };
    !has_two_nodes_without(volume, node, state.nodes.values().filter(is_spare).map(|it| it.id))
}

fn with_force_hint(refusal: Refusal) -> Refusal {
    let hint = format!("{}; --force blocks the writes", refusal.hint.as_deref().unwrap_or_default());
    refusal.hint(hint)
}

impl Cluster {
    /// # Errors
    /// `conflict` if no other node could take the part of `node` in a strict volume.
    pub fn check_strict_removal(&self, node: NodeId) -> Result<(), Refusal> {
        let down = self.nodes_down();
        // The removal of a dead node blocks nothing that still works.
        self.check_strict_volumes(node, |state, it| !down.contains(&node) && lacks_replacement(state, it, node, &down))
            .map_err(with_force_hint)
    }

    /// # Errors
    /// `conflict` if a strict volume still needs `node` after its drain.
    pub fn check_strict_copies_replaced(&self, node: NodeId) -> Result<(), Refusal> {
        let is_needed = |volume: &VolumeRecord| {
            volume.current_sync().is_some_and(|sync| sync.is_in_sync(node))
                && !has_two_nodes_without(volume, node, std::iter::empty())
        };
        self.check_strict_volumes(node, |_, volume| is_needed(volume)).map_err(with_force_hint)
    }

    /// A demoted node keeps its primaries, but stores no copies.
    pub(crate) fn check_strict_demotion(&self, node: NodeId) -> Result<(), Refusal> {
        let down = self.nodes_down();
        self.check_strict_volumes(node, |state, volume| {
            volume.primary.is_some_and(|it| it.node != node) && lacks_replacement(state, volume, node, &down)
        })
    }

    fn nodes_down(&self) -> BTreeSet<NodeId> {
        let nodes: Vec<NodeId> = self.ledger().read(|state| state.nodes.keys().copied().collect());
        nodes.into_iter().filter(|node| liveness(self, *node).0 == Liveness::Down).collect()
    }

    fn check_strict_volumes(
        &self,
        node: NodeId,
        would_block: impl Fn(&State, &VolumeRecord) -> bool,
    ) -> Result<(), Refusal> {
        let is_member = |volume: &VolumeRecord| {
            let strict = volume.current_sync().filter(|sync| sync.set.is_strict);
            strict.is_some_and(|sync| sync.set.primary == node || sync.set.copies.contains_key(&node))
        };
        let blocked = self
            .ledger()
            .read(|state| state.volumes_on(node).find(|it| is_member(it) && would_block(state, it)).cloned());
        let Some(VolumeRecord { tenant, name, desired_copies, .. }) = blocked else { return Ok(()) };
        let message = format!(
            "writes to strict volume {tenant}/{name} would block: no other node can replace {}",
            self.node_name(node)
        );
        Err(Refusal::new(Code::Conflict, message).hint(format!(
            "add a voter, or allow writes without a copy: `smartnode volume copies {name} {desired_copies} \
             --replication sync --tenant {tenant}`"
        )))
    }
}
