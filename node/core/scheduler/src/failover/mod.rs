//! Reschedules machines that have no live owner node. The pure function [`sweep`] decides which machines to place and
//! which to take over from a dead node.
//!
//! Every live voter is a rescheduler, and a rendezvous hash assigns each machine to one of them. Two
//! reschedulers for one machine are harmless, since the ledger accepts one proposal per epoch. An exclusive machine
//! waits until its dead owner's lease expires; other machines may start elsewhere as soon as membership confirms the
//! death. The ledger validates each proposal again when applying it.
//!
//! The record of a deleted machine on a dead node is removed under the same conditions as a takeover, so that its name
//! can be reused.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::{PLACE_BATCH_MAX, TAKEOVERS_IN_FLIGHT_MAX};
use fabric::model::{Desired, MachineRecord};
use fabric::{MachineId, MoveId, NodeId};
use raft_store::state::{State, reversible_move};
use smartnode_cluster::OwnerState;

use crate::placement::{self, Inventory, ScheduleError};

pub(crate) mod driver;
pub(crate) mod forecast;
mod proposals;

/// Maximum placements, and maximum takeovers, per sweep. A node that dies meanwhile waits for the next sweep.
const SWEEP_MACHINES_MAX: usize = 512;

/// The actions that a sweep has planned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SweepPlan {
    /// Machines that have no owner and may be placed now.
    pub place: Vec<MachineId>,
    /// Machines to take over from a dead node, each with that node and the placement epoch.
    pub take_over: Vec<(MachineId, NodeId, u64)>,
    /// Deleted machines without an owner: their records can be removed.
    pub forget: Vec<(MachineId, u64)>,
    /// Deleted machines on a dead node, each with that node and the placement epoch. Their records can be removed; if
    /// the node returns, it quarantines their disks.
    pub forget_lost: Vec<(MachineId, NodeId, u64)>,
    /// Moves to abort because the machine is stopped and its node is dead. Aborting releases the capacity reserved at
    /// the destination.
    pub abort: Vec<(MachineId, MoveId, u64)>,
}

impl SweepPlan {
    /// Whether machines may have been left for the next sweep.
    fn is_full(&self) -> bool {
        self.place.len().max(self.take_over.len()) == SWEEP_MACHINES_MAX
    }

    /// Removes the machines to place and to take over next.
    fn next_batch(&mut self) -> Option<Vec<MachineId>> {
        let (place, take_over) =
            (self.place.len().min(PLACE_BATCH_MAX), self.take_over.len().min(TAKEOVERS_IN_FLIGHT_MAX));
        let machines = self.place.drain(..place).chain(self.take_over.drain(..take_over).map(|(id, ..)| id));
        (place + take_over > 0).then(|| machines.collect())
    }
}

/// The machines that a sweep examines. Those on live nodes are not visited, unless they are being deleted.
fn ownerless_machines<'a>(
    state: &'a State,
    owners: &'a BTreeMap<NodeId, OwnerState>,
) -> impl Iterator<Item = &'a MachineRecord> {
    let is_dead = move |node: &NodeId| !matches!(owners.get(node), Some(OwnerState::Alive | OwnerState::Away));
    let lost = state.nodes_with_machines().filter(is_dead).flat_map(move |node| state.machines_on(node));
    // Skip machines that wait for their disks, so that they do not delay machines that can be placed.
    let lost = lost.filter(move |machine| !state.waits_for_disk(machine) && !state.waits_for_stop(machine));
    lost.chain(state.unplaced()).chain(state.deleting().filter(|machine| machine.placement.is_none()))
}

/// The rescheduler responsible for a machine: the one with the highest rendezvous hash.
pub fn rescheduler_of(machine: MachineId, reschedulers: &BTreeSet<NodeId>) -> Option<NodeId> {
    let weight = |node: &NodeId| *blake3::Hasher::new().update(&node.0).update(&machine.0).finalize().as_bytes();
    reschedulers.iter().copied().max_by_key(weight)
}

/// The nodes to propose for a machine, or the reason why there are none. For a placement group, the spec holds the
/// resources of all members.
///
/// While a move can still be rolled back, only the source and destination have the disk, so only they are
/// proposed, even if they accept no new machines. Nodes on which the machine has failed come last: a node where
/// everything fails is idle, and would otherwise score best.
pub(crate) fn candidate_nodes(machine: &MachineRecord, inventory: &Inventory) -> (Vec<NodeId>, Option<ScheduleError>) {
    let move_nodes = reversible_move(machine);
    if let Some((owner, source)) = move_nodes.filter(|(_, source)| inventory.contains_key(source)) {
        let alive = |node: &NodeId| inventory.get(node).is_some_and(|node| node.alive);
        return ([source, owner].into_iter().filter(alive).collect(), None);
    }
    match placement::rank_nodes(machine.id, &machine.spec, inventory) {
        Ok(candidates) => (candidates, None),
        Err(error) => (Vec::new(), Some(error)),
    }
}

/// Keeps at most `limit` items. Each pass starts with a different batch, so that unplaceable machines do not starve the
/// others.
fn truncate_fairly<T>(items: &mut Vec<T>, limit: usize, pass: usize) {
    let batch = PLACE_BATCH_MAX.min(TAKEOVERS_IN_FLIGHT_MAX);
    if items.len() > batch {
        let first = pass.wrapping_mul(batch) % items.len();
        items.rotate_left(first);
        items.truncate(limit);
    }
}

/// Plans actions for the machines assigned to this rescheduler. `pass` counts the sweeps.
pub(crate) fn sweep<'a>(
    pass: usize,
    now_ms: u64,
    machines: impl Iterator<Item = &'a MachineRecord>,
    is_assigned: impl Fn(&MachineRecord) -> bool,
    owners: &BTreeMap<NodeId, OwnerState>,
) -> SweepPlan {
    let mut plan = SweepPlan::default();
    for machine in machines {
        let owner = machine.placement.map(|at| owners.get(&at.node).copied().unwrap_or(OwnerState::Removed));
        if matches!(owner, Some(OwnerState::Alive | OwnerState::Away)) || !is_assigned(machine) {
            continue;
        }
        match (&machine.placement, machine.desired) {
            (None, Desired::Deleted) => plan.forget.push((machine.id, machine.epoch)),
            (None, Desired::Running) if machine.not_before_ms <= now_ms => plan.place.push(machine.id),
            (None, _) => {}
            (Some(placement), Desired::Running) => plan.take_over.push((machine.id, placement.node, placement.epoch)),
            (Some(placement), Desired::Deleted) => plan.forget_lost.push((machine.id, placement.node, placement.epoch)),
            // A stopped machine is not taken over: its disk stays on its node. If a user starts it, it is placed again.
            (Some(placement), Desired::Stopped) => {
                plan.abort.extend(placement.active_move.map(|moving| (machine.id, moving.id, placement.epoch)));
            }
        }
    }
    truncate_fairly(&mut plan.place, SWEEP_MACHINES_MAX, pass);
    truncate_fairly(&mut plan.take_over, SWEEP_MACHINES_MAX, pass);
    truncate_fairly(&mut plan.forget, PLACE_BATCH_MAX, pass);
    truncate_fairly(&mut plan.forget_lost, PLACE_BATCH_MAX, pass);
    truncate_fairly(&mut plan.abort, PLACE_BATCH_MAX, pass);
    plan
}

/// The lowest machine id in a placement group. Hashing this id gives all members the same rescheduler.
pub(crate) fn group_representative(state: &State, machine: &MachineRecord) -> MachineId {
    state.group_members(machine).iter().map(|other| other.id).min().unwrap_or(machine.id)
}

/// Keeps one proposal per placement group, since the ledger places its machines together. If a machine waits for a
/// volume that a stopped machine holds on a dead node, the stopped machine is taken over.
pub(crate) fn merge_groups(state: &State, plan: SweepPlan, owners: &BTreeMap<NodeId, OwnerState>) -> SweepPlan {
    let is_dead = |node: &NodeId| !matches!(owners.get(node), Some(OwnerState::Alive | OwnerState::Away));
    let (mut place, mut takeovers, mut groups) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    // If a group member has an unconfirmed move, propose the takeover for that member: its disk restricts the whole
    // group to the move's source and destination.
    let takeover_for = |machine: &MachineRecord| {
        let group = state.migration_group(machine);
        let placed = group.machines().iter().filter_map(|other| Some((*other, other.placement?)));
        let first = placed.min_by_key(|(other, _)| (reversible_move(other).is_none(), other.id));
        first.map(|(other, placement)| (other.id, placement.node, placement.epoch))
    };
    takeovers.extend(plan.take_over.iter().filter_map(|(id, ..)| takeover_for(state.machines.get(id)?)));
    for machine in plan.place.iter().filter_map(|id| state.machines.get(id)) {
        let holder = state.group_anchor(machine).filter(|holder| holder.placement.is_some_and(|at| is_dead(&at.node)));
        match holder {
            Some(holder) => takeovers.extend(takeover_for(holder)),
            None if groups.insert(state.scheduling_group(machine).ids().into_iter().min()) => place.push(machine.id),
            None => {}
        }
    }
    SweepPlan { place, take_over: takeovers.into_iter().collect(), ..plan }
}

#[cfg(test)]
mod tests;
