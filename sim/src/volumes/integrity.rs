//! Rejects operations on damaged or mounted volumes, as the real store does.

use fabric::ids::VolumeId;
use smartnode_storage::volumes::{self, VolumeError};

use super::{Damage, FakeVolumes};

impl FakeVolumes {
    pub(super) fn known_damage(&self, volume: VolumeId) -> Option<volumes::Damage> {
        let (reason, is_mountable) = match self.store.lock().disks.get(&self.me)?.get(&volume)?.damage? {
            Damage::Truncated => ("the image is truncated", false),
            Damage::Detected => ("checksum mismatch", true),
            Damage::Corrupted => return None,
        };
        Some(volumes::Damage { reason: reason.to_owned(), is_mountable })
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
