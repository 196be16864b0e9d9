//! Volumes of simulated hosts. Content is modelled as a creation id and the time of the last write.
//!
//! Like real volumes, they survive daemon restarts and power cuts. A copy applies each sync atomically. The bit rot
//! fault also damages copies: truncation is detected on open, but corruption only by comparison with the primary. A
//! full disk rejects syncs. In some runs the volumes count as large, and are verified in the background
//! (`verification`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::VolumeRecord;
use fabric::{NodeId, VolumeId};
use parking_lot::{Mutex, MutexGuard};
use raft_store::state::State;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::traits::VolumeInventory;
use smartnode_volume_store::{LocalVolume, RetainedContent, RetentionInfo, Stamp, VolumeActivity, VolumeError};

use crate::invariants::volumes::VolumeContents;
use crate::kernel::FakeRuntime;
use crate::trace::Recorder;

mod database;
mod handover;
mod integrity;
mod lifecycle;
mod replication;
mod retention;
mod sets;
mod sites;
mod verification;
mod writes;

pub use sites::LastWrite;
pub use verification::Deferral;

const SYNC_DURATION: Duration = Duration::from_millis(20);
/// How long a copy waits for the next sync.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(900);
/// The low bits of a content value identify the last write. The high bits are the content id, assigned at creation.
const COUNTER_BITS: u32 = 32;

/// Disk space that a sync needs on a copy.
const SYNC_BYTES: u64 = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    Truncated,
    Corrupted,
    /// Corruption that the node has detected.
    Detected,
}

/// One volume as stored on one host.
#[derive(Debug, Clone, Copy, Default)]
struct StoredVolume {
    epoch: u64,
    stamp: Option<Stamp>,
    content: u64,
    damage: Option<Damage>,
    /// Set on a new primary until it is verified or repaired.
    verification: Option<verification::Verification>,
    /// Set on a copy while its primary is unverified.
    earlier: Option<verification::Earlier>,
}

impl StoredVolume {
    fn content_id(&self) -> u64 {
        self.content >> COUNTER_BITS
    }
}

/// A retained volume, keyed by its retention id.
#[derive(Debug, Clone)]
struct RetainedEntry {
    volume: VolumeId,
    stored: StoredVolume,
    retention: RetentionInfo,
}

#[derive(Debug, Default)]
struct AllVolumes {
    disks: BTreeMap<NodeId, BTreeMap<VolumeId, StoredVolume>>,
    retained: BTreeMap<NodeId, BTreeMap<VolumeId, RetainedEntry>>,
    /// Retained volumes that were removed.
    evicted: Vec<RetainedEntry>,
    /// Content that departing nodes have sent.
    sent: Vec<(StoredVolume, Option<RetentionInfo>)>,
    content_checker: VolumeContents,
    observer: database::VolumeTracker,
    /// Nonces of the checkpoints taken for snapshots and restores. Such a checkpoint carries the source volume's epoch,
    /// which cannot be compared with the target volume's epoch.
    local_checkpoints: BTreeSet<u64>,
    /// Nonces of the checkpoints of sets that have an unverified member.
    unverified_checkpoints: BTreeSet<u64>,
    deferral: Deferral,
    writes: writes::Writes,
    /// The last content id assigned to a new, empty volume.
    last_content_id: u64,
    /// Whether the volumes behave as described in `sites`.
    is_multi_site: bool,
    /// The guard of each volume's last attachment.
    attachments: BTreeMap<(NodeId, VolumeId), Weak<()>>,
    /// Nodes whose disks were lost.
    lost_nodes: BTreeSet<NodeId>,
    /// The primary and the copies of each volume, according to the ledger of a single site.
    listed: BTreeSet<(VolumeId, NodeId)>,
    /// How often each situation in [`crate::coverage`] occurred.
    coverage: BTreeMap<&'static str, u64>,
}

impl AllVolumes {
    /// Whether another node has undamaged data for this volume. No failover uses an earlier epoch's data, or a copy
    /// that the ledger does not list.
    fn is_good_elsewhere(&self, volume: VolumeId, node: NodeId) -> bool {
        let others = self.disks.iter().filter(|(other, _)| **other != node && !self.lost_nodes.contains(other));
        let listed = others.filter(|(other, _)| self.is_multi_site || self.listed.contains(&(volume, **other)));
        let mut stored = listed.filter_map(|(_, disk)| disk.get(&volume));
        let own = self.disks.get(&node).and_then(|disk| disk.get(&volume)).map_or(0, |stored| stored.epoch);
        stored.any(|stored| stored.epoch >= own.max(1) && stored.damage.is_none())
    }

    fn set_damage(&mut self, node: NodeId, volume: VolumeId, damage: Option<Damage>) {
        let stored = self.disks.get_mut(&node).and_then(|disk| disk.get_mut(&volume));
        stored.into_iter().for_each(|stored| stored.damage = damage);
    }

    fn record_coverage(&mut self, situation: &'static str) {
        *self.coverage.entry(situation).or_default() += 1;
    }
}

/// The volumes of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct VolumeStore(Arc<Mutex<AllVolumes>>);

impl VolumeStore {
    fn lock(&self) -> MutexGuard<'_, AllVolumes> {
        self.0.lock()
    }

    /// Damages the copies on a node, alternating between truncation and silent corruption. A volume's last good copy is
    /// spared, since nothing could repair it.
    pub fn inject_bit_rot(&self, node: NodeId) {
        let mut all = self.lock();
        let local = all.disks.get(&node).into_iter().flatten().filter(|(volume, _)| !all.observer.is_tracked(**volume));
        // A stamp identifies the last sync. A newly promoted primary still has one until it is attached, but from an
        // earlier epoch, so compare epochs to exclude it.
        let is_copy = |stored: &StoredVolume| stored.stamp.is_some_and(|stamp| stamp.epoch == stored.epoch);
        let copies = local.filter(|(volume, stored)| is_copy(stored) && all.is_good_elsewhere(**volume, node));
        let copies: Vec<VolumeId> = copies.map(|(volume, _)| *volume).collect();
        for (volume, damage) in copies.into_iter().zip([Damage::Truncated, Damage::Corrupted].into_iter().cycle()) {
            all.set_damage(node, volume, Some(damage));
            all.record_coverage("copies-damaged");
        }
    }

    /// Records the loss of a disk. If that leaves a volume without good data, undoes the damage injected into its other
    /// copies.
    pub fn lose_disk(&self, node: NodeId) {
        let mut all = self.lock();
        all.lost_nodes.insert(node);
        let local: Vec<VolumeId> = all.disks.get(&node).into_iter().flatten().map(|(volume, _)| *volume).collect();
        let nodes: Vec<NodeId> = all.disks.keys().copied().collect();
        for volume in local {
            if !all.is_good_elsewhere(volume, node) && !all.observer.is_tracked(volume) {
                nodes.iter().for_each(|other| all.set_damage(*other, volume, None));
            }
        }
    }

    /// Reports a live node's copy that is damaged but still listed as complete. The primary should have detected the
    /// damage.
    pub fn check_copies(&self, state: &State, alive: impl Fn(NodeId) -> bool) -> Option<String> {
        let all = self.lock();
        let volumes = state.volumes.values().filter(|volume| !volume.deleted);
        let replicated =
            volumes.filter(|volume| volume.primary.is_some_and(|primary| primary.settled && alive(primary.node)));
        let mut copies = replicated.flat_map(|volume| volume.copies.iter().map(move |copy| (volume, copy.node)));
        let is_damaged = |(volume, node): &(&VolumeRecord, NodeId)| {
            let stored = all.disks.get(node).and_then(|disk| disk.get(&volume.id));
            alive(*node) && stored.is_none_or(|stored| stored.damage.is_some())
        };
        let (volume, node) = copies.find(is_damaged)?;
        Some(format!("I9: the copy of volume {} on {} is damaged but still marked complete", volume.name, node.short()))
    }

    /// The coverage counters, by name.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.lock().coverage.iter().map(|(situation, count)| ((*situation).to_owned(), *count)).collect()
    }
}

impl AllVolumes {
    /// The volume's content on all other nodes and in all retained volumes.
    fn other_contents(&self, volume: VolumeId, node: NodeId) -> Vec<u64> {
        let stored = self.disks.iter().filter(|(other, _)| **other != node).filter_map(|(_, disk)| disk.get(&volume));
        let retained =
            self.retained.values().flat_map(BTreeMap::values).filter(|it| it.volume == volume).map(|it| &it.stored);
        stored.chain(retained).map(|stored| stored.content).collect()
    }
}

/// One daemon's handle to its node's volumes.
pub struct FakeVolumes {
    store: VolumeStore,
    me: NodeId,
    recorder: Recorder,
    machines: Arc<FakeRuntime>,
    copies: tokio::sync::Mutex<BTreeMap<(VolumeId, NodeId), Pipe>>,
    receivers: tokio::sync::Mutex<BTreeMap<VolumeId, sets::Receiver>>,
}

impl FakeVolumes {
    pub fn new(store: VolumeStore, me: NodeId, recorder: Recorder, machines: Arc<FakeRuntime>) -> Self {
        store.lock().writes.runtimes.insert(me, machines.clone());
        let (copies, receivers) = Default::default();
        FakeVolumes { store, me, recorder, machines, copies, receivers }
    }

    /// The volume as stored on this node. A truncated volume counts as absent.
    fn stored(&self, volume: VolumeId) -> StoredVolume {
        let all = self.store.lock();
        let stored = all.disks.get(&self.me).and_then(|disk| disk.get(&volume)).copied();
        stored.filter(|stored| stored.damage != Some(Damage::Truncated)).unwrap_or_default()
    }

    fn save(&self, volume: VolumeId, stored: StoredVolume) {
        self.store.lock().disks.entry(self.me).or_default().insert(volume, stored);
    }
}

#[async_trait]
impl VolumeInventory for FakeVolumes {
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError> {
        let disk = self.store.lock().disks.get(&self.me).cloned().unwrap_or_default();
        let to_local = |volume| {
            let stored = self.stored(volume);
            LocalVolume { epoch: stored.epoch, stamp: stored.stamp, bytes: 1, ..LocalVolume::default() }
        };
        Ok(disk.into_keys().map(|volume| (volume, to_local(volume))).collect())
    }

    async fn list_retained(&self) -> Result<Vec<RetainedContent>, VolumeError> {
        let retained = self.store.lock().retained.get(&self.me).cloned().unwrap_or_default();
        let to_info = |RetainedEntry { volume, stored, retention }: RetainedEntry| {
            let (epoch, as_of_ms) = (stored.epoch, retention.since_ms);
            RetainedContent {
                retention,
                volume,
                identity: None,
                epoch,
                as_of_ms,
                size_bytes: 1 << 30,
                bytes: 1,
                created_host_ms: 0,
            }
        };
        Ok(retained.into_values().map(to_info).collect())
    }

    async fn activity(&self, volume: VolumeId) -> VolumeActivity {
        VolumeActivity { verification: self.verification_progress(volume), ..VolumeActivity::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_loss_leaves_a_good_copy_that_the_ledger_lists() {
        let (volume, nodes) = (VolumeId([1; 16]), [1, 2, 3].map(|number| NodeId([number; 32])));
        let stored = StoredVolume { epoch: 1, ..StoredVolume::default() };
        for (listed, expected) in [(2, None), (3, Some(Damage::Truncated))] {
            let store = VolumeStore::default();
            store.lock().disks = nodes.map(|node| (node, BTreeMap::from([(volume, stored)]))).into();
            store.lock().listed = nodes[..listed].iter().map(|node| (volume, *node)).collect();
            store.lock().set_damage(nodes[1], volume, Some(Damage::Truncated));
            store.lose_disk(nodes[0]);
            assert_eq!(store.lock().disks[&nodes[1]][&volume].damage, expected);
        }
    }
}
