//! Keeps a standby's earlier checkpoints, and duplicates checkpoints while syncs continue.
//!
//! A clone copies the image without the volume's lock. The undo logs of `past` then revert the blocks that syncs have
//! changed meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::VolumeId;
use smartnode_data_io::stream::blocking;

use super::HostVolumes;
use crate::volumes::incoming::replay;
use crate::volumes::past::{self, CheckpointPolicy, Past};
use crate::volumes::retained::checkpoint::{Duplicate, remove_unfinished_clone};
use crate::volumes::{RetentionInfo, Stamp, VolumeError};

/// The volumes of a set apply a checkpoint one after the other.
const SETTLE_ATTEMPTS_MAX: u32 = 20;
const SETTLE_DELAY: Duration = Duration::from_millis(100);

impl HostVolumes {
    pub(super) async fn rotate_checkpoints(&self, id: VolumeId, policy: CheckpointPolicy) -> Result<(), VolumeError> {
        let state = self.state(id);
        // A running clone needs the newest log to stay the newest.
        let Ok(_idle) = state.cloning.try_lock() else { return Ok(()) };
        let rotated = self.with_volume(id, move |dir, live| {
            if !dir.0.is_dir() {
                return Ok(());
            }
            live.close();
            replay(dir)?;
            remove_unfinished_clone(dir)?;
            match dir.checkpoint()? {
                Some(stamp) => Ok(Past::open(dir, stamp)?.rotate(policy)?),
                None => Ok(past::discard(dir).map(drop)?),
            }
        });
        rotated.await.map(drop)
    }

    /// Pins one checkpoint of all volumes. Returns `None` if their latest ones differ. With `may_interrupt`, a running
    /// sync is ended, and what it has committed is applied.
    async fn pin_all(
        &self,
        volumes: &BTreeMap<VolumeId, RetentionInfo>,
        nonce: Option<u64>,
        may_interrupt: bool,
    ) -> Result<Option<Vec<Stamp>>, VolumeError> {
        let mut locked = Vec::new();
        for id in volumes.keys().copied() {
            let current = self.with_volume(id, move |dir, live| {
                if let Some(stamp) = past::checkpoint_at_rest(dir)?.filter(|_| !may_interrupt) {
                    return Ok(stamp);
                }
                live.close();
                replay(dir)?;
                dir.checkpoint()?.ok_or(VolumeError::NotRetained)
            });
            let (stamp, live) = current.await?;
            locked.push((id, stamp, live));
        }
        if nonce.is_none() && locked.iter().any(|(_, stamp, _)| stamp.nonce != locked[0].1.nonce) {
            return Ok(None);
        }
        let mut pinned = Vec::new();
        for (id, stamp, live) in locked {
            let pin = self.run_locked(id, live, move |dir, _| {
                Past::open(dir, stamp)?.pin(nonce)?.ok_or(VolumeError::NotRetained)
            });
            pinned.push(pin.await?.0);
        }
        Ok(Some(pinned))
    }

    /// Runs `work` on the volume's logs, with the image at rest.
    async fn with_past<T: Send + 'static>(
        &self,
        id: VolumeId,
        work: impl FnOnce(Past) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let done = self.with_volume(id, move |dir, _| {
            let stamp = past::checkpoint_at_rest(dir)?.ok_or(VolumeError::Preempted)?;
            Ok(work(Past::open(dir, stamp)?)?)
        });
        Ok(done.await?.0)
    }

    async fn duplicate(
        &self,
        (id, stamp): (VolumeId, Stamp),
        retention: RetentionInfo,
        has_space: bool,
    ) -> Result<(), VolumeError> {
        let dir = self.dir(id);
        let duplicate = blocking(move || Duplicate::for_clone(&dir, has_space)).await??;
        let logs = self.with_past(id, move |past| past.logs_to(stamp)).await?.ok_or(VolumeError::NotRetained)?;
        blocking(move || duplicate.retain(&logs, id, &retention)).await?
    }

    async fn duplicate_all(
        &self,
        volumes: &BTreeMap<VolumeId, RetentionInfo>,
        nonce: Option<u64>,
        has_space: bool,
    ) -> Result<Vec<Stamp>, VolumeError> {
        for attempt in 1..=SETTLE_ATTEMPTS_MAX {
            let Some(stamps) = self.pin_all(volumes, nonce, attempt == SETTLE_ATTEMPTS_MAX).await? else {
                tokio::time::sleep(SETTLE_DELAY).await;
                continue;
            };
            for ((id, retention), stamp) in volumes.iter().zip(&stamps) {
                self.duplicate((*id, *stamp), retention.clone(), has_space).await?;
            }
            return Ok(stamps);
        }
        Err(VolumeError::Preempted)
    }

    /// See [`crate::volumes::traits::VolumeRetention::duplicate_checkpoints`].
    pub(super) async fn duplicate_set(
        &self,
        volumes: &BTreeMap<VolumeId, RetentionInfo>,
        nonce: Option<u64>,
        has_space: bool,
    ) -> Result<Vec<Stamp>, VolumeError> {
        let mut guards = Vec::new();
        for id in volumes.keys() {
            let lock = self.state(*id).cloning.clone();
            guards.push(lock.lock_owned().await);
        }
        let result = self.duplicate_all(volumes, nonce, has_space).await;
        for id in volumes.keys() {
            // The next sync repeats this after a failure.
            let _ = self.with_past(*id, |mut past| past.unpin()).await;
        }
        drop(guards);
        result
    }
}
