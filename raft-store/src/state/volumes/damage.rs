//! Damaged volumes and their repair.
//!
//! Resuming from a copy discards recent writes, so if the damaged content can still be mounted, this happens only at
//! the user's request. The placement group's other volumes also resume from their copies, so that all reflect the same
//! point in time.

use std::collections::BTreeSet;

use fabric::model::{
    EpochOrigin, Name, PendingFailover, VOLUME_DAMAGE_LEVEL, VolumeDamage, VolumePrimary, VolumeRecord, VolumeRepair,
};
use fabric::{Code, NodeId, Refusal, VolumeId, reason};

use super::super::{State, truncate};
use super::{good_copies, next_primary, restore, volume_error};
use crate::command::Outcome;
use crate::limits::REASON_BYTES_MAX;

/// From this feature level on, the copies that a repair needs cannot be removed.
const REPAIR_COPIES_LEVEL: u32 = 6;
/// From this feature level on, failed starts on a damaged volume do not lengthen the backoff after its repair.
const BACKOFF_RESET_LEVEL: u32 = 6;

/// The effect of resuming a volume from a copy.
#[derive(Debug, Default)]
pub struct ResumePlan<'a> {
    /// The nodes that have copies of the volume and of every volume in `rolled_back`.
    pub nodes: BTreeSet<NodeId>,
    /// Other volumes of the placement group that resume from their copies too.
    pub rolled_back: Vec<&'a VolumeRecord>,
    /// Writable volumes of the group that have no matching copy on those nodes. They keep their newer content.
    pub without_copy: Vec<&'a VolumeRecord>,
}

impl State {
    /// The nodes other than the primary that have a good copy.
    pub fn secondary_nodes(&self, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        let Some(primary) = volume.primary else { return BTreeSet::new() };
        good_copies(volume, primary).filter(|node| *node != primary.node && self.is_holder_admitted(*node)).collect()
    }

    /// The other volumes of the placement group: those with the same primary, and the rest.
    fn partition_group<'a>(&'a self, volume: &VolumeRecord) -> (Vec<&'a VolumeRecord>, Vec<&'a VolumeRecord>) {
        let primary = |volume: &VolumeRecord| volume.primary.map(|it| it.node);
        let all = self.with_former_peers(volume.id, |member| {
            let group = self.users_of(member).first().map(|user| self.group_members(user)).unwrap_or_default();
            group.into_iter().flat_map(|machine| self.mounts_of(machine)).map(|(_, other)| other).collect()
        });
        all.into_iter().filter(|other| other.id != volume.id).partition(|other| primary(other) == primary(volume))
    }

    /// The other volumes of the placement group that have the same primary.
    pub fn sibling_volumes<'a>(&'a self, volume: &VolumeRecord) -> Vec<&'a VolumeRecord> {
        self.partition_group(volume).0
    }

    /// A damaged or lost volume whose repair needs the copies of `volume`: the volume itself, or a sibling.
    pub fn awaiting_repair<'a>(&'a self, volume: &'a VolumeRecord) -> Option<&'a VolumeRecord> {
        let mut group = std::iter::once(volume).chain(self.sibling_volumes(volume));
        group.find(|member| member.damage_or_loss().is_some() && !self.secondary_nodes(member).is_empty())
    }

    /// Whether to ignore a report that a settled volume has no copies. A damaged group does not sync, so such a report
    /// predates the damage.
    pub(super) fn keeps_copies_for_repair(&self, volume: &VolumeRecord) -> bool {
        self.settings.feature_level >= REPAIR_COPIES_LEVEL
            && volume.primary.is_some_and(|primary| primary.settled)
            && self.awaiting_repair(volume).is_some()
    }

    /// Refuses to lower the copy count to `copies` while a repair needs the copies. Any of them may be the best one.
    pub(super) fn check_copy_removal(&self, volume: &VolumeRecord, copies: u32) -> Result<(), Refusal> {
        let removes = copies < volume.desired_copies && (copies as usize) < volume.copies.len();
        if !removes || self.settings.feature_level < REPAIR_COPIES_LEVEL {
            return Ok(());
        }
        let Some(damaged) = self.awaiting_repair(volume) else { return Ok(()) };
        let message = reason!(CopiesNeeded, volume.name, damaged.name);
        Err(volume_error(Code::LastCopy, &volume.name, message).hint(reason!(RepairVolume, damaged.name)))
    }

    /// Refuses to settle a moved or promoted volume while a sibling is damaged. Settling drops the older copies, to
    /// which the group must be able to return together. A worker cannot check this: it sees no unscheduled machines.
    pub(super) fn check_siblings_intact(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let is_continued = volume.primary.is_some_and(|primary| matches!(primary.origin, EpochOrigin::Epoch(_)));
        if !is_continued || self.secondary_nodes(volume).is_empty() {
            return Ok(());
        }
        let damaged = self.sibling_volumes(volume).into_iter().find(|sibling| sibling.damage().is_some());
        let Some(damaged) = damaged else { return Ok(()) };
        let message = reason!(CopiesNeeded, volume.name, damaged.name);
        Err(volume_error(Code::LastCopy, &volume.name, message).hint(reason!(RepairVolume, damaged.name)))
    }

    pub fn resume_plan(&self, volume: &VolumeRecord) -> ResumePlan<'_> {
        let mut plan = ResumePlan { nodes: self.secondary_nodes(volume), ..ResumePlan::default() };
        let is_written = |other: &VolumeRecord| {
            self.users_of(other).iter().any(|user| user.spec.options.writes_to(Some(&other.name)))
        };
        let (siblings, elsewhere) = self.partition_group(volume);
        // Unused volumes move one at a time, and the copies of those that have moved are from a later instant.
        plan.without_copy.extend(elsewhere.into_iter().filter(|other| other.primary.is_some() && is_written(other)));
        for other in siblings {
            let common = &plan.nodes & &self.secondary_nodes(other);
            if !common.is_empty() {
                plan.nodes = common;
                plan.rolled_back.push(other);
            } else if is_written(other) {
                plan.without_copy.push(other);
            }
        }
        plan
    }

    /// The nodes that have a copy of a damaged volume, but lack a sibling that another node has. A repair from such a
    /// copy would leave the group at different points in time, so it cannot replace a complete one.
    pub fn partial_holders(&self, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        if self.settings.feature_level < REPAIR_COPIES_LEVEL || volume.damage_or_loss().is_none() {
            return BTreeSet::new();
        }
        &self.secondary_nodes(volume) - &self.resume_plan(volume).nodes
    }

    /// Whether resuming from a copy needs an explicit request, because other volumes of the group lack a copy and would
    /// keep newer data.
    pub fn needs_manual_repair(&self, volume: &VolumeRecord) -> bool {
        self.settings.feature_level >= VOLUME_DAMAGE_LEVEL && !self.resume_plan(volume).without_copy.is_empty()
    }

    /// Returns the volume and its siblings that must roll back with it, each marked as lost on its primary.
    pub(super) fn group_marked_lost(&self, volume: &VolumeRecord) -> Vec<VolumeRecord> {
        let mut volumes = vec![volume.clone()];
        if self.settings.feature_level >= VOLUME_DAMAGE_LEVEL {
            volumes.extend(self.resume_plan(volume).rolled_back.into_iter().cloned());
        }
        for volume in &mut volumes {
            let Some(primary) = &mut volume.primary else { continue };
            volume.copies.retain(|copy| copy.node != primary.node);
            (primary.lost, primary.previous_node) = (true, primary.previous_node.filter(|from| *from != primary.node));
        }
        volumes
    }

    /// Clears the start backoff of the machines that use a lost volume, so that earlier failures do not delay starting
    /// them from a copy. Call this when the primary changes.
    pub(super) fn clear_start_backoffs(&mut self, volume: &VolumeRecord) {
        if self.settings.feature_level < VOLUME_DAMAGE_LEVEL || !volume.primary.is_some_and(|primary| primary.lost) {
            return;
        }
        let delayed = self.users_of(volume).into_iter().filter(|user| user.not_before_ms > self.now_ms());
        for id in delayed.map(|user| user.id).collect::<Vec<_>>() {
            self.change_machine(id, |machine| machine.not_before_ms = 0);
        }
        self.reset_start_backoffs(volume);
    }

    /// Ends the start backoff of a volume's machines, and makes the next one short. One failure stays on record, so that
    /// its reason and alert remain until the machine runs.
    fn reset_start_backoffs(&mut self, volume: &VolumeRecord) {
        if self.settings.feature_level < BACKOFF_RESET_LEVEL {
            return;
        }
        let users = self.users_of(volume).into_iter();
        let delayed = users.filter(|user| user.failures > 1 || user.not_before_ms > self.now_ms());
        for id in delayed.map(|user| user.id).collect::<Vec<_>>() {
            self.change_machine(id, |machine| (machine.failures, machine.not_before_ms) = (machine.failures.min(1), 0));
        }
    }

    /// Stores each record that has changed. Returns the revision of the first volume in the list.
    pub(super) fn put_changed_volumes(&mut self, volumes: Vec<VolumeRecord>) -> Outcome {
        let first = volumes.first().map(|volume| volume.id);
        for volume in volumes {
            if self.volumes.get(&volume.id) != Some(&volume) {
                self.put_volume(volume);
            }
        }
        Outcome::Done { revision: first.and_then(|id| self.volumes.get(&id)).map_or(0, |volume| volume.revision) }
    }

    /// Records the primary's damage report. A `reason` of `None` clears the damage.
    pub(super) fn report_damage(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        reason: Option<&str>,
        is_mountable: bool,
    ) -> Result<Outcome, Refusal> {
        let mut volume = self.volume_on_primary(actor, id, epoch)?.clone();
        // Drop an earlier `AcceptDamage`: it covered only the damage that the user had seen.
        let repair = volume.repair().filter(|repair| *repair == VolumeRepair::FromCopy);
        volume.options.damage = reason.map(|reason| VolumeDamage {
            epoch,
            reason: truncate(reason, REASON_BYTES_MAX),
            is_mountable,
            repair,
        });
        Ok(self.put_changed_volumes(vec![volume]))
    }

    /// Starts a repair. `to` is a live node with the newest copy.
    pub(super) fn repair_volume(
        &mut self,
        (tenant, name): (&Name, &Name),
        accept_damage: bool,
        to: Option<NodeId>,
        expected_revision: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let mut volume = self.require_volume(tenant, name, expected_revision)?.clone();
        let Some(damage) = volume.damage_or_loss() else {
            return Err(volume_error(Code::InUse, name, reason!(VolumeNotDamaged, name)));
        };
        if accept_damage && !damage.is_mountable {
            return Err(volume_error(Code::InUse, name, reason!(VolumeNotMountable, name, damage.reason))
                .hint(reason!(ResumeFromCopy, name)));
        }
        let repair = if accept_damage { VolumeRepair::AcceptDamage } else { VolumeRepair::FromCopy };
        volume.options.damage = Some(VolumeDamage { repair: Some(repair), ..damage });
        let changed = if accept_damage {
            self.group_marked_present(&volume)
        } else {
            self.prepare_resume_from_copy(&volume, to)?
        };
        // The machines of a volume that is still lost cannot start until they have moved to its copy.
        for usable in changed.iter().filter(|member| member.primary.is_some_and(|primary| !primary.lost)) {
            self.reset_start_backoffs(usable);
        }
        Ok(self.put_changed_volumes(changed))
    }

    /// Undoes [`State::group_marked_lost`]. If a volume really is lost, its primary reports that again.
    fn group_marked_present(&self, volume: &VolumeRecord) -> Vec<VolumeRecord> {
        let reinstate = |volume: &VolumeRecord| VolumeRecord {
            primary: volume.primary.map(|primary| VolumePrimary { lost: false, ..primary }),
            ..volume.clone()
        };
        std::iter::once(volume).chain(self.sibling_volumes(volume)).map(reinstate).collect()
    }

    fn prepare_resume_from_copy(
        &self,
        volume: &VolumeRecord,
        to: Option<NodeId>,
    ) -> Result<Vec<VolumeRecord>, Refusal> {
        let name = &volume.name;
        let Some(to) = to.filter(|to| self.resume_plan(volume).nodes.contains(to)) else {
            return Err(volume_error(Code::NoNode, name, reason!(NoReachableCopy, name)).hint(reason!(RecoverVolume)));
        };
        let mut volumes = self.group_marked_lost(volume);
        // A requested rollback replaces the assessment, which may block the failover. A copy that is already promoted
        // may still settle, so its loss stays on record.
        for volume in &mut volumes {
            let promoted = volume.promoted_failover();
            volume.options.failover = promoted.map(|it| Box::new(PendingFailover { assessed_epoch: 0, ..it }));
        }
        volumes.iter().try_for_each(|volume| self.check_not_clone_source(volume))?;
        let Some(holder) = volumes.iter().find_map(|volume| self.pinning_machine(volume)) else {
            for volume in &mut volumes {
                volume.primary = Some(next_primary(restore::failover_primary(volume), to, self.now_ms()));
            }
            return Ok(volumes);
        };
        // A machine uses the volumes. Its node will migrate the group to the copy, so check that the group can move.
        for machine in self.migration_group(holder).machines() {
            self.check_host_dirs(machine, to)?;
            if machine.spec.pinned.is_some() {
                let message = reason!(PinnedAwayFromCopy, machine.name);
                return Err(volume_error(Code::Pinned, name, message).hint(reason!(UnpinMachine, machine.name)));
            }
        }
        Ok(volumes)
    }
}
