//! Collects the start and the end of a failover's loss from other nodes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::LEASE_TTL;
use fabric::model::VolumeRecord;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, VolumeId, records, wire};
use futures_util::future::join_all;
use raft_store::lease::LeaseVerdict;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use smartnode_volume_store::{LocalVolume, SET_VOLUMES_MAX};

use crate::manager::VolumeManager;
use crate::status::QUERY_TIMEOUT;
use crate::sync_times::detached::DetachedV1;
use crate::sync_times::renewals::RenewalsV1;
use crate::sync_times::voters::{VoterHistoryV1, uncovered_until_ms};
use crate::sync_times::{CONFIRM_SYNC, ConfirmSyncV1, LastSeenV1, clocks};

/// Requests a copy's last confirmed sync, and when its primary was last seen.
const FAILOVER_TIMES: RpcKind = 901;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimesRequestV1 {
    pub volume: VolumeId,
    pub primary: NodeId,
    /// The current stamp on the assessing node.
    pub now_ms: u64,
}

/// The times are ledger stamps.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TimesResponseV1 {
    /// `None` without a complete copy.
    pub synced_ms: Option<u64>,
    pub detached: Option<DetachedV1>,
    pub last_seen: Option<LastSeenV1>,
    pub renewals: RenewalsV1,
    pub voters: Option<VoterHistoryV1>,
}

records!(TimesRequestV1 = (902, 1), TimesResponseV1 = (903, 1));

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(CONFIRM_SYNC, starting, serve_confirm);
    router.on_with(FAILOVER_TIMES, starting, serve_times);
}

async fn serve_confirm(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let ConfirmSyncV1 { syncs, duration_ms } = decode_message(&body)?;
    if syncs.len() > SET_VOLUMES_MAX {
        return Err(Refusal::new(Code::Limit, format!("a sync has at most {SET_VOLUMES_MAX} volumes")));
    }
    for sync in syncs {
        let primary = manager.cluster.ledger().read(|state| state.volumes.get(&sync.volume)?.primary);
        if sync.node == manager.cluster.me() && primary.is_some_and(|it| (it.node, it.epoch) == (peer.id, sync.epoch)) {
            manager.sync_times.receive(sync, duration_ms);
        }
    }
    Ok(Vec::new())
}

async fn serve_times(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let (manager, request) = (require_started(&starting)?, decode_message::<TimesRequestV1>(&body)?);
    Ok(wire::encode(&local_times(&manager, request).await?))
}

/// The last confirmed sync of the local copy, if it is complete. If its age is unknown, it is as old as the volume.
/// `lead_ms` is how far the copy's stamps are ahead of the clock that ends the loss.
pub(super) fn local_sync_ms(
    manager: &VolumeManager,
    volume: VolumeId,
    stored: &LocalVolume,
    lead_ms: u64,
) -> Option<u64> {
    let confirmed = manager.sync_times.synced_ms(volume, manager.cluster.me(), stored.epoch);
    let created = || manager.cluster.ledger().read(|state| Some(state.volumes.get(&volume)?.created_ms));
    let latest = confirmed.max(stored.stamp.and_then(clocks::confirmed_time_ms));
    latest.and_then(|at_ms| at_ms.checked_sub(lead_ms)).or_else(created).filter(|_| stored.epoch > 0)
}

async fn local_times(manager: &VolumeManager, request: TimesRequestV1) -> Result<TimesResponseV1, Refusal> {
    let lead_ms = manager.sync_times.measure_lead_ms(request.volume, request.now_ms);
    let stored = manager.store.list_local().await?.remove(&request.volume).unwrap_or_default();
    let synced_ms = local_sync_ms(manager, request.volume, &stored, lead_ms);
    let detached = manager.sync_times.detached(request.volume, manager.cluster.me(), stored.epoch);
    let last_seen = manager.sync_times.last_seen(request.primary);
    let renewals = manager.sync_times.renewals(request.primary);
    let voters = manager.sync_times.observe_voters(&manager.cluster);
    Ok(TimesResponseV1 { synced_ms, detached, last_seen, renewals, voters })
}

/// Queries the live voters, former voters and `holders`, omitting those that do not respond.
pub(super) async fn query(
    manager: &VolumeManager,
    request: TimesRequestV1,
    holders: &[NodeId],
) -> BTreeMap<NodeId, TimesResponseV1> {
    let cluster = &manager.cluster;
    let active = cluster.membership().active();
    let mut nodes: BTreeSet<NodeId> = cluster.ledger().status().voters.iter().chain(holders).copied().collect();
    if let Some(history) = manager.sync_times.observe_voters(cluster) {
        nodes.extend(history.former_voters());
    }
    nodes.retain(|node| *node == cluster.me() || active.contains_key(node));
    let calls = nodes.into_iter().map(|node| async move {
        if node == cluster.me() {
            return Some((node, local_times(manager, request).await.ok()?));
        }
        let response = cluster.call(node, FAILOVER_TIMES, wire::encode(&request), QUERY_TIMEOUT).await.ok()?;
        Some((node, decode_message::<TimesResponseV1>(&response).ok()?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// The cluster time up to which each candidate's copy has every write. Omits incomplete copies.
pub(super) async fn current_until_ms(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    candidates: &[NodeId],
    responses: &BTreeMap<NodeId, TimesResponseV1>,
) -> BTreeMap<NodeId, u64> {
    let ledger = manager.cluster.ledger();
    // A new epoch's first use is not counted, and a stale replica may lack the latest one.
    let has_all_uses = volume.primary.is_some_and(|primary| primary.settled)
        && responses.values().any(|response| response.detached.is_some())
        && matches!(tokio::time::timeout(QUERY_TIMEOUT, ledger.linearizable()).await, Ok(Ok(_)));
    let current_until = |node: &NodeId| {
        let response = responses.get(node)?;
        let detached = response.detached.filter(|_| has_all_uses);
        let next_use_ms = ledger.read(|state| detached?.end_ms(state, volume.id));
        Some((*node, ledger.time_of(response.synced_ms?).max(next_use_ms.unwrap_or(0))))
    };
    candidates.iter().filter_map(current_until).collect()
}

/// The facts that bound a primary's last write, in cluster time.
#[derive(Debug, Clone, Copy, Default)]
struct Evidence {
    now_ms: u64,
    /// The latest time at which the primary was seen or may have renewed its lease, or a writer gave up its waiver.
    seen_ms: u64,
    /// The latest sync, if a machine may have written after it.
    synced_ms: Option<u64>,
    /// Whether the primary cannot have renewed its lease without being seen.
    is_conclusive: bool,
    /// The end of a planned absence, which extends the lease.
    absent_until_ms: u64,
    /// Whether the primary has a writer, and the leader has not confirmed that its lease has expired.
    may_hold_lease: bool,
}

impl Evidence {
    /// `None` while the primary may still be writing, since later assessments reuse the first result.
    fn last_write_ms(self) -> Option<u64> {
        let ttl_ms = LEASE_TTL.as_millis() as u64;
        let alive_ms = self.seen_ms.max(self.synced_ms.unwrap_or(0));
        let lease_end_ms = alive_ms.saturating_add(ttl_ms).max(self.absent_until_ms);
        if self.may_hold_lease && self.now_ms < lease_end_ms {
            return None;
        }
        let until_ms = match (self.is_conclusive, self.may_hold_lease) {
            (true, _) => lease_end_ms.min(self.now_ms),
            (false, true) => self.now_ms + ttl_ms,
            (false, false) => self.now_ms,
        };
        // A sync after the last write shows that the clocks disagree, and not that the copy has every write.
        Some(self.synced_ms.filter(|ms| *ms >= until_ms).map_or(until_ms, |ms| ms.saturating_add(ttl_ms)))
    }
}

/// The ledger stamp of the primary's last sync, failure or observed renewal. One after the end of a loss outdates its
/// assessment.
fn last_activity_ms(response: &TimesResponseV1) -> Option<u64> {
    let failed_ms = response.last_seen.filter(|seen| seen.saw_failure).map(|seen| seen.at_ms);
    failed_ms.max(response.synced_ms).max(Some(response.renewals.observed_ms).filter(|ms| *ms > 0))
}

/// The ledger stamp of the primary's last possible renewal while it seemed down, under current or former voters.
fn last_renewal_ms(manager: &VolumeManager, responses: &BTreeMap<NodeId, TimesResponseV1>) -> u64 {
    // The voters may have changed since the query.
    let local = manager.sync_times.observe_voters(&manager.cluster);
    let histories: Vec<&VoterHistoryV1> =
        responses.values().filter_map(|response| response.voters.as_ref()).chain(local.as_ref()).collect();
    let has_responded = |node: &NodeId| responses.get(node).is_some_and(|response| response.last_seen.is_some());
    // Without a history, no voter has responded, and the evidence is not conclusive anyway.
    let uncovered_ms = uncovered_until_ms(&histories, has_responded).unwrap_or(0);
    responses.values().map(|response| response.renewals.latest_ms()).fold(uncovered_ms, u64::max)
}

/// The end of a planned absence during which the volume may have been written to, or 0. Once the absence is over, the
/// writer may have been deleted.
fn absence_end_ms(absent_until_ms: Option<u64>, has_writer: bool, now_ms: u64) -> u64 {
    absent_until_ms.filter(|until_ms| has_writer || *until_ms <= now_ms).unwrap_or(0)
}

/// The last possible write to a volume on `from`, in cluster time. `None` while that node may still be writing.
pub(super) async fn last_write_ms(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    from: NodeId,
    responses: &BTreeMap<NodeId, TimesResponseV1>,
) -> Option<u64> {
    let (ledger, primary) = (manager.cluster.ledger(), volume.primary?);
    let seen = |node: &NodeId| responses.get(node)?.last_seen;
    let (has_writer, is_waived, node) = ledger.read(|state| {
        let mut users = state.users_of(volume);
        users.retain(|user| {
            let options = &user.spec.options;
            let may_write = options.writes_to(None) || options.history.detached_volumes().contains(&volume.name);
            may_write && user.placement.is_some_and(|at| at.node == from)
        });
        let is_waived = users.iter().any(|user| user.spec.options.history.lease_waiver.is_some());
        (!users.is_empty(), is_waived, state.nodes.get(&from).cloned())
    });
    let absent_until_ms = absence_end_ms(node.as_ref().and_then(|it| it.absent_until_ms), has_writer, ledger.now_ms());
    let unleased_until_ms = ledger.time_of(volume.options.uses.unleased_until_stamp_ms);
    if let Some(pending) = &volume.options.failover {
        // A primary that returns cancels the failover, unless it fails again first.
        let was_back = responses.values().filter_map(last_activity_ms).any(|ms| ledger.time_of(ms) > pending.until_ms);
        // A voter that is cut off from the leader may have assessed the loss without seeing a planned absence.
        let is_outdated = was_back || absent_until_ms.max(unleased_until_ms) > pending.until_ms;
        if !is_outdated || !primary.settled || primary.lost {
            return Some(pending.until_ms);
        }
    }
    let mut may_hold_lease = false;
    if has_writer && !primary.lost {
        // A node that reaches the leader only through a relay gets no verdict. The leader checks the takeover itself.
        let verdict = tokio::time::timeout(QUERY_TIMEOUT, ledger.check_lease(from, true)).await;
        if matches!(verdict, Ok(Ok(LeaseVerdict::Held { .. } | LeaseVerdict::Unknown))) {
            return None;
        }
        may_hold_lease = primary.settled && !matches!(verdict, Ok(Ok(LeaseVerdict::Expired { .. })));
    }
    // An expired lease bounds the last write only by a time that the leader has reached since.
    let leader_ms = tokio::time::timeout(QUERY_TIMEOUT, ledger.leader_time_ms()).await.ok().flatten();
    may_hold_lease |= leader_ms.is_none() && has_writer && primary.settled && !primary.lost;
    let status = ledger.status();
    // A majority of the old and new voters together may be a majority of only one of the two sets.
    if status.is_reconfiguring {
        return None;
    }
    let has_majority = 2 * status.voters.iter().filter_map(seen).count() > status.voters.len() + status.witnesses.len();
    // After a quorum recovery, a removed primary may have had a majority that includes none of today's voters.
    let is_covered = node.is_some() || responses.keys().filter_map(seen).any(|it| it.saw_failure);
    let seen_ms = ledger.time_of(responses.keys().filter_map(seen).map(|it| it.at_ms).max().unwrap_or(0));
    let renewed_ms = last_renewal_ms(manager, responses);
    let synced_ms = responses.values().filter_map(|response| response.synced_ms).max();
    let evidence = Evidence {
        now_ms: if primary.settled { ledger.now_ms().max(leader_ms.unwrap_or(0)) } else { primary.since_ms },
        seen_ms: seen_ms.max(ledger.time_of(renewed_ms)).max(unleased_until_ms),
        synced_ms: synced_ms.filter(|_| has_writer && primary.settled && !primary.lost).map(|ms| ledger.time_of(ms)),
        is_conclusive: has_majority && is_covered && !is_waived,
        absent_until_ms,
        may_hold_lease,
    };
    evidence.last_write_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_activity_is_the_later_of_a_sync_and_an_observed_failure() {
        let activity_ms = |synced_ms, saw_failure| {
            let last_seen = Some(LastSeenV1 { at_ms: 50, saw_failure });
            let renewals = RenewalsV1::default();
            last_activity_ms(&TimesResponseV1 { synced_ms, detached: None, last_seen, renewals, voters: None })
        };
        assert_eq!(activity_ms(Some(40), true), Some(50));
        assert_eq!(activity_ms(Some(60), true), Some(60));
        assert_eq!(activity_ms(Some(40), false), Some(40));
        assert_eq!(activity_ms(None, false), None);
    }

    #[test]
    fn finished_absence_counts_even_without_a_writer() {
        assert_eq!([19_000, 23_000].map(|now_ms| absence_end_ms(Some(20_000), false, now_ms)), [0, 20_000]);
        assert_eq!(absence_end_ms(Some(20_000), true, 19_000), 20_000);
    }

    #[test]
    fn only_an_observed_renewal_counts_as_activity() {
        let renewals = RenewalsV1 { observed_ms: 70, assumed_ms: 90 };
        let response = TimesResponseV1 { synced_ms: Some(40), detached: None, last_seen: None, renewals, voters: None };
        assert_eq!(last_activity_ms(&response), Some(70));
    }

    #[test]
    fn last_write_is_the_end_of_the_lease_unless_the_primary_may_have_run_unseen() {
        let down = Evidence { now_ms: 900_000, seen_ms: 10_000, is_conclusive: true, ..Evidence::default() };
        assert_eq!(down.last_write_ms(), Some(16_000));
        assert_eq!(Evidence { now_ms: 12_000, ..down }.last_write_ms(), Some(12_000));
        assert_eq!(Evidence { absent_until_ms: 70_000, ..down }.last_write_ms(), Some(70_000));
        assert_eq!(Evidence { is_conclusive: false, ..down }.last_write_ms(), Some(900_000));
    }

    #[test]
    fn last_write_follows_the_last_sync_even_if_the_clocks_disagree() {
        let down = Evidence { now_ms: 20_000, seen_ms: 10_000, is_conclusive: true, ..Evidence::default() };
        let until_ms = |synced_ms| Evidence { synced_ms: Some(synced_ms), ..down }.last_write_ms();
        assert_eq!([9_000, 12_000, 19_000, 21_000].map(until_ms), [16_000, 18_000, 20_000, 27_000].map(Some));
    }

    #[test]
    fn last_write_covers_the_whole_lease_without_a_verdict_from_the_leader() {
        let down = Evidence {
            now_ms: 20_000,
            seen_ms: 10_000,
            is_conclusive: true,
            may_hold_lease: true,
            ..Evidence::default()
        };
        assert_eq!(down.last_write_ms(), Some(16_000));
        assert_eq!(Evidence { now_ms: 12_000, ..down }.last_write_ms(), None);
        assert_eq!(Evidence { absent_until_ms: 70_000, ..down }.last_write_ms(), None);
        assert_eq!(Evidence { is_conclusive: false, ..down }.last_write_ms(), Some(26_000));
    }
}
