//! Tracks on the primary how well a volume's copies keep up, and detects missing or stale ones. No IO.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{Code, NodeId, Refusal, human};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_volume_store::SyncResult;

/// Number of updates in a row that a copy may miss.
const MISSED_SYNCS_MAX: u64 = 5;
/// Bounds for the lag tolerance. The minimum ignores brief stalls; the maximum ensures that a problem is reported
/// within an hour even if syncs are rare.
const LAG_TOLERANCE_MS: std::ops::RangeInclusive<u64> = 30_000..=3_600_000;
/// How long a node whose copy lagged is avoided, if another node is available.
const AVOID_MS: u64 = 3_600_000;
/// How long a slow node or one that corrupts data is avoided, since those problems persist.
const AVOID_LONG_MS: u64 = 86_400_000;
/// A node is avoided after corrupting a volume's copy this many times.
const CORRUPTIONS_MAX: u32 = 2;

/// Occurs in the error of a sync whose stream broke, as after a restart of the peer. It has no code of its own.
const INTERRUPTED: &str = "stream interrupted";

/// How long a copy may lag before it is reported and replaced on another node.
pub(crate) fn lag_tolerance_ms(every_ms: u64) -> u64 {
    every_ms.saturating_mul(MISSED_SYNCS_MAX).clamp(*LAG_TOLERANCE_MS.start(), *LAG_TOLERANCE_MS.end())
}

/// Why a copy does not keep up.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct LagV1 {
    /// When the lag started, in Unix milliseconds.
    pub since_ms: u64,
    /// Time of the last attempt.
    pub last_ms: u64,
    pub code: Code,
    pub reason: String,
}
pub(crate) type Lag = LagV1;

/// Whether the copy's node causes the lag, so that another node would do better. `Busy` means that the volume's write
/// rate is too high, and a node that was down is not avoided after it returns.
fn is_node_fault(code: &Code) -> bool {
    !matches!(code, Code::NodeDown | Code::Busy | Code::Errors)
}

impl LagV1 {
    fn is_node_fault(&self) -> bool {
        is_node_fault(&self.code)
    }
}

/// The state of a copy, as tracked by the primary.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct CopyStatusV2 {
    pub node: NodeId,
    /// The time as of which the copy is complete, in Unix milliseconds. `None` until the first sync finishes.
    pub at_ms: Option<u64>,
    /// Bytes that the copy may be missing.
    pub behind_bytes: u64,
    /// How long writers were paused in the last sync.
    pub pause_us: u64,
    /// Bytes that were read during the pause.
    pub pause_bytes: u64,
    /// `None` while the copy keeps up or is being created.
    pub lag: Option<LagV1>,
}
pub(crate) type CopyStatus = CopyStatusV2;

impl CopyStatusV2 {
    pub(crate) fn new(node: NodeId) -> Self {
        CopyStatus { node, at_ms: None, behind_bytes: 0, pause_us: 0, pause_bytes: 0, lag: None }
    }

    fn set_lag(&mut self, code: Code, reason: &str, now_ms: u64) {
        let same = self.lag.as_ref().filter(|lag| lag.is_node_fault() == is_node_fault(&code));
        let since_ms = same.map_or(now_ms, |lag| lag.since_ms);
        self.lag = Some(Lag { since_ms, last_ms: now_ms, code, reason: reason.to_owned() });
    }

    /// Whether the copy should be replaced on another node.
    fn is_unfit(&self, now_ms: u64, every_ms: u64) -> bool {
        let Some(lag) = self.lag.as_ref().filter(|lag| lag.is_node_fault()) else { return false };
        let avoided_ms = if lag.code == Code::Slow { AVOID_LONG_MS } else { AVOID_MS };
        lag.last_ms.saturating_sub(lag.since_ms) >= lag_tolerance_ms(every_ms)
            && now_ms.saturating_sub(lag.last_ms) < avoided_ms
    }
}

/// The copies of one volume, as tracked by its primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CopyTracker {
    /// Active copies and recently abandoned ones.
    pub all: Vec<CopyStatus>,
    /// Since when there have been fewer copies than configured, in Unix milliseconds.
    pub short_since_ms: Option<u64>,
    /// For each node, how often its copy was corrupt, and the time of the last corruption.
    corruptions: BTreeMap<NodeId, (u32, u64)>,
}

impl CopyTracker {
    fn entry(&mut self, node: NodeId) -> &mut CopyStatus {
        let at = self.all.iter().position(|copy| copy.node == node).unwrap_or_else(|| {
            self.all.push(CopyStatus::new(node));
            self.all.len() - 1
        });
        &mut self.all[at]
    }

    /// Starts tracking a new copy, so that it is reported during its first sync, which can take minutes on a slow link.
    pub(crate) fn add_copy(&mut self, node: NodeId) {
        self.entry(node);
    }

    pub(crate) fn record_stored_age(&mut self, node: NodeId, at_ms: u64) {
        let copy = self.entry(node);
        copy.at_ms = copy.at_ms.max(Some(at_ms));
    }

    /// Records why a node could not join a sync.
    pub(crate) fn record_error(&mut self, node: NodeId, refusal: &Refusal, now_ms: u64) {
        self.entry(node).set_lag(refusal.code.clone(), &refusal.message, now_ms);
    }

    /// Forgets the copies on other nodes, unless they are still being avoided.
    fn retain(&mut self, nodes: &[NodeId], now_ms: u64) {
        self.all.retain(|copy| {
            let is_avoided = copy.lag.as_ref().is_some_and(|lag| now_ms.saturating_sub(lag.last_ms) < AVOID_LONG_MS);
            nodes.contains(&copy.node) || is_avoided
        });
    }

    /// Records all copies of a synchronous volume, each with its problem.
    pub(crate) fn record_synchronous(&mut self, copies: Vec<(CopyStatus, Option<Refusal>)>, now_ms: u64) {
        let nodes = Vec::from_iter(copies.iter().map(|(copy, _)| copy.node));
        self.all.retain(|copy| nodes.contains(&copy.node) || copy.lag.as_ref().is_some_and(Lag::is_node_fault));
        self.retain(&nodes, now_ms);
        for (status, problem) in copies {
            let copy = self.entry(status.node);
            *copy = CopyStatus { lag: copy.lag.take().filter(|_| problem.is_some()), ..status };
            problem.iter().for_each(|problem| copy.set_lag(problem.code.clone(), &problem.message, now_ms));
        }
    }

    /// Records the result of a sync that `nodes` were meant to join.
    pub(crate) fn record_sync(&mut self, nodes: &[NodeId], at_ms: u64, sync: &SyncResult) {
        self.retain(nodes, at_ms);
        for node in nodes {
            let copy = self.entry(*node);
            if sync.copies.contains(node) {
                let (pause_us, bytes) = (sync.pause.as_micros() as u64, sync.pause_bytes);
                *copy = CopyStatus { at_ms: Some(at_ms), pause_us, pause_bytes: bytes, ..CopyStatus::new(*node) };
                continue;
            }
            copy.at_ms = sync.advanced.get(node).map(|stamp| stamp.at_ms).max(copy.at_ms);
            let behind = sync.lagging.get(node);
            let measured = behind.or(sync.failed_lag.get(node)).copied();
            copy.behind_bytes = measured.unwrap_or(copy.behind_bytes.saturating_add(sync.written_bytes));
            if let Some(refusal) = sync.failed.get(node) {
                copy.set_lag(refusal.code.clone(), &refusal.message, at_ms);
            } else if sync.slow.contains(node) {
                copy.set_lag(Code::Slow, "receiving data too slowly", at_ms);
            } else if behind.is_some() && copy.at_ms.is_some() {
                copy.set_lag(Code::Busy, "replication cannot keep up with writes to the volume", at_ms);
            } else if behind.is_some() {
                copy.lag = None;
            }
        }
    }

    /// Tracks since when the ledger has had fewer complete copies than wanted.
    pub(crate) fn record_count(&mut self, complete: usize, wanted: usize, now_ms: u64) {
        self.short_since_ms = (complete < wanted).then(|| self.short_since_ms.unwrap_or(now_ms));
    }

    /// Records that a node's copy differs from the data written to it.
    pub(crate) fn record_damage(&mut self, node: NodeId, now_ms: u64) {
        let times = self.corruptions.get(&node).map_or(0, |(times, _)| *times);
        self.corruptions.insert(node, (times + 1, now_ms));
    }

    /// Whether a node's copy lags because it receives data too slowly.
    pub(crate) fn is_slow(&self, node: NodeId) -> bool {
        self.all.iter().any(|copy| copy.node == node && copy.lag.as_ref().is_some_and(|lag| lag.code == Code::Slow))
    }

    /// The nodes to avoid if others are available.
    pub(crate) fn unfit_nodes(&self, now_ms: u64, every_ms: u64) -> BTreeSet<NodeId> {
        let lagging = self.all.iter().filter(|copy| copy.is_unfit(now_ms, every_ms)).map(|copy| copy.node);
        let damaged = self.corruptions.iter().filter(|(_, (times, last_ms))| {
            *times >= CORRUPTIONS_MAX && now_ms.saturating_sub(*last_ms) < CORRUPTIONS_MAX as u64 * AVOID_LONG_MS
        });
        lagging.chain(damaged.map(|(node, _)| *node)).collect()
    }
}

/// The missing and stale copies of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shortfall {
    /// Configured number of copies.
    pub wanted: u32,
    /// Number of copies that a machine could fail over to.
    pub complete: u32,
    /// Stale complete copies: node and content time in Unix milliseconds.
    pub stale: Vec<(NodeId, u64)>,
    pub reason: String,
}

/// Compares the wanted copies with the primary's state. `None` if all are healthy or still within the tolerance.
pub(crate) fn find_shortfall(
    volume: &VolumeRecord,
    (copies, short_since_ms): (&[CopyStatus], Option<u64>),
    now_ms: u64,
    name_of: impl Fn(NodeId) -> String,
) -> Option<Shortfall> {
    let tolerance_ms = lag_tolerance_ms(volume.interval_ms);
    let (wanted, complete) = (volume.desired_copies, volume.copies.len() as u32);
    if volume.deleted || wanted == 0 || volume.primary.is_none_or(|primary| !primary.settled || primary.lost) {
        return None;
    }
    let is_late = short_since_ms.is_some_and(|since| now_ms.saturating_sub(since) > tolerance_ms);
    let is_short = complete < wanted && (is_late || volume.dropped_copies().next().is_some());
    let is_listed = |copy: &&CopyStatus| volume.copies.iter().any(|listed| listed.node == copy.node);
    // A throttle holds such a copy within the maximum loss, and has its own warning.
    let is_bounded = |copy: &CopyStatus| {
        !volume.options.no_throttle
            && copy.lag.as_ref().is_some_and(|lag| lag.code == Code::Busy)
            && copy
                .at_ms
                .zip(volume.max_loss_ms())
                .is_some_and(|(at_ms, max_ms)| now_ms.saturating_sub(at_ms) <= max_ms)
    };
    let due_ms = now_ms.saturating_sub(volume.interval_ms.saturating_add(tolerance_ms));
    let stale = copies
        .iter()
        .filter(is_listed)
        .filter(|copy| !is_bounded(copy))
        .filter_map(|copy| Some((copy.node, copy.at_ms?)));
    let stale: Vec<(NodeId, u64)> = stale.filter(|(_, at_ms)| *at_ms < due_ms).collect();
    if !is_short && stale.is_empty() {
        return None;
    }
    let mut reasons: Vec<String> = copies.iter().filter_map(|copy| describe_problem(copy, &name_of)).collect();
    reasons.dedup();
    if reasons.is_empty() && !is_short {
        reasons.push("no later sync has finished".to_owned());
    } else if reasons.is_empty() {
        reasons.push(match volume.options.constraints.join(" and ") {
            constraints if constraints.is_empty() => "no other node can store a copy (workers store none)".to_owned(),
            constraints => format!("no other available voter has an approved match for {constraints}"),
        });
    }
    Some(Shortfall { wanted, complete, stale, reason: reasons.join("; ") })
}

/// Describes the lag that would block a failover if the primary failed now. Its lease counts towards the loss. A limit
/// of zero requests manual failovers, so lag puts nothing at risk.
pub(crate) fn find_failover_risk(volume: &VolumeRecord, copies: &[CopyStatus], now_ms: u64) -> Option<String> {
    volume
        .primary
        .filter(|primary| primary.settled && !primary.lost && !volume.deleted && volume.desired_copies > 0)?;
    let listed = copies.iter().filter(|copy| volume.copies.iter().any(|listed| listed.node == copy.node));
    let (newest_ms, max_ms) = (listed.filter_map(|copy| copy.at_ms).max()?, volume.max_loss_ms()?);
    let lease_ms = fabric::limits::LEASE_TTL.as_millis() as u64;
    (max_ms > 0 && now_ms.saturating_sub(newest_ms) + lease_ms > max_ms).then(|| {
        let (age, max) = (human::age(now_ms, newest_ms), fabric::model::MaxLoss::Millis(max_ms));
        if max_ms <= lease_ms {
            return format!(
                "the maximum loss of {max} is too short for an automatic failover; raise it, or set it to 0s"
            );
        }
        format!("a failover would exceed the maximum loss of {max}: the newest copy was last synced {age}")
    })
}

/// Describes a copy's problem. `None` if it is healthy.
pub(crate) fn describe_problem(copy: &CopyStatus, name_of: impl Fn(NodeId) -> String) -> Option<String> {
    let name = name_of(copy.node);
    let Some(lag) = &copy.lag else {
        let is_initial = copy.at_ms.is_none();
        return is_initial.then(|| match copy.behind_bytes {
            0 => format!("the first sync to {name} is in progress"),
            bytes => format!("the first sync to {name} has {} left to transfer", human::bytes(bytes)),
        });
    };
    Some(match lag.code {
        Code::DiskFull => format!("the disk of {name} is full"),
        Code::Unreachable | Code::Timeout => format!("{name} is not responding"),
        Code::Busy | Code::Errors => lag.reason.clone(),
        Code::NodeDown => format!("the copy's node {name} is down"),
        _ if lag.reason.contains(INTERRUPTED) => format!("{name} is catching up after an interrupted sync"),
        _ => format!("{name}: {}", lag.reason),
    })
}

impl Shortfall {
    /// Adds the CPU architecture to the reason, if copies are missing and it excludes a node.
    pub(crate) fn with_architecture(mut self, state: &State, volume: &VolumeRecord) -> Self {
        if self.complete < self.wanted
            && let Some(requirement) = state.unmet_copy_architecture(volume)
        {
            self.reason = format!("{}; a copy's node must match {requirement}", self.reason);
        }
        self
    }

    /// Formats the shortfall, e.g. `1 of 2 copies, on n3 as of 2m ago: the disk of n3 is full`.
    pub(crate) fn message(&self, now_ms: u64, name_of: impl Fn(NodeId) -> String) -> String {
        let copies = if self.wanted == 1 { "copy" } else { "copies" };
        let age = |(node, at_ms): &(NodeId, u64)| {
            format!(", copy on {} last synced {}", name_of(*node), human::age(now_ms, *at_ms))
        };
        let stale: String = self.stale.iter().map(age).collect();
        format!("{} of {} {copies}{stale}: {}", self.complete, self.wanted, self.reason)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NEAR: NodeId = NodeId([2; 32]);
    const FAR: NodeId = NodeId([3; 32]);

    fn volume(copies: &[NodeId], copies_wanted: u32) -> VolumeRecord {
        smartnode_cluster::fixtures::replicated_volume(copies.iter().copied(), copies_wanted, 1_000)
    }

    fn name_of(node: NodeId) -> String {
        format!("n{}", node.0[0])
    }

    fn disk_full_result() -> SyncResult {
        let refusal = Refusal::new(Code::DiskFull, "the disk has no room for more of the volume");
        SyncResult { failed: [(NEAR, refusal)].into(), written_bytes: 4096, ..SyncResult::default() }
    }

    #[test]
    fn copy_on_a_full_disk_lags_and_is_replaced() {
        let mut copies = CopyTracker::default();
        let good = SyncResult { copies: vec![NEAR], pause: Duration::from_millis(3), ..SyncResult::default() };
        copies.record_sync(&[NEAR], 1_000, &good);
        for second in 2..=40 {
            copies.record_sync(&[NEAR], second * 1_000, &disk_full_result());
        }
        assert_eq!((copies.all[0].at_ms, copies.all[0].behind_bytes), (Some(1_000), 39 * 4096));
        assert!(copies.unfit_nodes(20_000, 10_000).is_empty(), "it may have room soon");
        assert_eq!(copies.unfit_nodes(40_000, 1_000), [NEAR].into());

        let found = find_shortfall(&volume(&[NEAR], 1), (&copies.all, None), 40_000, name_of).unwrap();
        assert_eq!((found.complete, found.stale.as_slice()), (1, &[(NEAR, 1_000)][..]));
        assert_eq!(
            found.message(40_000, name_of),
            "1 of 1 copy, copy on n2 last synced 39s ago: the disk of n2 is full"
        );

        // The lag is remembered while another node gets a copy, and clears once there is space.
        copies.record_sync(&[FAR], 41_000, &SyncResult { lagging: [(FAR, 1 << 20)].into(), ..SyncResult::default() });
        assert_eq!(copies.unfit_nodes(41_000, 1_000), [NEAR].into());
        copies.record_sync(&[NEAR], 42_000, &good);
        assert!(copies.unfit_nodes(42_000, 1_000).is_empty());
        assert_eq!(copies.unfit_nodes(u64::MAX, 1_000), BTreeSet::new());
    }

    #[test]
    fn high_write_rate_does_not_count_against_the_node() {
        let mut copies = CopyTracker::default();
        copies.record_sync(&[NEAR], 0, &SyncResult { copies: vec![NEAR], ..SyncResult::default() });
        let behind = SyncResult { lagging: [(NEAR, 1 << 30)].into(), ..SyncResult::default() };
        (1..100).for_each(|second| copies.record_sync(&[NEAR], second * 1_000, &behind));
        assert!(copies.unfit_nodes(100_000, 1_000).is_empty());
        let slow = SyncResult { slow: vec![NEAR], ..behind };
        for (second, is_unfit) in (100..150).map(|second| (second, second >= 130)) {
            copies.record_sync(&[NEAR], second * 1_000, &slow);
            assert_eq!(copies.unfit_nodes(second * 1_000, 1_000).contains(&NEAR), is_unfit, "{second}");
        }
        assert!(copies.is_slow(NEAR) && !copies.is_slow(FAR));
    }

    #[test]
    fn stored_ages_raise_alerts_before_a_failover_would_be_blocked() {
        let (mut copies, mut volume) = (CopyTracker::default(), volume(&[NEAR, FAR], 2));
        copies.record_stored_age(NEAR, 1_000);
        copies.record_stored_age(FAR, 20_000);
        assert_eq!(find_shortfall(&volume, (&copies.all, None), 40_000, name_of).unwrap().stale, [(NEAR, 1_000)]);
        assert_eq!(find_failover_risk(&volume, &copies.all, 70_000), None, "one copy is recent enough");
        assert!(find_failover_risk(&volume, &copies.all, 75_000).unwrap().ends_with("55s ago"));
        volume.options.max_loss = fabric::model::MaxLoss::Any;
        assert_eq!(find_failover_risk(&volume, &copies.all, 900_000), None);
        volume.options.max_loss = fabric::model::MaxLoss::Millis(0);
        assert_eq!(find_failover_risk(&volume, &copies.all, 900_000), None, "failovers are manual");
        volume.options.max_loss = fabric::model::MaxLoss::Millis(1_000);
        assert!(find_failover_risk(&volume, &copies.all, 20_000).unwrap().contains("too short"));
    }

    #[test]
    fn interrupted_sync_is_described_without_transport_details() {
        let broken = smartnode_data_io::stream::StreamError::Io(std::io::Error::other("sending stopped by peer"));
        let mut copies = CopyTracker::default();
        copies.record_error(NEAR, &smartnode_volume_store::VolumeError::Stream(broken).into(), 0);
        assert_eq!(describe_problem(&copies.all[0], name_of).unwrap(), "n2 is catching up after an interrupted sync");
    }

    #[test]
    fn node_is_avoided_after_a_second_corruption() {
        let mut copies = CopyTracker::default();
        copies.record_damage(NEAR, 0);
        assert!(copies.unfit_nodes(1_000, 1_000).is_empty());
        copies.record_damage(NEAR, 1_000);
        copies.record_sync(&[NEAR], 2_000, &SyncResult { copies: vec![NEAR], ..SyncResult::default() });
        assert_eq!(copies.unfit_nodes(3_000, 1_000), [NEAR].into());
    }

    #[test]
    fn lasting_shortfall_is_reported_with_its_reason() {
        let mut copies = CopyTracker::default();
        copies.record_count(0, 2, 1_000);
        let message = |copies: &CopyTracker, now_ms| {
            let found = find_shortfall(&volume(&[], 2), (&copies.all, copies.short_since_ms), now_ms, name_of)?;
            Some(found.message(now_ms, name_of))
        };
        assert_eq!(message(&copies, 20_000), None, "it may be there soon");
        assert_eq!(
            message(&copies, 40_000).unwrap(),
            "0 of 2 copies: no other node can store a copy (workers store none)"
        );
        copies.add_copy(NEAR);
        assert_eq!(message(&copies, 40_000).unwrap(), "0 of 2 copies: the first sync to n2 is in progress");
        copies.record_sync(
            &[NEAR, FAR],
            40_000,
            &SyncResult { lagging: [(NEAR, 3 << 20)].into(), ..SyncResult::default() },
        );
        copies.record_error(FAR, &Refusal::new(Code::Timeout, "no answer"), 40_000);
        assert_eq!(
            message(&copies, 41_000).unwrap(),
            "0 of 2 copies: the first sync to n2 has 3 MiB left to transfer; n3 is not responding"
        );
        copies.record_count(2, 2, 50_000);
        assert_eq!(copies.short_since_ms, None);
        let good = volume(&[NEAR, FAR], 2);
        copies.record_sync(&[NEAR, FAR], 50_000, &SyncResult { copies: vec![NEAR, FAR], ..SyncResult::default() });
        assert_eq!(find_shortfall(&good, (&copies.all, None), 51_000, name_of), None);
    }
}
