//! The projected placement of machines while moves are planned.

use std::collections::BTreeMap;

use fabric::NodeId;
use fabric::model::{Capacity, Name};

use super::load::MachineLoad;
use crate::placement::{Candidate, Inventory, disk_or_version_problem};

/// The load of a fully used node.
const FULL_LOAD: u128 = 1_000_000;

pub(super) fn subtract(from: Capacity, part: Capacity) -> Capacity {
    Capacity {
        cpu_millis: from.cpu_millis.saturating_sub(part.cpu_millis),
        memory_bytes: from.memory_bytes.saturating_sub(part.memory_bytes),
        disk_bytes: 0,
    }
}

pub(super) struct NodeLoad<'a> {
    node: &'a Candidate,
    cpu_millis: u64,
    memory_bytes: u64,
    pub free: Capacity,
    /// Indexes of the machines that were on the node before any move.
    pub residents: Vec<usize>,
}

impl NodeLoad<'_> {
    pub(super) fn load_with(&self, more: &MachineLoad) -> u64 {
        self.load_of(
            self.cpu_millis.saturating_add(more.cpu_millis),
            self.memory_bytes.saturating_add(more.memory_bytes),
        )
    }

    pub(super) fn load_without(&self, less: &MachineLoad) -> u64 {
        self.load_of(
            self.cpu_millis.saturating_sub(less.cpu_millis),
            self.memory_bytes.saturating_sub(less.memory_bytes),
        )
    }

    pub(super) fn load(&self) -> u64 {
        self.load_of(self.cpu_millis, self.memory_bytes)
    }

    fn load_of(&self, cpu_millis: u64, memory_bytes: u64) -> u64 {
        let share = |used: u64, all: u64| (u128::from(used) * FULL_LOAD).div_ceil(u128::from(all.max(1)));
        let declared = &self.node.capacity;
        let load = share(cpu_millis, declared.cpu_millis.into()).max(share(memory_bytes, declared.memory_bytes));
        u64::try_from(load).unwrap_or(u64::MAX)
    }

    /// The sum of the CPU share and the memory share.
    pub(super) fn share_of(&self, resources: Capacity) -> u64 {
        self.load_of(resources.cpu_millis.into(), 0).saturating_add(self.load_of(0, resources.memory_bytes))
    }

    /// The share of the node that must still be freed; zero if `needed` fits.
    pub(super) fn shortfall(&self, needed: Capacity) -> u64 {
        self.share_of(subtract(needed, self.free))
    }

    fn add_load(&mut self, cpu_millis: u64, memory_bytes: u64) {
        self.cpu_millis = self.cpu_millis.saturating_add(cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_add(memory_bytes);
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub index: usize,
    pub from: NodeId,
    pub to: NodeId,
}

#[derive(Default)]
struct ReplicaCounts<'a> {
    by_zone: BTreeMap<&'a str, usize>,
    by_node: BTreeMap<NodeId, usize>,
}

pub(super) struct Layout<'a> {
    inventory: &'a Inventory,
    /// Nodes that accept machines. Others are neither sources nor destinations.
    pub nodes: BTreeMap<NodeId, NodeLoad<'a>>,
    pub machines: Vec<MachineLoad>,
    services: BTreeMap<(Name, String), ReplicaCounts<'a>>,
    pub moves: Vec<Step>,
}

impl<'a> Layout<'a> {
    pub(super) fn new(inventory: &'a Inventory, machines: &[MachineLoad]) -> Self {
        let is_eligible =
            |node: &&Candidate| node.alive && node.unschedulable.is_none() && node.capacity != Capacity::default();
        let entry = |node: &'a Candidate| {
            (node.id, NodeLoad { node, cpu_millis: 0, memory_bytes: 0, free: node.free, residents: Vec::new() })
        };
        let nodes = inventory.values().filter(is_eligible).map(entry).collect();
        let mut layout =
            Layout { inventory, nodes, machines: machines.to_vec(), services: BTreeMap::new(), moves: Vec::new() };
        for (index, machine) in machines.iter().enumerate() {
            layout.count_replica(index, 1);
            if let Some(entry) = layout.nodes.get_mut(&machine.node) {
                entry.add_load(machine.cpu_millis, machine.memory_bytes);
                entry.residents.push(index);
            }
        }
        layout
    }

    /// Whether a machine could move to a node that had enough free capacity.
    pub(super) fn accepts(&self, machine: &MachineLoad, to: NodeId) -> bool {
        let (Some(source), Some(destination)) = (self.nodes.get(&machine.node), self.nodes.get(&to)) else {
            return false;
        };
        to != machine.node
            && machine.barred.binary_search(&to).is_err()
            && disk_or_version_problem(destination.node).is_none()
            && (!machine.is_vm || destination.node.hypervisor == source.node.hypervisor)
    }

    pub(super) fn fits(&self, index: usize, to: NodeId) -> bool {
        self.nodes[&to].shortfall(self.machines[index].guaranteed) == 0
    }

    /// Whether the free capacity of all nodes together covers `needed`.
    pub(super) fn has_total_free(&self, needed: Capacity) -> bool {
        self.nodes.values().fold(needed, |rest, entry| subtract(rest, entry.free)) == Capacity::default()
    }

    /// Counts the service's other machines in a node's zone and on the node.
    pub(super) fn count_siblings(&self, machine: &MachineLoad, node: NodeId) -> (usize, usize) {
        let Some(replicas) = machine.service.as_ref().and_then(|service| self.services.get(service)) else {
            return (0, 0);
        };
        let (zone, own_zone) = (self.zone_of(node), self.zone_of(machine.node));
        let in_zone = replicas.by_zone.get(zone).map_or(0, |count| count - usize::from(zone == own_zone));
        (in_zone, replicas.by_node.get(&node).map_or(0, |count| count - usize::from(node == machine.node)))
    }

    fn zone_of(&self, node: NodeId) -> &'a str {
        self.inventory.get(&node).map_or("", |node| node.zone.as_str())
    }

    /// Adds `change` to the replica counts of the machine's current node and zone.
    fn count_replica(&mut self, index: usize, change: isize) {
        let (machine, zone) = (&self.machines[index], self.zone_of(self.machines[index].node));
        let Some(service) = &machine.service else { return };
        let replicas = self.services.entry(service.clone()).or_default();
        for count in [replicas.by_zone.entry(zone).or_default(), replicas.by_node.entry(machine.node).or_default()] {
            *count = count.saturating_add_signed(change);
        }
    }

    /// Applies a move and marks the machine immovable for the rest of the plan.
    pub(super) fn apply_move(&mut self, index: usize, to: NodeId) {
        self.moves.push(Step { index, from: self.machines[index].node, to });
        self.machines[index].immovable = true;
        self.transfer(index, to);
    }

    /// Like [`Layout::apply_move`], for moves that run in any order and so cannot use each other's freed capacity.
    pub(super) fn apply_concurrent_move(&mut self, index: usize, to: NodeId) {
        let MachineLoad { node: from, guaranteed, .. } = self.machines[index];
        self.apply_move(index, to);
        if let Some(source) = self.nodes.get_mut(&from) {
            source.free = subtract(source.free, guaranteed);
        }
    }

    /// Reverts all but the first `count` moves.
    pub(super) fn undo_after(&mut self, count: usize) {
        for step in self.moves.split_off(count).into_iter().rev() {
            self.machines[step.index].immovable = false;
            self.transfer(step.index, step.from);
        }
    }

    /// Accounts for a pending machine that the scheduler will place on `node`.
    pub(super) fn reserve(&mut self, node: NodeId, guaranteed: Capacity) {
        if let Some(entry) = self.nodes.get_mut(&node) {
            entry.add_load(guaranteed.cpu_millis.into(), guaranteed.memory_bytes);
            entry.free = subtract(entry.free, guaranteed);
        }
    }

    fn transfer(&mut self, index: usize, to: NodeId) {
        self.count_replica(index, -1);
        let machine = &mut self.machines[index];
        if let Some(source) = self.nodes.get_mut(&std::mem::replace(&mut machine.node, to)) {
            source.cpu_millis = source.cpu_millis.saturating_sub(machine.cpu_millis);
            source.memory_bytes = source.memory_bytes.saturating_sub(machine.memory_bytes);
            source.free.cpu_millis = source.free.cpu_millis.saturating_add(machine.guaranteed.cpu_millis);
            source.free.memory_bytes = source.free.memory_bytes.saturating_add(machine.guaranteed.memory_bytes);
        }
        if let Some(destination) = self.nodes.get_mut(&to) {
            destination.add_load(machine.cpu_millis, machine.memory_bytes);
            destination.free = subtract(destination.free, machine.guaranteed);
        }
        self.count_replica(index, 1);
    }
}
