//! Proves that a machine finds capacity after a failure, in any order of takeovers.
//!
//! Several voters reschedule at once, so a simulation of one order could be better than the real outcome. The machine
//! is safe only if its *rivals*, the other machines that need a node, cannot fill all of its candidate nodes.

use fabric::model::{Capacity, Resources};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

impl Amount {
    pub(super) fn needed_by(resources: &Resources) -> Self {
        Amount { cpu_millis: resources.cpu_millis.into(), memory_bytes: resources.memory_bytes }
    }

    pub(super) fn of(capacity: Capacity) -> Self {
        Amount { cpu_millis: capacity.cpu_millis.into(), memory_bytes: capacity.memory_bytes }
    }

    fn combine(self, other: Amount, with: fn(u64, u64) -> u64) -> Amount {
        Amount {
            cpu_millis: with(self.cpu_millis, other.cpu_millis),
            memory_bytes: with(self.memory_bytes, other.memory_bytes),
        }
    }

    pub(super) fn plus(self, other: Amount) -> Amount {
        self.combine(other, u64::saturating_add)
    }

    fn minus(self, other: Amount) -> Amount {
        self.combine(other, u64::saturating_sub)
    }

    fn covers(self, other: Amount) -> bool {
        self.cpu_millis >= other.cpu_millis && self.memory_bytes >= other.memory_bytes
    }
}

/// The placement groups that need a node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    count: u64,
    total: Amount,
    /// The maximum of each resource.
    largest: Amount,
}

impl Demand {
    pub(super) fn add(&mut self, need: Amount) {
        self.count += 1;
        (self.total, self.largest) = (self.total.plus(need), self.largest.combine(need, u64::max));
    }

    pub(super) fn plus(self, other: Demand) -> Demand {
        let (total, largest) = (self.total.plus(other.total), self.largest.combine(other.largest, u64::max));
        Demand { count: self.count + other.count, total, largest }
    }
}

/// One machine against its rivals. Each of the three proofs is sufficient, and none is necessary.
#[derive(Debug)]
pub(super) struct Contest {
    need: Amount,
    rivals: Demand,
    /// The fewest rivals that can fill the nodes so far.
    rivals_needed: u64,
    /// Per node, the resources that rivals can take without displacing the machine.
    slacks: Vec<Amount>,
}

impl Contest {
    /// `demand` includes the machine.
    pub(super) fn new(need: Amount, demand: Demand) -> Self {
        let rivals = Demand { count: demand.count.saturating_sub(1), total: demand.total.minus(need), ..demand };
        Contest { need, rivals, rivals_needed: 0, slacks: Vec::new() }
    }

    /// Adds a candidate node, and returns whether the machine is already safe. `local_demand` is the sum of all groups
    /// that can use this node, including the machine.
    pub(super) fn add_node(&mut self, free: Amount, local_demand: Amount) -> bool {
        if !free.covers(self.need) {
            return false;
        }
        let (slack, largest) = (free.minus(self.need), self.rivals.largest);
        let fitting = |slack: u64, largest: u64| slack.checked_div(largest).unwrap_or(u64::MAX);
        let fitting =
            fitting(slack.cpu_millis, largest.cpu_millis).min(fitting(slack.memory_bytes, largest.memory_bytes));
        self.rivals_needed = self.rivals_needed.saturating_add(fitting).saturating_add(1);
        self.slacks.push(slack);
        free.covers(local_demand) || self.rivals_needed > self.rivals.count
    }

    /// Whether the rivals cannot fill the nodes even if they could be divided at will. They would spend their CPU on
    /// the nodes where it saves the most memory.
    pub(super) fn totals_suffice(mut self) -> bool {
        let costs = |slack: &Amount| (u128::from(slack.cpu_millis) + 1, u128::from(slack.memory_bytes) + 1);
        self.slacks.sort_by(|one, other| {
            let ((one_cpu, one_memory), (other_cpu, other_memory)) = (costs(one), costs(other));
            (other_memory * one_cpu).cmp(&(one_memory * other_cpu))
        });
        let total = self.rivals.total;
        let (mut cpu_left, mut memory_needed) = (u128::from(total.cpu_millis), 0);
        for slack in &self.slacks {
            let (cpu, memory) = costs(slack);
            let spent = if slack.cpu_millis < total.cpu_millis { cpu.min(cpu_left) } else { 0 };
            cpu_left -= spent;
            memory_needed += memory * (cpu - spent) / cpu;
        }
        memory_needed > u128::from(total.memory_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn memory(memory_bytes: u64) -> Amount {
        Amount { cpu_millis: 0, memory_bytes }
    }

    fn is_safe(need: Amount, rivals: &[Amount], nodes: &[Amount]) -> bool {
        let mut demand = Demand::default();
        rivals.iter().chain([&need]).for_each(|amount| demand.add(*amount));
        let mut contest = Contest::new(need, demand);
        nodes.iter().any(|free| contest.add_node(*free, demand.total)) || contest.totals_suffice()
    }

    /// Tries every placement of every subset of the rivals.
    fn can_be_displaced(need: Amount, rivals: &[Amount], nodes: &[Amount]) -> bool {
        let Some((rival, rest)) = rivals.split_first() else { return nodes.iter().all(|free| !free.covers(need)) };
        can_be_displaced(need, rest, nodes)
            || (0..nodes.len()).filter(|at| nodes[*at].covers(*rival)).any(|at| {
                let mut nodes = nodes.to_vec();
                nodes[at] = nodes[at].minus(*rival);
                can_be_displaced(need, rest, &nodes)
            })
    }

    #[test]
    fn equal_machines_may_fill_the_remaining_nodes_exactly() {
        assert!(is_safe(memory(10), &[memory(10); 3], &[memory(20); 2]));
        assert!(!is_safe(memory(10), &[memory(10); 4], &[memory(20); 2]));
    }

    #[test]
    fn small_rivals_can_displace_a_large_machine_although_all_would_fit() {
        assert!(!is_safe(memory(10), &[memory(1); 2], &[memory(10); 2]));
        assert!(is_safe(memory(10), &[memory(1); 2], &[memory(11); 2]));
    }

    #[test]
    fn one_large_rival_does_not_make_all_rivals_large() {
        let rivals = [memory(10), memory(1), memory(1), memory(1), memory(1)];
        assert!(is_safe(memory(1), &rivals, &[memory(10); 2]));
    }

    proptest! {
        #[test]
        fn safe_machine_is_never_displaced(
            machines in prop::collection::vec((0..4_u64, 0..4_u64), 1..6),
            nodes in prop::collection::vec((0..9_u64, 0..9_u64), 0..4),
        ) {
            let amounts = |pairs: &[(u64, u64)]| -> Vec<Amount> {
                pairs.iter().map(|&(cpu_millis, memory_bytes)| Amount { cpu_millis, memory_bytes }).collect()
            };
            let (machines, nodes) = (amounts(&machines), amounts(&nodes));
            let (need, rivals) = (machines[0], &machines[1..]);
            prop_assert!(!(is_safe(need, rivals, &nodes) && can_be_displaced(need, rivals, &nodes)));
        }
    }
}
