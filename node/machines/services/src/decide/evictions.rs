//! Keeps the controller from interfering with planned moves, and ends those that were abandoned.

use fabric::model::{Desired, EVICTION_TTL_MS, ReplicaEviction};
use raft_store::command::ServiceStep;

use super::Facts;

pub(super) fn adjust(facts: &Facts<'_>, steps: &mut Vec<ServiceStep>) {
    let evictions = &facts.service.options.evictions;
    if evictions.is_empty() {
        return;
    }
    // An eviction relies on the other replicas, and its replacement is not a surplus.
    let active = facts.active_machines();
    steps.retain(|step| match step {
        ServiceStep::Retire { machine } | ServiceStep::Remove { machine } => {
            facts.service.replicas() == 0 || active.iter().all(|active| active.id != *machine)
        }
        _ => true,
    });
    let is_over = |eviction: &&ReplicaEviction| {
        facts.machines.get(&eviction.machine).is_none_or(|machine| {
            let is_moving = machine.record.placement.is_some_and(|placement| placement.active_move.is_some());
            let is_expired = eviction.renewed_ms.saturating_add(EVICTION_TTL_MS) <= facts.now_ms;
            machine.record.desired == Desired::Deleted || (is_expired && !is_moving)
        })
    };
    steps.extend(evictions.iter().filter(is_over).map(|it| ServiceStep::EndEviction { machine: it.machine }));
}
