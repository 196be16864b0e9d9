//! A volume's settings and its automatic growth.

use fabric::model::{Name, Replication, VolumeRecord, VolumeSettings};
use fabric::{Code, NodeId, Refusal, VolumeId, reason};

use super::super::protection::with_managed_copies;
use super::super::{State, units};
use super::replication::check_has_copy;
use super::{total_bytes, volume_error};
use crate::command::{Actor, Command, ConfigureVolume, MaintenanceCommand, Outcome, VolumeCommand};

/// Refuses a primary's report that an earlier entry has made obsolete.
pub(super) fn outdated(volume: &VolumeRecord) -> Refusal {
    volume_error(Code::StaleEpoch, &volume.name, reason!(VolumeNotReady, volume.name)).hint(reason!(TryAgainSoon))
}

fn maintenance_of(command: &Command) -> Option<&MaintenanceCommand> {
    let Command::Volume(command) = command else { return None };
    let VolumeCommand::Maintenance(command) = &**command else { return None };
    Some(&**command)
}

impl State {
    pub(super) fn apply_maintenance(
        &mut self,
        actor: &Actor,
        command: &MaintenanceCommand,
    ) -> Result<Outcome, Refusal> {
        match command {
            MaintenanceCommand::Configure { request, settings } => self.configure_settings(actor, request, settings),
            &MaintenanceCommand::Grow { volume, epoch, from_bytes } => {
                self.grow_volume(actor.node, (volume, epoch), from_bytes)
            }
            &MaintenanceCommand::StartSnapshot { volume, epoch } => self.start_snapshot(actor.node, (volume, epoch)),
            MaintenanceCommand::FinishSnapshot { volume, epoch, snapshot, problem } => {
                self.finish_snapshot(actor.node, (*volume, *epoch), *snapshot, problem.as_deref())
            }
            &MaintenanceCommand::HoldSnapshot { snapshot } => self.hold_snapshot(actor.node, snapshot),
            MaintenanceCommand::ManageCopies { tenant, name, copies, expected_revision } => {
                let volume = self.require_volume(tenant, name, *expected_revision)?;
                self.check_not_external(volume)?;
                let changed = with_managed_copies(volume.clone(), *copies);
                self.change_volume(changed)
            }
        }
    }

    fn configure_settings(
        &mut self,
        actor: &Actor,
        request: &ConfigureVolume,
        settings: &VolumeSettings,
    ) -> Result<Outcome, Refusal> {
        // The settings are checked against the new size, and a refusal must undo that change.
        let mut next = self.clone();
        if let Some(volume) = next.volume_by_name(&request.tenant, &request.name)
            && (settings.replication, request.copies) == (Some(Replication::Async), Some(0))
        {
            // Only an asynchronous volume may lose its last copy. The revision stays, since the request may expect it.
            let mut volume = volume.clone();
            volume.options.replication = Replication::Async;
            next.volumes.insert(volume.id, volume);
        }
        next.configure_volume(request)?;
        let volume = next.require_volume(&request.tenant, &request.name, None)?;
        if volume.snapshot_of.is_some() && settings.needs_writable_volume() {
            return Err(volume_error(Code::Invalid, &volume.name, reason!(SnapshotReadOnly, volume.name)));
        }
        let mut volume = settings.applied_to(volume.clone(), self.now_ms())?;
        if let Some(schedule) = volume.options.snapshot_schedule.as_mut().filter(|_| settings.snapshots.is_some()) {
            schedule.requested_by.clone_from(&actor.tenant);
        }
        check_has_copy(&volume)?;
        let changed = if settings.replication.is_some() { next.with_peers_in_mode(volume) } else { vec![volume] };
        let outcome = next.put_changed_volumes(changed);
        *self = next;
        Ok(outcome)
    }

    fn grow_volume(&mut self, actor: NodeId, (id, epoch): (VolumeId, u64), from: u64) -> Result<Outcome, Refusal> {
        let volume = self.volume_on_primary(actor, id, epoch)?;
        let total = |size_bytes| total_bytes(size_bytes, volume.desired_copies);
        let fits = |size_bytes| self.check_volume_quota(&volume.tenant, total(from), total(size_bytes)).is_ok();
        let grown = volume.grown_size_bytes(fits).filter(|_| volume.size_bytes == from);
        let changed = VolumeRecord { size_bytes: grown.ok_or_else(|| outdated(volume))?, ..volume.clone() };
        self.change_volume(changed)
    }

    /// The tenant whose token set the schedule of a snapshot that this command starts. The limits of tokens apply.
    pub(in crate::state) fn snapshot_requester(&self, command: &Command) -> Option<Name> {
        let MaintenanceCommand::StartSnapshot { volume, .. } = maintenance_of(command)? else { return None };
        self.volumes.get(volume)?.options.snapshot_schedule.as_ref()?.requested_by.clone()
    }

    /// Audit details with the size to which a volume has grown.
    pub(in crate::state) fn growth_details(&self, command: &Command) -> Option<String> {
        let MaintenanceCommand::Grow { volume, .. } = maintenance_of(command)? else { return None };
        Some(units::bytes(self.volumes.get(volume)?.size_bytes, false))
    }
}
