//! Invariant I50: if `protect status` predicts that a unit survives the loss of a node without an operator, each of its
//! services and machines runs on another node while that node is still down.
//!
//! Source: docs/operations/protection.md, "Will it survive?". The loss is caused after the faults stop, since a
//! prediction covers one failure. I32 bounds the lost writes.

use std::collections::BTreeSet;

use fabric::model::{Desired, MachineRecord, Name};
use fabric::{MachineId, NodeId};
use raft_store::state::State;

/// A service or a lone machine, with its tenant.
type Workload = (Name, Name);

fn workload_of(state: &State, machine: &MachineRecord) -> Workload {
    let name = state.service_of(machine.id).map_or(&machine.name, |service| &service.name);
    (machine.tenant.clone(), name.clone())
}

/// The workloads that have yet to run on a remaining node.
#[derive(Debug, Default)]
pub struct Awaited(BTreeSet<Workload>);

impl Awaited {
    /// `machines` are those of the units that are predicted to survive.
    pub fn new(state: &State, machines: &[&MachineRecord], lost: NodeId) -> Self {
        let is_hit = |it: &&&MachineRecord| {
            it.desired == Desired::Running && it.placement.is_some_and(|placement| placement.node == lost)
        };
        Awaited(machines.iter().filter(is_hit).map(|machine| workload_of(state, machine)).collect())
    }

    /// Records the machines that run on the remaining nodes.
    pub fn observe(&mut self, state: &State, running: impl Iterator<Item = MachineId>) {
        for machine in running.filter_map(|id| state.machines.get(&id)) {
            self.0.remove(&workload_of(state, machine));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Call when the lost node is about to return.
    pub fn check(&self) -> Option<String> {
        let (tenant, name) = self.0.first()?;
        Some(format!("I50: {tenant}/{name} was predicted to survive the loss of its node, but did not restart"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::fixtures::{machine, node, state};

    #[test]
    fn a_machine_of_the_lost_node_must_run_elsewhere() {
        let state = state([machine(1, 1), machine(2, 2)]);
        let mut awaited = Awaited::new(&state, &state.machines.values().collect::<Vec<_>>(), node(1));
        awaited.observe(&state, [MachineId([2; 16])].into_iter());
        assert!(awaited.check().unwrap().starts_with("I50: default/m1 "));
        awaited.observe(&state, [MachineId([1; 16])].into_iter());
        assert_eq!(awaited.check(), None);
    }
}
