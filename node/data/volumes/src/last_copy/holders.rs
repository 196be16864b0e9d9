//! Finds the volumes that depend on departing nodes. A copy counts only if its node responds and is not departing too.

use std::collections::BTreeSet;

use fabric::model::{Role, VolumeRecord};
use fabric::{Code, NodeId};
use raft_store::state::State;
use smartnode_cluster::{Cluster, LastCopy};

use crate::evacuation::find_targets;

/// A volume with a good copy on a departing node.
struct Holding {
    description: String,
    /// The other nodes with a good copy.
    others: BTreeSet<NodeId>,
    /// Whether a departing node may have writes that the others lack.
    may_be_ahead: bool,
}

impl Holding {
    fn of(state: &State, volume: &VolumeRecord, nodes: &BTreeSet<NodeId>, role: Role) -> Option<Self> {
        let (primary, mut holders) = (volume.primary?, state.nodes_with_good_copy(volume));
        if holders.is_disjoint(nodes) {
            return None;
        }
        if role != Role::Voter {
            // A worker has no records of other nodes, so `holders` omits another node's primary.
            holders.extend(volume.copies.iter().filter(|copy| copy.epoch == primary.epoch).map(|copy| copy.node));
            holders.extend((!primary.lost && volume.damage().is_none()).then_some(primary.node));
        }
        if volume.copies.iter().any(|copy| nodes.contains(&copy.node)) {
            // A dropped copy cannot replace one that is in sync.
            holders.retain(|holder| volume.dropped_copies().all(|dropped| dropped != *holder));
        }
        let kind = if volume.options.is_standby() { "standby volume" } else { "volume" };
        let is_mirrored = volume.options.sync.iter().flat_map(|it| it.set.in_sync()).any(|node| !nodes.contains(&node));
        Some(Holding {
            description: format!("{kind} {}/{}", volume.tenant, volume.name),
            others: &(&holders - nodes) - &state.partial_holders(volume),
            may_be_ahead: nodes.contains(&primary.node) && volume.snapshot_of.is_none() && !is_mirrored,
        })
    }

    fn last_copy(&self, staying: &[NodeId], name_of: impl Fn(NodeId) -> String) -> Option<LastCopy> {
        let description = &self.description;
        if self.others.is_empty() {
            return Some(LastCopy::certain(description.clone()));
        }
        if self.others.iter().any(|node| staying.contains(node)) {
            return self.may_be_ahead.then(|| LastCopy::possible(format!("recent writes to {description}")));
        }
        let names: Vec<String> = self.others.iter().copied().map(name_of).collect();
        Some(LastCopy::certain(format!("{description} (unless {} returns)", names.join(" or "))))
    }
}

pub(super) async fn last_copies(cluster: &Cluster, nodes: &BTreeSet<NodeId>) -> Vec<LastCopy> {
    let holdings: Vec<Holding> = cluster.ledger().read(|state| {
        let volumes = nodes.iter().flat_map(|node| state.volumes_on(*node));
        volumes.filter_map(|volume| Holding::of(state, volume, nodes, cluster.role())).collect()
    });
    let others: BTreeSet<NodeId> = holdings.iter().flat_map(|it| it.others.iter().copied()).collect();
    let staying = cluster.staying_nodes(Vec::from_iter(others)).await;
    let found = holdings.iter().filter_map(|it| it.last_copy(&staying, |node| cluster.node_name(node)));
    Vec::from_iter(found.collect::<BTreeSet<_>>())
}

/// Describes a volume that depends on `node` and has no destination.
pub(super) async fn find_stranded(cluster: &Cluster, node: NodeId) -> Option<String> {
    let nodes = BTreeSet::from([node]);
    let volumes: Vec<VolumeRecord> = cluster.ledger().read(|state| state.volumes_on(node).cloned().collect());
    for volume in &volumes {
        let holding = cluster.ledger().read(|state| Holding::of(state, volume, &nodes, cluster.role()));
        let Some(holding) = holding else { continue };
        if find_targets(cluster, volume, node).await.is_err_and(|refusal| refusal.code == Code::NoNode) {
            let staying = cluster.staying_nodes(Vec::from_iter(holding.others.clone())).await;
            if let Some(copy) = holding.last_copy(&staying, |other| cluster.node_name(other)) {
                return Some(copy.description);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copies_on_staying_nodes_count() {
        let last_copy = |others: &[u8], may_be_ahead| {
            let others = others.iter().map(|byte| NodeId([*byte; 32])).collect();
            let holding = Holding { description: "volume a/b".to_owned(), others, may_be_ahead };
            holding.last_copy(&[NodeId([1; 32])], |node| format!("n{}", node.0[0]))
        };
        assert_eq!(last_copy(&[], true), Some(LastCopy::certain("volume a/b")));
        assert_eq!(last_copy(&[2, 3], false), Some(LastCopy::certain("volume a/b (unless n2 or n3 returns)")));
        assert_eq!(last_copy(&[1, 2], true), Some(LastCopy::possible("recent writes to volume a/b")));
        assert_eq!(last_copy(&[1, 2], false), None);
    }
}
