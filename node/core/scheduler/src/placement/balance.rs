//! Plans the moves of `node balance`. No IO.
//!
//! A plan has four goals, in this order: free capacity for pending machines, meet placement constraints,
//! spread each service over zones and nodes,
//! and even out the load. No move undoes an earlier goal, so repeated planning terminates.
//!
//! A node's load is the larger of its machines' CPU share and memory share. Each move causes an outage, so nothing
//! moves until two nodes differ by [`START_GAP`], and then only as many machines as bring them within [`TARGET_GAP`].
//! This hysteresis keeps fluctuating loads from moving machines back and forth.
//!
//! A move for the load leaves both nodes between their previous loads, so the fullest node gets no fuller and the
//! emptiest no emptier.

mod defragment;
mod layout;
mod load;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Capacity, MachineSpec};
use fabric::{MachineId, NodeId};

pub use self::defragment::PendingMachine;
use self::layout::Layout;
pub use self::load::{MachineLoad, combine_loads};
use super::{Candidate, Inventory, rejection_reason};

/// Load difference above which rebalancing starts.
const START_GAP: u64 = 200_000;
/// Load difference at which rebalancing stops.
const TARGET_GAP: u64 = 100_000;
/// One percent of a node, in load units.
pub const LOAD_PERCENT: u64 = 10_000;
/// Maximum moves per plan, after which the loads are measured again.
const MOVES_MAX: usize = 64;

/// The purpose of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalanceGoal {
    /// Frees capacity for this pending machine. Such moves must run in order, and before all others.
    Place(MachineId),
    Constraints,
    Spread,
    Load,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedMove {
    pub machine: MachineId,
    pub from: NodeId,
    pub to: NodeId,
    pub goal: BalanceGoal,
}

/// Tracks how long the nodes have been imbalanced.
#[derive(Debug, Default)]
pub struct ImbalanceTimer {
    since: Option<Duration>,
}

impl ImbalanceTimer {
    /// Records a sample. Returns whether the imbalance has lasted for `after` without interruption.
    pub fn observe(&mut self, is_uneven: bool, now: Duration, after: Duration) -> bool {
        self.since = is_uneven.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now.saturating_sub(since) >= after)
    }
}

/// The load of each eligible node.
pub fn node_loads(inventory: &Inventory, machines: &[MachineLoad]) -> BTreeMap<NodeId, u64> {
    let layout = Layout::new(inventory, machines);
    layout.nodes.iter().map(|(node, entry)| (*node, entry.load())).collect()
}

/// Describes a machine that waits for capacity. `holders` are the nodes that can provide its volumes. `None` if moving
/// other machines cannot help.
pub fn pending_machine(
    machine: MachineId,
    spec: &MachineSpec,
    inventory: &Inventory,
    holders: &Inventory,
) -> Option<PendingMachine> {
    let (cpu_millis, memory_bytes) = (spec.resources.cpu_millis, spec.resources.memory_bytes);
    let guaranteed = Capacity { cpu_millis, memory_bytes, disk_bytes: 0 };
    let accepts_if_empty = |node: &&Candidate| {
        spec.pinned.is_none_or(|pinned| pinned == node.id)
            && rejection_reason(&Candidate { free: node.capacity, ..(*node).clone() }, spec).is_none()
    };
    let nodes: Vec<NodeId> = holders.values().filter(accepts_if_empty).map(|node| node.id).collect();
    let alive = inventory.values().filter(|node| node.alive);
    let is_covered = alive.fold(guaranteed, |rest, node| layout::subtract(rest, node.free)) == Capacity::default();
    (is_covered && !nodes.is_empty()).then_some(PendingMachine { machine, guaranteed, nodes })
}

/// Plans the moves within one pool of nodes. Earlier entries of `pending` take precedence.
pub fn plan_balance(inventory: &Inventory, machines: &[MachineLoad], pending: &[PendingMachine]) -> Vec<PlannedMove> {
    let (mut layout, mut goals) = (Layout::new(inventory, machines), Vec::new());
    for machine in pending {
        if goals.len() < MOVES_MAX {
            defragment::free_capacity_for(&mut layout, machine);
            goals.resize(layout.moves.len(), BalanceGoal::Place(machine.machine));
        }
    }
    meet_constraints(&mut layout);
    goals.resize(layout.moves.len(), BalanceGoal::Constraints);
    restore_spread(&mut layout);
    goals.resize(layout.moves.len(), BalanceGoal::Spread);
    let mut min_gap = START_GAP;
    while goals.len() < MOVES_MAX {
        let Some((index, to)) = best_load_move(&layout, min_gap) else { break };
        layout.apply_concurrent_move(index, to);
        goals.push(BalanceGoal::Load);
        min_gap = TARGET_GAP;
    }
    let steps = layout.moves.iter().zip(goals);
    steps
        .map(|(step, goal)| PlannedMove { machine: machines[step.index].machine, from: step.from, to: step.to, goal })
        .collect()
}

/// Moves each machine whose constraints another node meets better.
fn meet_constraints(layout: &mut Layout<'_>) {
    for index in 0..layout.machines.len() {
        let machine = &layout.machines[index];
        let open = machine.preferred.iter().filter(|to| layout.accepts(machine, **to) && layout.fits(index, **to));
        let best = open.map(|to| (layout.count_siblings(machine, *to), layout.nodes[to].load_with(machine), *to)).min();
        if let Some((.., to)) = best.filter(|_| !machine.immovable && layout.moves.len() < MOVES_MAX) {
            layout.apply_concurrent_move(index, to);
        }
    }
}

/// Moves each replica that has fewer siblings elsewhere, counted by zone and then by node as the scheduler does.
fn restore_spread(layout: &mut Layout<'_>) {
    let crowding = |machine: &MachineLoad| Reverse(layout.count_siblings(machine, machine.node));
    let mut replicas: Vec<_> = layout.machines.iter().map(crowding).zip(0..).filter(|(it, _)| it.0 > (0, 0)).collect();
    replicas.sort();
    loop {
        let before = layout.moves.len();
        for (_, index) in &replicas {
            if layout.moves.len() < MOVES_MAX
                && let Some(to) = less_crowded_node(layout, *index)
            {
                layout.apply_concurrent_move(*index, to);
            }
        }
        if layout.moves.len() == before {
            return;
        }
    }
}

fn less_crowded_node(layout: &Layout<'_>, index: usize) -> Option<NodeId> {
    let machine = Some(&layout.machines[index]).filter(|machine| !machine.immovable)?;
    let open = layout.nodes.iter().filter(|(to, _)| layout.accepts(machine, **to) && layout.fits(index, **to));
    let (siblings, _, to) =
        open.map(|(to, entry)| (layout.count_siblings(machine, *to), entry.load_with(machine), *to)).min()?;
    (siblings < layout.count_siblings(machine, machine.node)).then_some(to)
}

/// Finds the best move between two nodes whose loads differ by more than `min_gap`, trying the fullest source node
/// first. An exclusive machine moves only if no other machine on its node can.
fn best_load_move(layout: &Layout<'_>, min_gap: u64) -> Option<(usize, NodeId)> {
    let mut fullest: Vec<_> = layout.nodes.iter().map(|(node, entry)| (Reverse(entry.load()), *node)).collect();
    fullest.sort();
    let emptiest = fullest.last()?.0.0;
    let sources = fullest.iter().take_while(|(Reverse(load), _)| load.saturating_sub(emptiest) > min_gap);
    sources.flat_map(|(_, from)| [(*from, false), (*from, true)]).find_map(|(from, exclusive)| {
        let is_movable = |machine: &MachineLoad| machine.exclusive == exclusive && !machine.immovable;
        let movable = layout.nodes[&from].residents.iter().filter(|index| is_movable(&layout.machines[**index]));
        let moves = movable.flat_map(|index| {
            layout.nodes.keys().filter_map(move |to| Some((peak_after(layout, *index, *to, min_gap)?, *index, *to)))
        });
        moves.min().map(|(_, index, to)| (index, to))
    })
}

/// The higher of the two loads after a move. `None` if the move is not allowed or does not help.
fn peak_after(layout: &Layout<'_>, index: usize, to: NodeId, min_gap: u64) -> Option<u64> {
    let machine = &layout.machines[index];
    let (source, destination) = (layout.nodes.get(&machine.node)?, layout.nodes.get(&to)?);
    let (high, low) = (source.load(), destination.load());
    if high.saturating_sub(low) <= min_gap || !layout.accepts(machine, to) || !layout.fits(index, to) {
        return None;
    }
    let (source_load, target_load) = (source.load_without(machine), destination.load_with(machine));
    let improves = source_load < high && source_load >= low && target_load < high;
    let stays_spread = || layout.count_siblings(machine, to) <= layout.count_siblings(machine, machine.node);
    (improves && stays_spread()).then(|| source_load.max(target_load))
}

#[cfg(test)]
mod tests;
