//! Restores a unit's volumes. A backup is first downloaded to its node, and one ledger entry then makes it the content.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Name, VolumeRecord};
use fabric::{Code, NodeId, VolumeId, random_bytes};
use raft_store::command::{Command, OriginChange, RestoreRetained, SetOrigin, VolumeCommand};
use raft_store::policies::units::Unit;
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateVolume, UpdateVolume, VolumeReplication, parse_name};
use smartnode_cluster::Progress;

use super::catalog::{OpenBackup, Part};
use super::definition::{Definition, VolumeDefinition};
use super::disk::DiskNeeds;
use super::{step_of, write_as};
use crate::handle::Protect;

/// Bytes of a manifest in one ledger entry.
const MANIFEST_PART_BYTES: usize = 200 << 10;

/// The command that gives a volume the retained content `id` of `node`.
pub(super) fn restore_request(
    tenant: &Name,
    volume: &CreateVolume,
    node: NodeId,
    id: VolumeId,
) -> Result<RestoreRetained> {
    Ok(RestoreRetained {
        tenant: tenant.clone(),
        name: parse_name("volume", &volume.name)?,
        node,
        retained_id: id,
        size_bytes: volume.size_bytes,
        id,
        copies: 0,
        sync_interval_ms: volume.every_ms,
        expected_revision: None,
    })
}

pub(super) fn restore_command(request: RestoreRetained) -> Command {
    Command::Volume(Box::new(VolumeCommand::RestoreRetained(Box::new(request))))
}

impl Protect {
    pub(super) fn find_volume(&self, tenant: &Name, name: &str) -> Option<VolumeRecord> {
        self.read(|state| state.volume_by_name(tenant, &name.parse().ok()?).cloned())
    }

    /// Downloads a volume's data to `node`. `None` if the volume had no data.
    pub(super) async fn stage_volume(
        &self,
        backup: &OpenBackup,
        volume: &VolumeDefinition,
        node: NodeId,
        progress: &Progress,
    ) -> Result<Option<RestoreRetained>> {
        let Some(Part { repository, backup: part, .. }) = backup.parts.get(&volume.id.to_string()) else {
            return Ok(None);
        };
        let tenant = &backup.definition.unit.tenant;
        let request =
            restore_request(tenant, &volume.settings, node, VolumeId(random_bytes(&*self.cluster.seams().entropy)))?;
        // No volume has revision 0, so one that takes a free name during the download is not replaced.
        let expected_revision = self.find_volume(tenant, &volume.settings.name).is_none().then_some(0);
        progress.set_phase(&format!("downloading volume {}", volume.settings.name), 0);
        let retained_id = self.parts.volumes.stage_backup((repository, part, &backup.key), node, progress).await?;
        Ok(Some(RestoreRetained { retained_id, size_bytes: part.size_bytes, expected_revision, ..request }))
    }

    /// Creates the volume, or replaces its content and retains the old one. Removes the staged data if that is refused.
    pub(super) async fn swap_volume(&self, caller: &Caller, request: RestoreRetained) -> Result<()> {
        let RestoreRetained { tenant, name, node, retained_id, .. } = request.clone();
        if let Err(failure) = self.parts.requests.write(&write_as(caller), restore_command(request)).await {
            // After a timeout the command may have been applied.
            if ![Class::Timeout, Class::Unreachable].contains(&failure.class) {
                self.parts.volumes.discard_staged(node, retained_id).await;
            }
            return Err(failure);
        }
        let volume = self.find_volume(&tenant, name.as_str()).ok_or_else(|| Failure::not_found("volume", &name))?;
        self.parts.volumes.wait_for_content(&volume).await?;
        if self.find_volume(&tenant, name.as_str()).and_then(|it| it.primary).is_none_or(|it| it.node != node) {
            let message = format!("volume {name} moved during the restore and may have its previous content");
            return Err(Failure::new(Code::StaleEpoch, message).hint("repeat the command"));
        }
        Ok(())
    }

    /// Creates a volume without copies, from the backup or else empty.
    pub(super) async fn create_volume(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        (volume, node): (&VolumeDefinition, NodeId),
        progress: &Progress,
    ) -> Result<()> {
        if let Some(staged) = self.stage_volume(backup, volume, node, progress).await? {
            return self.swap_volume(caller, staged).await;
        }
        let CreateVolume { name, size_bytes, every_ms, .. } = volume.settings.clone();
        let request = CreateVolume { size_bytes, every_ms, ..CreateVolume::named(name) };
        self.send(caller, ops::CreateVolume::at(backup.definition.unit.tenant.as_str()).body(&request)).await.map(drop)
    }

    /// Creates a volume without copies for each entry of `names`, which maps names in the backup to free ones. Fails if
    /// no nodes could run a second instance of the unit.
    pub(crate) async fn clone_volumes(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        names: &BTreeMap<String, Name>,
        progress: &Progress,
    ) -> Result<()> {
        self.api()?.check_permission(caller, "restore", "backup")?;
        let nodes = self.place_unit(
            caller,
            &backup.definition,
            &DiskNeeds::of_volumes(backup, &backup.definition.volumes),
            true,
        )?;
        for (index, mut volume) in backup.definition.volumes.iter().cloned().enumerate() {
            let Some(name) = names.get(&volume.settings.name) else { continue };
            if self.find_volume(&backup.definition.unit.tenant, name.as_str()).is_some() {
                return Err(Failure::new(Code::Exists, format!("volume {name} already exists")));
            }
            volume.settings.name = name.to_string();
            let step = step_of(progress, index, backup.definition.volumes.len());
            self.create_volume(caller, backup, (&volume, nodes[&volume.group]), &step).await?;
        }
        Ok(())
    }

    /// Applies the settings of a new volume. This cluster may have too few nodes for its copies.
    pub(super) async fn configure_volume(
        &self,
        caller: &Caller,
        tenant: &Name,
        settings: &CreateVolume,
        progress: &Progress,
    ) -> Result<()> {
        let CreateVolume { name, copies, max_loss, verify, throttle, grow_to_bytes, snapshot_schedule, .. } =
            settings.clone();
        let list = |items: &[String]| (!items.is_empty()).then(|| items.to_vec());
        let (constraints, preferences) = (list(&settings.constraints), list(&settings.preferences));
        let update = UpdateVolume {
            constraints,
            preferences,
            max_loss,
            verify,
            throttle,
            grow_to_bytes,
            snapshot_schedule,
            ..UpdateVolume::default()
        };
        let call = ops::UpdateVolume::at(tenant.as_str(), &name);
        if update != UpdateVolume::default() {
            self.send(caller, call.clone().body(&update)).await?;
        }
        for count in (1..=copies).rev() {
            match self
                .send(caller, call.clone().body(&UpdateVolume { copies: Some(count), ..UpdateVolume::default() }))
                .await
            {
                Ok(_) => break,
                Err(failure) if count == copies => {
                    progress.add_note(format!(
                        "warning: volume {name} has fewer copies than before: {}",
                        failure.refusal.message
                    ));
                }
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Gives the new volumes their replication mode. A group stays asynchronous if this cluster refuses the mode for
    /// one of its volumes, since a machine cannot write to volumes of both kinds.
    pub(super) async fn restore_modes(
        &self,
        caller: &Caller,
        definition: &Definition,
        new_volumes: &[String],
        progress: &Progress,
    ) -> Result<()> {
        let tenant = &definition.unit.tenant;
        let groups: BTreeSet<u32> = definition.volumes.iter().map(|volume| volume.group).collect();
        for group in groups {
            let (mut modes, mut changed) = (self.plan_modes(definition, group, new_volumes), Vec::new());
            while let Some((name, mode)) = modes.pop() {
                let Err(failure) = self.set_mode(caller, tenant, &name, mode).await else {
                    changed.push(name);
                    continue;
                };
                let cause = &failure.refusal.message;
                progress.add_note(format!("warning: volume {name} is restored without {mode} replication: {cause}"));
                for other in &changed {
                    self.set_mode(caller, tenant, other, VolumeReplication::Async).await?;
                }
                break;
            }
        }
        Ok(())
    }

    /// The new volumes of a group that become synchronous. An existing copied volume keeps its mode, which they follow.
    fn plan_modes(&self, definition: &Definition, group: u32, new: &[String]) -> Vec<(String, VolumeReplication)> {
        let (mut modes, mut existing) = (Vec::new(), None::<VolumeReplication>);
        for VolumeDefinition { settings, .. } in definition.volumes.iter().filter(|volume| volume.group == group) {
            let Some(record) = self.find_volume(&definition.unit.tenant, &settings.name) else { continue };
            if record.desired_copies == 0 {
                continue;
            }
            match new.contains(&settings.name) {
                true => modes.push((settings.name.clone(), settings.replication.unwrap_or_default())),
                false => existing = Some(record.options.replication.into()),
            }
        }
        let modes = modes.into_iter().map(|(name, mode)| (name, existing.unwrap_or(mode)));
        modes.filter(|(_, mode)| *mode != VolumeReplication::Async).collect()
    }

    async fn set_mode(&self, caller: &Caller, tenant: &Name, name: &str, mode: VolumeReplication) -> Result<()> {
        let update = UpdateVolume { replication: Some(mode), ..UpdateVolume::default() };
        self.send(caller, ops::UpdateVolume::at(tenant.as_str(), name).body(&update)).await.map(drop)
    }

    /// Records that a volume is the project's, and which files `up` has copied into it.
    pub(super) async fn restore_origin(&self, caller: &Caller, unit: &Unit, volume: &VolumeDefinition) -> Result<()> {
        if volume.claims.is_empty() {
            return Ok(());
        }
        let sources = volume.claims.iter().cloned().collect();
        let mut changes = vec![OriginChange::Claim { project: unit.name.clone(), sources }];
        for (index, part) in volume.manifest.chunks(MANIFEST_PART_BYTES).enumerate() {
            let (offset, total_bytes) = ((index * MANIFEST_PART_BYTES) as u32, volume.manifest.len() as u32);
            changes.push(OriginChange::Manifest { offset, total_bytes, bytes: part.to_vec() });
        }
        for change in changes {
            let origin =
                SetOrigin { tenant: unit.tenant.clone(), name: parse_name("volume", &volume.settings.name)?, change };
            let command = Command::Volume(Box::new(VolumeCommand::SetOrigin(Box::new(origin))));
            self.parts.requests.write(&write_as(caller), command).await?;
        }
        Ok(())
    }
}
