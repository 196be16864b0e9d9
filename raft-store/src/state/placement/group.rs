//! Placement, migration and takeover of placement groups (machines that share volumes).
//!
//! A single log entry changes the owner of all machines and the primary of all their volumes. Otherwise two nodes could
//! write to one volume, or two machines could deadlock, each on the node that has the other's volume.

use std::collections::BTreeSet;

use fabric::model::{Desired, MachineRecord, Placement, PreviousOwnerV1 as Previous};
use fabric::{Code, MachineId, MoveId, NodeId, Reason, Refusal, reason};

use super::{State, check_should_run, may_have_run, unsettled_move};
use crate::command::{Outcome, PlaceItem, PlaceResult};
use crate::state::groups::runs_once;

/// Given the move id of `machine`, derives the move id of `other` in the same group move, by XOR with both machine ids.
/// Any one id thus identifies the whole move, while each machine has a distinct id for its disk transfer.
pub fn move_id_for(id: MoveId, machine: MachineId, other: MachineId) -> MoveId {
    MoveId(std::array::from_fn(|at| id.0[at] ^ machine.0[at] ^ other.0[at]))
}

#[derive(Debug)]
pub(super) struct TakeoverPlan {
    /// The new owner.
    node: NodeId,
    /// The machines for the new owner, as (id, former placement, starts with a new disk).
    assigned: Vec<(MachineId, Option<Placement>, bool)>,
    /// Stopped and run-once machines. They lose their owner until they are started again.
    released: Vec<(MachineId, Placement)>,
    /// Machines marked for deletion. The takeover removes their records.
    deleted: Vec<MachineId>,
}

impl State {
    /// Finds another group member that is moving, or has not yet started on its destination. No machine may join the
    /// group's node until that move has finished.
    pub(in crate::state) fn migrating_peer<'a>(&'a self, machine: &'a MachineRecord) -> Option<&'a MachineRecord> {
        let is_moving = |at: Placement| at.active_move.is_some() || unsettled_move(&at).is_some();
        self.group_members(machine).into_iter().skip(1).find(|other| other.placement.is_some_and(is_moving))
    }

    /// Why an unscheduled machine must wait for a move.
    pub fn move_wait_reason(&self, machine: &MachineRecord) -> Option<Reason> {
        let other = self.migrating_peer(machine)?;
        Some(reason!(PeerMoving, other.name))
    }

    /// The result for a machine that was already placed with its group earlier in this batch.
    pub(super) fn already_placed(&self, item: &PlaceItem) -> Option<PlaceResult> {
        let machine = self.machines.get(&item.machine).filter(|_| self.has_groups())?;
        let placement = machine.placement.filter(|placement| placement.epoch == item.expected_epoch + 1)?;
        let is_new = machine.revision == self.revision() && !placement.confirmed;
        is_new.then_some(PlaceResult::Placed { machine: machine.id, node: placement.node, epoch: placement.epoch })
    }

    /// Assigns unscheduled machines to `node`. Returns the result for the first one.
    pub(in crate::state) fn place_together(&mut self, machines: &[MachineId], node: NodeId) -> PlaceResult {
        let assigned = machines.iter().map(|id| {
            let had_disk = self.machines.get(id).is_some_and(|machine| machine.epoch > 0);
            (*id, None, had_disk)
        });
        let assigned = assigned.collect();
        self.apply_takeover_plan(TakeoverPlan { node, assigned, released: Vec::new(), deleted: Vec::new() })
    }

    /// Returns the result for the first machine.
    fn apply_takeover_plan(&mut self, plan: TakeoverPlan) -> PlaceResult {
        let TakeoverPlan { node, assigned, released, deleted } = plan;
        deleted.into_iter().for_each(|id| self.delete_machine(id));
        for (id, placement) in released {
            self.record_abandoned_disk(id, &placement);
            self.change_machine(id, |machine| {
                machine.placement = None;
                if machine.desired == Desired::Running {
                    machine.desired = Desired::Stopped;
                }
            });
        }
        let mut first = None;
        for (id, former, fresh) in &assigned {
            if let Some(former) = former.as_ref().filter(|_| *fresh) {
                self.record_abandoned_disk(*id, former);
            }
            let previous = former.map(|former| Previous { node: former.node, epoch: former.epoch });
            let placed = self.assign_to(*id, node, previous, *fresh);
            first.get_or_insert(placed);
        }
        // Do this last: a volume's primary does not move while any of its writers is still elsewhere.
        assigned.iter().for_each(|(id, ..)| self.move_primaries(*id, node));
        first.unwrap_or_else(|| {
            let refusal = Refusal::internal("the placement group is empty");
            PlaceResult::Refused { machine: MachineId::default(), refusal }
        })
    }

    /// Takes a machine over from a dead node, together with the machines on that node that share its volumes.
    pub(super) fn take_over_group(
        &mut self,
        (id, from): (MachineId, NodeId),
        (candidates, reason): (&[NodeId], &str),
        checked_in_term: bool,
    ) -> Result<Outcome, Refusal> {
        let machine = self.machine_of(id)?;
        let assigned = self.scheduling_group(machine);
        check_should_run(assigned.machines()[0])?;
        self.check_takeover(machine, from, checked_in_term)?;
        let machines = assigned.ids();
        self.settle_started(id);
        let machine = self.machine_of(id)?;
        let result = match self.plan_takeover(machine, from, (candidates, reason)) {
            Ok(plan) => self.apply_takeover_plan(plan),
            Err(refusal) => {
                machines.iter().for_each(|machine| self.set_wait_reason(*machine, &refusal.reason()));
                PlaceResult::Refused { machine: id, refusal }
            }
        };
        Ok(Outcome::Placed { items: vec![result] })
    }

    /// Plans the takeover of a machine and its group from a dead node.
    ///
    /// If the group had just moved to that node and not all machines had started, the source still has their disks. The
    /// group then returns to the source, provided that the volumes there are still current. If a machine has already
    /// written to them at the destination, the group goes to a node with good copies instead.
    pub(super) fn plan_takeover(
        &self,
        machine: &MachineRecord,
        from: NodeId,
        (candidates, reason): (&[NodeId], &str),
    ) -> Result<TakeoverPlan, Refusal> {
        let group = self.scheduling_group(machine);
        let placement_of = |other: &MachineRecord| other.placement.filter(|placement| placement.node == from);
        let stranded = self.group_members(machine).into_iter().filter_map(|other| Some((other, placement_of(other)?)));
        let (deleted, stranded): (Vec<_>, Vec<_>) = stranded.partition(|(other, _)| other.desired == Desired::Deleted);
        let group_ids: BTreeSet<MachineId> = group.ids().into_iter().collect();
        let source = stranded.iter().find_map(|(_, placement)| unsettled_move(placement)).map(|(_, source)| source);
        let source = source.filter(|_| !stranded.iter().any(|(other, _)| may_have_run(other)));
        let has_volumes =
            |node: &NodeId| self.nodes.contains_key(node) && group.missing_volume_reason(*node, |_| true).is_none();
        let node = match source.filter(has_volumes) {
            Some(source) => {
                let has_capacity =
                    self.check_node_present(source).is_ok() && self.check_free_capacity(&group, source).is_ok();
                if !has_capacity || !candidates.contains(&source) {
                    return Err(self.source_unavailable_error(machine, (source, from)));
                }
                source
            }
            None => {
                let mut leaving =
                    stranded.iter().filter(|(other, _)| group_ids.contains(&other.id) || !runs_once(other));
                leaving.try_for_each(|(other, placement)| self.check_abandon_peer_disk(other, placement))?;
                let others: Vec<NodeId> = candidates.iter().copied().filter(|node| *node != from).collect();
                let others = self.sort_for_spread(machine, group.nodes_with_volumes(&others));
                let proposed = Some(reason).filter(|reason| candidates.is_empty() && !reason.is_empty());
                let why = group.machines().iter().find_map(|member| self.pinned_reason(member, from));
                let why = why.or_else(|| self.pending_reason(&group, proposed));
                self.first_fit(&group, &others, why)?
            }
        };
        stranded.iter().chain(&deleted).try_for_each(|(other, _)| self.check_no_waiver(other))?;
        let has_disk = |placement: &Placement| {
            source.is_some() && unsettled_move(placement).is_some_and(|(_, source)| source == node)
        };
        let assigned = group.machines().iter().map(|member| match member.placement {
            Some(placement) => (member.id, Some(placement), !has_disk(&placement)),
            None => (member.id, None, member.epoch > 0),
        });
        let mut assigned: Vec<_> = assigned.collect();
        let others = stranded.into_iter().filter(|(other, _)| !group_ids.contains(&other.id));
        let (returning, released): (Vec<_>, Vec<_>) = others.partition(|(_, placement)| has_disk(placement));
        // Stopped and run-once machines also return to the source if their disks are there. Their resources are still
        // reserved.
        assigned.extend(returning.into_iter().map(|(other, placement)| (other.id, Some(placement), false)));
        let released = released.into_iter().map(|(other, placement)| (other.id, placement)).collect();
        Ok(TakeoverPlan { node, assigned, released, deleted: deleted.into_iter().map(|(other, _)| other.id).collect() })
    }

    fn source_unavailable_error(&self, machine: &MachineRecord, (source, owner): (NodeId, NodeId)) -> Refusal {
        let (from, to) = (self.name_of(source), self.name_of(owner));
        Refusal::new(Code::NoNode, reason!(MoveInterrupted, from, to)).field("machine", &machine.name).hint(reason!(
            RestoreEitherNode,
            from,
            to
        ))
    }

    /// Like [`State::check_abandon_disk`], but the error names the blocking machine, because it is shown for the whole
    /// group.
    fn check_abandon_peer_disk(&self, machine: &MachineRecord, placement: &Placement) -> Result<(), Refusal> {
        self.check_abandon_disk(machine, placement).map_err(|refusal| {
            let message = reason!(PeerBlocked, machine.name, refusal.reason());
            refusal.with_reason(message)
        })
    }

    /// The machines on `node` that are part of a group move, given one machine and its move id.
    pub(in crate::state) fn machines_in_move(
        &self,
        node: NodeId,
        (machine, id): (MachineId, MoveId),
    ) -> Vec<MachineId> {
        if !self.has_groups() {
            return vec![machine];
        }
        let is_in_move = |other: &&MachineRecord| {
            let moving = other.placement.and_then(|placement| placement.active_move);
            moving.is_some_and(|moving| moving.id == move_id_for(id, machine, other.id))
        };
        self.machines_on(node).filter(is_in_move).map(|other| other.id).collect()
    }

    pub(super) fn abort_group_move(&mut self, machine: MachineId, placement: &Placement) {
        let Some(moving) = placement.active_move.filter(|_| self.has_groups()) else { return };
        for other in self.machines_in_move(placement.node, (machine, moving.id)) {
            self.change_placement(other, |placement| placement.active_move = None);
        }
    }
}
