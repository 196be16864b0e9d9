//! Handles a live node losing a volume's content, for example after its disk was replaced.
//!
//! The volume fails over to a copy, as after a node failure. The machine's own disk still exists, however, so the
//! machine migrates with that disk to a node that has a copy.

use fabric::model::{Desired, MachineRecord, VolumePrimary, VolumeRecord, VolumeRepair};
use fabric::{Code, NodeId, Reason, Refusal, VolumeId, reason};

use super::super::{PlacementGroup, State, unsettled_move};
use super::good_copies;
use crate::command::{Command, Outcome, VolumeCommand};

/// From this feature level on, the ledger refuses a move that would roll back part of a group without a repair request.
const REPAIR_REQUEST_LEVEL: u32 = 6;

impl State {
    /// Records the primary's report that it no longer has the content.
    pub(super) fn record_content_loss(&mut self, actor: NodeId, id: VolumeId, epoch: u64) -> Result<Outcome, Refusal> {
        let volumes = self.group_marked_lost(self.volume_on_primary(actor, id, epoch)?);
        Ok(self.put_changed_volumes(volumes))
    }

    /// Why a machine is waiting for this volume.
    pub(in crate::state) fn volume_wait_reason(
        &self,
        volume: &VolumeRecord,
        primary: VolumePrimary,
        article: &str,
    ) -> Reason {
        if let Some(reason) = self.blocked_failover_reason(volume).filter(|_| volume.options.sync.is_some()) {
            return reason;
        }
        let name = &volume.name;
        let holder = if primary.lost { good_copies(volume, primary).next() } else { Some(primary.node) };
        let Some(holder) = holder else {
            let owner = self.name_of(primary.node);
            return reason!(VolumeLost, article, name, owner);
        };
        match self.nodes.get(&holder) {
            Some(record) => reason!(VolumeUnavailable, record.name, article, name),
            None => reason!(VolumeOnRemovedNode, article, name, self.name_of(holder)),
        }
    }

    /// Checks that the destination has a copy of a volume that the machine's current node has lost.
    pub(super) fn check_target_has_copy(
        &self,
        (machine, group): (&MachineRecord, &PlacementGroup<'_>),
        volume: &VolumeRecord,
        to: NodeId,
    ) -> Result<(), Refusal> {
        let is_in_sync = volume.options.sync.as_ref().is_some_and(|sync| sync.is_in_sync(to));
        if let Some(reason) = self.blocked_failover_reason(volume).filter(|_| !is_in_sync) {
            return Err(Refusal::new(Code::InUse, reason).field("machine", &machine.name));
        }
        if group.can_provide(volume, to) {
            return self.check_repair_requested(machine, volume);
        }
        let (to, name) = (self.name_of(to), &volume.name);
        let message = reason!(DestinationWithoutCopy, to, name);
        Err(Refusal::new(Code::InUse, message).field("machine", &machine.name).hint(reason!(InspectVolume, name)))
    }

    /// Refuses to resume a lost volume from a copy while its group waits for a repair request. A worker cannot check
    /// this: it sees no unscheduled machines, and so misses the volumes that only they write.
    fn check_repair_requested(&self, machine: &MachineRecord, volume: &VolumeRecord) -> Result<(), Refusal> {
        if self.settings.feature_level < REPAIR_REQUEST_LEVEL || !self.needs_manual_repair(volume) {
            return Ok(());
        }
        let mut group = std::iter::once(volume).chain(self.sibling_volumes(volume));
        if group.any(|member| member.repair() == Some(VolumeRepair::FromCopy)) {
            return Ok(());
        }
        let message = reason!(VolumeDamaged, volume.name);
        let refusal = Refusal::new(Code::InUse, message).field("machine", &machine.name);
        Err(refusal.hint(reason!(ResumeFromCopy, volume.name)))
    }

    /// The machines that must leave `node` because it no longer has their volumes: the content was lost, or moved away
    /// with another machine. Normally these are machines waiting to start. After a repair request, running and stopped
    /// machines are included too.
    pub fn stranded_machines(&self, node: NodeId) -> impl Iterator<Item = &MachineRecord> + '_ {
        let is_requested = |volume: &VolumeRecord| volume.repair() == Some(VolumeRepair::FromCopy);
        let has_repairs = self.volumes_on(node).any(is_requested);
        self.machines_on(node).filter(move |machine| {
            let is_settled =
                machine.placement.is_some_and(|at| at.active_move.is_none() && unsettled_move(&at).is_none());
            let lost = || {
                let volumes = self.mounts_of(machine).map(|(_, volume)| volume);
                volumes.filter(|volume| volume.primary.is_some_and(|primary| primary.lost))
            };
            let is_repair_requested = has_repairs && machine.desired != Desired::Deleted && lost().any(is_requested);
            let waits = machine.desired == Desired::Running && machine.wait_reason.is_some();
            let leaves = is_repair_requested || (waits && !lost().any(|volume| self.needs_manual_repair(volume)));
            leaves
                && is_settled
                && machine.spec.pinned != Some(node)
                && self.solo_group(machine).missing_volume_reason(node, |_| false).is_some()
        })
    }

    /// Audit details with the age of the copy that a volume resumed from, phrased to follow the node's name.
    pub(in crate::state) fn resume_details(&self, command: &Command) -> Option<String> {
        let Command::Volume(command) = command else { return None };
        let VolumeCommand::Resume { volume, as_of_ms, .. } = **command else { return None };
        let volume = self.volumes.get(&volume)?;
        let age_ms = volume.primary?.since_ms.saturating_sub(as_of_ms);
        let loss_ms = volume.promoted_failover().map_or(age_ms, |pending| pending.loss_ms());
        Some(self.reason_text(reason!(CopyAge, loss_ms.div_ceil(1000))))
    }
}
