//! Detects damage, and rejects operations on damaged or mounted volumes, as the real store does.

use async_trait::async_trait;
use fabric::VolumeId;
use smartnode_volume_store::traits::VolumeIntegrity;
use smartnode_volume_store::{ScrubResult, VerifyFirst, VolumeError};

use super::{Damage, FakeVolumes};

impl FakeVolumes {
    pub(super) fn known_damage(&self, volume: VolumeId) -> Option<smartnode_volume_store::Damage> {
        let (reason, is_mountable) = match self.store.lock().disks.get(&self.me)?.get(&volume)?.damage? {
            Damage::Truncated => ("the image is truncated", false),
            Damage::Detected => ("checksum mismatch", true),
            Damage::Corrupted => return None,
        };
        Some(smartnode_volume_store::Damage { reason: reason.to_owned(), is_mountable })
    }

    pub(super) fn check_intact(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.known_damage(volume).map_or(Ok(()), |damage| Err(VolumeError::Damaged(damage.reason)))
    }

    pub(super) fn verify_copy(&self, volume: VolumeId) -> Result<(), VolumeError> {
        if self.stored(volume).damage == Some(Damage::Corrupted) {
            let mut all = self.store.lock();
            all.set_damage(self.me, volume, Some(Damage::Detected));
            all.record_coverage("copies-rejected");
        }
        self.check_intact(volume)
    }

    pub(super) fn check_unmounted(&self, volume: VolumeId) -> Result<(), VolumeError> {
        if self.is_device_in_use(volume) { Err(VolumeError::InUse) } else { Ok(()) }
    }
}

#[async_trait]
impl VolumeIntegrity for FakeVolumes {
    async fn scrub(&self, volume: VolumeId) -> Result<ScrubResult, VolumeError> {
        let copies = self.copies.lock().await;
        let mut all = self.store.lock();
        let mut result = ScrubResult::default();
        for (_, node) in copies.keys().filter(|(of, _)| *of == volume) {
            let stored = all.disks.get(node).and_then(|disk| disk.get(&volume));
            if stored.is_some_and(|stored| stored.damage == Some(Damage::Corrupted)) {
                result.damaged.insert(*node, 1);
                all.record_coverage("copies-compared");
            }
        }
        Ok(result)
    }

    async fn verify(&self, volume: VolumeId, epoch: u64, first: VerifyFirst) -> Result<(), VolumeError> {
        let is_deferred = first != VerifyFirst::Everything && self.defer_verification(volume, epoch);
        if is_deferred || first == VerifyFirst::Nothing { self.check_intact(volume) } else { self.verify_copy(volume) }
    }

    async fn verify_next(&self, volume: VolumeId) -> Result<bool, VolumeError> {
        self.verify_batch(volume).await
    }

    async fn damage(&self, volume: VolumeId) -> Option<smartnode_volume_store::Damage> {
        self.known_damage(volume)
    }
}
