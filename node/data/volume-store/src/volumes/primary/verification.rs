//! Verifies a new primary while its machines run.
//!
//! The checksums describe the checkpoint at which the copy was promoted, so they apply to every block that has not been
//! written since. The file `verifying` has the position. Like the dirty log, it is useless after a reboot. The
//! verification is then abandoned, and the copies retain their earlier checkpoints.

use std::io;
use std::sync::Arc;

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::stream::blocking;

use super::LiveVolume;
use super::pause;
use crate::volumes::blocks::BlockSet;
use crate::volumes::checksums::Checksums;
use crate::volumes::dir::{ABANDONED, VERIFYING, VolumeDir};
use crate::volumes::files::OpenMode;
use crate::volumes::gate::PAUSE_MAX;
use crate::volumes::history::Reader;
use crate::volumes::lag::meter::Work;
use crate::volumes::messages::StampV1;
use crate::volumes::{VolumeError, boottime, damage};

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VerificationV1 {
    stamp: StampV1,
    pub(super) next_chunk: u64,
    read_bytes: u64,
}

records!(VerificationV1 = (1056, 1));

/// Requests the verification of a copy that is about to be promoted. Returns false if it has no checksums.
pub(crate) fn request(dir: &VolumeDir) -> io::Result<bool> {
    let Some(stamp) = dir.checkpoint()?.filter(|stamp| Checksums::find(dir, *stamp).is_some()) else {
        return Ok(false);
    };
    dir.write_unsynced(VERIFYING, &VerificationV1 { stamp, next_chunk: 0, read_bytes: 0 }).map(|_| true)
}

/// Returns true once after a verification has been abandoned.
pub(crate) fn take_abandoned(dir: &VolumeDir) -> io::Result<bool> {
    let Some(marker) = fabric::if_found(dir.open(ABANDONED, OpenMode::Write))? else { return Ok(false) };
    if marker.length()? > 0 { Ok(false) } else { marker.resize(1).map(|()| true) }
}

impl LiveVolume {
    /// Resumes a requested verification, once the history is restored.
    pub(super) fn load_verification(&mut self, dir: &VolumeDir) -> io::Result<()> {
        self.verification = dir.read::<VerificationV1>(VERIFYING).ok().flatten();
        self.is_unproven = dir.has(ABANDONED)?;
        match self.verification {
            Some(VerificationV1 { stamp, .. }) => self.pin((Reader::VERIFICATION, [stamp.nonce; 2])),
            None if dir.has(VERIFYING)? => self.abandon_verification(dir)?,
            None => {}
        }
        Ok(())
    }

    /// The checksums of an unfinished verification, and the blocks to which they no longer apply.
    pub(super) fn unchecked_checksums(&self, dir: &VolumeDir) -> Option<(Checksums, BlockSet)> {
        let stamp = self.verification?.stamp;
        Checksums::find(dir, stamp).zip(self.history.since(stamp))
    }

    /// Without the writes since the promotion, corrupt and written blocks are indistinguishable.
    fn abandon_verification(&mut self, dir: &VolumeDir) -> io::Result<()> {
        dir.open(ABANDONED, OpenMode::Create)?.sync_content()?;
        self.is_unproven = true;
        self.end_verification(dir)
    }

    fn end_verification(&mut self, dir: &VolumeDir) -> io::Result<()> {
        self.verification = None;
        self.meter.lock().verification = None;
        self.pin((Reader::VERIFICATION, [0; 2]));
        dir.remove(VERIFYING)
    }

    /// Adds the writes in progress to the history. A write reaches the disk before the kernel reports it.
    async fn settle_writes(&mut self) -> Result<bool, VolumeError> {
        let (device, image, watch) = self.handles().ok_or(VolumeError::Preempted)?;
        let guard = self.device_lock.clone().lock_owned().await;
        let settled = blocking(move || -> io::Result<bool> {
            let _guard = guard;
            device.flush()?;
            let paused = pause::Paused::begin(&device, PAUSE_MAX)?;
            watch.lock().collect_changes(&image)?;
            Ok(paused.resume())
        });
        let in_time = settled.await??;
        self.record_pending();
        Ok(in_time)
    }

    /// Verifies the next blocks, if a verification is pending.
    ///
    /// # Errors
    /// [`VolumeError::Damaged`], after the damage has been recorded.
    pub(crate) async fn verify_batch(&mut self, dir: &VolumeDir) -> Result<(), VolumeError> {
        let (Some(state), Some((_, image, watch))) = (self.verification, self.handles()) else { return Ok(()) };
        let checksums = Checksums::find(dir, state.stamp).filter(|_| self.history.has(state.stamp));
        let Some(checksums) = checksums.map(Arc::new) else { return Ok(self.abandon_verification(dir)?) };
        let (started, guard) = (boottime(), self.device_lock.clone().lock_owned().await);
        let checked = blocking(move || {
            let _guard = guard;
            let found = checksums.verify_batch(&image, state.next_chunk)?;
            watch.lock().collect_changes(&image).map(|_| found)
        });
        let mut found = checked.await??;
        self.record_pending();
        for is_settled in [false, true] {
            if found.corrupt.is_empty() {
                break;
            }
            if is_settled && !self.settle_writes().await? {
                return Ok(());
            }
            let Some(written) = self.history.since(state.stamp) else { return Ok(()) };
            found.corrupt.subtract(&written);
        }
        if let Some(offset) = found.first_corrupt() {
            let dir = dir.clone();
            self.meter.lock().verification = None;
            let marked = blocking(move || {
                damage::mark_mismatch(&dir, offset)?;
                damage::forget_checkpoint(&dir).and_then(|()| damage::find(&dir))
            });
            return Err(VolumeError::Damaged(marked.await??.map(|damage| damage.reason).unwrap_or_default()));
        }
        let Some(next_chunk) = found.next_chunk else {
            tracing::info!(volume = %dir.0.display(), "verified a volume");
            return Ok(self.end_verification(dir)?);
        };
        let read_bytes = state.read_bytes + found.read_bytes;
        dir.write_unsynced(VERIFYING, self.verification.insert(VerificationV1 { next_chunk, read_bytes, ..state }))?;
        let mut meter = self.meter.lock();
        let work = meter.verification.get_or_insert(Work::begin(started));
        (work.done_bytes, work.left_bytes) =
            (work.done_bytes + found.read_bytes, dir.disk_usage().saturating_sub(read_bytes));
        Ok(())
    }
}
