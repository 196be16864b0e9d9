//! The devices of attached volumes, and the writes of a run with linked sites. In such a run, the low bits of a
//! volume's content hold the sequence number of the last write.

use std::path::PathBuf;
use std::sync::Arc;

use fabric::{NodeId, VolumeId};
use smartnode_volume_store::{AttachedVolume, RetentionInfo, VolumeError};

use super::{COUNTER_BITS, FakeVolumes, RetainedEntry, StoredVolume, VolumeStore};

/// The last write in a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastWrite {
    pub sequence: u64,
    /// The volume's epoch. A failover within the site changes it.
    pub epoch: u64,
}

fn last_write_of(stored: &StoredVolume) -> LastWrite {
    LastWrite { sequence: stored.content % (1 << COUNTER_BITS), epoch: stored.epoch }
}

fn device(volume: VolumeId) -> String {
    format!("/dev/simulated-{volume}")
}

pub(super) fn volume_of_device(device: &str) -> Option<VolumeId> {
    device.strip_prefix("/dev/simulated-")?.parse().ok()
}

impl VolumeStore {
    pub fn for_sites() -> Self {
        let store = VolumeStore::default();
        store.lock().is_multi_site = true;
        store
    }

    /// `None` if the node has no content of the volume.
    pub fn last_write(&self, node: NodeId, volume: VolumeId) -> Option<LastWrite> {
        self.lock().disks.get(&node)?.get(&volume).filter(|stored| stored.epoch > 0).map(last_write_of)
    }

    pub fn write(&self, node: NodeId, volume: VolumeId, sequence: u64) {
        if let Some(stored) = self.lock().disks.get_mut(&node).and_then(|disk| disk.get_mut(&volume)) {
            (stored.content, stored.stamp) = (stored.content_id() << COUNTER_BITS | sequence, None);
        }
    }

    /// Whether a node retained the volume at this write, and then removed it.
    pub fn was_evicted(&self, volume: VolumeId, sequence: u64) -> bool {
        self.lock().evicted.iter().any(|it| it.volume == volume && last_write_of(&it.stored).sequence == sequence)
    }

    /// Whether any node has the volume at this write, in use or retained.
    pub fn has_write(&self, volume: VolumeId, sequence: u64) -> bool {
        let contents = self.lock().other_contents(volume, NodeId([0; 32]));
        contents.into_iter().any(|content| content % (1 << COUNTER_BITS) == sequence)
    }
}

impl FakeVolumes {
    pub(super) fn retain_duplicate(
        &self,
        volume: VolumeId,
        retention: RetentionInfo,
        has_space: bool,
    ) -> Result<bool, VolumeError> {
        let stored = self.stored(volume);
        let mut all = self.store.lock();
        let retained = all.retained.entry(self.me).or_default();
        if retained.contains_key(&retention.id) {
            return Ok(false);
        }
        if !has_space {
            return Err(VolumeError::NoSpace);
        }
        retained.insert(retention.id, RetainedEntry { volume, stored, retention });
        Ok(true)
    }

    pub(super) fn attach_device(&self, volume: VolumeId) -> AttachedVolume {
        self.save(volume, StoredVolume { stamp: None, ..self.stored(volume) });
        let guard = Arc::new(());
        self.store.lock().attachments.insert((self.me, volume), Arc::downgrade(&guard));
        AttachedVolume { device: PathBuf::from(device(volume)), repairs: None, guard: Box::new(guard) }
    }

    pub(super) fn is_device_in_use(&self, volume: VolumeId) -> bool {
        let all = self.store.lock();
        let Some(guard) = all.attachments.get(&(self.me, volume)) else { return false };
        guard.strong_count() > 0 || self.machines.has_mounted(&device(volume))
    }
}
