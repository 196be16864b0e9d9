//! Retains, restores and hands over volume images.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::VolumeRecord;
use fabric::{Digest, VolumeId};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{Pipe, blocking};

use super::{HostVolumes, is_in_use};
use crate::volumes::dir::{EARLIER_BLOCKS, EARLIER_WANTED, VolumeDir};
use crate::volumes::earlier::Earlier;
use crate::volumes::incoming::replay;
use crate::volumes::retained::promoted;
use crate::volumes::traits::{VolumeLifecycle, VolumeRetention};
use crate::volumes::{
    CheckpointPolicy, ContentId, RetentionInfo, Stamp, VolumeError, block_store, handover, past, retained,
    supports_reflinks,
};

#[async_trait]
impl VolumeRetention for HostVolumes {
    async fn save_record(&self, record: VolumeRecord) -> Result<(), VolumeError> {
        self.with_volume(record.id, move |dir, _| Ok(retained::save_record(dir, &record)?)).await.map(drop)
    }

    async fn retained_record(&self, id: VolumeId) -> Option<VolumeRecord> {
        let root = self.root.clone();
        blocking(move || retained::saved_record(&root, id)).await.ok()?
    }

    async fn retain(&self, volume: VolumeId, retention: RetentionInfo, for_copy: bool) -> Result<bool, VolumeError> {
        let retained = self.with_volume(volume, move |dir, live| {
            // Content that other nodes also have need not be retained; the incoming copy updates it in place.
            if for_copy && !dir.has_unsynced_writes()? {
                return Ok(false);
            }
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            // Without space for the logged changes, they are applied when the content is used.
            block_store::release(dir, live).or_else(|error| if error.is_disk_full() { Ok(()) } else { Err(error) })?;
            live.close();
            let is_retained = retained::retain(dir, volume, &retention)?;
            if is_retained
                && for_copy
                && let Err(error) = retained::seed_copy(dir, volume, retention.id)
            {
                tracing::debug!(volume = %volume.short(), %error, "failed to reuse retained data for a new volume copy; starting a full sync");
            }
            Ok(is_retained)
        });
        retained.await.map(|(is_retained, _)| is_retained)
    }

    async fn retain_checkpoint(&self, id: VolumeId, info: RetentionInfo, has_space: bool) -> Result<bool, VolumeError> {
        let retained = self.with_volume(id, move |dir, live| {
            block_store::release(dir, live)?;
            retained::checkpoint::retain((dir, None), id, &info, has_space)
        });
        Ok(retained.await?.0)
    }

    async fn retain_earlier(&self, id: VolumeId, info: RetentionInfo, has_space: bool) -> Result<bool, VolumeError> {
        if !self.dir(id).has(EARLIER_BLOCKS)? {
            return Ok(false);
        }
        // Checked first, since locking the copy interrupts its sync.
        if !has_space && !supports_reflinks(&self.root) {
            return Err(VolumeError::NoSpace);
        }
        let retained = self.with_volume(id, move |dir, live| {
            live.close();
            replay(dir)?;
            let Some(earlier) = Earlier::find(dir)? else { return Ok(false) };
            // Derived, so that an interrupted attempt retains the checkpoint only once.
            let hash = Digest::of(&[&id.0[..], &earlier.stamp.nonce.to_le_bytes()].concat());
            let info = RetentionInfo { id: VolumeId(hash.0.first_chunk().copied().unwrap_or_default()), ..info };
            retained::checkpoint::retain((dir, Some(&earlier)), id, &info, has_space)?;
            dir.remove_earlier()?;
            Ok(true)
        });
        Ok(retained.await?.0)
    }

    async fn keep_checkpoints(&self, volume: VolumeId, policy: CheckpointPolicy) -> Result<bool, VolumeError> {
        self.rotate_checkpoints(volume, policy).await?;
        Ok(past::take_dropped(&self.dir(volume))?)
    }

    async fn retain_checkpoints(
        &self,
        volume: VolumeId,
        retention: RetentionInfo,
        has_space: bool,
        timeout: Duration,
    ) -> Result<bool, VolumeError> {
        if !self.dir(volume).has(past::INDEX)? {
            return Ok(false);
        }
        let retained = self.with_volume(volume, move |dir, live| {
            live.close();
            replay(dir)?;
            promoted::retain(dir, volume, &retention, (has_space, timeout))
        });
        Ok(retained.await?.0)
    }

    async fn list_retained_checkpoints(&self, volume: VolumeId) -> Result<Vec<Stamp>, VolumeError> {
        let root = self.root.clone();
        Ok(blocking(move || promoted::list(&root, volume)).await??)
    }

    async fn duplicate_retained_checkpoint(
        &self,
        volumes: &BTreeMap<VolumeId, RetentionInfo>,
        nonce: u64,
        has_space: bool,
    ) -> Result<Option<Stamp>, VolumeError> {
        let (mut sources, mut stamp) = (Vec::new(), None);
        for (&id, retention) in volumes {
            let root = self.root.clone();
            let Some(dir) = blocking(move || promoted::find(&root, id, nonce)).await?? else { return Ok(None) };
            sources.push((dir, id, retention.clone()));
        }
        for (dir, id, retention) in sources {
            let lock = self.state(id).cloning.clone();
            let _cloning = lock.lock_owned().await;
            stamp = Some(blocking(move || promoted::duplicate((&dir, id), nonce, &retention, has_space)).await??);
        }
        Ok(stamp)
    }

    async fn list_checkpoints(&self, volume: VolumeId) -> Result<Vec<Stamp>, VolumeError> {
        let dir = self.dir(volume);
        Ok(blocking(move || past::list(&dir)).await??)
    }

    async fn discard_checkpoints(&self, volume: VolumeId) -> Result<bool, VolumeError> {
        // Checked first, since locking a primary interrupts its sync.
        if !self.dir(volume).has(past::INDEX)? {
            return Ok(false);
        }
        Ok(self.with_volume(volume, |dir, _| Ok(past::discard(dir)?)).await?.0)
    }

    async fn duplicate_checkpoints(
        &self,
        volumes: &BTreeMap<VolumeId, RetentionInfo>,
        nonce: Option<u64>,
        has_space: bool,
    ) -> Result<Vec<Stamp>, VolumeError> {
        self.duplicate_set(volumes, nonce, has_space).await
    }

    fn is_earlier_wanted(&self, volume: VolumeId) -> bool {
        self.dir(volume).has(EARLIER_WANTED).unwrap_or(false)
    }

    async fn restore(
        &self,
        id: VolumeId,
        target: (VolumeId, u64),
        retention: RetentionInfo,
    ) -> Result<(), VolumeError> {
        let restored = self.with_volume(target.0, move |dir, live| {
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            block_store::release(dir, live)?;
            live.close();
            retained::restore(id, dir, target, &retention)
        });
        restored.await.map(drop)
    }

    async fn remove_retained(&self, id: VolumeId) -> Result<(), VolumeError> {
        let root = self.root.clone();
        blocking(move || retained::remove(&root, id)).await?
    }

    async fn send_content(&self, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError> {
        handover::send(&self.root, content, pipe).await
    }

    async fn receive_content(
        &self,
        content: ContentId,
        staging: VolumeId,
        pipe: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError> {
        let (root, received) = (self.root.clone(), VolumeDir::new(self.dir(staging).file("received")));
        let mut result = handover::receive(&received, pipe, space).await;
        if result.is_ok() {
            let locked = content.retained.map_or(content.volume, |_| staging);
            let installed = self.with_volume(locked, move |dir, live| {
                if is_in_use(dir)? {
                    return Err(VolumeError::InUse);
                }
                block_store::close(dir, live)?;
                Ok(handover::install(&root, &received, content)?)
            });
            result = installed.await.map(drop);
        }
        result.and(self.remove(staging).await)?;
        handover::send_done(pipe).await
    }

    async fn adopt(&self, data_dir: PathBuf, retention: RetentionInfo) -> Result<usize, VolumeError> {
        let root = self.root.clone();
        blocking(move || retained::adopt(&root, &data_dir, &retention)).await?
    }
}
