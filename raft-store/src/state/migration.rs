//! Machine migration. `MoveBegin` reserves resources on the destination. The move is then either committed by
//! `MoveSwitch` or cancelled by `MoveAbort`.
//!
//! Only the first of those two commands succeeds: `MoveSwitch` changes the epoch that `MoveAbort` expects, and
//! `MoveAbort` removes the move that `MoveSwitch` expects. The source, the destination and any client may send
//! `MoveAbort`, so a move can be aborted through any node.
//!
//! Machines that share volumes move together. Each command names one of them and applies to all.

use fabric::model::{Desired, MachineRecord, MoveV1 as Move, PastMove, Placement, PreviousOwnerV1 as Previous};
use fabric::{Code, IdempotencyKey, MachineId, MoveId, NodeId, Reason, Refusal, reason};

use super::State;
use super::audit::move_key;
use super::placement::{move_id_for, unsettled_move, unsettled_move_error};
use crate::command::{Command, CommandResponse, Outcome};

/// The feature level from which the ledger records each machine's moves.
const MOVE_HISTORY_LEVEL: u32 = 3;

/// Status of a move, looked up by its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyedMoveStatus {
    /// The move has been neither committed nor aborted.
    InProgress,
    /// The destination owns the machine, and has not reported yet that the machine runs.
    Switched,
    /// The machine was moved. It may have moved again since.
    Done,
    /// The move was aborted, or the source stopped owning the machine before the switch.
    Aborted,
    Refused(Refusal),
}

impl State {
    /// Looks up a move by its idempotency key, already scoped by [`State::client_key`]. `None` if the ledger has no
    /// such move.
    pub fn move_status_by_key(&self, machine: MachineId, key: IdempotencyKey) -> Option<KeyedMoveStatus> {
        let response = |verb| self.idempotency_record(move_key(verb, machine, key)).map(|record| &record.response);
        let (id, epoch) = match response("move-begin")? {
            CommandResponse::Done(Outcome::Moving { id, epoch }) => (*id, *epoch),
            CommandResponse::Done(_) => return None,
            CommandResponse::Refused(stored) => {
                let mut refusal = stored.clone();
                refusal.decode();
                return Some(KeyedMoveStatus::Refused(refusal));
            }
        };
        let placement = self.machines.get(&machine).and_then(|record| record.placement);
        if matches!(response("move-switch"), Some(CommandResponse::Done(_))) {
            let is_starting = placement.is_some_and(|placement| placement.epoch == epoch + 1 && !placement.confirmed);
            return Some(if is_starting { KeyedMoveStatus::Switched } else { KeyedMoveStatus::Done });
        }
        let open = placement.and_then(|placement| placement.active_move).is_some_and(|moving| moving.id == id);
        Some(if open { KeyedMoveStatus::InProgress } else { KeyedMoveStatus::Aborted })
    }

    pub(super) fn move_begin(
        &mut self,
        machine: MachineId,
        from_epoch: u64,
        id: MoveId,
        to: NodeId,
    ) -> Result<Outcome, Refusal> {
        let (record, placement) = self.placement_in_epoch(machine, from_epoch)?;
        let refuse = |code, message: Reason| Err(Refusal::new(code, message).field("machine", &record.name));
        match placement.active_move {
            Some(moving) if moving.id == id && moving.to == to => return Ok(Outcome::Moving { id, epoch: from_epoch }),
            Some(moving) => {
                let to = self.name_of(moving.to);
                return refuse(Code::Moving, reason!(MachineMoving, record.name, to));
            }
            None => {}
        }
        if record.desired == Desired::Deleted {
            return refuse(Code::Deleted, reason!(MachineDeleting, record.name));
        }
        if unsettled_move(&placement).is_some() {
            return Err(unsettled_move_error(record));
        }
        if to == placement.node {
            let owner = self.name_of(to);
            return refuse(Code::Placed, reason!(AlreadyOnNode, record.name, owner));
        }
        if let Some(other) = self.migrating_peer(record) {
            return Err(unsettled_move_error(other));
        }
        self.check_destination(record, to)?;
        let (members, since_ms) = (self.migration_group(record).ids(), self.now_ms());
        self.settle_started(machine);
        for other in members {
            let id = move_id_for(id, machine, other);
            self.change_placement(other, |placement| placement.active_move = Some(Move { id, to, since_ms }));
        }
        Ok(Outcome::Moving { id, epoch: from_epoch })
    }

    pub(super) fn move_switch(
        &mut self,
        actor: NodeId,
        machine: MachineId,
        id: MoveId,
        from_epoch: u64,
    ) -> Result<Outcome, Refusal> {
        let (record, placement) = self.owned_placement(actor, machine, from_epoch)?;
        if placement.active_move.is_none_or(|moving| moving.id != id) {
            return Err(Refusal::new(Code::NoMove, reason!(MoveAborted, id.short()))
                .field("machine", &record.name)
                .hint(reason!(StaysOnSource)));
        }
        let members = self.machines_in_move(placement.node, (machine, id));
        let stays = |other: &&&MachineRecord| other.spec.options.writes_to(None) && !members.contains(&other.id);
        let group = self.migration_group(record);
        let writer = group.machines().iter().find(stays).copied();
        if let Some(other) = writer.or_else(|| self.reader_left_behind(&group, placement.node)) {
            let message = reason!(PeerNotMoving, other.name, record.name);
            return Err(Refusal::new(Code::NoMove, message).field("machine", &record.name).hint(reason!(TryAgain)));
        }
        members.iter().filter_map(|id| self.machines.get(id)).try_for_each(|it| self.check_moving_in_sync(it))?;
        let moved = members.into_iter().filter_map(|other| Some((other, self.switch_owner(other)?)));
        let moved: Vec<(MachineId, NodeId)> = moved.collect();
        // Do this last: a volume's primary does not move while any of its writers is still elsewhere.
        moved.into_iter().for_each(|(other, to)| self.move_primaries(other, to));
        Ok(self.owner_outcome(machine))
    }

    /// Makes the destination of a machine's move its owner, and returns that node.
    fn switch_owner(&mut self, machine: MachineId) -> Option<NodeId> {
        let Placement { node: from, epoch, active_move: moving, .. } = self.machines.get(&machine)?.placement?;
        let (to, since_ms) = (moving?.to, self.now_ms());
        let past = PastMove {
            from: self.name_of(from),
            to: self.name_of(to),
            epoch: epoch + 1,
            at_ms: since_ms,
            outage_ms: None,
            sync_ms: 0,
        };
        let entry = (self.settings.feature_level >= MOVE_HISTORY_LEVEL).then_some(past);
        self.change_machine(machine, |record| {
            entry.into_iter().for_each(|past| record.spec.options.history.record_move(past));
            record.epoch += 1;
            record.placement = Some(Placement {
                node: to,
                epoch: record.epoch,
                since_ms,
                confirmed: false,
                needs_new_disk: false,
                previous: Some(Previous { node: from, epoch }),
                active_move: None,
            });
        });
        Some(to)
    }

    /// Aborts a move. Idempotent while the placement epoch is still `from_epoch`, so that the source can retry after a
    /// lost response.
    pub(super) fn move_abort(&mut self, machine: MachineId, id: MoveId, from_epoch: u64) -> Result<Outcome, Refusal> {
        let (record, placement) = self.placement_in_epoch(machine, from_epoch)?;
        if let Some(moving) = placement.active_move.filter(|moving| moving.id != id) {
            return Err(
                Refusal::new(Code::NoMove, reason!(OtherMove, moving.id.short())).field("machine", &record.name)
            );
        }
        let is_open = |other: &MachineId| {
            let placement = self.machines.get(other).and_then(|record| record.placement);
            placement.is_some_and(|placement| placement.active_move.is_some())
        };
        // Deleting this machine ends only its own move. The rest of its group may still hold reservations.
        let mut members = self.machines_in_move(placement.node, (machine, id));
        members.retain(is_open);
        for other in members {
            self.change_placement(other, |placement| placement.active_move = None);
        }
        Ok(self.owner_outcome(machine))
    }

    /// Whether the machine's placement epoch `epoch` began with a move away from `node`.
    pub(super) fn has_moved_away(&self, node: NodeId, machine: MachineId, epoch: u64) -> bool {
        let from = self.name_of(node);
        let is_match = |past: &PastMove| past.epoch == epoch && past.from == from;
        self.machines.get(&machine).is_some_and(|record| record.spec.options.history.moves.iter().any(is_match))
    }

    /// Records a move's downtime and sync duration. Only its source node may report them, since only the source knows
    /// when it stopped the machine.
    pub(super) fn record_move_timing(
        &mut self,
        actor: NodeId,
        machine: MachineId,
        epoch: u64,
        (outage_ms, sync_ms): (u64, u64),
    ) -> Result<Outcome, Refusal> {
        let record = self.machine_of(machine)?;
        if !self.has_moved_away(actor, machine, epoch) {
            let from = self.name_of(actor);
            let message = reason!(MoveNotFound, record.name, epoch, from);
            return Err(Refusal::new(Code::NoMove, message).field("epoch", epoch));
        }
        self.change_machine(machine, |record| {
            let moves = record.spec.options.history.moves.iter_mut();
            for past in moves.filter(|past| past.epoch == epoch) {
                (past.outage_ms, past.sync_ms) = (Some(outage_ms), sync_ms);
            }
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Audit details for a completed move, phrased to follow the machine's name.
    pub(super) fn move_details(&self, command: &Command) -> Option<String> {
        let Command::MoveMeasured { machine, epoch, outage_ms, .. } = command else { return None };
        let past = self.machines.get(machine)?.spec.options.history.moves.iter().find(|past| past.epoch == *epoch)?;
        Some(self.reason_text(reason!(Moved, past.from, past.to, outage_ms)))
    }

    pub(super) fn change_placement(&mut self, machine: MachineId, change: impl FnOnce(&mut Placement)) {
        self.change_machine(machine, |record| {
            if let Some(placement) = &mut record.placement {
                change(placement);
            }
        });
    }
}
