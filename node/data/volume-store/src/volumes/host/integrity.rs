//! Keeps damaged content from being sent or used.

use std::io;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use fabric::{NodeId, VolumeId};
use smartnode_data_io::stream::{self, Pipe, StreamError, blocking, write_record};

use super::receiving::{REQUEST_CHUNKS_MAX, ReceivingCopy};
use super::{FS_ERRORS_MESSAGE, HostVolumes, image_mtime, is_in_use};
use crate::volumes::changes::SharedTracer;
use crate::volumes::checksums::CheckChunksV1;
use crate::volumes::dir::{UNVERIFIED, VERIFYING, VolumeDir};
use crate::volumes::incoming::replay;
use crate::volumes::lag::meter::Work;
use crate::volumes::primary::{LiveVolume, verification};
use crate::volumes::scrub::{CopyCheck, ScrubProgress, ScrubResult, check_remote_copy, load_progress};
use crate::volumes::traits::VolumeIntegrity;
use crate::volumes::{
    Damage, SMALL_VOLUME_BYTES, VerifyFirst, VolumeError, block_store, boottime, damage, is_real_node, is_remote,
};

#[cfg(test)]
mod tests;

pub(super) fn start_tracing(dir: &VolumeDir, live: &mut LiveVolume, tracer: Option<&SharedTracer>) -> io::Result<()> {
    // A block server changes the image at any time.
    if live.watch.is_none() && !live.open_device(dir)?.is_mounted() && !block_store::exists(dir) {
        damage::detect_external_writes(dir, tracer.is_some())?;
    }
    live.start_watching(dir, tracer)
}

impl HostVolumes {
    pub(super) async fn find_damage(&self, volume: VolumeId) -> io::Result<Option<Damage>> {
        let unrepairable = self.state(volume).unrepairable.lock().clone();
        let dir = self.dir(volume);
        let found = blocking(move || match unrepairable {
            Some((at, reason)) if image_mtime(&dir).ok() == Some(at) => {
                Ok(Some(Damage { reason, is_mountable: false }))
            }
            _ => damage::find(&dir),
        });
        found.await?
    }

    pub(super) async fn check_undamaged(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.find_damage(volume).await?.map_or(Ok(()), |damage| Err(VolumeError::Damaged(damage.reason)))
    }

    /// Records that the primary is corrupt. The caller holds the volume's lock.
    pub(super) async fn mark_corrupt(&self, volume: VolumeId, bytes: u64) -> io::Result<()> {
        let dir = self.dir(volume);
        blocking(move || damage::mark_primary_corrupt(&dir, bytes)).await?
    }

    /// If the primary's image is marked as unverified, compares it with the newly connected copy on `node`. The mark
    /// means that the image may have been modified without going through its loop device.
    pub(super) async fn verify_primary(
        &self,
        volume: VolumeId,
        live: &mut LiveVolume,
        node: NodeId,
    ) -> Result<(), VolumeError> {
        let (state, dir) = (self.state(volume), self.dir(volume));
        if !is_real_node(&node) || !dir.file(UNVERIFIED).try_exists()? {
            return Ok(());
        }
        let mut next = state.verified_chunks.lock().await;
        let corrupt_bytes = live.verify_against(node, &mut next, &mut state.preempt.subscribe()).await?;
        *next = 0;
        match corrupt_bytes {
            None => {}
            Some(0) => dir.remove(UNVERIFIED)?,
            Some(bytes) => self.mark_corrupt(volume, bytes).await?,
        }
        self.check_undamaged(volume).await
    }

    /// Verifies the local copy against its checksums. Runs once per epoch, even if several machines of the placement
    /// group start.
    async fn verify_copy(&self, volume: VolumeId, epoch: u64, first: VerifyFirst) -> Result<(), VolumeError> {
        let state = self.state(volume);
        // Background verification has to know the blocks that the machine writes.
        let can_defer = first != VerifyFirst::Everything && self.get_or_open_tracer().is_some();
        let verified = self.with_volume(volume, move |dir, live| {
            let is_done = state.verified_epoch.load(Ordering::Relaxed) == epoch || dir.meta()?.epoch >= epoch;
            if is_done || is_in_use(dir)? {
                return Ok(());
            }
            live.close();
            replay(dir)?;
            let left_bytes = dir.disk_usage();
            // The source of a move has verified a small volume, but it measured its own disk usage.
            let small_bytes = if first == VerifyFirst::Nothing { SMALL_VOLUME_BYTES / 2 } else { SMALL_VOLUME_BYTES };
            let is_large = left_bytes > small_bytes;
            let is_deferred = can_defer && is_large && verification::request(dir)?;
            match first {
                VerifyFirst::Nothing if is_deferred || !is_large => {}
                _ if is_deferred => damage::verify_recent(dir)?,
                _ => {
                    state.meter.lock().verification = Some(Work { left_bytes, ..Work::begin(boottime()) });
                    let verified = damage::verify_copy(dir, &|bytes| {
                        state.meter.lock().verification.iter_mut().for_each(|work| work.advance(bytes));
                    });
                    state.meter.lock().verification = None;
                    verified?;
                }
            }
            state.verified_epoch.store(epoch, Ordering::Relaxed);
            Ok(())
        });
        let _locked = verified.await?;
        self.check_undamaged(volume).await
    }

    /// Prepares a resize. Fails for a damaged image, since extending it would hide a truncation. An unmounted
    /// image also waits for its verification, which needs the dirty log.
    pub(super) async fn prepare_resize(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.check_undamaged(volume).await?;
        let dir = self.dir(volume);
        blocking(move || match is_in_use(&dir)? {
            true => Ok(()),
            false if dir.has(VERIFYING)? => Err(VolumeError::Preempted),
            false => Ok(damage::forget_checkpoint(&dir)?),
        })
        .await?
    }
}

#[async_trait]
impl VolumeIntegrity for HostVolumes {
    async fn check_copy(&self, volume: VolumeId, node: NodeId, first_chunk: u64) -> Result<CopyCheck, VolumeError> {
        let state = self.state(volume);
        if is_remote(&node) {
            return check_remote_copy(&state.live, node, first_chunk).await;
        }
        let mut live = state.live.lock().await;
        live.check_copy(node, first_chunk, &mut state.preempt.subscribe()).await
    }

    async fn scrub(&self, volume: VolumeId) -> Result<ScrubResult, VolumeError> {
        let state = self.state(volume);
        let (dir, mut progress) = (self.dir(volume), state.scrub_progress.lock().await);
        if progress.is_empty() {
            *progress = load_progress(&dir);
        }
        let throttle = || self.throttle.lock();
        if !progress.values().any(ScrubProgress::is_urgent) && !throttle().is_due(boottime()) {
            return Ok(ScrubResult::default());
        }
        let mut live = state.live.clone().lock_owned().await;
        let started = boottime();
        let result = live.scrub_batch((&dir, &mut progress), &mut state.preempt.subscribe()).await;
        let now = boottime();
        throttle().record(now.saturating_sub(started), now);
        let result = result?;
        if result.primary_damaged_bytes > 0 {
            self.mark_corrupt(volume, result.primary_damaged_bytes).await?;
        }
        Ok(result)
    }

    async fn verify(&self, volume: VolumeId, epoch: u64, first: VerifyFirst) -> Result<(), VolumeError> {
        self.verify_copy(volume, epoch, first).await
    }

    async fn verify_next(&self, volume: VolumeId) -> Result<bool, VolumeError> {
        let (state, dir) = (self.state(volume), self.dir(volume));
        if !dir.has(VERIFYING)? {
            return if verification::take_abandoned(&dir)? {
                Err(VolumeError::VerificationAbandoned)
            } else {
                Ok(false)
            };
        }
        self.check_undamaged(volume).await?;
        let tracer = self.get_or_open_tracer();
        let watched = self.run_locked(volume, state.live.clone().lock_owned().await, move |dir, live| {
            // The volume may have become a copy meanwhile.
            if dir.has(VERIFYING)? {
                start_tracing(dir, live, tracer.as_ref())?;
            }
            Ok(())
        });
        let ((), mut live) = watched.await?;
        if live.watch.is_none() {
            return Ok(false);
        }
        let verified = live.verify_batch(&dir).await;
        let is_pending = live.verification.is_some();
        if !is_pending || verified.is_err() {
            live.close_if_unused();
        }
        verified.map(|()| is_pending)
    }

    async fn damage(&self, volume: VolumeId) -> Option<Damage> {
        self.find_damage(volume).await.ok()?
    }

    async fn accept_damage(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let accepted = self.with_volume(volume, move |dir, live| {
            live.close();
            block_store::discard_if_damaged(dir, live)?;
            Ok(damage::clear(dir)?)
        });
        accepted.await.map(drop)
    }

    async fn fs_error(&self, volume: VolumeId) -> Option<String> {
        let dir = self.dir(volume);
        let problem = blocking(move || {
            let (_, found) = dir.read_superblock().ok()?;
            match found {
                Some(found) if found.has_errors => Some(FS_ERRORS_MESSAGE.to_owned()),
                // Ignore a bad checksum while the volume is mounted, since the kernel may be writing the superblock.
                Some(found) if !found.is_checksum_ok && !is_in_use(&dir).ok()? => Some(FS_ERRORS_MESSAGE.to_owned()),
                Some(_) => dir.describe_truncation(),
                None => Some("no file system found in the volume file".to_owned()),
            }
        });
        problem.await.ok()?
    }
}

impl ReceivingCopy {
    pub(super) async fn handle_check_chunks(
        self,
        request: CheckChunksV1,
        primary: &mut Pipe,
    ) -> Result<Self, VolumeError> {
        let count = request.matching.len() + request.differing.len();
        if count > REQUEST_CHUNKS_MAX {
            return Err(StreamError::TooLarge(count as u32).into());
        }
        let (receiving, checked) = self.with_copy(move |copy| copy.check(&request)).await?;
        write_record(&mut primary.writer, &checked).await?;
        stream::flush(&mut primary.writer).await?;
        Ok(receiving)
    }
}
