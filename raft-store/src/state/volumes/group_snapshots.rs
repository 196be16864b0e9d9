//! Group snapshots: ordinary snapshots that list each other, and are created and restored in one entry.

use fabric::model::{Name, VolumeRecord};
use fabric::{Code, Refusal, VolumeId, reason};

use super::super::State;
use super::volume_error;
use crate::command::{GroupAction, GroupCommand, Outcome, VolumeCommand};

/// Maximum volumes in a group snapshot or group backup.
const GROUP_VOLUMES_MAX: usize = 64;

impl State {
    /// Applies the request to all volumes or to none.
    pub(super) fn apply_volume_group(&mut self, command: &GroupCommand) -> Result<Outcome, Refusal> {
        let GroupCommand { tenant, name, action } = command;
        let mut next = self.clone();
        match action {
            GroupAction::Snapshot { sources, copies, sync_interval_ms } => {
                next.snapshot_group(command, sources, *copies, *sync_interval_ms)?;
            }
            GroupAction::Restore { from, expected_revision } => {
                self.require_volume(tenant, name, *expected_revision)?;
                for (volume, snapshot) in self.group_restore_pairs(tenant, name, from)? {
                    next.restore_volume((tenant, &volume), &snapshot, None)?;
                }
            }
            GroupAction::Schedule { plan, expected_revision } => {
                self.check_not_external(self.require_volume(tenant, name, None)?)?;
                next.schedule_backups((tenant, name), Some(plan), *expected_revision)?;
                let mut volume = next.require_volume(tenant, name, None)?.clone();
                volume.options.backup_group = true;
                next.put_volume(volume);
            }
        }
        *self = next;
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Checks that these volumes can be snapshotted together: all must have content, on the same node.
    ///
    /// # Errors
    /// Names the first volume that prevents it.
    pub fn check_group_snapshot(&self, volumes: &[&VolumeRecord]) -> Result<(), Refusal> {
        if !(1..=GROUP_VOLUMES_MAX).contains(&volumes.len()) {
            let message = reason!(GroupVolumeCount, volumes.len(), GROUP_VOLUMES_MAX);
            return Err(Refusal::new(Code::Limit, message));
        }
        for volume in volumes {
            self.check_not_external(volume)?;
            let (name, first) = (&volume.name, volumes[0]);
            let message = match self.primary_for_clone(volume)? {
                None => reason!(VolumeEmpty, name),
                Some(primary) if first.primary.is_some_and(|other| other.node == primary.node) => continue,
                Some(_) => reason!(VolumesOnDifferentNodes, first.name, name),
            };
            return Err(volume_error(Code::InUse, name, message).hint(reason!(StartGroup)));
        }
        Ok(())
    }

    fn snapshot_group(
        &mut self,
        command: &GroupCommand,
        sources: &[(Name, VolumeId)],
        copies: u32,
        sync_interval_ms: u64,
    ) -> Result<(), Refusal> {
        let tenant = &command.tenant;
        let volumes = sources.iter().map(|(source, _)| self.require_volume(tenant, source, None));
        self.check_group_snapshot(&volumes.collect::<Result<Vec<_>, _>>()?)?;
        for (index, (source, id)) in sources.iter().enumerate() {
            let text = if index == 0 { command.name.to_string() } else { format!("{}-{source}", command.name) };
            let name: Name = text.parse().map_err(|_| {
                Refusal::new(Code::Invalid, reason!(SnapshotNameLength, text)).hint(reason!(ShortenName))
            })?;
            self.create_volume(&VolumeCommand::Create {
                id: *id,
                tenant: tenant.clone(),
                name: name.clone(),
                size_bytes: 0,
                copies,
                sync_interval_ms,
                source: Some(source.clone()),
                snapshot: true,
            })?;
            let mut snapshot = self.require_volume(tenant, &name, None)?.clone();
            snapshot.options.snapshot_group = sources.iter().map(|(_, id)| *id).collect();
            self.put_volume(snapshot);
        }
        Ok(())
    }

    /// The (volume, snapshot) pairs that make up the group snapshot `from` of volume `name`.
    ///
    /// # Errors
    /// `from` is not a group snapshot of that volume, or one of the group's volumes or snapshots was deleted.
    pub fn group_restore_pairs(&self, tenant: &Name, name: &Name, from: &Name) -> Result<Vec<(Name, Name)>, Refusal> {
        let (volume, snapshot) = (self.require_volume(tenant, name, None)?, self.require_volume(tenant, from, None)?);
        if snapshot.snapshot_of != Some(volume.id) || snapshot.options.snapshot_group.is_empty() {
            return Err(volume_error(Code::Invalid, name, reason!(NotGroupSnapshot, from, name)));
        }
        let existing = |id: VolumeId| self.volumes.get(&id).filter(|volume| !volume.deleted);
        let pair = |id: &VolumeId| {
            let member = existing(*id)?;
            Some((existing(member.snapshot_of?)?.name.clone(), member.name.clone()))
        };
        snapshot.options.snapshot_group.iter().map(pair).collect::<Option<_>>().ok_or_else(|| {
            let message = reason!(GroupSnapshotIncomplete, from);
            volume_error(Code::NotFound, name, message).hint(reason!(RestoreSingleVolume, name, from))
        })
    }
}
