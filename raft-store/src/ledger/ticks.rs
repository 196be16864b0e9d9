//! Pauses openraft's ticks while they have no effect. They would otherwise fire fifty times a second on every node,
//! although most nodes are not voters.
//!
//! Ticks make a leader send heartbeats and a follower start an election. A non-voter needs neither. Nor does a follower
//! in contact with its leader: every accepted append renews the leader's lease (`ELECTION_MAX`), and no election is due
//! before that expires. On an idle leader, this module triggers the heartbeats itself (`crate::heartbeat_pacing`).
//!
//! One exception is a voter whose removal is not yet committed, which openraft already treats as a learner. If only
//! that node has the removal entry, no other node can be elected, so it needs ticks to campaign (Ongaro's dissertation,
//! section 4.2.2).
//!
//! This module also reports heartbeat gaps, local timer delays and term changes to the adaptive timeouts. They lengthen
//! timeouts by slowing openraft's clock, which also delays heartbeats. Followers may have shorter timeouts, so this
//! module then triggers heartbeats at the normal rate.

use std::sync::Weak;

use fabric::NodeId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use super::Inner;
use crate::adaptive_timeouts::STRETCH_NONE;
use crate::heartbeat_pacing::IdleDetector;
use crate::tuning::{ELECTION_DELAY, HEARTBEAT, IDLE_HEARTBEAT, WITNESS_ELECTION_DELAY};

/// A warning is logged once timeouts reach this percentage of their normal length.
const SLOW_WARNING_PERCENT: u32 = 300;

/// Treats a learner as a follower while the last committed membership still lists it as a voter (`is_voter`).
fn effective_state(state: ServerState, is_voter: bool) -> ServerState {
    match state {
        ServerState::Learner if is_voter => ServerState::Follower,
        state => state,
    }
}

/// `silent` means no leader contact for [`ELECTION_DELAY`].
fn needs_ticks(state: ServerState, silent: bool) -> bool {
    match state {
        ServerState::Learner | ServerState::Shutdown => false,
        ServerState::Follower => silent,
        ServerState::Candidate | ServerState::Leader => true,
    }
}

impl Inner {
    /// Records that an append arrived from `leader`.
    pub(super) fn record_leader_contact(&self, leader: NodeId) {
        let now = Instant::now();
        let silence = {
            let mut contact = self.contact.lock();
            let before = contact.at.filter(|_| contact.leader == Some(leader));
            (contact.at, contact.leader, contact.hint) = (Some(now), Some(leader), None);
            before.map(|before| now - before)
        };
        if let Some(silence) = silence {
            self.pace.record_gap(silence);
            if silence >= HEARTBEAT / 2 {
                self.heartbeat.notify_one();
            }
        }
    }
}

/// The values that were last logged, so that only changes are logged.
#[derive(Debug, Default)]
struct LastLogged {
    leader: Option<(NodeId, u64)>,
    slow: bool,
}

impl LastLogged {
    fn log_changes(&mut self, leader: Option<(NodeId, u64)>, stretch: u32) {
        if let Some((leader, term)) = leader.filter(|leader| self.leader != Some(*leader)) {
            self.leader = Some((leader, term));
            tracing::info!(leader = %leader.short(), term, "ledger leader elected");
        }
        if !self.slow && stretch >= SLOW_WARNING_PERCENT {
            self.slow = true;
            tracing::warn!(
                "increased Raft timeouts because this host or its peers are slow; leader failover will take longer"
            );
        } else if self.slow && stretch == STRETCH_NONE {
            self.slow = false;
            tracing::info!("restored normal Raft timeouts");
        }
    }
}

/// Switches ticks on and off for as long as the ledger runs.
pub(super) async fn control_ticks(inner: Weak<Inner>) {
    let Some(mut metrics) = inner.upgrade().map(|ledger| ledger.raft.server_metrics()) else { return };
    let (mut logged, mut idle, mut is_idle) = (LastLogged::default(), IdleDetector::default(), false);
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        let (state, term, leader) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.vote.leader_id.term, metrics.current_leader.map(|leader| leader.0))
        };
        ledger.record_leadership();
        ledger.pace.record_term(term);
        let stretch = ledger.pace.stretch_percent();
        logged.log_changes(leader.map(|leader| (leader, term)), stretch);
        let (committed, last_index) = {
            let metrics = ledger.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.committed_membership_config.clone(), metrics.last_log_index.unwrap_or(0))
        };
        let (is_leader, is_slow) = (state == ServerState::Leader, stretch > STRETCH_NONE);
        let quorum_age = if is_leader { ledger.staleness() } else { None };
        let was_idle = std::mem::replace(&mut is_idle, idle.is_idle(Instant::now(), last_index, quorum_age));
        if is_leader && (is_idle || was_idle || is_slow) {
            // Fails only if openraft has stopped, which `metrics.changed()` detects below.
            let _ = ledger.raft.trigger().heartbeat().await;
        }
        let state = effective_state(state, committed.voter_ids().any(|member| member.0 == ledger.me));
        let max_silence = if ledger.shared.is_worker() { WITNESS_ELECTION_DELAY } else { ELECTION_DELAY };
        let silence = ledger.contact.lock().at.map_or(max_silence, |at| at.elapsed());
        let silent = silence >= max_silence;
        ledger.raft.runtime_config().tick(needs_ticks(state, silent) && !is_idle);
        let (pace, heartbeat) = (ledger.pace.clone(), ledger.heartbeat.clone());
        drop(ledger);
        // On an idle follower, each heartbeat restarts this timer before it costs a wake-up.
        let interval = if is_idle { IDLE_HEARTBEAT } else { ELECTION_DELAY.saturating_sub(silence).max(HEARTBEAT) };
        let due = Instant::now() + interval;
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = sleep_until(due), if matches!(state, ServerState::Follower | ServerState::Leader) => {
                pace.record_gap(HEARTBEAT + due.elapsed());
            }
            () = heartbeat.notified(), if state == ServerState::Follower => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::ELECTION_MAX;

    #[test]
    fn only_nodes_that_can_act_need_ticks() {
        for silent in [false, true] {
            assert!(!needs_ticks(ServerState::Learner, silent));
            assert!(needs_ticks(ServerState::Leader, silent) && needs_ticks(ServerState::Candidate, silent));
            assert_eq!(needs_ticks(ServerState::Follower, silent), silent);
        }
        assert_eq!(effective_state(ServerState::Learner, true), ServerState::Follower, "it is being voted out");
        assert_eq!(effective_state(ServerState::Learner, false), ServerState::Learner);
        assert_eq!(effective_state(ServerState::Leader, false), ServerState::Leader, "it is on its way out");
        // A follower may notice a silent leader one `HEARTBEAT` late. That must still be before the leader's lease
        // expires.
        assert!(ELECTION_DELAY + HEARTBEAT < ELECTION_MAX);
    }
}
