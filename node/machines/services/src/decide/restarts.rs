//! Restarts machines in place, in batches.
//!
//! A machine is withdrawn, finishes its requests, restarts, and is readmitted once its new run has started. Replica
//! counts, failures and the end of the rollout are decided as in an update.

use raft_store::command::ServiceStep;

use super::{ActiveMachine, Condition, Facts};

pub(super) fn adjust(facts: &Facts<'_>, steps: &mut Vec<ServiceStep>) {
    let service = facts.service;
    if service.options.restarting.is_empty() {
        return;
    }
    let active = facts.active_machines();
    if active.iter().any(|machine| service.awaits_restart(machine.id)) {
        // An every-node service does not wait for unschedulable nodes, but their machines must restart too.
        steps.retain(|step| !matches!(step, ServiceStep::FinishUpdate { failure: None }));
    }
    // A rollback or a removal changes which machines need a restart.
    let has_priority = |step: &ServiceStep| {
        matches!(step, ServiceStep::FinishUpdate { .. } | ServiceStep::Retire { .. } | ServiceStep::Remove { .. })
    };
    if steps.iter().any(has_priority) {
        return;
    }
    steps.extend(active.iter().filter(|machine| is_withdrawn(machine)).filter_map(|machine| advance(facts, machine)));
    // An eviction relies on the other replicas.
    if facts.is_rolling() && service.options.evictions.is_empty() {
        steps.extend(next_batch(facts, &active));
    }
}

fn is_withdrawn(machine: &ActiveMachine<'_>) -> bool {
    machine.member.drain_start_ms.is_some()
}

/// The next step for a withdrawn machine.
fn advance(facts: &Facts<'_>, machine: &ActiveMachine<'_>) -> Option<ServiceStep> {
    let readmit = ServiceStep::Withdraw { machine: machine.id, is_withdrawn: false };
    if !facts.service.awaits_restart(machine.id) {
        // From now on, its readiness decides whether it receives requests.
        let has_started = machine.facts.condition != Condition::Starting || !machine.facts.up_for.is_zero();
        return has_started.then_some(readmit);
    }
    if !facts.is_rolling() {
        return Some(readmit);
    }
    facts.has_drained(&machine.id).then_some(ServiceStep::Restart { machine: machine.id })
}

/// Whether the machine receives no requests anyway.
fn is_down(facts: &Facts<'_>, machine: &ActiveMachine<'_>) -> bool {
    !machine.is_serving() && !facts.is_health_waived(machine)
}

/// Restarts the machines that are down, and as many others as the update's parallelism allows.
fn next_batch(facts: &Facts<'_>, active: &[ActiveMachine<'_>]) -> Vec<ServiceStep> {
    let is_waiting = |machine: &ActiveMachine<'_>| facts.service.awaits_restart(machine.id) && !is_withdrawn(machine);
    let is_in_progress = |machine: &&ActiveMachine<'_>| {
        is_withdrawn(machine) || (machine.member.template == facts.service.template && !facts.can_replace(machine))
    };
    let waiting = active.iter().copied().filter(is_waiting);
    let (down, mut serving): (Vec<_>, Vec<_>) = waiting.partition(|machine| is_down(facts, machine));
    let unavailable = down.len() + active.iter().filter(is_in_progress).count();
    // A machine on an unreachable node would hold up the others.
    serving.sort_by_key(|machine| (machine.facts.condition == Condition::Unknown, machine.member.number));
    serving.truncate((facts.service.spec.update.parallelism as usize).saturating_sub(unavailable));
    // If no machine would be left serving, a drain would only prolong the outage.
    let others_serve = active.iter().filter(|it| !is_withdrawn(it) && !is_down(facts, it)).count() > serving.len();
    let begin = |machine: &ActiveMachine<'_>| match machine.removal_step() {
        ServiceStep::Retire { machine } if others_serve => ServiceStep::Withdraw { machine, is_withdrawn: true },
        _ => ServiceStep::Restart { machine: machine.id },
    };
    down.iter().map(|machine| ServiceStep::Restart { machine: machine.id }).chain(serving.iter().map(begin)).collect()
}
