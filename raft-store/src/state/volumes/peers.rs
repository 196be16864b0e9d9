//! Links the volumes of a deleted machine as *peers* until another machine uses them.
//!
//! A service briefly has no machine during an update. If its volumes were copied or repaired separately in that time,
//! the next machine could see them at different points in time.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{MachineId, VolumeId};

use super::super::State;

/// The feature level from which volumes record their peers.
const PEERS_LEVEL: u32 = 5;
/// Maximum peers recorded per volume.
const PEERS_MAX: usize = 128;

impl State {
    /// The other volumes that a now deleted machine wrote to along with `volume`. The link applies only while at least
    /// one of the two volumes is unused.
    pub fn former_peers<'a>(&'a self, volume: &VolumeRecord) -> Vec<&'a VolumeRecord> {
        let peers = volume.options.written_with.iter().filter_map(|id| self.volumes.get(id));
        peers
            .filter(|peer| !volume.deleted && !peer.deleted && peer.options.written_with.contains(&volume.id))
            .filter(|peer| self.users_of(volume).is_empty() || self.users_of(peer).is_empty())
            .collect()
    }

    /// Collects all volumes connected to `id`, directly or indirectly, through the `group` callback or
    /// [`State::former_peers`]. Sorted by id.
    pub fn with_former_peers<'a>(
        &'a self,
        id: VolumeId,
        group: impl Fn(&'a VolumeRecord) -> Vec<&'a VolumeRecord>,
    ) -> Vec<&'a VolumeRecord> {
        let (mut found, mut pending) = (BTreeMap::new(), Vec::from_iter(self.volumes.get(&id)));
        while let Some(next) = pending.pop() {
            if found.contains_key(&next.id) {
                continue;
            }
            for member in group(next).into_iter().chain([next]) {
                if found.insert(member.id, member).is_none() {
                    pending.extend(self.former_peers(member));
                }
            }
        }
        found.into_values().collect()
    }

    /// Links the volumes to which a machine writes. Call it before the machine is removed.
    pub(in crate::state) fn record_volume_peers(&mut self, id: MachineId) {
        let Some(machine) = self.machines.get(&id).filter(|_| self.settings.feature_level >= PEERS_LEVEL) else {
            return;
        };
        let mounts =
            self.mounts_of(machine).filter(|(mount, volume)| !mount.read_only && volume.options.outside.is_none());
        let written: Vec<&VolumeRecord> = mounts.map(|(_, volume)| volume).collect();
        let mut linked = Vec::new();
        for &volume in &written {
            let peers = written.iter().copied().chain(self.former_peers(volume)).map(|peer| peer.id);
            let peers: BTreeSet<VolumeId> = peers.filter(|peer| *peer != volume.id).take(PEERS_MAX).collect();
            let mut volume = volume.clone();
            volume.options.written_with = peers.into_iter().collect();
            linked.push(volume);
        }
        self.put_changed_volumes(linked);
    }
}
