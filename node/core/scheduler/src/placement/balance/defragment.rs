//! Finds moves that free enough capacity on one node for a pending machine.
//!
//! This is bin packing, so the search is greedy and bounded. It moves machines off a target node until the pending
//! machine fits. A machine that fits nowhere displaces others, which may move to the target. Each move fits once the
//! previous ones have completed, and moves are planned only if they free enough.

use std::cell::Cell;

use fabric::model::Capacity;
use fabric::{MachineId, NodeId};

use super::layout::Layout;

/// Maximum moves for one pending machine.
const MOVES_PER_MACHINE_MAX: usize = 16;
/// Maximum target nodes tried for one pending machine.
const TARGETS_MAX: usize = 16;
/// Maximum pairs of a machine and a destination examined for one pending machine.
const EFFORT_MAX: usize = 200_000;
/// Maximum length of a chain of displacements.
const DEPTH_MAX: u32 = 2;

/// A machine or placement group that waits for capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingMachine {
    pub machine: MachineId,
    pub guaranteed: Capacity,
    /// The nodes that would accept it if they were empty.
    pub nodes: Vec<NodeId>,
}

/// Adds the shortest sequence of moves that it finds to `layout`, and reserves the freed capacity.
pub(super) fn free_capacity_for(layout: &mut Layout<'_>, pending: &PendingMachine) {
    let (needed, start) = (pending.guaranteed, layout.moves.len());
    if !layout.has_total_free(needed) {
        return;
    }
    let shortfall = |node: &NodeId| Some((layout.nodes.get(node)?.shortfall(needed), *node));
    let mut targets: Vec<_> = pending.nodes.iter().filter_map(shortfall).collect();
    targets.sort();
    let mut search = Search { layout, effort: Cell::new(0), moves_max: start + MOVES_PER_MACHINE_MAX };
    let mut best = None;
    for depth in 0..=DEPTH_MAX {
        for (_, target) in targets.iter().take(TARGETS_MAX) {
            if search.clear(*target, needed, depth, *target) {
                let moves = search.layout.moves[start..].to_vec();
                search.layout.undo_after(start);
                best =
                    best.filter(|(_, shortest): &(_, Vec<_>)| shortest.len() <= moves.len()).or(Some((*target, moves)));
            }
        }
        if let Some((target, moves)) = best {
            moves.into_iter().for_each(|step| layout.apply_move(step.index, step.to));
            return layout.reserve(target, needed);
        }
    }
}

struct Search<'a, 'b> {
    layout: &'a mut Layout<'b>,
    effort: Cell<usize>,
    moves_max: usize,
}

impl Search<'_, '_> {
    /// Moves machines off `node` until `needed` is free there, or else changes nothing. They move to `avoided` only if
    /// they fit nowhere else.
    fn clear(&mut self, node: NodeId, needed: Capacity, depth: u32, avoided: NodeId) -> bool {
        let start = self.layout.moves.len();
        while self.layout.nodes[&node].shortfall(needed) > 0 {
            if !self.evict_one(node, needed, depth, avoided) || self.layout.moves.len() > self.moves_max {
                self.layout.undo_after(start);
                return false;
            }
        }
        true
    }

    /// Reduces the shortfall on `node` by moving one machine away.
    fn evict_one(&mut self, node: NodeId, needed: Capacity, depth: u32, avoided: NodeId) -> bool {
        let (machines, start) = (self.useful_machines(node, needed), self.layout.moves.len());
        let before = self.layout.nodes[&node].shortfall(needed);
        for index in &machines {
            if let Some(to) = self.destinations(*index, avoided).first().filter(|to| self.layout.fits(*index, **to)) {
                self.layout.apply_move(*index, *to);
                return true;
            }
        }
        let Some(depth) = depth.checked_sub(1) else { return false };
        for index in machines {
            for to in self.destinations(index, avoided) {
                self.layout.machines[index].immovable = true;
                let fits = self.clear(to, self.layout.machines[index].guaranteed, depth, node);
                self.layout.machines[index].immovable = false;
                if fits {
                    self.layout.apply_move(index, to);
                    if self.layout.nodes[&node].shortfall(needed) < before {
                        return true;
                    }
                    self.layout.undo_after(start);
                }
            }
        }
        false
    }

    /// The movable machines whose departure reduces the shortfall: the most effective first, then the smallest.
    /// Exclusive machines come last.
    fn useful_machines(&self, node: NodeId, needed: Capacity) -> Vec<usize> {
        let (entry, mut ranked) = (&self.layout.nodes[&node], Vec::new());
        for index in &entry.residents {
            let machine = &self.layout.machines[*index];
            let remaining = entry.shortfall(super::layout::subtract(needed, machine.guaranteed));
            if !machine.immovable && remaining < entry.shortfall(needed) {
                ranked.push((machine.exclusive, remaining, entry.share_of(machine.guaranteed), *index));
            }
        }
        ranked.sort();
        ranked.into_iter().map(|(.., index)| index).collect()
    }

    /// The nodes that accept a machine, best first: it fits, its service stays spread, and the least capacity is left
    /// over. Empty once the search has used up its effort.
    fn destinations(&self, index: usize, avoided: NodeId) -> Vec<NodeId> {
        let (layout, machine) = (&*self.layout, &self.layout.machines[index]);
        if self.effort.replace(self.effort.get().saturating_add(layout.nodes.len())) > EFFORT_MAX {
            return Vec::new();
        }
        let mut ranked = Vec::new();
        for (to, entry) in layout.nodes.iter().filter(|(to, _)| layout.accepts(machine, **to)) {
            let (shortfall, siblings) = (entry.shortfall(machine.guaranteed), layout.count_siblings(machine, *to));
            ranked.push((shortfall, *to == avoided, siblings, entry.share_of(entry.free), *to));
        }
        ranked.sort();
        ranked.into_iter().map(|(.., to)| to).collect()
    }
}
