//! The requirements that machines have of a node: their constraints, and an address on each attached LAN.

use fabric::model::{MachineRecord, NetworkRecord, NodeState};
use fabric::{NodeId, reason};
use raft_store::state::{Mismatch, State};
use smartnode_cluster::Cluster;

/// The requirements of machines that share a node.
pub(super) struct Requirements<'a> {
    state: &'a State,
    machines: &'a [&'a MachineRecord],
    lans: Vec<&'a NetworkRecord>,
}

impl<'a> Requirements<'a> {
    pub(super) fn new(state: &'a State, machines: &'a [&'a MachineRecord]) -> Self {
        let mut lans = Vec::new();
        // Pinning overrides the LAN check, since a host can be on a LAN without having an address there.
        for machine in machines.iter().filter(|machine| machine.spec.pinned.is_none()) {
            let networks =
                machine.spec.networks.iter().filter_map(|it| state.network_by_name(&machine.tenant, &it.network));
            lans.extend(networks.filter(|network| state.lan_of(network).is_some()));
        }
        Requirements { state, machines, lans }
    }

    pub(super) fn mismatch(&self, node: NodeId, reported: Option<&NodeState>) -> Option<Mismatch> {
        let is_attached = |lan: &NetworkRecord| {
            let mut addresses =
                reported.into_iter().flat_map(|it| it.host_addresses.iter().copied().chain([it.address.ip()]));
            addresses.any(|address| lan.subnets.iter().any(|subnet| subnet.contains(address)))
        };
        match self.lans.iter().find(|lan| !is_attached(lan)) {
            Some(lan) => Some(Mismatch { requirement: reason!(RequiredLan, lan.name), needs_approval: false }),
            None => self.state.find_group_mismatch(node, self.machines),
        }
    }

    pub(super) fn missed_preferences(&self, node: NodeId) -> usize {
        let missed = self.machines.iter().map(|it| self.state.missed_preferences(node, &it.spec.options.preferences));
        missed.sum::<usize>() + usize::from(self.machines.iter().any(|it| self.moves_data_to_other_cpu(it, node)))
    }

    /// A disk or volume may hold binaries and files for one architecture. Stateless replicas have none.
    fn moves_data_to_other_cpu(&self, machine: &MachineRecord, node: NodeId) -> bool {
        let current = machine.placement.and_then(|placement| self.state.architecture_of(placement.node));
        current.is_some_and(|current| self.state.architecture_of(node).is_some_and(|other| other != current))
            && (machine.spec.service().is_none() || !machine.spec.options.volumes.is_empty())
    }
}

/// Nodes compared with the current node of some machines, each list in order.
#[derive(Debug, Default)]
pub struct NodeComparison {
    /// Nodes that miss a requirement, or meet fewer preferences.
    pub barred: Vec<NodeId>,
    /// Nodes that meet a requirement that the current node misses, or more preferences.
    pub preferred: Vec<NodeId>,
}

fn has_mixed_architectures(state: &State) -> bool {
    let mut all = state.settings.extension.architectures.values();
    all.next().is_some_and(|first| all.any(|other| other != first))
}

/// Compares all nodes with `current`, where `group` runs.
pub fn compare_nodes(cluster: &Cluster, group: &[MachineRecord], current: NodeId) -> NodeComparison {
    let machines: Vec<&MachineRecord> = group.iter().collect();
    // Balancing calls this for every machine, and most have no requirements.
    if group.iter().all(|it| it.spec.options.constraints.is_empty() && it.spec.options.preferences.is_empty())
        && cluster
            .ledger()
            .read(|state| Requirements::new(state, &machines).lans.is_empty() && !has_mixed_architectures(state))
    {
        return NodeComparison::default();
    }
    let gossiped = cluster.gossip_states();
    cluster.ledger().read(|state| {
        let (requirements, mut comparison) = (Requirements::new(state, &machines), NodeComparison::default());
        let misses = |node: NodeId| {
            let mismatch = requirements.mismatch(node, gossiped.get(&node).map(|reported| &**reported));
            mismatch.is_none().then(|| requirements.missed_preferences(node))
        };
        let here = misses(current).unwrap_or(usize::MAX);
        for node in state.nodes.keys() {
            match misses(*node) {
                Some(count) if count < here => comparison.preferred.push(*node),
                Some(count) if count == here => {}
                _ => comparison.barred.push(*node),
            }
        }
        comparison
    })
}
