//! The two times that bound a failover's loss: each copy's last confirmed sync, and when each node was last seen.
//!
//! A sync of an idle volume creates no checkpoint, so the primary confirms every sync to the copies' nodes. The times
//! change too often for the ledger, and are saved in one local file. A crash can only make a loss seem larger.
//! All times are ledger stamps.

pub(crate) mod clocks;
pub(crate) mod detached;
pub(crate) mod renewals;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::RaftRole;
use fabric::{NodeId, RpcKind, VolumeId, records, wire};
use parking_lot::{Mutex, MutexGuard};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::Cluster;
use tokio::time::Instant;

use self::clocks::{SavedAgeV1, SyncAge};
use self::detached::DetachedV1;
use self::renewals::RenewalsV1;
use self::voters::VoterHistoryV1;

/// Confirms a sync to the node of a copy.
pub(crate) const CONFIRM_SYNC: RpcKind = 900;
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
pub const SYNC_TIMES_FILE: &str = "sync-times";

/// The copy on `node` has every write that the primary of `epoch` completed before `at_ms`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfirmedSyncV1 {
    pub volume: VolumeId,
    pub node: NodeId,
    pub epoch: u64,
    pub at_ms: u64,
    /// Set if the volume was unmounted before the sync began.
    pub detached: Option<DetachedV1>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ConfirmSyncV1 {
    /// At most one per member of a volume set.
    pub syncs: Vec<ConfirmedSyncV1>,
    /// The time since the sync began, by the primary's monotonic clock.
    pub duration_ms: u64,
}

/// An upper bound for when this node last saw another one alive.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastSeenV1 {
    pub at_ms: u64,
    /// Whether this node saw the other one fail. If not, this daemon stopped first.
    pub saw_failure: bool,
}

#[derive(Archive, Serialize, Deserialize, Debug, Default)]
struct SyncTimesV1 {
    syncs: Vec<ConfirmedSyncV1>,
    ages: Vec<(VolumeId, SavedAgeV1)>,
    nodes: Vec<(NodeId, LastSeenV1)>,
    renewals: Vec<(NodeId, RenewalsV1)>,
    voters: Option<VoterHistoryV1>,
    /// Since when each local volume has had too few copies.
    shortages: Vec<(VolumeId, u64)>,
}

records!(ConfirmSyncV1 = (900, 1), SyncTimesV1 = (901, 1));

#[derive(Default)]
struct Times {
    syncs: BTreeMap<(VolumeId, NodeId), ConfirmedSyncV1>,
    /// For the local copies whose last confirmation this node has received.
    ages: BTreeMap<VolumeId, SyncAge>,
    nodes: BTreeMap<NodeId, LastSeenV1>,
    renewals: BTreeMap<NodeId, RenewalsV1>,
    voters: Option<VoterHistoryV1>,
    active: BTreeSet<NodeId>,
}

impl Times {
    /// The renewals to save at `now_ms`. Until just before its next save, a Raft member may support renewals that it
    /// never records.
    fn renewals_to_save(&self, is_member: bool, now_ms: u64) -> Vec<(NodeId, RenewalsV1)> {
        let mut renewals = self.renewals.clone();
        for node in self.nodes.keys().filter(|node| is_member && !self.active.contains(*node)) {
            let known = renewals.entry(*node).or_default();
            known.assumed_ms = known.assumed_ms.max(now_ms + SAVE_INTERVAL.as_millis() as u64);
        }
        renewals.into_iter().collect()
    }
}

#[derive(Default)]
pub(crate) struct SyncTimes(Mutex<Times>);

impl SyncTimes {
    /// Also returns the shortages that were passed to [`Self::save`]. A damaged file counts as missing.
    pub(crate) fn load(cluster: &Cluster) -> (Self, Vec<(VolumeId, u64)>) {
        let bytes = cluster.seams().disk.read(SYNC_TIMES_FILE).ok().flatten();
        let mut saved = bytes.and_then(|bytes| wire::decode::<SyncTimesV1>(&bytes).ok()).unwrap_or_default();
        let times = SyncTimes::default();
        if !saved.nodes.is_empty() {
            // This daemon may support a renewal and stop before its first save. The next one must not rule that out.
            times.lock().nodes.extend(std::mem::take(&mut saved.nodes));
            Self::write(cluster, &saved);
        }
        let (now, wall_ms) = (Instant::now(), cluster.clock().wall().as_millis() as u64);
        times.lock().ages.extend(saved.ages.into_iter().map(|(id, age)| (id, SyncAge::restore(age, now, wall_ms))));
        times.lock().renewals.extend(saved.renewals);
        times.lock().voters = saved.voters;
        saved.syncs.into_iter().for_each(|sync| times.record(sync));
        (times, saved.shortages)
    }

    pub(crate) fn save(&self, cluster: &Cluster, shortages: Vec<(VolumeId, u64)>) {
        let (is_member, now_ms) = (cluster.ledger().is_in_raft_group(), cluster.ledger().stamp_ms());
        let (now, wall_ms) = (Instant::now(), cluster.clock().wall().as_millis() as u64);
        let saved = {
            let times = self.lock();
            let ages = times.ages.iter().map(|(volume, age)| (*volume, age.to_saved(now, wall_ms))).collect();
            let nodes = times.nodes.iter().map(|(node, seen)| (*node, *seen)).collect();
            let (renewals, voters) = (times.renewals_to_save(is_member, now_ms), times.voters.clone());
            SyncTimesV1 { syncs: times.syncs.values().copied().collect(), ages, nodes, renewals, voters, shortages }
        };
        Self::write(cluster, &saved);
    }

    fn write(cluster: &Cluster, saved: &SyncTimesV1) {
        if let Err(error) = cluster.seams().disk.write(SYNC_TIMES_FILE, &wire::encode(saved)) {
            tracing::info!(%error, "failed to save the sync times of volume copies");
            Self::discard(cluster);
        }
    }

    /// Removes a file that is no longer updated, since it would understate how long other nodes were alive.
    pub(crate) fn discard(cluster: &Cluster) {
        let disk = &cluster.seams().disk;
        if disk.exists(SYNC_TIMES_FILE).unwrap_or(true) {
            let _ = disk.remove(SYNC_TIMES_FILE);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Times> {
        self.0.lock()
    }

    pub(crate) fn record(&self, sync: ConfirmedSyncV1) {
        let mut times = self.lock();
        let latest = times.syncs.entry((sync.volume, sync.node)).or_insert(sync);
        if (latest.epoch, latest.at_ms) < (sync.epoch, sync.at_ms) {
            *latest = sync;
        }
    }

    /// Records a confirmation for a local copy, and starts to measure its age.
    pub(crate) fn receive(&self, sync: ConfirmedSyncV1, duration_ms: u64) {
        self.record(sync);
        let mut times = self.lock();
        if times.syncs.get(&(sync.volume, sync.node)) == Some(&sync) {
            times.ages.insert(sync.volume, SyncAge::new(sync.at_ms, duration_ms, Instant::now()));
        }
    }

    /// How far the stamps of a local copy are ahead of a clock that reads `now_ms`.
    pub(crate) fn measure_lead_ms(&self, volume: VolumeId, now_ms: u64) -> u64 {
        self.lock().ages.get_mut(&volume).map_or(0, |age| age.measure_lead_ms(Instant::now(), now_ms))
    }

    /// The last confirmed sync of a copy whose content is from `epoch`.
    pub(crate) fn synced_ms(&self, volume: VolumeId, node: NodeId, epoch: u64) -> Option<u64> {
        self.lock().syncs.get(&(volume, node)).filter(|sync| sync.epoch <= epoch).map(|sync| sync.at_ms)
    }

    /// The period of `epoch` through which a copy stays current.
    pub(crate) fn detached(&self, volume: VolumeId, node: NodeId, epoch: u64) -> Option<DetachedV1> {
        self.lock().syncs.get(&(volume, node)).filter(|sync| sync.epoch == epoch)?.detached
    }

    /// Records completed syncs on the primary, and sends them to the copies' nodes in the background.
    pub(crate) fn confirm(&self, cluster: &Cluster, syncs: Vec<ConfirmedSyncV1>, duration_ms: u64) {
        let mut by_node = BTreeMap::<NodeId, Vec<ConfirmedSyncV1>>::new();
        for sync in syncs {
            self.record(sync);
            by_node.entry(sync.node).or_default().push(sync);
        }
        for (node, syncs) in by_node {
            let (cluster, request) = (cluster.clone(), wire::encode(&ConfirmSyncV1 { syncs, duration_ms }));
            tokio::spawn(async move {
                if let Err(refusal) = cluster.call(node, CONFIRM_SYNC, request, CONFIRM_TIMEOUT).await {
                    tracing::debug!(node = %node.short(), reason = %refusal, "failed to confirm a volume sync");
                }
            });
        }
    }

    /// Records which nodes are alive. Returns whether one has appeared, which outdates the saved file.
    pub(crate) fn observe(&self, active: BTreeSet<NodeId>, now_ms: u64) -> bool {
        let mut times = self.lock();
        for node in &times.active - &active {
            times.nodes.insert(node, LastSeenV1 { at_ms: now_ms, saw_failure: true });
        }
        // This daemon may run until just before its next save.
        let alive = LastSeenV1 { at_ms: now_ms + SAVE_INTERVAL.as_millis() as u64, saw_failure: false };
        times.nodes.extend(active.iter().map(|node| (*node, alive)));
        let has_new = !active.is_subset(&times.active);
        times.active = active;
        has_new
    }

    pub(crate) fn last_seen(&self, node: NodeId) -> Option<LastSeenV1> {
        self.lock().nodes.get(&node).copied()
    }

    /// Returns whether a time has advanced.
    fn record_renewals(&self, node: NodeId, new: RenewalsV1) -> bool {
        let mut times = self.lock();
        let known = times.renewals.entry(node).or_default();
        let (observed_ms, assumed_ms) = (known.observed_ms.max(new.observed_ms), known.assumed_ms.max(new.assumed_ms));
        let merged = RenewalsV1 { observed_ms, assumed_ms };
        std::mem::replace(known, merged) != merged
    }

    pub(crate) fn renewals(&self, node: NodeId) -> RenewalsV1 {
        self.lock().renewals.get(&node).copied().unwrap_or_default()
    }

    /// Records the current voters, and returns their history. `None` on a node outside Raft.
    pub(crate) fn observe_voters(&self, cluster: &Cluster) -> Option<VoterHistoryV1> {
        let ledger = cluster.ledger();
        if ledger.raft_role() == RaftRole::Spare {
            return None;
        }
        let (applied, status, now_ms) = (ledger.applied_voters(), ledger.status(), ledger.stamp_ms());
        let mut voters: Vec<NodeId> = status.voters.iter().chain(&status.witnesses).copied().collect();
        voters.sort();
        let mut times = self.lock();
        // During a change, a renewal still needs a majority of the old voters.
        if !status.is_reconfiguring && !voters.is_empty() {
            let history = times.voters.get_or_insert_with(|| VoterHistoryV1::new(voters.clone(), now_ms));
            // Wait until the current voters are applied, so that a new member does not record a replay of the log.
            if applied.last().is_some_and(|(_, last)| *last == voters) {
                history.follow(applied, now_ms);
            }
            history.observe(voters, now_ms);
        }
        times.voters.clone()
    }

    pub(crate) fn retain(&self, volumes: &BTreeSet<VolumeId>, nodes: &BTreeSet<NodeId>) {
        let mut times = self.lock();
        times.syncs.retain(|(volume, _), _| volumes.contains(volume));
        times.ages.retain(|volume, _| volumes.contains(volume));
        times.nodes.retain(|node, _| nodes.contains(node));
        times.renewals.retain(|node, _| nodes.contains(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    #[test]
    fn last_seen_time_stops_advancing_while_a_node_is_down() {
        let times = SyncTimes::default();
        assert!(times.observe([NODE].into(), 1_000) && !times.observe([NODE].into(), 2_000));
        assert_eq!(times.last_seen(NODE), Some(LastSeenV1 { at_ms: 12_000, saw_failure: false }));
        for now_ms in [3_000, 900_000] {
            times.observe(BTreeSet::new(), now_ms);
            assert_eq!(times.last_seen(NODE), Some(LastSeenV1 { at_ms: 3_000, saw_failure: true }));
        }
    }

    #[test]
    fn restart_or_power_cut_of_a_member_assumes_renewals_only_of_nodes_that_were_down() {
        let times = SyncTimes::default();
        let saved = |is_member| times.lock().renewals_to_save(is_member, 50_000);
        times.observe([NODE].into(), 1_000);
        assert!(saved(true).is_empty());
        times.observe(BTreeSet::new(), 2_000);
        assert_eq!(saved(true), [(NODE, RenewalsV1 { observed_ms: 0, assumed_ms: 60_000 })]);
        assert!(saved(false).is_empty());
        assert_eq!(times.renewals(NODE), RenewalsV1::default(), "a running daemon assumes nothing");
    }

    #[test]
    fn confirmation_is_monotonic_and_does_not_cover_older_content() {
        let (times, volume) = (SyncTimes::default(), VolumeId([1; 16]));
        for (epoch, at_ms) in [(2, 70), (2, 50), (1, 90)] {
            times.record(ConfirmedSyncV1 { volume, node: NODE, epoch, at_ms, detached: None });
        }
        assert_eq!([1, 2].map(|epoch| times.synced_ms(volume, NODE, epoch)), [None, Some(70)]);
    }
}
