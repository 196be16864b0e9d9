//! One machine on every node that runs machines.

use fabric::ids::NodeId;
use fabric::model::{RolloutState, UpdateOrder};
use raft_store::command::ServiceStep;

use super::{Facts, StayingMachine};

pub fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    let service = facts.service;
    let mut steps = facts.ended();
    let staying = facts.staying();
    let is_current = |machine: &&StayingMachine<'_>| machine.member.template == service.template;
    let current: Vec<StayingMachine<'_>> = staying.iter().filter(is_current).copied().collect();
    if let Some(failure) = facts.failure(&current) {
        steps.push(ServiceStep::Settle { failure: Some(failure) });
        return steps;
    }
    let nodes: Vec<(NodeId, bool)> =
        facts.nodes.iter().filter(|(_, place)| place.stays).map(|(node, place)| (*node, place.open)).collect();
    let is_at = |machine: &StayingMachine<'_>, node: NodeId| machine.member.node == Some(node);
    let has_settled = |node| current.iter().any(|machine| is_at(machine, node) && facts.is_settled(machine));
    let has_replaced = |node| current.iter().any(|machine| is_at(machine, node) && facts.replaces(machine));
    let is_done = staying.len() == current.len() && nodes.iter().all(|(node, open)| !open || has_settled(*node));
    // These machines are on nodes that are drained, removed or unable to run machines.
    let stray = staying.iter().filter(|machine| !nodes.iter().any(|(node, _)| is_at(machine, *node)));
    steps.extend(stray.map(StayingMachine::farewell));
    if facts.rolls() && is_done {
        steps.push(ServiceStep::Settle { failure: None });
        return steps;
    }
    // Nodes whose machine is being replaced now.
    let has_old = |node| staying.iter().any(|it| is_at(it, node) && it.member.template != service.template);
    let pending =
        nodes.iter().filter(|(node, _)| !has_replaced(*node) && (!has_old(*node) || has_any(&current, *node)));
    let mut budget = (service.spec.update.parallelism as usize).saturating_sub(pending.count());
    let template = match service.rollout.state {
        // A paused update makes no more machines from its own template, which may be broken.
        RolloutState::Paused => service.proven.unwrap_or(service.template),
        _ => service.template,
    };
    let mut numbers = facts.free_numbers();
    for (node, open) in nodes {
        let add = |number| ServiceStep::Add { number, template, node: Some(node), run: 0 };
        let old = staying.iter().filter(|machine| is_at(machine, node) && !is_current(machine));
        let there = service.members.values().any(|member| member.node == Some(node));
        match (has_any(&current, node), has_old(node)) {
            (true, true) if has_replaced(node) => steps.extend(old.map(StayingMachine::farewell)),
            (false, true) if old.clone().any(|machine| facts.blocked.contains(&machine.id)) => {}
            (false, true) if facts.rolls() && budget > 0 => {
                budget -= 1;
                match facts.order() {
                    UpdateOrder::StartFirst => steps.extend(numbers.next().map(add)),
                    UpdateOrder::StopFirst => steps.extend(old.map(StayingMachine::farewell)),
                }
            }
            // A machine that is leaving this node may still run there.
            (false, false) if open && !there => steps.extend(numbers.next().map(add)),
            _ => {}
        }
    }
    steps
}

fn has_any(machines: &[StayingMachine<'_>], node: NodeId) -> bool {
    machines.iter().any(|machine| machine.member.node == Some(node))
}
