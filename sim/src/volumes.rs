//! Volumes of simulated hosts. A content is two numbers: when it was created, and how often a machine attached it.
//!
//! Like real volumes they belong to the host, and outlive its daemon and power cuts. A copy receives a round
//! completely or not at all. A rotting disk damages copies, too: truncated ones are noticed when they are opened,
//! altered ones only by a comparison with the volume's home. A full disk takes no round.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{Beginning, VolumeRecord};
use raft_store::state::State;
use smartnode_storage::images::Pipe;
use smartnode_storage::stream::{IDLE_MAX, finish, read_record};
use smartnode_storage::transfer::AskRoom;
use smartnode_storage::volumes::{
    About, Aside, Attached, Compared, HaveV1, Held, Kept, Round, SetRound, Stamp, VolumeError, Volumes,
};

use crate::invariants::volumes::Contents;
use crate::kernel::FakeRuntime;
use crate::trace::Recorder;

mod database;
mod integrity;
mod sets;

/// Time that a host takes for a round.
const ROUND: Duration = Duration::from_millis(20);
/// Longest time that a copy waits for the next round.
const REST_MAX: Duration = Duration::from_secs(900);
/// Bits of a content that count how often a machine attached it. The bits above tell when it was created.
const GIVEN_BITS: u32 = 32;

/// Bytes that a round needs on a copy's disk.
const ROUND_BYTES: u64 = 4096;

/// Damage that a disk has done to a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    CutOff,
    Changed,
    /// Changed blocks that the node has found.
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
    fn made(&self) -> u64 {
        self.content >> GIVEN_BITS
    }
}

/// A volume set aside on a host, under an id of its own.
#[derive(Debug, Clone)]
struct AsideVolume {
    volume: VolumeId,
    lying: StoredVolume,
    aside: Aside,
}

#[derive(Debug, Default)]
struct AllVolumes {
    disks: BTreeMap<NodeId, BTreeMap<VolumeId, StoredVolume>>,
    kept: BTreeMap<NodeId, BTreeMap<VolumeId, AsideVolume>>,
    contents: Contents,
    observer: database::Observer,
    /// Nonces of checkpoints for snapshots and restores, whose epoch belongs to another volume.
    local_checkpoints: BTreeSet<u64>,
    /// The newest content that a machine attached, by volume.
    newest: BTreeMap<VolumeId, u64>,
    /// Number of empty contents created so far.
    made: u64,
    /// Nodes whose disks were lost.
    lost: BTreeSet<NodeId>,
    /// How often each situation befell a copy.
    reached: BTreeMap<&'static str, u64>,
}

impl AllVolumes {
    /// Whether the disk of another node has an undamaged content of this volume.
    fn is_good_elsewhere(&self, volume: VolumeId, node: NodeId) -> bool {
        let others = self.disks.iter().filter(|(other, _)| **other != node && !self.lost.contains(other));
        let mut lying = others.filter_map(|(_, disk)| disk.get(&volume));
        lying.any(|lying| lying.epoch > 0 && lying.damage.is_none())
    }

    fn damage(&mut self, node: NodeId, volume: VolumeId, damage: Option<Damage>) {
        let lying = self.disks.get_mut(&node).and_then(|disk| disk.get_mut(&volume));
        lying.into_iter().for_each(|lying| lying.damage = damage);
    }

    fn reach(&mut self, what: &'static str) {
        *self.reached.entry(what).or_default() += 1;
    }
}

/// The volumes of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Vaults(Arc<Mutex<AllVolumes>>);

impl Vaults {
    fn hold(&self) -> MutexGuard<'_, AllVolumes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Describes a volume whose home in the ledger lacks writes of machines. That is allowed after the death of a node.
    pub fn lacks(&self, state: &State) -> Option<String> {
        let all = self.hold();
        state.volumes.values().filter(|volume| !volume.deleted).find_map(|volume| {
            let (node, newest) = (volume.home?.node, *all.newest.get(&volume.id)?);
            let lying = all.disks.get(&node).and_then(|disk| disk.get(&volume.id)).map_or(0, |lying| lying.content);
            let (name, node) = (&volume.name, node.short());
            (lying != newest).then(|| format!("volume {name} has content {lying} on {node}, and had {newest}"))
        })
    }
}

impl Vaults {
    /// Damages the copies on a rotting disk, every second one in a way that only a comparison reveals. The last good
    /// content of a volume is spared, since nothing could repair it.
    pub fn rot(&self, node: NodeId) {
        let mut all = self.hold();
        let here = all.disks.get(&node).into_iter().flatten().filter(|(volume, _)| !all.observer.covers(**volume));
        // At its home a volume keeps the stamp of an earlier epoch until a machine attaches it.
        let is_copy = |lying: &StoredVolume| lying.stamp.is_some_and(|stamp| stamp.epoch == lying.epoch);
        let copies = here.filter(|(volume, lying)| is_copy(lying) && all.is_good_elsewhere(**volume, node));
        let copies: Vec<VolumeId> = copies.map(|(volume, _)| *volume).collect();
        for (volume, damage) in copies.into_iter().zip([Damage::CutOff, Damage::Changed].into_iter().cycle()) {
            all.damage(node, volume, Some(damage));
            all.reach("copies-damaged");
        }
    }

    /// Notes that a disk is lost with all that was on it. If no other disk has an undamaged content of a volume, its
    /// damaged copies count as undamaged.
    pub fn lose(&self, node: NodeId) {
        let mut all = self.hold();
        all.lost.insert(node);
        let here: Vec<VolumeId> = all.disks.get(&node).into_iter().flatten().map(|(volume, _)| *volume).collect();
        let nodes: Vec<NodeId> = all.disks.keys().copied().collect();
        for volume in here {
            if !all.is_good_elsewhere(volume, node) && !all.observer.covers(volume) {
                nodes.iter().for_each(|other| all.damage(*other, volume, None));
            }
        }
    }

    /// Describes a damaged copy that counts as complete on a live node: the volume's home should have found it.
    pub fn spoilt(&self, state: &State, alive: impl Fn(NodeId) -> bool) -> Option<String> {
        let all = self.hold();
        let volumes = state.volumes.values().filter(|volume| !volume.deleted);
        let followed = volumes.filter(|volume| volume.home.is_some_and(|home| home.settled && alive(home.node)));
        let mut copies = followed.flat_map(|volume| volume.copies.iter().map(move |copy| (volume, copy.node)));
        let is_damaged = |(volume, node): &(&VolumeRecord, NodeId)| {
            let lying = all.disks.get(node).and_then(|disk| disk.get(&volume.id));
            alive(*node) && lying.is_none_or(|lying| lying.damage.is_some())
        };
        let (volume, node) = copies.find(is_damaged)?;
        Some(format!("I9: the copy of volume {} on {} is damaged, and counts", volume.name, node.short()))
    }

    /// How often each situation befell a copy.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.hold().reached.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect()
    }
}

impl AllVolumes {
    /// All contents of a volume, except the one attached to its place on this node.
    fn elsewhere(&self, volume: VolumeId, node: NodeId) -> Vec<u64> {
        let lying = self.disks.iter().filter(|(other, _)| **other != node).filter_map(|(_, disk)| disk.get(&volume));
        let kept = self.kept.values().flat_map(BTreeMap::values).filter(|it| it.volume == volume).map(|it| &it.lying);
        lying.chain(kept).map(|lying| lying.content).collect()
    }
}

/// Access of one daemon to the volumes of its node.
pub struct FakeVolumes {
    vaults: Vaults,
    me: NodeId,
    recorder: Recorder,
    machines: Arc<FakeRuntime>,
    /// Cloned for each database volume that is attached for a starting machine.
    attached: Arc<()>,
    copies: tokio::sync::Mutex<BTreeMap<(VolumeId, NodeId), Pipe>>,
    receivers: tokio::sync::Mutex<BTreeMap<VolumeId, sets::Receiver>>,
}

impl FakeVolumes {
    /// The volumes of this node.
    pub fn new(vaults: Vaults, me: NodeId, recorder: Recorder, machines: Arc<FakeRuntime>) -> Self {
        let (attached, copies, receivers) = Default::default();
        FakeVolumes { vaults, me, recorder, machines, attached, copies, receivers }
    }

    /// The usable state of a volume here: a truncated one counts as absent.
    fn lying(&self, volume: VolumeId) -> StoredVolume {
        let all = self.vaults.hold();
        let lying = all.disks.get(&self.me).and_then(|disk| disk.get(&volume)).copied();
        lying.filter(|lying| lying.damage != Some(Damage::CutOff)).unwrap_or_default()
    }

    fn lay(&self, volume: VolumeId, lying: StoredVolume) {
        self.vaults.hold().disks.entry(self.me).or_default().insert(volume, lying);
    }
}

#[async_trait]
impl Volumes for FakeVolumes {
    async fn held(&self) -> Result<BTreeMap<VolumeId, Held>, VolumeError> {
        let disk = self.vaults.hold().disks.get(&self.me).cloned().unwrap_or_default();
        let held = |volume| {
            let lying = self.lying(volume);
            Held { epoch: lying.epoch, stamp: lying.stamp, bytes: 1, ..Held::default() }
        };
        Ok(disk.into_keys().map(|volume| (volume, held(volume))).collect())
    }

    async fn begin(&self, volume: VolumeId, epoch: u64, begins: Beginning, _: u64) -> Result<(), VolumeError> {
        let mut lying = self.lying(volume);
        match begins {
            _ if lying.epoch == epoch => return Ok(()),
            Beginning::Empty if (1..epoch).contains(&lying.epoch) => lying.epoch = epoch,
            Beginning::Empty => {
                let made = {
                    let mut all = self.vaults.hold();
                    all.made += 1;
                    all.made
                };
                lying = StoredVolume { epoch, stamp: None, content: made << GIVEN_BITS, damage: None };
            }
            Beginning::Epoch(before) if (before..epoch).contains(&lying.epoch) => {
                lying.epoch = epoch;
                self.vaults.hold().contents.relied(volume, lying.made());
            }
            _ => return Err(VolumeError::NotHere { epoch, here: lying.epoch }),
        }
        self.lay(volume, lying);
        Ok(())
    }

    async fn attach(&self, volume: VolumeId, _: bool) -> Result<Attached, VolumeError> {
        self.check_intact(volume)?;
        let lying = self.lying(volume);
        let found = self.vaults.hold().contents.given(volume, lying.made());
        found.into_iter().for_each(|found| self.recorder.violation(&found));
        if self.vaults.hold().observer.covers(volume) {
            self.lay(volume, StoredVolume { stamp: None, ..lying });
            let held = Box::new(self.attached.clone());
            return Ok(Attached { device: PathBuf::from("/dev/simulated"), mended: None, held });
        }
        let content = lying.content + 1;
        self.vaults.hold().newest.entry(volume).and_modify(|newest| *newest = content.max(*newest)).or_insert(content);
        self.lay(volume, StoredVolume { stamp: None, content, ..lying });
        Ok(Attached { device: PathBuf::from("/dev/simulated"), mended: None, held: Box::new(()) })
    }

    async fn join(&self, volume: VolumeId, node: NodeId, mut copy: Pipe) -> Result<(), VolumeError> {
        let _have: HaveV1 = read_record(&mut copy.reader, IDLE_MAX).await?;
        self.copies.lock().await.insert((volume, node), copy);
        Ok(())
    }

    async fn round_set(&self, set: &SetRound<'_>) -> Result<Vec<Round>, VolumeError> {
        self.send_set(set).await
    }

    async fn compare(&self, volume: VolumeId) -> Result<Compared, VolumeError> {
        let copies = self.copies.lock().await;
        let mut all = self.vaults.hold();
        let mut compared = Compared::default();
        for (_, node) in copies.keys().filter(|(of, _)| *of == volume) {
            let lying = all.disks.get(node).and_then(|disk| disk.get(&volume));
            if lying.is_some_and(|lying| lying.damage == Some(Damage::Changed)) {
                compared.damaged.insert(*node, 1);
                all.reach("copies-compared");
            }
        }
        Ok(compared)
    }

    async fn verify(&self, volume: VolumeId, _: u64) -> Result<(), VolumeError> {
        self.verify_copy(volume)
    }

    async fn damage(&self, volume: VolumeId) -> Option<smartnode_storage::volumes::Damage> {
        self.known_damage(volume)
    }

    async fn leave(&self, volume: VolumeId, node: NodeId) {
        let left = self.copies.lock().await.remove(&(volume, node));
        if let Some(mut pipe) = left {
            let _ = finish(&mut pipe.writer).await;
        }
    }

    async fn receive(&self, volume: VolumeId, home: Pipe, room: AskRoom<'_>) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        self.receive_member(volume, home, room).await
    }

    async fn own(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        self.lay(volume, StoredVolume { epoch, stamp: None, ..self.lying(volume) });
        Ok(())
    }

    async fn grow(&self, _: VolumeId, _: u64) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn describe(&self, _: VolumeId, _: About) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn kept(&self) -> Result<Vec<Kept>, VolumeError> {
        let kept = self.vaults.hold().kept.get(&self.me).cloned().unwrap_or_default();
        let told = |AsideVolume { volume, lying, aside }: AsideVolume| {
            let (epoch, as_of_ms) = (lying.epoch, aside.since_ms);
            Kept { aside, volume, about: None, epoch, as_of_ms, size_bytes: 1 << 30, bytes: 1, created_host_ms: 0 }
        };
        Ok(kept.into_values().map(told).collect())
    }

    async fn keep(&self, volume: VolumeId, aside: Aside, copied: bool) -> Result<bool, VolumeError> {
        let lying = self.lying(volume);
        if copied && (lying.epoch == 0 || lying.stamp.is_some()) {
            return Ok(false);
        }
        self.check_unmounted(volume)?;
        let mut all = self.vaults.hold();
        all.disks.entry(self.me).or_default().remove(&volume);
        if lying.epoch > 0 {
            all.kept.entry(self.me).or_default().insert(aside.id, AsideVolume { volume, lying, aside });
        }
        Ok(lying.epoch > 0)
    }

    async fn restore(&self, kept: VolumeId, (volume, epoch): (VolumeId, u64), aside: Aside) -> Result<(), VolumeError> {
        let taken = self.vaults.hold().kept.entry(self.me).or_default().remove(&kept);
        let lying = taken.ok_or(VolumeError::NotKept)?.lying;
        self.keep(volume, aside, false).await?;
        self.lay(volume, StoredVolume { epoch, stamp: None, ..lying });
        self.vaults.hold().contents.relied(volume, lying.made());
        Ok(())
    }

    async fn remove_kept(&self, kept: VolumeId) -> Result<(), VolumeError> {
        let removed = self.vaults.hold().kept.entry(self.me).or_default().remove(&kept);
        removed.map(drop).ok_or(VolumeError::NotKept)
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.check_unmounted(volume)?;
        if let Some(disk) = self.vaults.hold().disks.get_mut(&self.me) {
            disk.remove(&volume);
        }
        Ok(())
    }
}
