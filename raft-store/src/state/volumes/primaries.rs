//! Changes to unused volumes: moving the primary to another node, and restoring retained content.

use fabric::model::{Desired, EpochOrigin, MachineRecord, Role, VolumePrimary, VolumeRecord, check_volume};
use fabric::{Code, NodeId, Reason, Refusal, VolumeId, reason};

use super::super::{State, check_revision};
use super::{good_copies, total_bytes, volume_error};
use crate::command::{Outcome, RestoreRetained};

/// From this feature level on, error hints about a service's machine name the service.
const SERVICE_HINTS_LEVEL: u32 = 4;
/// From this feature level on, the copies of a placement group's unused volumes are promoted together.
const GROUP_PROMOTION_LEVEL: u32 = 5;

impl State {
    /// A machine that uses the volume and is scheduled on a node of the cluster. The volume can only move together with
    /// that machine.
    pub fn pinning_machine(&self, volume: &VolumeRecord) -> Option<&MachineRecord> {
        let is_placed =
            |user: &&MachineRecord| user.placement.is_some_and(|placement| self.nodes.contains_key(&placement.node));
        self.users_of(volume).into_iter().find(is_placed)
    }

    /// Changes the primary of an unused volume. The current primary requests this once the target has all content. A
    /// voter may request it after declaring the primary dead; the target must then have a good copy.
    pub(super) fn set_volume_primary(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        to: NodeId,
    ) -> Result<Outcome, Refusal> {
        self.node_of(to)?;
        let existing = self.volumes.get(&id).filter(|volume| !volume.deleted);
        let Some((volume, primary)) = existing.and_then(|volume| Some((volume, volume.primary?))) else {
            return Err(Refusal::new(Code::NotFound, reason!(VolumeDeleted, id.short())));
        };
        if primary.epoch != epoch {
            let message = reason!(StaleVolumeEpoch, volume.name, epoch);
            return Err(volume_error(Code::StaleEpoch, &volume.name, message));
        }
        let is_voter = self.nodes.get(&actor).is_some_and(|node| node.role == Role::Voter);
        let is_handover = primary.node == actor && primary.settled && !primary.lost;
        if primary.node == to || !(is_handover || (is_voter && good_copies(volume, primary).any(|node| node == to))) {
            let message = reason!(NoGoodCopy, self.name_of(to), volume.name);
            return Err(volume_error(Code::InUse, &volume.name, message));
        }
        if is_handover && self.settings.feature_level >= crate::state::eligibility::ELIGIBILITY_LEVEL {
            self.check_volume_node(&volume.tenant, to)?;
        }
        if let Some(user) = self.pinning_machine(volume) {
            let message = reason!(VolumeMovesWithMachine, user.name, volume.name);
            return Err(volume_error(Code::InUse, &volume.name, message).hint(reason!(
                MoveMachineTo,
                user.name,
                self.name_of(to)
            )));
        }
        let siblings = if is_handover { Vec::new() } else { self.siblings_to_promote(volume, primary, to)? };
        let mut moved = Vec::new();
        for volume in [volume].into_iter().chain(siblings) {
            self.check_not_clone_source(volume)?;
            if is_handover {
                self.check_in_sync(volume, to)?;
                moved.push(self.with_promoted_copy(self.handed_over(volume, to), true));
            } else {
                moved.push(self.failed_over(volume, to));
            }
        }
        Ok(self.put_changed_volumes(moved))
    }

    /// The volumes whose copies on `to` must be promoted along with that of `volume`. Any that stayed behind would
    /// keep its later writes when the primary returns, so the promotion fails if one has no copy there.
    fn siblings_to_promote(
        &self,
        volume: &VolumeRecord,
        primary: VolumePrimary,
        to: NodeId,
    ) -> Result<Vec<&VolumeRecord>, Refusal> {
        let mut promoted = Vec::new();
        if self.settings.feature_level < GROUP_PROMOTION_LEVEL {
            return Ok(promoted);
        }
        let can_return = !primary.lost && self.nodes.contains_key(&primary.node);
        for sibling in self.sibling_volumes(volume) {
            if sibling.options.outside.is_some() || self.pinning_machine(sibling).is_some() {
                continue;
            }
            let holders = self.nodes_with_good_copy(sibling);
            if holders.contains(&to) {
                promoted.push(sibling);
            } else if can_return && !holders.is_empty() {
                let message = reason!(NoGoodCopy, self.name_of(to), sibling.name);
                return Err(volume_error(Code::InUse, &sibling.name, message));
            }
        }
        Ok(promoted)
    }

    /// Restores a volume from content retained on a node. Creates the volume if it does not exist.
    pub(super) fn restore_retained(&mut self, request: &RestoreRetained) -> Result<Outcome, Refusal> {
        let RestoreRetained {
            tenant,
            name,
            node,
            retained_id,
            size_bytes,
            id,
            copies,
            sync_interval_ms,
            expected_revision,
        } = request;
        self.node_of(*node)?;
        let (origin, since_ms) = (EpochOrigin::Volume(*retained_id), self.now_ms());
        let primary = |epoch| VolumePrimary {
            node: *node,
            epoch,
            origin,
            previous_node: None,
            settled: false,
            lost: false,
            since_ms,
        };
        let Some(volume) = self.volume_by_name(tenant, name) else {
            self.check_new_volume(*id, (tenant, name), *copies)?;
            check_volume(*size_bytes, *copies, *sync_interval_ms)?;
            self.check_volume_quota(tenant, 0, total_bytes(*size_bytes, *copies))?;
            let key = (*id, tenant.clone(), name.clone());
            let volume = VolumeRecord::new(key, *size_bytes, (*copies, *sync_interval_ms), since_ms);
            self.put_volume(VolumeRecord { primary: Some(primary(1)), ..volume });
            return Ok(Outcome::Done { revision: self.revision() });
        };
        check_revision(*expected_revision, volume.revision)?;
        self.check_replaceable(volume, *node)?;
        let size_bytes = volume.size_bytes.max(*size_bytes);
        check_volume(size_bytes, volume.desired_copies, volume.interval_ms)?;
        let [before, after] = [volume.size_bytes, size_bytes].map(|bytes| total_bytes(bytes, volume.desired_copies));
        if after > before {
            self.check_volume_quota(tenant, before, after)?;
        }
        let epoch = volume.primary.map_or(0, |primary| primary.epoch) + 1;
        let restored = VolumeRecord {
            size_bytes,
            primary: Some(primary(epoch)),
            copies: self.fallback_copies(volume),
            ..volume.clone()
        };
        self.put_volume(restored);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Checks that a volume's content can be replaced on `node`. Any current content must be on that node, so that the
    /// node can retain it before overwriting it.
    fn check_replaceable(&self, volume: &VolumeRecord, node: NodeId) -> Result<(), Refusal> {
        let (name, to) = (&volume.name, self.name_of(node));
        let refuse = |message: Reason, hint: Reason| Err(volume_error(Code::InUse, name, message).hint(hint));
        if volume.snapshot_of.is_some() {
            return refuse(reason!(SnapshotImmutable, name), reason!(RestoreToOtherName));
        }
        self.check_not_clone_source(volume)?;
        let has_no_content = self.nodes_with_good_copy(volume).is_empty();
        let users = self.users_of(volume);
        if let Some(user) = users.iter().find(|user| user.desired == Desired::Running && !has_no_content) {
            return refuse(reason!(VolumeInUse, user.name, name), self.stop_hint(user));
        }
        let at = self.pinning_machine(volume).and_then(|user| Some((user, user.placement?.node)));
        if let Some((user, at)) = at.filter(|(_, at)| *at != node) {
            let message = reason!(VolumeUserElsewhere, user.name, name, self.name_of(at));
            // Do not suggest a move if the volume has no content, because the move would fail.
            return refuse(
                message,
                match has_no_content {
                    true => reason!(RunOnNode, self.name_of(at)),
                    false => reason!(MoveMachineTo, user.name, to),
                },
            );
        }
        match volume.primary.filter(|_| !has_no_content) {
            Some(primary) if !primary.settled => refuse(reason!(VolumeNotReady, name), reason!(TryAgainSoon)),
            Some(primary) if primary.node != node => {
                let message = reason!(VolumeElsewhere, name, self.name_of(primary.node));
                refuse(message, reason!(MoveVolumeTo, name, to))
            }
            _ => Ok(()),
        }
    }

    /// A hint for removing a machine that uses a volume.
    pub(in crate::state) fn delete_hint(&self, machine: &MachineRecord) -> Reason {
        let service =
            self.index.machine_services.get(&machine.id).filter(|_| self.settings.feature_level >= SERVICE_HINTS_LEVEL);
        match service {
            Some((_, service)) => reason!(DeleteOwningService, service),
            None => reason!(DeleteMachineFirst, machine.name),
        }
    }

    /// The hint for stopping a machine. For a service's machine it suggests scaling to zero, because the service would
    /// recreate the machine.
    pub(super) fn stop_hint(&self, machine: &MachineRecord) -> Reason {
        match self.index.machine_services.get(&machine.id) {
            Some((_, service)) => reason!(ScaleServiceToZero, service),
            None => reason!(StopMachineFirst, machine.name),
        }
    }
}
