//! Invariant I17: unless forced, planned moves stop no more replicas of a service than its disruption budget allows,
//! and never all of them.
//!
//! Source: docs/operations/maintenance.md. A manual move ignores the budget.

use std::collections::BTreeSet;

use fabric::model::{Desired, Name, ServiceRecord};
use fabric::{MachineId, MoveId};
use raft_store::state::State;

#[derive(Debug, Default)]
pub struct BudgetChecker {
    /// Moves of stopped replicas. They use no budget, even if the service starts before they finish.
    idle_moves: BTreeSet<MoveId>,
}

impl BudgetChecker {
    /// Checks all services. Replicas of `tenant` are never moved by hand, so their moves count even without an
    /// eviction.
    pub fn check(&mut self, state: &State, tenant: &Name) -> Option<String> {
        let stopped = state.machines.values().filter(|machine| machine.desired != Desired::Running);
        self.idle_moves.extend(stopped.filter_map(|machine| Some(machine.placement?.active_move?.id)));
        state.services.values().find_map(|service| {
            check_service(state, service, &|id| service.tenant == *tenant && !self.idle_moves.contains(&id))
        })
    }
}

fn check_service(state: &State, service: &ServiceRecord, counts_move: &dyn Fn(MoveId) -> bool) -> Option<String> {
    let is_disrupted = |id: &&MachineId| {
        let Some(machine) = state.machines.get(*id).filter(|it| it.desired == Desired::Running) else { return false };
        match service.options.evictions.iter().find(|eviction| eviction.machine == machine.id) {
            Some(eviction) if eviction.is_forced || !eviction.was_ready => false,
            Some(eviction) if eviction.uses_budget() => true,
            _ => machine.placement.and_then(|placement| placement.active_move).is_some_and(|it| counts_move(it.id)),
        }
    };
    let active = service.members.iter().filter(|(_, member)| member.drain_start_ms.is_none());
    let (disrupted, total) = (active.map(|(id, _)| id).filter(is_disrupted).count(), service.members.len());
    let (name, budget) = (&service.name, service.spec.max_unavailable() as usize);
    (disrupted > budget.min(total.saturating_sub(1)))
        .then(|| format!("I17: planned moves stop {disrupted} of {total} replicas of {name}, whose budget is {budget}"))
}

#[cfg(test)]
mod tests {
    use fabric::Digest;
    use fabric::model::{ReplicaEviction, ServiceMember, ServiceSpec};

    use super::*;
    use crate::invariants::fixtures::{self, machine};

    #[test]
    fn exceeded_budget_and_last_replica_are_reported() {
        let state = fixtures::state([machine(1, 1), machine(2, 2)]);
        let is_reported = |(budget, evicted)| {
            let key = ("default".parse().unwrap(), "web".parse().unwrap());
            let mut service = ServiceRecord::new(key, ServiceSpec::new(machine(1, 1).spec), Digest([0; 32]), 0);
            let member = ServiceMember { number: 1, template: 1, node: None, run_number: 0, drain_start_ms: None };
            service.members = state.machines.keys().map(|id| (*id, member)).collect();
            let evict = |id: &MachineId| ReplicaEviction { machine: *id, was_ready: true, ..Default::default() };
            service.options.evictions = state.machines.keys().take(evicted).map(evict).collect();
            service.spec.options.max_unavailable = Some(budget);
            check_service(&state, &service, &|_| false).is_some()
        };
        assert_eq!([(1, 1), (0, 1), (2, 1), (2, 2)].map(is_reported), [false, true, false, true]);
    }
}
