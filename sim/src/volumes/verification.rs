//! Large volumes: a promoted copy is verified while its machines run, and the other copies keep their earlier checkpoint
//! until then.

use std::time::Duration;

use fabric::{Digest, VolumeId};
use smartnode_volume_store::{RetentionInfo, Stamp, VolumeError, WorkDone};

use super::{Damage, FakeVolumes, RetainedEntry, StoredVolume, VolumeStore};

/// The time from a promotion until its verification can end.
const VERIFICATION_MS: u64 = 6_000;
const BATCH_DURATION: Duration = Duration::from_millis(250);
const BYTES_PER_MS: u64 = 200_000;

/// The copies whose verification continues after their promotion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Deferral {
    /// Volumes are small.
    #[default]
    Never,
    /// Corruption is still found before the start, since random operators do not repair every volume.
    IntactOnly,
    All,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Verification {
    started_ms: u64,
    /// Whether the copy was corrupt when it was promoted.
    is_corrupt: bool,
}

/// A copy's checkpoint from before its primary changed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Earlier {
    stamp: Stamp,
    content: u64,
    damage: Option<Damage>,
}

impl StoredVolume {
    /// The checkpoint to keep during a sync from an unverified primary. One that is kept already stays.
    pub(super) fn earlier_checkpoint(&self) -> Option<Earlier> {
        let stamp = self.stamp?;
        Some(self.earlier.unwrap_or(Earlier { stamp, content: self.content, damage: self.damage }))
    }
}

impl VolumeStore {
    pub fn set_deferral(&self, deferral: Deferral) {
        self.lock().deferral = deferral;
    }

    fn now_ms(&self) -> u64 {
        self.lock().writes.now_ms
    }
}

impl FakeVolumes {
    /// Leaves a copy that becomes the primary of `epoch` to [`Self::verify_batch`], if the run allows that.
    pub(super) fn defer_verification(&self, volume: VolumeId, epoch: u64) -> bool {
        let (stored, started_ms) = (self.stored(volume), self.store.now_ms());
        let deferral = self.store.lock().deferral;
        let is_corrupt = stored.damage == Some(Damage::Corrupted);
        let is_deferred = deferral == Deferral::All || (deferral == Deferral::IntactOnly && !is_corrupt);
        if is_deferred && (1..epoch).contains(&stored.epoch) && stored.damage != Some(Damage::Detected) {
            self.save(volume, StoredVolume { verification: Some(Verification { started_ms, is_corrupt }), ..stored });
        }
        is_deferred
    }

    /// Returns whether more is left to verify.
    pub(super) async fn verify_batch(&self, volume: VolumeId) -> Result<bool, VolumeError> {
        if self.stored(volume).verification.is_some() {
            tokio::time::sleep(BATCH_DURATION).await;
        }
        let stored = self.stored(volume);
        let Some(Verification { started_ms, is_corrupt }) = stored.verification else { return Ok(false) };
        if self.store.now_ms() < started_ms + VERIFICATION_MS {
            return Ok(true);
        }
        if !is_corrupt {
            self.save(volume, StoredVolume { verification: None, ..stored });
            self.store.lock().record_coverage("verified-in-background");
            return Ok(false);
        }
        if stored.damage == Some(Damage::Corrupted) {
            self.save(volume, StoredVolume { damage: Some(Damage::Detected), ..stored });
            let situation = if self.is_device_in_use(volume) { "damage-found-in-use" } else { "damage-found-unused" };
            self.store.lock().record_coverage(situation);
        }
        self.check_intact(volume).map(|()| false)
    }

    pub(super) fn verification_progress(&self, volume: VolumeId) -> Option<WorkDone> {
        let started_ms = self.stored(volume).verification?.started_ms;
        let elapsed_ms = self.store.now_ms() - started_ms;
        Some(WorkDone {
            done_bytes: elapsed_ms.min(VERIFICATION_MS) * BYTES_PER_MS,
            total_bytes: VERIFICATION_MS * BYTES_PER_MS,
            elapsed: Duration::from_millis(elapsed_ms),
        })
    }

    pub(super) fn retain_earlier_checkpoint(
        &self,
        volume: VolumeId,
        info: RetentionInfo,
        has_space: bool,
    ) -> Result<bool, VolumeError> {
        let copy = self.stored(volume);
        let Some(Earlier { stamp, content, damage }) = copy.earlier else { return Ok(false) };
        if !has_space {
            return Err(VolumeError::NoSpace);
        }
        self.save(volume, StoredVolume { earlier: None, ..copy });
        // As in the real store, all nodes derive the same id.
        let hash = Digest::of(&[&volume.0[..], &stamp.nonce.to_le_bytes()[..]].concat());
        let id = VolumeId(hash.0.first_chunk().copied().unwrap_or_default());
        let stored =
            StoredVolume { epoch: stamp.epoch, stamp: Some(stamp), content, damage, ..StoredVolume::default() };
        let entry = RetainedEntry { volume, stored, retention: RetentionInfo { id, ..info } };
        let mut all = self.store.lock();
        all.retained.entry(self.me).or_default().insert(id, entry);
        all.record_coverage("earlier-retained");
        Ok(true)
    }
}
