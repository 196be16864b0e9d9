//! Measures, quarantines and restores writable layers.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;

use super::{ContainerRuntime, disk_usage, io_error};
use crate::disk_transfer::{DiskLocation, DiskMetadataV1, ExportedDisk};
use crate::record::UPPER;
use crate::traits::{MachineDisks, MachineLifecycle};
use crate::{DualTimestamp, Launch, QuarantinedDisk, RuntimeError, record};

#[async_trait]
impl MachineDisks for ContainerRuntime {
    fn writable_layer(&self, id: MachineId) -> PathBuf {
        self.shared.dir(id).join(UPPER)
    }

    async fn layer_bytes(&self, id: MachineId) -> Result<u64, RuntimeError> {
        let (upper, group) = (self.writable_layer(id), self.shared.group(id));
        let count =
            move || Ok(disk_usage::tree_bytes(&upper)?.saturating_add(disk_usage::unlinked_bytes(&group.processes())));
        let counted = tokio::task::spawn_blocking(count).await;
        let counted = counted.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        counted.map_err(io_error(format!("measure the disk of machine {id:?}")))
    }

    async fn quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError> {
        match self.shut_down(id, libc::SIGKILL, Duration::ZERO).await {
            Ok(()) => {}
            Err(RuntimeError::NotFound(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
        if record::is_unused(&self.shared.dir(id)) || self.shared.vm_monitor(id).is_some() {
            // Nothing is worth quarantining here. An unused disk is empty, and each failed start would add another. A
            // virtual machine keeps its data in volumes.
            return self.destroy(id).await;
        }
        self.shared.release_root(id);
        self.shared.reap(id).await?;
        self.shared.move_to_quarantine(id, now)?;
        self.shared.forget(id);
        Ok(())
    }

    async fn retire(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError> {
        match self.shut_down(id, libc::SIGKILL, Duration::ZERO).await {
            Ok(()) | Err(RuntimeError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        if !self.shared.mark_retired(id).await {
            return self.destroy(id).await;
        }
        self.quarantine(id, now).await
    }

    async fn evict_retired(&self) -> Result<Option<QuarantinedDisk>, RuntimeError> {
        self.shared.evict_retired().await
    }

    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError> {
        Ok(self.shared.quarantined_disks())
    }

    async fn restore_disk(&self, disk: &str, launch: &Launch, now: DualTimestamp) -> Result<(), RuntimeError> {
        let id = launch.id;
        self.shared.adopt().await?;
        if self.shared.last_status(id).is_ok_and(|status| status.up) {
            return Err(self.shared.wrong_state_error(id, "stop the machine first"));
        }
        self.shared.release_root(id);
        self.shared.reap(id).await?;
        let restored = self.shared.quarantined_dir(disk)?;
        // Make all changes while the disk is in quarantine, since it belongs to the machine as soon as it is moved into
        // place.
        let (record, stopped) = self.write_stopped(&restored, launch)?;
        self.shared.shift_layer_owners(&restored, record.uid_base()).await?;
        self.shared.swap_in_disk(id, &restored, now)?;
        self.shared.insert(record, stopped, false);
        self.shared.sync_dirs()
    }

    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError> {
        self.shared.discard_disk(&self.shared.quarantined_dir(disk)?)
    }

    async fn export_disk(&self, disk: &str) -> Result<Option<ExportedDisk>, RuntimeError> {
        self.shared.export_disk(disk)
    }

    async fn stage_disk(&self, name: &str) -> Result<DiskLocation, RuntimeError> {
        self.shared.stage_disk(name).await
    }

    async fn import_disk(&self, metadata: DiskMetadataV1) -> Result<(), RuntimeError> {
        self.shared.import_disk(metadata).await
    }

    async fn sweep(&self, now: DualTimestamp, keep: Duration) -> Result<(), RuntimeError> {
        // Adopt the previous daemon's machines first, so that they are not swept as leftovers.
        self.shared.adopt().await?;
        self.shared.sweep(now, keep).await
    }
}
