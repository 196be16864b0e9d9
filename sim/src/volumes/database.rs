//! Damages the database workload's volumes, and checks their content against invariants I11
//! (`write_order`), I12 (`good_copies`) and I47 (`scheduled_snapshots`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fabric::model::VolumeRecord;
use fabric::{NodeId, VolumeId};
use raft_store::state::State;

use super::{AllVolumes, COUNTER_BITS, Damage, Deferral, RetainedEntry, StoredVolume, VolumeStore};
use crate::invariants::good_copies::GoodCopies;
use crate::invariants::lost_writes::WRITE_INTERVAL_MS;
use crate::invariants::{scheduled_snapshots, write_order};

/// Maximum number of recent changes listed in a violation message.
const HISTORY_MAX: usize = 24;
/// The retention period of seven days, and three sweeps.
const OVERDUE_MS: u64 = (7 * 24 * 3600 + 90) * 1000;

/// Tracks the database's volumes. The low bits of their content hold the time of the last write.
#[derive(Debug, Default)]
pub(super) struct VolumeTracker {
    volumes: BTreeMap<VolumeId, (VolumeRecord, GoodCopies)>,
    /// The node and epoch of each intact primary that is rolling back with a damaged sibling.
    rolled_back: BTreeMap<VolumeId, (NodeId, u64)>,
    sequence: u64,
    history: VecDeque<String>,
    /// Only the first violation is reported, since later ones follow from it.
    has_failed: bool,
}

impl VolumeTracker {
    pub(crate) fn is_tracked(&self, volume: VolumeId) -> bool {
        self.volumes.contains_key(&volume)
    }

    fn log(&mut self, change: String) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(format!("after write {}: {change}", self.sequence));
    }
}

fn sequence_of(stored: &StoredVolume) -> u64 {
    stored.content % (1 << COUNTER_BITS)
}

fn describe_volume(volume: &VolumeRecord) -> String {
    let primary = volume.primary.map(|placement| {
        let (node, epoch, begins, from) =
            (placement.node.short(), placement.epoch, placement.origin, placement.previous_node);
        let status = if placement.settled { "settled".to_owned() } else { format!("origin {begins:?} from {from:?}") };
        format!("on {node} in epoch {epoch}, {status}{}", if placement.lost { ", lost" } else { "" })
    });
    let copies: Vec<_> = volume.copies.iter().map(|copy| (copy.node, copy.epoch)).collect();
    let damage = if volume.damage().is_some() { ", damaged" } else { "" };
    format!("entry {}: {} {}{damage}, copies {copies:?}", volume.revision, volume.name, primary.unwrap_or_default())
}

impl AllVolumes {
    fn stored(&self, node: NodeId, volume: VolumeId) -> Option<&StoredVolume> {
        self.disks.get(&node)?.get(&volume)
    }

    /// Nodes with undamaged data for the volume. A lost disk counts until its node is removed, because the cluster
    /// cannot distinguish disk loss from an outage.
    fn good_nodes(&self, state: &State, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        let mut nodes = state.nodes_with_good_copy(volume);
        nodes.retain(|node| self.stored(*node, volume.id).is_some_and(|stored| stored.damage.is_none()));
        nodes
    }

    /// The former primary of a volume that is rolling back with a damaged sibling, while its intact data still exists.
    fn rolled_back_primary(&mut self, volume: &VolumeRecord, group: &[&VolumeRecord]) -> Option<NodeId> {
        let usable = |record: &VolumeRecord| record.primary.filter(|primary| primary.settled && !primary.lost);
        let before = self.observer.volumes.get(&volume.id).and_then(|(record, _)| usable(record));
        let is_damaged = |node, other: &VolumeRecord| self.stored(node, other.id).is_none_or(|it| it.damage.is_some());
        if usable(volume).is_some() {
            self.observer.rolled_back.remove(&volume.id);
        } else if let Some(primary) = before
            && volume.primary.is_some_and(|now| now.previous_node != Some(primary.node) || now.lost)
            && group.iter().any(|other| is_damaged(primary.node, other))
        {
            self.observer.rolled_back.insert(volume.id, (primary.node, primary.epoch));
        }
        let (node, epoch) = *self.observer.rolled_back.get(&volume.id)?;
        let retained = self.retained.values().flat_map(BTreeMap::values).filter(|it| it.volume == volume.id);
        let mut contents = retained.map(|it| &it.stored).chain(self.stored(node, volume.id));
        contents.any(|it| it.epoch == epoch && it.damage.is_none()).then_some(node)
    }

    /// The nodes with intact data from before a corrupt copy was promoted. The ledger lists no other copy until the new
    /// primary's first sync.
    fn nodes_with_earlier_data(&self, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        let on_primary = volume.primary.and_then(|primary| self.stored(primary.node, volume.id));
        let is_corrupt = self.deferral == Deferral::All && on_primary.is_some_and(|stored| stored.damage.is_some());
        let has_data = |node: &NodeId| {
            let retained = self.retained.get(node).into_iter().flat_map(BTreeMap::values);
            let retained = retained.filter(|it| it.volume == volume.id).map(|it| &it.stored);
            retained.chain(self.stored(*node, volume.id)).any(|it| it.epoch > 0 && it.damage.is_none())
        };
        self.disks.keys().copied().filter(|node| is_corrupt && has_data(node)).collect()
    }

    /// Counts the changes that scenarios reach only by exact timing, so that they fail once their timing is outdated.
    fn record_situations(&mut self, before: &VolumeRecord, volume: &VolumeRecord, group: &[&VolumeRecord]) {
        let node_of = |record: &VolumeRecord| record.primary.map(|primary| primary.node);
        if before.primary.is_some_and(|primary| !primary.settled) && node_of(before) != node_of(volume) {
            self.record_coverage("unsettled-primary-replaced");
        }
        if volume.options.failover.is_some() && group.iter().any(|other| node_of(other) != node_of(volume)) {
            self.record_coverage("split-group-assessed");
        }
    }

    fn report_first(&mut self, violation: Option<String>) -> Option<String> {
        let violation = violation.filter(|_| !self.observer.has_failed)?;
        self.observer.has_failed = true;
        Some(format!("{violation}{}", self.diagnostics()))
    }

    fn diagnostics(&self) -> String {
        let mut lines: Vec<String> = self.observer.history.iter().cloned().collect();
        for node in self.disks.keys().filter(|node| !self.lost_nodes.contains(node)) {
            for (volume, _) in self.observer.volumes.values() {
                let Some(stored @ StoredVolume { epoch, damage, .. }) = self.stored(*node, volume.id) else { continue };
                let (node, name, write) = (node.short(), &volume.name, sequence_of(stored));
                lines.push(format!("disk of {node}: {name} in epoch {epoch}, write {write}, damage {damage:?}"));
            }
        }
        lines.iter().flat_map(|line| ["\n      ", line]).collect()
    }
}

impl VolumeStore {
    /// Checks that no database volume has lost its last good copy (I12). `state` must be the newest ledger state.
    pub fn check_good_copies(&self, state: &State, volumes: &[&VolumeRecord]) -> Option<String> {
        let (mut all, mut violation) = (self.lock(), None);
        let is_overdue = |entry: &&RetainedEntry| entry.retention.since_ms + OVERDUE_MS < state.settings.at_ms;
        let overdue = all.retained.values().flat_map(BTreeMap::values).filter(is_overdue);
        let overdue: BTreeSet<VolumeId> = overdue.map(|entry| entry.volume).collect();
        if !volumes.is_empty() && volumes.iter().all(|volume| overdue.contains(&volume.id)) {
            all.record_coverage("group-retained-past-expiry");
        }
        for &volume in volumes {
            let mut good = all.good_nodes(state, volume);
            if let Some(node) = all.rolled_back_primary(volume, volumes).filter(|_| good.is_empty()) {
                all.record_coverage("only-former-primary-intact");
                good.insert(node);
            }
            if good.is_empty() {
                good = all.nodes_with_earlier_data(volume);
            }
            let entry = all.observer.volumes.entry(volume.id);
            let (record, copies) = entry.or_insert_with(|| (volume.clone(), GoodCopies::default()));
            violation = violation.or(copies.check(volume, good, |node| state.nodes.contains_key(&node)));
            if record.revision != volume.revision {
                let before = std::mem::replace(record, volume.clone());
                all.record_situations(&before, volume, volumes);
                all.observer.log(describe_volume(volume));
            }
        }
        all.report_first(violation)
    }

    /// Checks the scheduled snapshots of a volume (I47).
    pub fn check_snapshots(&self, state: &State, volume: &VolumeRecord) -> Option<String> {
        let schedule = volume.options.snapshot_schedule.as_deref()?;
        let (mut all, nodes) = (self.lock(), scheduled_snapshots::nodes_of_finished(state, volume));
        let has_data =
            |(snapshot, node): &(VolumeId, NodeId)| all.stored(*node, *snapshot).is_some_and(|it| it.epoch > 0);
        let violation = scheduled_snapshots::check(schedule.keep.last, &nodes.iter().map(has_data).collect::<Vec<_>>());
        if nodes.windows(2).any(|pair| pair[0].1 != pair[1].1) {
            all.record_coverage("snapshots-on-two-nodes");
        }
        if state.volumes.values().any(VolumeRecord::is_expired_snapshot) {
            all.record_coverage("snapshot-expired");
        }
        all.report_first(violation)
    }

    /// Checks write order (I11) on the node that runs the database, before the writes of a step.
    pub fn check_database(&self, node: NodeId) -> Option<String> {
        let all = &mut *self.lock();
        let sequences = all.observer.volumes.keys().map(|volume| all.stored(node, *volume).map_or(0, sequence_of));
        let sequences: Vec<u64> = sequences.collect();
        if sequences.first() != Some(&all.observer.sequence) {
            all.observer.log(format!("database resumed on {} from writes {sequences:?}", node.short()));
            all.record_coverage("database-rolled-back");
        }
        let violation = all.report_first(write_order::check(&sequences));
        all.observer.sequence = all.writes.now_ms + WRITE_INTERVAL_MS;
        violation
    }

    /// The nodes that a volume's record lists, and whose data is intact.
    pub fn good_nodes(&self, state: &State, volume: &VolumeRecord) -> BTreeSet<NodeId> {
        self.lock().good_nodes(state, volume)
    }

    /// The nodes whose disks exist and have good copies of all the database's volumes.
    pub fn intact_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        let all = self.lock();
        let per_volume = all.observer.volumes.values().map(|(volume, _)| all.good_nodes(state, volume));
        &per_volume.reduce(|common, nodes| &common & &nodes).unwrap_or_default() - &all.lost_nodes
    }

    /// Truncates or corrupts a volume on a node. Corruption of a primary is marked as detected at once, because the
    /// block comparison that would find it is not simulated. Returns whether the volume was damaged.
    pub fn inject_damage(&self, volume: &VolumeRecord, node: NodeId, truncates: bool) -> bool {
        if self.lock().stored(node, volume.id).is_none() {
            return false;
        }
        let is_primary = volume.primary.is_some_and(|primary| primary.node == node);
        let damage = match (truncates, is_primary) {
            (true, _) => Damage::Truncated,
            (false, true) => Damage::Detected,
            (false, false) => Damage::Corrupted,
        };
        let mut all = self.lock();
        all.set_damage(node, volume.id, Some(damage));
        all.record_coverage(if is_primary { "primaries-damaged" } else { "copies-damaged" });
        all.observer.log(format!("injected damage {damage:?} into volume {} on {}", volume.name, node.short()));
        true
    }

    /// The recent changes of the database's volumes and their content on each disk, as indented lines.
    pub fn diagnostics(&self) -> String {
        self.lock().diagnostics()
    }
}
