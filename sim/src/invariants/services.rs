//! Invariant I9, for services: once faults stop, each service has as many machines as requested, all from its current
//! template.
//!
//! Source: docs/guides/services.md. `machines_once` checks that these machines run. The maximum machine count is not
//! checked here, because the ledger enforces it whenever a machine is created.

use fabric::model::{Desired, EVICTION_TTL_MS, Name, RolloutState, ServiceRecord};
use raft_store::state::State;

/// A service must match its spec this long after its last machine was placed.
const SETTLED_AFTER_MS: u64 = 6_000;

/// Describes all violations by services that have been unchanged for `SETTLED_AFTER_MS`.
pub fn check(state: &State, must_run: &dyn Fn(&Name) -> bool) -> Vec<String> {
    state
        .services
        .values()
        // The ledger's own invariants cover stopped services.
        .filter(|service| must_run(&service.tenant) && !service.options.stopped)
        .filter_map(|service| check_service(state, service))
        .collect()
}

/// Whether an update cannot continue until a drain time ends. It may have `parallelism` extra machines and as many
/// draining ones, and superseded updates can fill both allowances. The run then continues, so that the update can finish.
pub fn awaits_drain(state: &State) -> bool {
    state.services.values().any(|service| {
        let started = service.members.values().filter_map(|member| member.drain_start_ms);
        let draining = started.filter(|since_ms| since_ms + service.spec.update.drain_ms > state.now_ms()).count();
        matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
            && draining >= 2 * service.spec.update.parallelism as usize
    })
}

fn check_service(state: &State, service: &ServiceRecord) -> Option<String> {
    let members = service.members.iter().filter_map(|(id, member)| Some((member, state.machines.get(id)?)));
    // A replaced machine may finish its requests until the drain timeout.
    let is_draining = |since_ms| since_ms + service.spec.update.drain_ms > state.now_ms();
    let members = members.filter(|(member, _)| !member.drain_start_ms.is_some_and(is_draining));
    let members: Vec<_> = members.filter(|(_, machine)| machine.desired != Desired::Deleted).collect();
    let placement_times =
        members.iter().filter_map(|(_, machine)| machine.placement.map(|placement| placement.since_ms));
    let changed_ms = placement_times.chain([service.rollout.since_ms]).max().unwrap_or(0);
    // An eviction pauses the service's changes until it ends or expires.
    let mut evictions = service.options.evictions.iter();
    let is_evicting = evictions.any(|it| it.renewed_ms + EVICTION_TTL_MS + SETTLED_AFTER_MS > state.now_ms());
    if is_evicting || changed_ms + SETTLED_AFTER_MS > state.now_ms() {
        return None;
    }
    let (name, wanted, state) = (&service.name, service.replicas() as usize, service.rollout.state);
    let outdated = members.iter().filter(|(member, _)| member.template != service.template).count();
    let is_done = matches!(state, RolloutState::Done | RolloutState::RolledBack);
    // A paused rollout may have machines of several templates.
    let is_converged = state == RolloutState::Paused || (is_done && outdated == 0);
    (members.len() != wanted || !is_converged).then(|| {
        let machines = members.len();
        format!("I9: service {name} is {state:?} with {machines} machines ({outdated} outdated), expected {wanted}")
    })
}

#[cfg(test)]
mod tests {

    use fabric::model::{MachineSpec, Rollout, ServiceMember, ServiceSpec};
    use fabric::{Digest, MachineId};

    use super::*;
    use crate::invariants::fixtures::{self, machine};

    fn check(state: &State) -> Vec<String> {
        super::check(state, &|_| true)
    }

    /// A state in which a service has finished rolling out template 2, and its two machines use `template`.
    fn state(template: u64, at_ms: u64) -> State {
        let mut state = fixtures::state([machine(1, 1), machine(2, 2)]);
        let member = |number| ServiceMember { number, template, node: None, run_number: 0, drain_start_ms: None };
        let members = [1, 2].map(|n| (MachineId([n; 16]), member(u32::from(n)))).into();
        let spec = ServiceSpec { replicas: 2, ..ServiceSpec::new(MachineSpec::new("shell".parse().unwrap())) };
        let key = ("default".parse().unwrap(), "web".parse().unwrap());
        let service = ServiceRecord {
            template: 2,
            rollout: Rollout { state: RolloutState::Done, since_ms: 1_000, reason: None },
            members,
            ..ServiceRecord::new(key, spec, Digest([0; 32]), 0)
        };
        state.settings.at_ms = at_ms;
        state.services.insert((service.tenant.clone(), service.name.clone()), service);
        state
    }

    #[test]
    fn unconverged_service_is_reported_after_grace_period() {
        assert_eq!(check(&state(2, 60_000)), Vec::<String>::new());
        assert_eq!(check(&state(1, 6_000)), Vec::<String>::new(), "its machines are being replaced");
        let found = check(&state(1, 60_000));
        assert!(found[0].contains("web is Done with 2 machines (2 outdated), expected 2"), "{found:?}");
        let mut fewer = state(2, 60_000);
        fewer.machines = Default::default();
        assert!(check(&fewer)[0].contains("with 0 machines"));
    }

    #[test]
    fn update_awaits_a_drain_only_while_draining_machines_fill_its_limit() {
        let waits = |draining: u8, drain_start_ms: u64| {
            let mut state = state(1, 60_000);
            let mut service = state.services.values().next().unwrap().clone();
            service.rollout.state = RolloutState::Running;
            for n in 3..3 + draining {
                let (id, drain_start_ms) = (MachineId([n; 16]), Some(drain_start_ms));
                let member = ServiceMember { number: n.into(), template: 1, node: None, run_number: 0, drain_start_ms };
                service.members.insert(id, member);
                let record = state.machines.values().next().unwrap().clone();
                state.machines.insert(id, record);
            }
            state.services.insert((service.tenant.clone(), service.name.clone()), service);
            awaits_drain(&state)
        };
        assert!(waits(2, 51_000));
        assert!(!waits(1, 51_000), "there is room for a new machine");
        assert!(!waits(2, 40_000), "the drains are overdue");
    }
}
