//! A number of machines on any nodes: made, replaced in turn, and removed if there are too many.

use std::collections::BTreeMap;

use fabric::ids::NodeId;
use fabric::model::{RolloutState, UpdateOrder};
use raft_store::command::ServiceStep;

use super::{Facts, StayingMachine};

pub fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    let service = facts.service;
    let wanted = service.replicas() as usize;
    let mut steps = facts.ended();
    let staying = facts.staying();
    if service.rollout.state == RolloutState::Paused {
        // Existing machines stay as they are; missing ones are made from the last template that worked.
        let template = service.proven.unwrap_or(service.template);
        steps.extend(add(facts, template, wanted.saturating_sub(staying.len())));
        steps.extend(give_up(facts, &staying, staying.len().saturating_sub(wanted)));
        return steps;
    }
    let (current, mut old): (Vec<StayingMachine<'_>>, Vec<StayingMachine<'_>>) =
        staying.into_iter().partition(|machine| machine.member.template == service.template);
    if let Some(failure) = facts.failure(&current) {
        steps.push(ServiceStep::Settle { failure: Some(failure) });
        return steps;
    }
    if service.rollout.state == RolloutState::RollingBack {
        // Broken machines must not take the room of those that worked.
        let broken = old.extract_if(.., |machine| machine.known.condition.trouble().is_some());
        steps.extend(broken.map(|machine| ServiceStep::Remove { machine: machine.id }));
    }
    let settled = current.iter().filter(|machine| facts.is_settled(machine)).count();
    if facts.rolls() && old.is_empty() && current.len() == wanted && settled == wanted {
        steps.push(ServiceStep::Settle { failure: None });
        return steps;
    }
    let settled = current.iter().filter(|machine| facts.replaces(machine)).count();
    let parallelism = service.spec.update.parallelism as usize;
    let lacking = wanted.saturating_sub(current.len());
    let (new, leave) = match facts.order() {
        // Old machines stay until as many new ones have settled.
        UpdateOrder::StartFirst => {
            let room = (wanted + parallelism).saturating_sub(facts.there());
            let pending = current.len() - settled;
            let at_once = if old.is_empty() { lacking } else { parallelism.saturating_sub(pending) };
            let missing = wanted.saturating_sub(facts.there());
            (lacking.min(at_once.max(missing)).min(room), (settled + old.len()).saturating_sub(wanted))
        }
        // Machines that are being deleted count as well, since they may still run.
        UpdateOrder::StopFirst => {
            let room = wanted.saturating_sub(service.members.len());
            let well = settled + old.len();
            let replaced = parallelism.saturating_sub(wanted.saturating_sub(well));
            (lacking.min(room), well.saturating_sub(wanted).max(if lacking > 0 { replaced } else { 0 }))
        }
    };
    steps.extend(add(facts, service.template, new));
    match old.is_empty() {
        true => steps.extend(give_up(facts, &current, current.len().saturating_sub(wanted))),
        false => {
            // If no other machine serves, a drain time only delays the next one.
            let is_gap = lacking > 0 && leave >= settled + old.len();
            // Surplus machines need no replacement, so they may go even if they are blocked.
            let surplus = (settled + old.len()).saturating_sub(wanted);
            let leave = if surplus > 0 && !facts.blocked.is_empty() { surplus } else { leave };
            old.retain(|machine| surplus > 0 || !facts.blocked.contains(&machine.id));
            steps.extend(give_up(facts, &old, leave).into_iter().map(|step| match step {
                ServiceStep::Retire { machine } if is_gap => ServiceStep::Remove { machine },
                step => step,
            }));
        }
    }
    steps
}

fn add(facts: &Facts<'_>, template: u64, count: usize) -> impl Iterator<Item = ServiceStep> {
    facts.free_numbers().take(count).map(move |number| ServiceStep::Add { number, template, node: None, run: 0 })
}

/// Removes `count` machines: first those that do not serve, then those in the fullest zones and nodes, so that the
/// others stay spread.
fn give_up(facts: &Facts<'_>, from: &[StayingMachine<'_>], count: usize) -> Vec<ServiceStep> {
    let node_of = |machine: &StayingMachine<'_>| machine.known.record.placement.map(|placement| placement.node);
    let zone_of = |node: Option<NodeId>| node.and_then(|node| facts.nodes.get(&node)).map(|place| place.zone.as_str());
    let (mut nodes, mut zones) = (BTreeMap::new(), BTreeMap::new());
    for machine in facts.staying() {
        *nodes.entry(node_of(&machine)).or_insert(0_usize) += 1;
        *zones.entry(zone_of(node_of(&machine))).or_insert(0_usize) += 1;
    }
    let mut left = from.to_vec();
    let mut steps = Vec::new();
    while steps.len() < count && !left.is_empty() {
        let worst = (0..left.len()).max_by_key(|at| {
            let (machine, node) = (&left[*at], node_of(&left[*at]));
            let beside = (zones.get(&zone_of(node)).copied(), nodes.get(&node).copied());
            (!machine.serves(), beside, machine.member.number)
        });
        let machine = left.swap_remove(worst.unwrap_or(0));
        let node = node_of(&machine);
        nodes.entry(node).and_modify(|beside| *beside -= 1);
        zones.entry(zone_of(node)).and_modify(|beside| *beside -= 1);
        steps.push(machine.farewell());
    }
    steps
}
