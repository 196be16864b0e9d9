//! Volumes of simulated hosts. Content is modelled as a creation id and the time of the last write.
//!
//! Like real volumes, they survive daemon restarts and power cuts. A copy applies each sync atomically. The bit rot
//! fault also damages copies: truncation is detected on open, but corruption only by comparison with the primary. A
//! full disk rejects syncs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{EpochOrigin, VolumeRecord};
use raft_store::state::State;
use smartnode_storage::images::Pipe;
use smartnode_storage::stream::{IDLE_TIMEOUT, finish, read_record};
use smartnode_storage::transfer::SpaceCheck;
use smartnode_storage::volumes::{
    AttachedVolume, ContentId, CopyHelloV1, LocalVolume, RetainedContent, RetentionInfo, ScrubResult, SetSync, Stamp,
    SyncResult, VolumeError, VolumeIdentity, Volumes,
};

use crate::invariants::volumes::VolumeContents;
use crate::kernel::FakeRuntime;
use crate::trace::Recorder;

mod database;
mod handover;
mod integrity;
mod sets;
mod sites;
mod writes;

pub use sites::LastWrite;

const SYNC_DURATION: Duration = Duration::from_millis(20);
/// As in the real store.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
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
    writes: writes::Writes,
    /// The last content id assigned to a new, empty volume.
    last_content_id: u64,
    /// Whether the volumes behave as described in `sites`.
    is_multi_site: bool,
    /// The guard of each volume's last attachment.
    attachments: BTreeMap<(NodeId, VolumeId), Weak<()>>,
    /// Nodes whose disks were lost.
    lost_nodes: BTreeSet<NodeId>,
    /// How often each situation in [`crate::coverage`] occurred.
    coverage: BTreeMap<&'static str, u64>,
}

impl AllVolumes {
    /// Whether another node has undamaged data for this volume.
    fn is_good_elsewhere(&self, volume: VolumeId, node: NodeId) -> bool {
        let others = self.disks.iter().filter(|(other, _)| **other != node && !self.lost_nodes.contains(other));
        let mut stored = others.filter_map(|(_, disk)| disk.get(&volume));
        stored.any(|stored| stored.epoch > 0 && stored.damage.is_none())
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
impl Volumes for FakeVolumes {
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError> {
        let disk = self.store.lock().disks.get(&self.me).cloned().unwrap_or_default();
        let to_local = |volume| {
            let stored = self.stored(volume);
            LocalVolume { epoch: stored.epoch, stamp: stored.stamp, bytes: 1, ..LocalVolume::default() }
        };
        Ok(disk.into_keys().map(|volume| (volume, to_local(volume))).collect())
    }

    async fn begin_epoch(&self, volume: VolumeId, epoch: u64, origin: EpochOrigin, _: u64) -> Result<(), VolumeError> {
        let mut stored = self.stored(volume);
        match origin {
            _ if stored.epoch == epoch => return Ok(()),
            EpochOrigin::Empty if (1..epoch).contains(&stored.epoch) => stored.epoch = epoch,
            EpochOrigin::Empty => {
                let content_id = {
                    let mut all = self.store.lock();
                    all.last_content_id += 1;
                    all.last_content_id
                };
                stored = StoredVolume { epoch, stamp: None, content: content_id << COUNTER_BITS, damage: None };
            }
            EpochOrigin::Epoch(before) if (before..epoch).contains(&stored.epoch) => {
                stored.epoch = epoch;
                self.store.lock().content_checker.pin(volume, stored.content_id());
            }
            _ => return Err(VolumeError::WrongEpoch { epoch, local: stored.epoch }),
        }
        self.save(volume, stored);
        Ok(())
    }

    async fn attach(&self, volume: VolumeId, _: bool) -> Result<AttachedVolume, VolumeError> {
        self.check_intact(volume)?;
        let stored = self.stored(volume);
        let violation = self.store.lock().content_checker.check_attach(volume, stored.content_id());
        violation.into_iter().for_each(|violation| self.recorder.violation(&violation));
        Ok(self.attach_device(volume))
    }

    async fn connect_copy(&self, volume: VolumeId, node: NodeId, mut copy: Pipe) -> Result<(), VolumeError> {
        let _hello: CopyHelloV1 = read_record(&mut copy.reader, IDLE_TIMEOUT).await?;
        self.copies.lock().await.insert((volume, node), copy);
        Ok(())
    }

    async fn sync_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_set(set, &set.members.iter().map(|member| member.volume).collect::<Vec<_>>()).await
    }

    async fn sync_remote(&self, set: &SetSync<'_>, remote_ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        self.send_set(set, remote_ids).await
    }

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

    async fn verify(&self, volume: VolumeId, _: u64) -> Result<(), VolumeError> {
        self.verify_copy(volume)
    }

    async fn damage(&self, volume: VolumeId) -> Option<smartnode_storage::volumes::Damage> {
        self.known_damage(volume)
    }

    async fn wait_unmounted(&self, volume: VolumeId) {
        let deadline = tokio::time::Instant::now() + UNMOUNT_TIMEOUT;
        while self.is_device_in_use(volume) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(SYNC_DURATION).await;
        }
    }

    async fn disconnect_copy(&self, volume: VolumeId, node: NodeId) {
        let removed = self.copies.lock().await.remove(&(volume, node));
        if let Some(mut pipe) = removed {
            let _ = finish(&mut pipe.writer).await;
        }
    }

    async fn receive(&self, volume: VolumeId, primary: Pipe, free_space: SpaceCheck<'_>) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        self.receive_member(volume, primary, free_space).await
    }

    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        self.save(volume, StoredVolume { epoch, stamp: None, ..self.stored(volume) });
        Ok(())
    }

    async fn grow(&self, _: VolumeId, _: u64) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn save_identity(&self, _: VolumeId, _: VolumeIdentity) -> Result<(), VolumeError> {
        Ok(())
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

    async fn retain(&self, volume: VolumeId, retention: RetentionInfo, copied: bool) -> Result<bool, VolumeError> {
        let stored = self.stored(volume);
        if copied && (stored.epoch == 0 || stored.stamp.is_some()) {
            return Ok(false);
        }
        self.check_unmounted(volume)?;
        let mut all = self.store.lock();
        all.disks.entry(self.me).or_default().remove(&volume);
        if stored.epoch > 0 {
            all.retained.entry(self.me).or_default().insert(retention.id, RetainedEntry { volume, stored, retention });
        }
        Ok(stored.epoch > 0)
    }

    async fn retain_checkpoint(&self, id: VolumeId, info: RetentionInfo, has_space: bool) -> Result<bool, VolumeError> {
        self.retain_duplicate(id, info, has_space)
    }

    async fn restore(
        &self,
        retained: VolumeId,
        (volume, epoch): (VolumeId, u64),
        retention: RetentionInfo,
    ) -> Result<(), VolumeError> {
        let taken = self.store.lock().retained.entry(self.me).or_default().remove(&retained);
        let stored = taken.ok_or(VolumeError::NotRetained)?.stored;
        self.retain(volume, retention, false).await?;
        self.save(volume, StoredVolume { epoch, stamp: None, ..stored });
        self.store.lock().content_checker.pin(volume, stored.content_id());
        Ok(())
    }

    async fn send_content(&self, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError> {
        self.send_stored(content, pipe).await
    }

    async fn receive_content(
        &self,
        content: ContentId,
        _: VolumeId,
        pipe: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError> {
        self.receive_stored(content, pipe, space).await
    }

    async fn remove_retained(&self, retained: VolumeId) -> Result<(), VolumeError> {
        let mut all = self.store.lock();
        let removed = all.retained.entry(self.me).or_default().remove(&retained).ok_or(VolumeError::NotRetained)?;
        if !all.retained.values().any(|other| other.contains_key(&retained)) {
            all.evicted.push(removed);
        }
        Ok(())
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        if let Some(disk) = self.store.lock().disks.get_mut(&self.me) {
            disk.remove(&volume);
        }
        Ok(())
    }
}
