//! A snapshot of the nodes and machines that should get no traffic, according to membership and gossip.

use std::collections::BTreeSet;

use fabric::{MachineId, NodeId};

use crate::cluster::Cluster;

/// Healthy machines take no space, so comparing two snapshots is cheap in any cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    pub active: BTreeSet<NodeId>,
    /// Sorted.
    pub unready: Vec<(NodeId, MachineId)>,
}

impl Health {
    pub fn of(cluster: &Cluster) -> Self {
        let active = cluster.membership().active().into_keys().chain([cluster.me()]).collect();
        let unready = cluster.gossip().supplements().unready().collect();
        Health { active, unready }
    }

    pub fn is_unready(&self, node: NodeId, machine: MachineId) -> bool {
        !self.active.contains(&node) || self.unready.binary_search(&(node, machine)).is_ok()
    }

    /// The nodes that went up or down, and the machines whose readiness changed.
    pub fn changes_since(&self, before: &Health) -> (BTreeSet<NodeId>, Vec<MachineId>) {
        let mut machines = Vec::new();
        for (one, other) in [(self, before), (before, self)] {
            machines.extend(one.unready.iter().filter(|it| other.unready.binary_search(it).is_err()).map(|it| it.1));
        }
        (self.active.symmetric_difference(&before.active).copied().collect(), machines)
    }
}
