//! Admin API for copying files out of a snapshot, or out of a backup in the target of a volume's schedule.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use fabric::{Code, Refusal};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::CopyVolumeFiles;
use smartnode_repository::BackupDevice;

use super::scheduled_backups::parse_backup_key;
use crate::backup::files::{CopySlot, FileCopy, copy_from_snapshot};
use crate::manager::VolumeManager;

pub(super) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![bind_method(ops::CopyVolumeFiles, handle, VolumeManager::copy_files)]
}

impl VolumeManager {
    async fn copy_files(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = &api.authorize_resource(&read.caller, "volume", &path)?;
        let (upgrade, files) = PendingUpgrade::with_body::<CopyVolumeFiles>(request).await?;
        let (mut files, slot) = (files.validate()?, api.stream_slot(&read.caller)?);
        self.requests.prepare_read(&read).await?;
        let stream = match files.key.take() {
            Some(key) => self.copy_from_backup((tenant, name), &key, files).await?,
            None => {
                let snapshot = self.volume_named(tenant, name).filter(|volume| volume.snapshot_of.is_some());
                let snapshot = snapshot.ok_or_else(|| Failure::not_found("snapshot", name))?;
                copy_from_snapshot(&self, &snapshot, files).await?
            }
        };
        tracing::info!(who = %read.caller.subject, %tenant, volume = %name, "copying files from a snapshot or backup");
        Ok(upgrade.relay(slot, stream))
    }

    async fn copy_from_backup(
        &self,
        (tenant, name): (&Name, &Name),
        key: &str,
        files: CopyVolumeFiles,
    ) -> Result<Duplex> {
        let CopyVolumeFiles { path, follow, backup: id, .. } = files;
        let not_found = || {
            Failure::new(Code::NotFound, "the backup does not exist")
                .hint(format!("smartnode volume list-backups {name}"))
        };
        let slot = CopySlot::acquire(tenant)?;
        let (volume, request) = self.scheduled_request(tenant, name).await?;
        let key = parse_backup_key(key, &request.place)?;
        let repository = self.open_repository(&volume, &request.place).await?.ok_or_else(not_found)?;
        let mut backups = self.backups_in(&repository, tenant).await?;
        backups.retain(|backup| id.as_ref().is_none_or(|id| *id == backup.id));
        // The original of a restored cluster may have written newer backups.
        let own = backups.iter().rfind(|backup| backup.lineage == volume.options.lineage);
        let backup = own.or(backups.last()).ok_or_else(not_found)?;
        let device = BackupDevice::open(repository, Arc::new(key), backup).await.map_err(Refusal::from)?;
        Ok(FileCopy { slot, device: Box::new(device), path, follow, snapshot: None }.start(&self.cluster))
    }
}
