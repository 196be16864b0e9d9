//! Bounds the lease renewals of nodes that gossip reports as down.
//!
//! A renewal needs only one request to the leader, so a node that returns briefly can write without being seen alive.
//! The leader records such renewals. A former leader may be unable to report them, so after a new term begins, the
//! voters assume that it renewed every lease for as long as they followed it. A voter that restarts assumes the same
//! for as long as its last daemon may have run.

use std::time::Duration;

use fabric::NodeId;
use fabric::limits::{OWNER_CONTACT_WINDOW, SHORT_LEASE_TTL};
use fabric::model::RaftRole;
use raft_store::lease::LeaseVerdict;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::Cluster;
use tokio::time::Instant;

use super::SyncTimes;

/// Shorter than [`OWNER_CONTACT_WINDOW`], after which the leader forgets a request.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Upper bounds for a node's last renewal while it seemed down, as ledger stamps. 0 if there was none.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RenewalsV1 {
    /// This node was the leader, and was in contact with the other one.
    pub observed_ms: u64,
    /// A leader may have granted a lease that was not observed.
    pub assumed_ms: u64,
}

impl RenewalsV1 {
    pub(crate) fn latest_ms(self) -> u64 {
        self.observed_ms.max(self.assumed_ms)
    }
}

#[derive(Debug, Clone, Copy)]
struct Poll {
    at: Instant,
    term: u64,
    /// The stamp at which a leader was last known to have a quorum. `None` if not since this daemon started.
    led_ms: Option<u64>,
}

impl Poll {
    /// The latest renewal that neither this poll nor `next` can observe.
    fn unobserved_ms(self, next: Poll) -> Option<u64> {
        let has_gap = next.term != self.term || next.at.saturating_duration_since(self.at) >= OWNER_CONTACT_WINDOW;
        self.led_ms.filter(|_| has_gap).map(|ms| ms.saturating_add(POLL_INTERVAL.as_millis() as u64))
    }
}

#[derive(Debug, Default)]
pub(crate) struct RenewalTracker {
    previous: Option<Poll>,
}

impl RenewalTracker {
    /// Records the renewals since the last call, and returns whether there were any. `None` if there is no node to track.
    pub(crate) async fn poll(&mut self, cluster: &Cluster, times: &SyncTimes) -> Option<bool> {
        let (ledger, previous) = (cluster.ledger(), self.previous.take());
        // A member keeps polling without a leader, or a long election would hide the change of term.
        if !ledger.is_in_raft_group() {
            return None;
        }
        let active = cluster.membership().active();
        let down: Vec<NodeId> = ledger.read(|state| {
            state.nodes.keys().copied().filter(|node| *node != cluster.me() && !active.contains_key(node)).collect()
        });
        if down.is_empty() {
            return None;
        }
        let (status, now_ms) = (ledger.status(), ledger.stamp_ms());
        let led_ms = ledger.state_age().map(|age| now_ms.saturating_sub(age.as_millis() as u64));
        let poll = Poll { at: Instant::now(), term: status.term, led_ms };
        self.previous = Some(poll);
        let assumed_ms = previous.and_then(|it| it.unobserved_ms(poll)).unwrap_or(0);
        let mut has_changed = false;
        for node in down {
            let observed_ms = if status.role == RaftRole::Leader { observe(cluster, node).await } else { None };
            has_changed |=
                times.record_renewals(node, RenewalsV1 { observed_ms: observed_ms.unwrap_or(0), assumed_ms });
        }
        Some(has_changed)
    }
}

/// The stamp of a recent renewal, from the leader's lease table.
async fn observe(cluster: &Cluster, node: NodeId) -> Option<u64> {
    let ledger = cluster.ledger();
    let with_lease = held_until(ledger.check_lease(node, true).await.ok()?);
    let without_lease = held_until(ledger.check_lease(node, false).await.ok()?);
    let is_absent = ledger.read(|state| state.nodes.get(&node).is_some_and(|it| it.absent_until_ms.is_some()));
    let age = renewal_age(with_lease, without_lease, is_absent, cluster.seams().clock.boottime())?;
    Some(ledger.stamp_ms().saturating_sub(age.as_millis() as u64))
}

fn held_until(verdict: LeaseVerdict) -> Option<Duration> {
    match verdict {
        LeaseVerdict::Held { until } => Some(until),
        LeaseVerdict::Expired { .. } | LeaseVerdict::Unknown => None,
    }
}

/// A lower bound for the age of a recent renewal, given how long machines with and without a lease are protected.
fn renewal_age(
    with_lease: Option<Duration>,
    without_lease: Option<Duration>,
    is_absent: bool,
    now: Duration,
) -> Option<Duration> {
    match with_lease {
        Some(until) if with_lease > without_lease => Some((now + SHORT_LEASE_TTL).saturating_sub(until)),
        // A new leader gives no verdict on leases, but a renewal also counts as contact. A planned absence is no
        // evidence, because a restarted leader counts it from the start again.
        _ => without_lease.filter(|_| !is_absent).map(|_| Duration::ZERO),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_or_contact_counts_as_a_renewal_but_an_absence_does_not() {
        let age_s = |with_lease: Option<u64>, without_lease: Option<u64>, is_absent| {
            let at = Duration::from_secs;
            renewal_age(with_lease.map(at), without_lease.map(at), is_absent, at(20)).map(|age| age.as_secs())
        };
        assert_eq!(age_s(Some(22), None, false), Some(2));
        assert_eq!(age_s(Some(23), Some(22), true), Some(1));
        assert_eq!(age_s(None, Some(22), false), Some(0));
        assert_eq!(age_s(Some(80), Some(80), true), None);
        assert_eq!(age_s(None, None, false), None);
    }

    #[test]
    fn renewal_is_assumed_after_a_new_term_or_a_pause_but_only_while_a_leader_had_a_quorum() {
        let first = Poll { at: Instant::now(), term: 1, led_ms: Some(5_000) };
        let next = |term, after_s| Poll { at: first.at + Duration::from_secs(after_s), term, led_ms: Some(90_000) };
        assert_eq!(first.unobserved_ms(next(1, 1)), None);
        assert_eq!(first.unobserved_ms(next(2, 1)), Some(6_000));
        assert_eq!(first.unobserved_ms(next(1, 9)), Some(6_000));
        assert_eq!(Poll { led_ms: None, ..first }.unobserved_ms(next(2, 1)), None);
    }
}
