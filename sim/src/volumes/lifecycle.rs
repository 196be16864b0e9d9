//! Creates, attaches and removes simulated volumes.

use std::time::Duration;

use async_trait::async_trait;
use fabric::VolumeId;
use fabric::model::EpochOrigin;
use smartnode_volume_store::traits::VolumeLifecycle;
use smartnode_volume_store::{AttachedVolume, VolumeError, VolumeIdentity};

use super::{COUNTER_BITS, FakeVolumes, SYNC_DURATION, StoredVolume};

/// As in the real store.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait]
impl VolumeLifecycle for FakeVolumes {
    async fn begin_epoch(&self, volume: VolumeId, epoch: u64, origin: EpochOrigin, _: u64) -> Result<(), VolumeError> {
        let mut stored = self.stored(volume);
        match origin {
            _ if stored.epoch == epoch => return Ok(()),
            EpochOrigin::Empty if (1..epoch).contains(&stored.epoch) => stored.epoch = epoch,
            EpochOrigin::Empty => {
                let content_id = {
                    let mut all = self.store.lock();
                    all.last_content_id += 1;
                    all.last_content_id
                };
                stored = StoredVolume { epoch, content: content_id << COUNTER_BITS, ..StoredVolume::default() };
            }
            EpochOrigin::Epoch(before) if (before..epoch).contains(&stored.epoch) => {
                stored.epoch = epoch;
                self.store.lock().content_checker.pin(volume, stored.content_id());
            }
            _ => return Err(VolumeError::WrongEpoch { epoch, local: stored.epoch }),
        }
        self.save(volume, StoredVolume { earlier: None, ..stored });
        Ok(())
    }

    async fn attach(&self, volume: VolumeId, _: bool) -> Result<AttachedVolume, VolumeError> {
        self.check_intact(volume)?;
        let stored = self.stored(volume);
        let violation = self.store.lock().content_checker.check_attach(volume, stored.content_id());
        violation.into_iter().for_each(|violation| self.recorder.violation(&violation));
        Ok(self.attach_device(volume))
    }

    async fn wait_unmounted(&self, volume: VolumeId) {
        let deadline = tokio::time::Instant::now() + UNMOUNT_TIMEOUT;
        while self.is_device_in_use(volume) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(SYNC_DURATION).await;
        }
    }

    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        self.save(volume, StoredVolume { epoch, stamp: None, ..self.stored(volume) });
        Ok(())
    }

    async fn grow(&self, _: VolumeId, _: u64) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn save_identity(&self, _: VolumeId, _: VolumeIdentity) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        if let Some(disk) = self.store.lock().disks.get_mut(&self.me) {
            disk.remove(&volume);
        }
        Ok(())
    }
}
