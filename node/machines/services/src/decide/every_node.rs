//! Decisions for `every_node` services, which run one machine on each eligible node.

use fabric::NodeId;
use fabric::model::{RolloutState, UpdateOrder};
use raft_store::command::ServiceStep;

use super::{ActiveMachine, Condition, Facts};

pub(crate) fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    let service = facts.service;
    let mut steps = facts.remove_drained();
    let active = facts.active_machines();
    let is_current = |machine: &&ActiveMachine<'_>| facts.is_current(machine);
    let current: Vec<ActiveMachine<'_>> = active.iter().filter(is_current).copied().collect();
    if let Some(failure) = facts.update_failure(&current) {
        steps.push(ServiceStep::FinishUpdate { failure: Some(failure) });
        return steps;
    }
    let nodes: Vec<(NodeId, bool)> = facts
        .nodes
        .iter()
        .filter(|(_, info)| info.can_run_machines)
        .map(|(node, info)| (*node, info.schedulable))
        .collect();
    let is_on_node = |machine: &ActiveMachine<'_>, node: NodeId| machine.member.node == Some(node);
    let has_settled = |node| current.iter().any(|machine| is_on_node(machine, node) && facts.is_settled(machine));
    let has_replaced = |node| current.iter().any(|machine| is_on_node(machine, node) && facts.can_replace(machine));
    let is_done = active.len() == current.len() && nodes.iter().all(|(node, open)| !open || has_settled(*node));
    // These machines are on nodes that are drained, removed or unable to run machines.
    let stray = active.iter().filter(|machine| !nodes.iter().any(|(node, _)| is_on_node(machine, *node)));
    // The last ready machines wait for one that is starting on another node, as during a rolling upgrade of nodes.
    let staying = || active.iter().filter(|machine| nodes.iter().any(|(node, _)| is_on_node(machine, *node)));
    let must_wait = !staying().any(|it| it.facts.condition == Condition::Ready)
        && staying().any(|it| it.facts.condition == Condition::Starting && !facts.is_overdue(&it.facts.record));
    steps.extend(stray.filter(|machine| !(must_wait && machine.is_serving())).map(ActiveMachine::removal_step));
    if facts.is_rolling() && is_done {
        steps.extend(facts.is_rerouted().then_some(ServiceStep::FinishUpdate { failure: None }));
        return steps;
    }
    // Nodes with a replacement in progress count against the update's parallelism.
    let has_old = |node| active.iter().any(|it| is_on_node(it, node) && !facts.is_current(it));
    let pending =
        nodes.iter().filter(|(node, _)| !has_replaced(*node) && (!has_old(*node) || has_machine_on(&current, *node)));
    let mut budget = (service.spec.update.parallelism as usize).saturating_sub(pending.count());
    let template = match service.rollout.state {
        // While an update is paused, create machines from the last good template, since the new one may be broken.
        RolloutState::Paused => service.fallback_template().unwrap_or(service.template),
        _ => service.template,
    };
    let mut numbers = facts.free_numbers();
    for (node, open) in nodes {
        let add = |number| ServiceStep::Add { number, template, node: Some(node), run: 0 };
        let old = active.iter().filter(|machine| is_on_node(machine, node) && !is_current(machine));
        let occupied = service.members.values().any(|member| member.node == Some(node));
        match (has_machine_on(&current, node), has_old(node)) {
            (true, true) if has_replaced(node) => steps.extend(old.map(ActiveMachine::removal_step)),
            (false, true) if old.clone().any(|machine| facts.blocked.contains(&machine.id)) => {}
            (false, true) if facts.is_rolling() && budget > 0 => {
                budget -= 1;
                match facts.update_order() {
                    UpdateOrder::StartFirst => steps.extend(numbers.next().map(add)),
                    UpdateOrder::StopFirst => steps.extend(old.map(ActiveMachine::removal_step)),
                }
            }
            // Add a machine only if the node has none at all, since one that is draining or being deleted may still be
            // running.
            (false, false) if open && !occupied => steps.extend(numbers.next().map(add)),
            _ => {}
        }
    }
    steps
}

fn has_machine_on(machines: &[ActiveMachine<'_>], node: NodeId) -> bool {
    machines.iter().any(|machine| machine.member.node == Some(node))
}
