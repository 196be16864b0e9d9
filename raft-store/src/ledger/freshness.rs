//! Tracks how stale the locally readable state is.
//!
//! An observation `(index, instant)` means that no entry after `index` was committed at `instant`. It takes effect once
//! that index is readable here. Heartbeats count as observations only while they arrive without a gap: after a
//! partition they may have been queued, or come from a deposed leader. A ReadIndex round must then confirm the leader
//! first.

use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Inner, Ledger};
use crate::tuning::READ_TIMEOUT;
use crate::types::term_of;

/// A longer interval between heartbeats counts as a gap.
const HEARTBEAT_GAP: Duration = Duration::from_millis(500);
/// Maximum number of observations whose index is not yet readable. At the limit, a new observation replaces the last
/// one.
const PENDING_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Freshness {
    current_at: Option<Instant>,
    pending: Vec<(u64, Instant)>,
    /// Time of the last heartbeat. `None` after a gap, until a ReadIndex round confirms the leader.
    last_heartbeat: Option<Instant>,
}

impl Freshness {
    fn record(&mut self, index: u64, at: Instant, visible: u64) {
        self.current_at(visible);
        self.pending.truncate(PENDING_MAX - 1);
        self.pending.push((index, at));
    }

    /// Returns false if the heartbeat follows a gap.
    fn on_heartbeat(&mut self, committed: u64, now: Instant, visible: u64) -> bool {
        self.last_heartbeat = self.last_heartbeat.filter(|last| now - *last <= HEARTBEAT_GAP).map(|_| now);
        if self.last_heartbeat.is_some() {
            self.record(committed, now, visible);
        }
        self.last_heartbeat.is_some()
    }

    /// The last instant at which the state at index `visible` is known to have been current.
    fn current_at(&mut self, visible: u64) -> Option<Instant> {
        let reached = self.pending.extract_if(.., |(index, _)| *index <= visible).map(|(_, at)| at).max();
        self.current_at = self.current_at.max(reached);
        self.current_at
    }
}

impl Ledger {
    /// Staleness bound for [`Ledger::read`]: every write acknowledged longer ago than this is visible. `None` if the
    /// state has never been current since this node started.
    pub fn state_age(&self) -> Option<Duration> {
        self.inner.current_at().map(|at| at.elapsed())
    }
}

impl Inner {
    /// The log index that [`Ledger::read_at`] would return. Does not lock the state, since callers may hold that lock.
    fn visible_index(&self) -> u64 {
        let applied = if self.shared.is_worker() { 0 } else { *self.shared.applied.borrow() };
        let fetched = self.replica.lock().clone();
        let copy = fetched.or_else(|| self.view_state().filter(|_| applied == 0));
        copy.map_or(0, |copy| copy.position.1).max(applied)
    }

    pub(super) fn current_at(&self) -> Option<Instant> {
        self.record_leadership();
        let visible = self.visible_index();
        self.freshness.lock().current_at(visible)
    }

    /// Records that no entry after `index` was committed at `at`.
    pub(super) fn record_current(&self, index: u64, at: Instant) {
        let visible = self.visible_index();
        self.freshness.lock().record(index, at, visible);
    }

    /// On the leader, records that the state was current at the last quorum acknowledgement. This holds only after an
    /// entry of the leader's own term was applied.
    pub(super) fn record_leadership(&self) {
        if !self.is_leader() {
            return;
        }
        let age = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let alone = metrics.membership_config.voter_ids().count() == 1;
            let age = if alone { Some(Duration::ZERO) } else { metrics.last_quorum_acked.map(|at| at.elapsed()) };
            age.filter(|_| metrics.last_applied.is_some_and(|id| term_of(&id) == metrics.current_term))
        };
        if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
            self.record_current(0, at);
        }
    }

    /// Records the commit index from an AppendEntries request.
    pub(super) fn record_heartbeat(&self, committed: u64) {
        let visible = self.visible_index();
        if !self.shared.is_worker() && !self.freshness.lock().on_heartbeat(committed, Instant::now(), visible) {
            self.heartbeat_gap.notify_one();
        }
    }
}

/// Confirms the leader after each gap in its heartbeats.
pub(super) async fn confirm_leader_loop(inner: Weak<Inner>, gap: Arc<Notify>) {
    loop {
        gap.notified().await;
        let Some(ledger) = inner.upgrade() else { return };
        let (started, is_confirmed) = (Instant::now(), ledger.freshness.lock().last_heartbeat.is_some());
        if !is_confirmed && ledger.read_index(started + READ_TIMEOUT).await.is_ok() {
            ledger.freshness.lock().last_heartbeat = Some(started);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_counts_once_its_commit_index_is_applied() {
        let start = Instant::now();
        let at = |beat: u64| start + Duration::from_millis(100 * beat);
        let mut freshness = Freshness { last_heartbeat: Some(start), ..Freshness::default() };
        assert!((1..=100).all(|beat| freshness.on_heartbeat(beat, at(beat), 0)));
        assert_eq!(freshness.pending.len(), PENDING_MAX);
        assert_eq!([0, 3, 100].map(|visible| freshness.current_at(visible)), [None, Some(at(3)), Some(at(100))]);
    }

    #[test]
    fn heartbeats_after_a_gap_do_not_count() {
        let start = Instant::now();
        let mut freshness = Freshness { last_heartbeat: Some(start), ..Freshness::default() };
        assert!(freshness.on_heartbeat(7, start, 7));
        assert!(
            !freshness.on_heartbeat(7, start + 10 * HEARTBEAT_GAP, 7)
                && !freshness.on_heartbeat(7, start + 11 * HEARTBEAT_GAP, 7)
        );
        assert_eq!(freshness.current_at(7), Some(start));
    }
}
