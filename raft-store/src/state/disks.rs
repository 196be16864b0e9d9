//! Handles machines whose node is dead. Such a machine either waits for its disk or abandons it, and a deleted one is
//! removed without the node's confirmation.
//!
//! All of this requires feature level 3, because replicas running older binaries must apply entries identically.

use fabric::model::{AbandonedDisk, Desired, MachineRecord, OnLoss, Placement};
use fabric::{Code, MachineId, NodeId, Refusal, reason};

use super::State;
use super::machines::check_deleted;
use super::placement::{clear_failures, may_have_run, reversible_move, unsettled_move};
use crate::command::{Command, Outcome};

/// The feature level from which the ledger records abandoned disks.
const ABANDONED_DISK_LEVEL: u32 = 3;

impl State {
    /// Checks that a machine may start elsewhere without the disk on its dead owner.
    ///
    /// This applies even if the machine's first placement was never confirmed, because the owner may have started the
    /// machine without reporting it.
    pub(super) fn check_abandon_disk(&self, machine: &MachineRecord, placement: &Placement) -> Result<(), Refusal> {
        let options = &machine.spec.options;
        // A disk that is backed by a volume follows the volume failover rules instead.
        if options.on_loss == OnLoss::Restart
            || options.history.abandoned_disk_in(placement.epoch)
            || options.root_disk().is_some()
        {
            return Ok(());
        }
        let why = match self.nodes.get(&placement.node) {
            Some(node) => reason!(DiskUnavailable, node.name),
            None => reason!(DiskOnRemovedNode, self.name_of(placement.node)),
        };
        let message = reason!(AbandonDisk, why, machine.name);
        Err(Refusal::new(Code::DiskAway, message).field("machine", &machine.name))
    }

    /// Whether the machine is already recorded as waiting for the disk on its dead owner, so that another takeover
    /// attempt would be a no-op.
    pub fn waits_for_disk(&self, machine: &MachineRecord) -> bool {
        let settled = machine.placement.filter(|_| reversible_move(machine).is_none());
        let waits = settled.and_then(|placement| self.check_abandon_disk(machine, &placement).err());
        waits.is_some_and(|refusal| machine.wait_reason == Some(self.encode_reason(&refusal.reason())))
    }

    fn abandoned_disk(&self, placement: &Placement) -> AbandonedDisk {
        AbandonedDisk { node: self.name_of(placement.node), epoch: placement.epoch, since_ms: self.now_ms() }
    }

    /// Records the disk that a takeover abandons, unless it was never reported in use.
    pub(super) fn record_abandoned_disk(&mut self, id: MachineId, placement: &Placement) {
        if self.settings.feature_level < ABANDONED_DISK_LEVEL {
            return;
        }
        let abandoned = self.abandoned_disk(placement);
        let used = placement.confirmed || unsettled_move(placement).is_some();
        self.change_machine(id, |machine| {
            let used = used || may_have_run(machine);
            let options = &mut machine.spec.options;
            if (used || options.history.abandoned_disk_in(placement.epoch)) && options.root_disk().is_none() {
                options.history.left_disk = Some(abandoned);
            }
        });
    }

    /// Audit details for a takeover that abandoned a disk or rolled back a move, phrased to follow the machine's name.
    pub(super) fn takeover_details(&self, command: &Command) -> Option<String> {
        if let Command::ForgetLost { machine, .. } = command {
            return self.machines.contains_key(machine).then(|| self.reason_text(reason!(AwaitsStop)));
        }
        let Command::Takeover { machine, epoch, from, .. } = command else { return None };
        let record = self.machines.get(machine)?;
        if let Some((owner, _)) = reversible_move(record).filter(|(_, previous)| previous == from)
            && self.settings.feature_level >= crate::limits::STARTING_LEVEL
        {
            return Some(self.reason_text(reason!(MoveRolledBack, self.name_of(owner), self.name_of(*from))));
        }
        let abandoned = record.spec.options.history.left_disk.as_ref().filter(|abandoned| abandoned.epoch == *epoch)?;
        let owner = record.placement.filter(|placement| placement.epoch > *epoch)?.node;
        Some(self.reason_text(reason!(StartedWithoutDisk, self.name_of(owner), abandoned.node)))
    }

    pub(super) fn use_disk(
        &mut self,
        id: MachineId,
        keep_own_disk: bool,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let machine = self.live_machine(id, expected)?;
        // A stopped machine is never marked as waiting, but its disk can block the machines that share its volumes.
        let others_wait = machine.desired == Desired::Stopped
            && self.group_members(machine).iter().skip(1).any(|other| other.wait_reason.is_some());
        let waits = machine.spec.options.on_loss == OnLoss::Wait && (machine.wait_reason.is_some() || others_wait);
        let abandoned = match machine.placement.filter(|_| waits) {
            _ if keep_own_disk => None,
            Some(placement) => Some(self.abandoned_disk(&placement)),
            None => {
                return Err(Refusal::new(Code::NotWaiting, reason!(NotWaitingForDisk, machine.name))
                    .field("machine", &machine.name)
                    .hint(reason!(InspectMachine, machine.name)));
            }
        };
        if abandoned == machine.spec.options.history.left_disk {
            return Ok(Outcome::Done { revision: machine.revision });
        }
        let wait_reason = self.encode_reason(&reason!(DiskAbandoned));
        self.change_machine(id, |machine| {
            if abandoned.is_some() && machine.wait_reason.is_some() {
                machine.wait_reason = Some(wait_reason);
                clear_failures(machine);
            }
            machine.spec.options.history.left_disk = abandoned;
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Removes a deleted machine whose owner is dead and cannot confirm the deletion. This frees the machine's name,
    /// ports and addresses.
    pub(super) fn forget_lost(
        &mut self,
        id: MachineId,
        epoch: u64,
        from: NodeId,
        checked_in_term: bool,
    ) -> Result<Outcome, Refusal> {
        let Some(machine) = self.machines.get(&id) else { return Ok(Outcome::Removed) };
        check_deleted(machine)?;
        self.owned_placement(from, id, epoch)?;
        self.check_takeover(machine, from, checked_in_term)?;
        if let Err(refusal) = self.check_no_waiver(machine) {
            self.set_wait_reason(id, &refusal.reason());
            return Ok(self.owner_outcome(id));
        }
        self.delete_machine(id);
        Ok(Outcome::Removed)
    }
}
