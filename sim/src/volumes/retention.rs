//! Retains and restores simulated volumes.

use async_trait::async_trait;
use fabric::VolumeId;
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::traits::VolumeRetention;
use smartnode_volume_store::{ContentId, RetentionInfo, VolumeError};

use super::{FakeVolumes, RetainedEntry, StoredVolume};

#[async_trait]
impl VolumeRetention for FakeVolumes {
    async fn retain(&self, volume: VolumeId, retention: RetentionInfo, copied: bool) -> Result<bool, VolumeError> {
        let stored = self.stored(volume);
        if copied && (stored.epoch == 0 || stored.stamp.is_some()) {
            return Ok(false);
        }
        self.check_unmounted(volume)?;
        let mut all = self.store.lock();
        all.disks.entry(self.me).or_default().remove(&volume);
        if stored.epoch > 0 {
            all.retained.entry(self.me).or_default().insert(retention.id, RetainedEntry { volume, stored, retention });
        }
        Ok(stored.epoch > 0)
    }

    async fn retain_checkpoint(&self, id: VolumeId, info: RetentionInfo, has_space: bool) -> Result<bool, VolumeError> {
        self.retain_duplicate(id, info, has_space)
    }

    async fn retain_earlier(&self, id: VolumeId, info: RetentionInfo, has_space: bool) -> Result<bool, VolumeError> {
        self.retain_earlier_checkpoint(id, info, has_space)
    }

    async fn restore(
        &self,
        retained: VolumeId,
        (volume, epoch): (VolumeId, u64),
        retention: RetentionInfo,
    ) -> Result<(), VolumeError> {
        let taken = self.store.lock().retained.entry(self.me).or_default().remove(&retained);
        let stored = taken.ok_or(VolumeError::NotRetained)?.stored;
        self.retain(volume, retention, false).await?;
        self.save(volume, StoredVolume { epoch, stamp: None, verification: None, earlier: None, ..stored });
        self.store.lock().content_checker.pin(volume, stored.content_id());
        Ok(())
    }

    async fn remove_retained(&self, retained: VolumeId) -> Result<(), VolumeError> {
        let mut all = self.store.lock();
        let removed = all.retained.entry(self.me).or_default().remove(&retained).ok_or(VolumeError::NotRetained)?;
        if !all.retained.values().any(|other| other.contains_key(&retained)) {
            all.evicted.push(removed);
        }
        Ok(())
    }

    async fn send_content(&self, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError> {
        self.send_stored(content, pipe).await
    }

    async fn receive_content(
        &self,
        content: ContentId,
        _: VolumeId,
        pipe: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError> {
        self.receive_stored(content, pipe, space).await
    }
}
