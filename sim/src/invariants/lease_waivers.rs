//! Invariant I20: no machine runs without a lease after the ledger has ended its waiver, and the replacement of an
//! exclusive machine does not overlap with it.
//!
//! The first part is stricter than I1 (`one_owner`): it fails even if no other node has started the machine yet.

use std::collections::BTreeSet;

use fabric::{MachineId, NodeId};
use raft_store::state::State;

use crate::ids::HostId;
use crate::kernel::RunningMachine;

#[derive(Debug, Default)]
pub struct Waivers {
    granted: BTreeSet<(NodeId, MachineId)>,
    ended: BTreeSet<(NodeId, MachineId)>,
}

impl Waivers {
    /// Records the newest ledger state.
    pub fn update(&mut self, state: &State) {
        self.ended.append(&mut self.granted);
        let waived = state.machines.values().filter(|record| state.is_lease_waived(record));
        self.granted.extend(waived.filter_map(|record| Some((record.placement?.node, record.id))));
        self.ended.retain(|waiver| !self.granted.contains(waiver) && state.nodes.contains_key(&waiver.0));
    }

    pub fn check(&self, runs_unleased: &dyn Fn(NodeId, MachineId) -> bool) -> Option<String> {
        let (node, machine) = self.ended.iter().find(|(node, machine)| runs_unleased(*node, *machine))?;
        Some(format!("I20: machine {machine:?} runs on {node:?} without a lease, although its waiver has ended"))
    }
}

/// Checks that at most one of a single-replica service's past and present `replicas` runs.
pub fn check_replacements(replicas: &BTreeSet<MachineId>, running: &[(HostId, RunningMachine)]) -> Option<String> {
    let mut running = running.iter().filter(|(_, machine)| replicas.contains(&machine.id));
    let ((host, one), (other_host, other)) = (running.next()?, running.next()?);
    Some(format!("I20: exclusive replicas {:?} on {host} and {:?} on {other_host} overlap", one.id, other.id))
}

/// Whether the machine waits for a lost node that only a forced removal can release.
pub fn is_stranded(state: &State, machine: &fabric::model::MachineRecord, alive: &BTreeSet<NodeId>) -> bool {
    let mut group = state.group_members(machine).into_iter();
    group.any(|it| state.is_lease_waived(it) && it.placement.is_some_and(|at| !alive.contains(&at.node)))
}
