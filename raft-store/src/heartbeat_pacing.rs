//! Reduces the heartbeats of an idle leader, which are most of its CPU usage. No IO.
//!
//! Election timeouts start at the last heartbeat, so a longer interval delays no failover. It does leave less of the
//! leader's lease for stalls, so it applies only while nothing is written and a majority responds promptly.

use std::time::Duration;

use tokio::time::Instant;

use crate::tuning::{IDLE_AFTER, IDLE_HEARTBEAT, STANDBY_HEARTBEAT_MIN};

/// How late a heartbeat may be on an idle leader.
const LATENESS_MAX: Duration = Duration::from_millis(20);

/// Detects that the leader is idle.
#[derive(Debug, Default)]
pub(crate) struct IdleDetector {
    /// The last log index, and since when the leader has been healthy at that index.
    steady: Option<(u64, Instant)>,
}

impl IdleDetector {
    /// `quorum_age` is the age of the last heartbeat that a majority acknowledged, if this node is the leader.
    pub(crate) fn is_idle(&mut self, now: Instant, last_index: u64, quorum_age: Option<Duration>) -> bool {
        let since = self.steady.filter(|(index, _)| *index == last_index).map_or(now, |(_, since)| since);
        let is_prompt = quorum_age.is_some_and(|age| age <= IDLE_HEARTBEAT + LATENESS_MAX);
        self.steady = is_prompt.then_some((last_index, since));
        is_prompt && now >= since + IDLE_AFTER
    }
}

/// Thins out the heartbeats to one standby, which starts no election and counts towards no majority.
#[derive(Debug, Default)]
pub(crate) struct StandbyHeartbeats {
    /// The leader's applied index at the last heartbeat, and its time.
    last: Option<(u64, Instant)>,
}

impl StandbyHeartbeats {
    pub(crate) fn is_due(&mut self, now: Instant, applied: u64) -> bool {
        let is_due = self.last.is_none_or(|(index, at)| index != applied || now >= at + STANDBY_HEARTBEAT_MIN);
        if is_due {
            self.last = Some((applied, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::{ELECTION_DELAY, ELECTION_MAX};

    #[test]
    fn write_late_majority_or_lost_leadership_ends_the_idle_state() {
        let (start, prompt) = (Instant::now(), Some(IDLE_HEARTBEAT));
        for (index, age) in [(8, prompt), (7, Some(2 * IDLE_HEARTBEAT)), (7, None)] {
            let mut detector = IdleDetector::default();
            assert!(!detector.is_idle(start, 7, prompt));
            assert!(detector.is_idle(start + IDLE_AFTER, 7, prompt));
            assert!(!detector.is_idle(start + 2 * IDLE_AFTER, index, age));
            assert!(!detector.is_idle(start + 2 * IDLE_AFTER + IDLE_HEARTBEAT, index, prompt));
            assert!(detector.is_idle(start + 4 * IDLE_AFTER, index, prompt));
        }
    }

    #[test]
    fn idle_leader_keeps_its_lease_after_a_lost_heartbeat() {
        assert!(2 * (IDLE_HEARTBEAT + LATENESS_MAX) < ELECTION_MAX && IDLE_HEARTBEAT + LATENESS_MAX < ELECTION_DELAY);
    }

    #[test]
    fn standby_gets_every_other_heartbeat_unless_entries_were_applied() {
        let (start, mut standby) = (Instant::now(), StandbyHeartbeats::default());
        let beats: [(u32, u64); 5] = [(0, 7), (1, 7), (2, 7), (3, 8), (4, 8)];
        let sent = beats.map(|(beat, applied)| standby.is_due(start + beat * IDLE_HEARTBEAT, applied));
        assert_eq!(sent, [true, false, true, true, false]);
    }
}
