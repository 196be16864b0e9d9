//! Replicated services: creates machines on any node, replaces them in batches and removes surplus ones.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{RolloutState, UpdateOrder};
use raft_store::command::ServiceStep;

use super::{ActiveMachine, Facts};

pub(crate) fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    let service = facts.service;
    let desired = service.replicas() as usize;
    let mut steps = facts.remove_drained();
    let mut active = facts.active_machines();
    if facts.keeps_numbers() && active.len() > desired {
        active.sort_by_key(|machine| machine.member.number);
        steps.extend(active[desired..].iter().rev().map(ActiveMachine::removal_step));
        return steps;
    }
    if service.rollout.state == RolloutState::Paused {
        steps.extend(paused_steps(facts, &active, desired));
        return steps;
    }
    let (current, mut old): (Vec<ActiveMachine<'_>>, Vec<ActiveMachine<'_>>) =
        active.into_iter().partition(|machine| facts.is_current(machine));
    if let Some(failure) = facts.update_failure(&current) {
        steps.push(ServiceStep::FinishUpdate { failure: Some(failure) });
        return steps;
    }
    if service.rollout.state == RolloutState::RollingBack {
        // Broken machines must not occupy capacity that the working version needs.
        let broken = old.extract_if(.., |machine| machine.facts.condition.problem().is_some());
        steps.extend(broken.map(|machine| ServiceStep::Remove { machine: machine.id }));
    }
    let settled = current.iter().filter(|machine| facts.is_settled(machine)).count();
    if facts.is_rolling() && old.is_empty() && current.len() == desired && settled == desired {
        steps.extend(facts.can_finish(&current).then_some(ServiceStep::FinishUpdate { failure: None }));
        return steps;
    }
    let settled = current.iter().filter(|machine| facts.can_replace(machine)).count();
    let parallelism = service.spec.update.parallelism as usize;
    let lacking = desired.saturating_sub(current.len());
    let (to_add, to_remove) = match facts.update_order() {
        // An old machine is removed only after a new one has settled in its place.
        UpdateOrder::StartFirst => {
            let slots = (desired + parallelism).saturating_sub(facts.occupied_slots());
            let pending = current.len() - settled;
            let batch = if old.is_empty() { lacking } else { parallelism.saturating_sub(pending) };
            let missing = desired.saturating_sub(facts.occupied_slots());
            (lacking.min(batch.max(missing)).min(slots), (settled + old.len()).saturating_sub(desired))
        }
        // Machines that are being deleted count as well, since they may still run.
        UpdateOrder::StopFirst => {
            let slots = desired.saturating_sub(service.members.len());
            let available = settled + old.len();
            let replaced = parallelism.saturating_sub(desired.saturating_sub(available));
            (lacking.min(slots), available.saturating_sub(desired).max(if lacking > 0 { replaced } else { 0 }))
        }
    };
    steps.extend(add_steps(facts, service.template, to_add));
    match old.is_empty() {
        true => steps.extend(scale_down(facts, &current, current.len().saturating_sub(desired))),
        false => {
            // If no machine would be left serving, skip the drain, which would only prolong the outage.
            let is_outage = lacking > 0 && to_remove >= settled + old.len();
            // Surplus machines need no replacement, so they can be removed even if no replacement could be placed.
            let surplus = (settled + old.len()).saturating_sub(desired);
            let to_remove = if surplus > 0 && !facts.blocked.is_empty() { surplus } else { to_remove };
            old.retain(|machine| surplus > 0 || !facts.blocked.contains(&machine.id));
            steps.extend(scale_down(facts, &old, to_remove).into_iter().map(|step| match step {
                ServiceStep::Retire { machine } if is_outage => ServiceStep::Remove { machine },
                step => step,
            }));
        }
    }
    steps
}

/// Existing machines stay as they are. Missing ones are created from the last template that worked.
fn paused_steps(facts: &Facts<'_>, active: &[ActiveMachine<'_>], desired: usize) -> Vec<ServiceStep> {
    let template = facts.service.fallback_template().unwrap_or(facts.service.template);
    let mut steps: Vec<ServiceStep> = add_steps(facts, template, desired.saturating_sub(active.len())).collect();
    steps.extend(scale_down(facts, active, active.len().saturating_sub(desired)));
    steps
}

fn add_steps(facts: &Facts<'_>, template: u64, count: usize) -> impl Iterator<Item = ServiceStep> {
    let number_max = if facts.keeps_numbers() { highest_needed_number(facts) } else { u32::MAX };
    let numbers = facts.free_numbers().take_while(move |number| *number <= number_max);
    numbers.take(count).map(move |number| ServiceStep::Add { number, template, node: None, run: 0 })
}

/// The highest number that the missing replicas need, if they wait for the numbers of departing machines.
fn highest_needed_number(facts: &Facts<'_>) -> u32 {
    let service = facts.service;
    let leaving = service.members.iter().filter(|(id, _)| service.is_leaving(**id));
    let mut departing: BTreeSet<u32> = leaving.map(|(_, member)| member.number).collect();
    departing.extend(facts.deleting_numbers);
    let missing = (service.replicas() as usize).saturating_sub(facts.active_machines().len());
    let usable = (1..u32::MAX).filter(|number| !facts.used_numbers.contains(number) || departing.contains(number));
    usable.take(missing).last().unwrap_or(0)
}

/// Removes `count` machines: first those that do not serve, then those in the fullest zones and nodes, so that the
/// others stay spread.
fn scale_down(facts: &Facts<'_>, from: &[ActiveMachine<'_>], count: usize) -> Vec<ServiceStep> {
    let node_of = |machine: &ActiveMachine<'_>| machine.facts.record.placement.map(|placement| placement.node);
    let zone_of = |node: Option<NodeId>| node.and_then(|node| facts.nodes.get(&node)).map(|info| info.zone.as_str());
    let (mut nodes, mut zones) = (BTreeMap::new(), BTreeMap::new());
    for machine in facts.active_machines() {
        *nodes.entry(node_of(&machine)).or_insert(0_usize) += 1;
        *zones.entry(zone_of(node_of(&machine))).or_insert(0_usize) += 1;
    }
    let mut remaining = from.to_vec();
    let mut steps = Vec::new();
    while steps.len() < count && !remaining.is_empty() {
        let worst = (0..remaining.len()).max_by_key(|index| {
            let (machine, node) = (&remaining[*index], node_of(&remaining[*index]));
            let density = (zones.get(&zone_of(node)).copied(), nodes.get(&node).copied());
            // An unscheduled machine that counts as serving runs at an overflow site.
            (!machine.is_serving() || node.is_none(), density, machine.member.number)
        });
        let machine = remaining.swap_remove(worst.unwrap_or(0));
        let node = node_of(&machine);
        nodes.entry(node).and_modify(|density| *density -= 1);
        zones.entry(zone_of(node)).and_modify(|density| *density -= 1);
        steps.push(machine.removal_step());
    }
    steps
}
