//! Balances the load of nodes: decides which machines move, and where. Pure.
//!
//! A node's load is the larger of two shares: of its CPU and of its memory that its machines take. Each move costs an outage, so
//! nothing moves before two nodes are far apart ([`BEGIN`]), and then as few machines as bring them close ([`END`]). Between the
//! two marks nothing happens, so that loads which go up and down move no machine to and fro.
//!
//! A move leaves both of its nodes between their loads of before: the fullest node gets no fuller, and the emptiest no emptier.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::model::{Capacity, Desired, MachineRecord, MachineStatus, Name};

use super::{Candidate, Inventory, obstruction};

/// A whole node, in the unit of loads.
const FULL_LOAD: u128 = 1_000_000;
/// Nodes whose loads differ by less are left alone.
pub const START_GAP: u64 = 200_000;
/// Once begun, nodes are brought as close as this.
pub const TARGET_GAP: u64 = 100_000;
/// A hundredth of a node.
pub const PERCENT: u64 = 10_000;
/// Most moves of one plan: the loads are looked at anew after them.
pub const MOVES_MAX: usize = 64;

/// The load of a machine on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineLoad {
    /// The machine.
    pub machine: MachineId,
    /// Its owner.
    pub node: NodeId,
    /// Thousandths of a core that it is guaranteed, or has used on average if that is more.
    pub cpu_millis: u64,
    /// Bytes that it is guaranteed, or uses if that is more.
    pub memory_bytes: u64,
    /// Resources that a node must have free for it.
    pub guaranteed: Capacity,
    /// Its tenant and service, whose machines are spread over nodes and zones.
    pub service: Option<(Name, String)>,
    /// It is moved only when no other machine would do, since an outage costs it more.
    pub exclusive: bool,
    /// It is a virtual machine, which goes only where it need not boot.
    pub is_vm: bool,
    /// It stays where it is.
    pub fixed: bool,
}

impl MachineLoad {
    /// The load of a machine, by its record and the status that its owner observes; none without an owner.
    pub fn of(record: &MachineRecord, status: Option<&MachineStatus>, now_ms: u64) -> Option<Self> {
        let placement = record.placement?;
        let (spec, resources) = (&record.spec, &record.spec.resources);
        let used_cpu = status.and_then(|status| {
            let uptime_ms = now_ms.saturating_sub(status.started_ms?);
            status.cpu_micros.checked_div(uptime_ms)
        });
        let settled = placement.confirmed && placement.moving.is_none() && placement.previous.is_none();
        let stays = spec.pinned.is_some() || record.desired == Desired::Deleted;
        Some(MachineLoad {
            machine: record.id,
            node: placement.node,
            cpu_millis: u64::from(resources.cpu_millis).max(used_cpu.unwrap_or(0)),
            memory_bytes: resources.memory_bytes.max(status.map_or(0, |status| status.memory_bytes)),
            guaranteed: Capacity {
                cpu_millis: resources.cpu_millis,
                memory_bytes: resources.memory_bytes,
                ..Capacity::default()
            },
            service: spec.service().map(|service| (record.tenant.clone(), service.to_owned())),
            exclusive: spec.exclusive,
            is_vm: spec.options.is_vm(),
            // An owner that does not answer cannot move it.
            fixed: stays || !settled || status.is_none(),
        })
    }
}

/// The load of machines that can only move together, as that of the first one; none if there are none.
pub fn combine(machines: impl Iterator<Item = MachineLoad>) -> Option<MachineLoad> {
    machines.reduce(|sum, next| MachineLoad {
        cpu_millis: sum.cpu_millis.saturating_add(next.cpu_millis),
        memory_bytes: sum.memory_bytes.saturating_add(next.memory_bytes),
        guaranteed: Capacity {
            cpu_millis: sum.guaranteed.cpu_millis.saturating_add(next.guaranteed.cpu_millis),
            memory_bytes: sum.guaranteed.memory_bytes.saturating_add(next.guaranteed.memory_bytes),
            ..Capacity::default()
        },
        // Machines that share volumes cannot be spread.
        service: None,
        exclusive: sum.exclusive || next.exclusive,
        fixed: sum.fixed || next.fixed,
        ..sum
    })
}

/// A machine that is to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedMove {
    /// The machine.
    pub machine: MachineId,
    /// Its present owner.
    pub from: NodeId,
    /// Its next owner.
    pub to: NodeId,
}

/// Since when the nodes have been uneven.
#[derive(Debug, Default)]
pub struct ImbalanceTimer {
    since: Option<Duration>,
}

impl ImbalanceTimer {
    /// Notes a look at the nodes. Returns whether they have been uneven for the time `after`, without a break.
    pub fn observe(&mut self, is_uneven: bool, now: Duration, after: Duration) -> bool {
        self.since = is_uneven.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now.saturating_sub(since) >= after)
    }
}

/// A node while moves are planned.
struct NodeLoad<'a> {
    node: &'a Candidate,
    cpu_millis: u64,
    memory_bytes: u64,
    /// Resources that are free. A machine that leaves the node frees nothing here, since moves may be made in any
    /// order.
    free: Capacity,
}

impl NodeLoad<'_> {
    fn load_with(&self, more: (u64, u64)) -> u64 {
        self.load_of(self.cpu_millis.saturating_add(more.0), self.memory_bytes.saturating_add(more.1))
    }

    fn load_without(&self, less: (u64, u64)) -> u64 {
        self.load_of(self.cpu_millis.saturating_sub(less.0), self.memory_bytes.saturating_sub(less.1))
    }

    fn load(&self) -> u64 {
        self.load_with((0, 0))
    }

    fn load_of(&self, cpu_millis: u64, memory_bytes: u64) -> u64 {
        let share = |used: u64, all: u64| u128::from(used) * FULL_LOAD / u128::from(all.max(1));
        let declared = &self.node.declared;
        let load = share(cpu_millis, declared.cpu_millis.into()).max(share(memory_bytes, declared.memory_bytes));
        u64::try_from(load).unwrap_or(u64::MAX)
    }
}

struct Layout<'a> {
    inventory: &'a Inventory,
    /// Nodes that take machines: the others are neither filled nor emptied.
    nodes: BTreeMap<NodeId, NodeLoad<'a>>,
    machines: Vec<MachineLoad>,
    /// Indexes of the machines of each service.
    services: BTreeMap<(Name, String), Vec<usize>>,
}

/// Loads of the nodes that take part, by the loads of their machines.
pub fn loads(inventory: &Inventory, machines: &[MachineLoad]) -> BTreeMap<NodeId, u64> {
    let layout = Layout::new(inventory, machines);
    layout.nodes.iter().map(|(node, entry)| (*node, entry.load())).collect()
}

/// Plans the moves that even out the nodes; none when they are close enough, or no machine may move.
pub fn balance(inventory: &Inventory, machines: &[MachineLoad]) -> Vec<PlannedMove> {
    let mut layout = Layout::new(inventory, machines);
    let mut steps = Vec::new();
    while steps.len() < MOVES_MAX {
        let min_gap = if steps.is_empty() { START_GAP } else { TARGET_GAP };
        let Some((index, to)) = layout.best_move(min_gap) else { break };
        steps.push(layout.apply_move(index, to));
    }
    steps
}

impl<'a> Layout<'a> {
    fn new(inventory: &'a Inventory, machines: &[MachineLoad]) -> Self {
        let is_eligible =
            |node: &&Candidate| node.alive && node.unschedulable.is_none() && node.declared != Capacity::default();
        let entry = |node: &'a Candidate| (node.id, NodeLoad { node, cpu_millis: 0, memory_bytes: 0, free: node.free });
        let nodes = inventory.values().filter(is_eligible).map(entry).collect();
        let mut layout = Layout { inventory, nodes, machines: machines.to_vec(), services: BTreeMap::new() };
        for (index, machine) in machines.iter().enumerate() {
            if let Some(service) = &machine.service {
                layout.services.entry(service.clone()).or_default().push(index);
            }
            if let Some(entry) = layout.nodes.get_mut(&machine.node) {
                entry.cpu_millis = entry.cpu_millis.saturating_add(machine.cpu_millis);
                entry.memory_bytes = entry.memory_bytes.saturating_add(machine.memory_bytes);
            }
        }
        layout
    }

    /// The best next move between nodes whose loads differ by more than `apart`, from the fullest node that has one. An
    /// exclusive machine moves only when no other one on its node would do.
    fn best_move(&self, min_gap: u64) -> Option<(usize, NodeId)> {
        let mut fullest: Vec<_> = self.nodes.iter().map(|(node, entry)| (Reverse(entry.load()), *node)).collect();
        fullest.sort_unstable();
        let emptiest = fullest.last()?.0.0;
        let sources = fullest.iter().take_while(|(Reverse(load), _)| load.saturating_sub(emptiest) > min_gap);
        sources.flat_map(|(_, from)| [(*from, false), (*from, true)]).find_map(|(from, exclusive)| {
            let is_movable =
                |machine: &MachineLoad| machine.node == from && machine.exclusive == exclusive && !machine.fixed;
            let movable = self.machines.iter().enumerate().filter(|(_, machine)| is_movable(machine));
            let moves = movable.flat_map(|(index, machine)| {
                self.nodes.keys().filter_map(move |to| Some((self.peak_after(machine, *to, min_gap)?, index, *to)))
            });
            moves.min().map(|(_, index, to)| (index, to))
        })
    }

    /// The load of the fuller one of the two nodes after a move; none when it may not be made, or would be no gain.
    fn peak_after(&self, machine: &MachineLoad, to: NodeId, min_gap: u64) -> Option<u64> {
        let (source, destination) = (self.nodes.get(&machine.node)?, self.nodes.get(&to)?);
        let (high, low) = (source.load(), destination.load());
        if high.saturating_sub(low) <= min_gap || obstruction(destination.node).is_some() {
            return None;
        }
        if machine.is_vm && destination.node.hypervisor != source.node.hypervisor {
            return None;
        }
        let (free, needed) = (&destination.free, &machine.guaranteed);
        let fits = needed.cpu_millis <= free.cpu_millis && needed.memory_bytes <= free.memory_bytes;
        let weight = (machine.cpu_millis, machine.memory_bytes);
        let (source_load, target_load) = (source.load_without(weight), destination.load_with(weight));
        let improves = source_load < high && source_load >= low && target_load < high;
        let stays_spread = || self.siblings(machine, to) <= self.siblings(machine, machine.node);
        (fits && improves && stays_spread()).then(|| source_load.max(target_load))
    }

    /// Other machines of its service in the zone of a node, and on the node itself.
    fn siblings(&self, machine: &MachineLoad, node: NodeId) -> (usize, usize) {
        let Some(service) = &machine.service else { return (0, 0) };
        let zone = |node: &NodeId| self.inventory.get(node).map(|node| node.zone.as_str());
        let of_service = self.services.get(service).into_iter().flatten().map(|index| &self.machines[*index]);
        let others = of_service.filter(|other| other.machine != machine.machine);
        others.fold((0, 0), |(in_zone, on_node), other| {
            (in_zone + usize::from(zone(&other.node) == zone(&node)), on_node + usize::from(other.node == node))
        })
    }

    /// Carries a move out; the machine stays there for the rest of the plan.
    fn apply_move(&mut self, index: usize, to: NodeId) -> PlannedMove {
        let machine = &mut self.machines[index];
        let from = std::mem::replace(&mut machine.node, to);
        machine.fixed = true;
        if let Some(source) = self.nodes.get_mut(&from) {
            source.cpu_millis = source.cpu_millis.saturating_sub(machine.cpu_millis);
            source.memory_bytes = source.memory_bytes.saturating_sub(machine.memory_bytes);
        }
        if let Some(destination) = self.nodes.get_mut(&to) {
            destination.cpu_millis = destination.cpu_millis.saturating_add(machine.cpu_millis);
            destination.memory_bytes = destination.memory_bytes.saturating_add(machine.memory_bytes);
            let (free, taken) = (&mut destination.free, &machine.guaranteed);
            free.cpu_millis = free.cpu_millis.saturating_sub(taken.cpu_millis);
            free.memory_bytes = free.memory_bytes.saturating_sub(taken.memory_bytes);
        }
        PlannedMove { machine: machine.machine, from, to }
    }
}

#[cfg(test)]
mod tests;
