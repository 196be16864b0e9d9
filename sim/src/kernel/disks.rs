//! Quarantines and restores simulated disks.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use smartnode_runtime::traits::{MachineDisks, MachineLifecycle};
use smartnode_runtime::{DualTimestamp, Launch, QuarantinedDisk, RuntimeError};

use super::{FakeRuntime, QuarantineEntry};

#[async_trait]
impl MachineDisks for FakeRuntime {
    fn writable_layer(&self, id: MachineId) -> PathBuf {
        PathBuf::from(format!("simulated/{id}"))
    }

    async fn quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError> {
        let taken = self.remove_machine(id).await?;
        self.kernel
            .quarantined
            .lock()
            .extend(taken.map(|machine| QuarantineEntry::with_id(machine.launch, machine.disk, now)));
        self.trace(id, "quarantined");
        Ok(())
    }

    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError> {
        self.with_machines(|_| Ok(self.kernel.quarantined.lock().iter().map(|(id, disk)| disk.info(id)).collect()))
    }

    async fn restore_disk(&self, disk: &str, launch: &Launch, now: DualTimestamp) -> Result<(), RuntimeError> {
        let id = launch.id;
        self.prepare(launch).await?;
        self.with_machine(id, |machine| {
            let mut quarantined = self.kernel.quarantined.lock();
            let restored = quarantined.remove(disk).ok_or_else(|| RuntimeError::NoDisk(disk.to_owned()))?;
            let replaced = std::mem::replace(&mut machine.disk, restored.disk);
            quarantined.extend([QuarantineEntry::with_id(launch.clone(), replaced, now)]);
            Ok(())
        })?;
        self.trace(id, "restored from a quarantined disk");
        self.notify();
        Ok(())
    }

    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError> {
        let removed = self.with_machines(|_| Ok(self.kernel.quarantined.lock().remove(disk)))?;
        removed.map(drop).ok_or_else(|| RuntimeError::NoDisk(disk.to_owned()))
    }

    async fn sweep(&self, now: DualTimestamp, keep: Duration) -> Result<(), RuntimeError> {
        self.with_machines(|_| {
            self.kernel.quarantined.lock().retain(|_, disk| !now.has_elapsed(disk.since, keep));
            Ok(())
        })
    }
}
