//! Invariant I4: the CPU and memory guaranteed to a node's machines never exceed its declared capacity, and no tenant
//! exceeds its quota, except by a replacement that its service has recorded.
//!
//! Usage is recomputed from the machine records, not taken from the ledger's totals. A machine counts against its owner
//! node, and against both nodes while a move is in progress or can be rolled back. It also counts against its tenant
//! and all ancestor tenants. A quota could be lowered below current usage, but no simulated operator does that.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{MachineRecord, Name, NodeRecord};
use raft_store::state::State;

#[derive(Debug, Default, Clone, Copy)]
struct ResourceTotals {
    cpu_millis: u64,
    memory_bytes: u64,
    machines: u32,
}

impl ResourceTotals {
    fn add(&mut self, machine: &MachineRecord) {
        self.cpu_millis += u64::from(machine.spec.resources.cpu_millis);
        self.memory_bytes += machine.spec.resources.memory_bytes;
        self.machines += 1;
    }

    fn fits(&self, node: &NodeRecord) -> bool {
        self.cpu_millis <= u64::from(node.capacity.cpu_millis) && self.memory_bytes <= node.capacity.memory_bytes
    }
}

/// Describes the first violation.
pub fn check(state: &State) -> Option<String> {
    over_capacity(state).or_else(|| over_quota(state))
}

/// The nodes that reserve capacity for a machine: its owner, the destination of a move in progress, and the previous
/// owner until the machine runs on the new one.
fn reserving_nodes(machine: &MachineRecord) -> BTreeSet<NodeId> {
    let Some(placement) = machine.placement else { return BTreeSet::new() };
    let to = placement.active_move.map(|moving| moving.to);
    let from = placement.previous.filter(|_| !placement.needs_new_disk).map(|previous| previous.node);
    [Some(placement.node), to, from].into_iter().flatten().collect()
}

/// The total reserved resources of each node.
fn reservations(state: &State) -> BTreeMap<NodeId, ResourceTotals> {
    let mut reserved: BTreeMap<NodeId, ResourceTotals> = BTreeMap::new();
    for machine in state.machines.values() {
        for node in reserving_nodes(machine) {
            reserved.entry(node).or_default().add(machine);
        }
    }
    reserved
}

fn over_capacity(state: &State) -> Option<String> {
    reservations(state).into_iter().find_map(|(id, sum)| {
        let node = state.nodes.get(&id)?;
        (!sum.fits(node))
            .then(|| format!("I4: node {} has reserved {sum:?}, exceeding its capacity {:?}", node.name, node.capacity))
    })
}

fn over_quota(state: &State) -> Option<String> {
    let mut used: BTreeMap<&Name, ResourceTotals> = BTreeMap::new();
    let is_surge = |id| state.service_of(id).is_some_and(|service| service.options.surge == Some(id));
    for machine in state.machines.values().filter(|machine| !is_surge(machine.id)) {
        // `take` bounds the walk up the tenant tree, in case it has a cycle.
        let parent_of = |name: &&Name| state.tenants.get(*name)?.parent.as_ref();
        for name in std::iter::successors(Some(&machine.tenant), parent_of).take(state.tenants.len()) {
            used.entry(name).or_default().add(machine);
        }
    }
    used.into_iter().find_map(|(name, sum)| {
        let quota = state.tenants.get(name)?.quota;
        let over = quota.cpu_millis.is_some_and(|max| sum.cpu_millis > max)
            || quota.memory_bytes.is_some_and(|max| sum.memory_bytes > max)
            || quota.machines.is_some_and(|max| sum.machines > max);
        over.then(|| format!("I4: tenant {name} uses {sum:?}, exceeding its quota {quota:?}"))
    })
}

/// Whether an unscheduled machine fits on any node, according to the records.
pub fn fits_somewhere(state: &State, machine: &MachineRecord) -> bool {
    let reserved = reservations(state);
    let runs_image = |node| state.architecture_mismatch(node, &machine.tenant, &machine.spec, machine.image).is_none();
    state.nodes.values().filter(|node| !node.draining && runs_image(node.id)).any(|node| {
        let mut sum = reserved.get(&node.id).copied().unwrap_or_default();
        sum.add(machine);
        sum.fits(node)
    })
}

#[cfg(test)]
mod tests {
    use fabric::MoveId;
    use fabric::model::{MoveV1, Placement, PreviousOwnerV1, Quota, TenantRecord};

    use super::*;
    use crate::invariants::fixtures::{machine, node, node_record, state};

    #[test]
    fn empty_state_has_no_violation() {
        assert_eq!(check(&State::default()), None);
    }

    #[test]
    fn overcommit_includes_move_reservations() {
        // A node has capacity for one machine.
        let violation = |change: fn(&mut Placement)| {
            let mut other = machine(2, 2);
            change(other.placement.as_mut().unwrap());
            let mut state = state([machine(1, 1), other]);
            state.nodes = [1, 2].map(|n| (node(n), node_record(n))).into_iter().collect();
            over_capacity(&state)
        };
        assert_eq!(violation(|_| {}), None);
        assert!(violation(|p| p.node = node(1)).unwrap().starts_with("I4: node n1 has reserved"));
        assert!(
            violation(|p| p.active_move = Some(MoveV1 { id: MoveId([1; 16]), to: node(1), since_ms: 0 })).is_some()
        );
        assert!(violation(|p| p.previous = Some(PreviousOwnerV1 { node: node(1), epoch: 0 })).is_some());
    }

    #[test]
    fn quota_includes_child_tenants() {
        let violation = |quota_of: &str, machines: u32| {
            let mut state = state([machine(1, 1), machine(2, 2)]);
            for (name, parent) in [("default", Some("top")), ("top", None), ("other", Some("top"))] {
                let name: Name = name.parse().unwrap();
                let parent = parent.map(|parent| parent.parse().unwrap());
                let machines = (name.as_str() == quota_of).then_some(machines);
                let quota = Quota { machines, ..Quota::default() };
                let record = TenantRecord { name: name.clone(), parent, quota, created_ms: 0, revision: 1 };
                state.tenants.insert(name, record);
            }
            over_quota(&state)
        };
        assert_eq!(violation("top", 2), None);
        assert!(violation("top", 1).unwrap().starts_with("I4: tenant top uses"));
        assert!(violation("default", 1).is_some());
        assert_eq!(violation("other", 0), None);
    }
}
