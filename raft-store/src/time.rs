//! Log entry timestamps (*stamps*) and cluster time. Pure: clock readings are passed in.
//!
//! Stamps never decrease. They advance with the monotonic clock, and jump forward only to a time that a majority of the
//! voters' wall clocks has reached. If a majority is behind the stamps, a correction entry sets an offset. Cluster time
//! is the stamp minus that offset. See `docs/operations/troubleshooting.md`.

use std::time::Duration;

/// How far cluster time may be ahead of the voters' clocks before it is corrected.
pub(crate) const TOLERANCE_MS: u64 = 2_000;
/// Maximum difference between two clocks that are considered to agree.
const AGREEMENT_MS: u64 = 1_000;
/// The longest time that a node's clock pauses for the leader's to catch up.
const PAUSE_MAX_MS: u64 = 10_000;
/// In a single-voter cluster, how long a wall clock jump must persist before cluster time follows it.
const STEP_ACCEPT_DELAY: Duration = Duration::from_secs(60);

/// The voters' wall clocks at one instant.
#[derive(Debug)]
pub(crate) struct ClockPoll {
    /// Number of voters, including witnesses and those that did not respond.
    pub(crate) voter_count: usize,
    /// The leader's clock, which is also among the readings if the leader votes.
    pub(crate) own_ms: u64,
    pub(crate) readings_ms: Vec<u64>,
}

impl ClockPoll {
    pub(crate) fn confirms_own_clock(&self) -> bool {
        self.readings_ms.iter().filter(|ms| ms.abs_diff(self.own_ms) <= AGREEMENT_MS).count() > self.voter_count / 2
    }

    /// The time that the cluster should use. This is the leader's time if a majority confirms it. Otherwise it is
    /// `current_ms`, clamped so that no majority is ahead of it or behind it. `None` if no majority responded.
    pub(crate) fn agreed_ms(&self, current_ms: u64) -> Option<u64> {
        if self.confirms_own_clock() {
            return Some(self.own_ms);
        }
        let mut sorted = self.readings_ms.clone();
        sorted.sort_unstable();
        let (earliest, latest) = (sorted.iter().nth_back(self.voter_count / 2)?, sorted.get(self.voter_count / 2)?);
        Some(current_ms.max(*earliest).min(*latest))
    }
}

/// Ignores short-lived jumps of a sole voter's wall clock, which no other voter can check.
#[derive(Debug, Default)]
pub(crate) struct StepFilter {
    since: Option<Duration>,
}

impl StepFilter {
    /// Whether to follow a clock that differs from cluster time by `step_ms`.
    pub(crate) fn accepts(&mut self, step_ms: u64, boottime: Duration) -> bool {
        let since = self.since.unwrap_or(boottime);
        self.since = (step_ms > TOLERANCE_MS && boottime < since + STEP_ACCEPT_DELAY).then_some(since);
        self.since.is_none()
    }
}

/// Extrapolates the current stamp from the highest one seen, using the monotonic clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClusterClock {
    stamp_ms: u64,
    observed_at: Duration,
    /// Lower bound for readings: after adopting a slightly earlier stamp from the leader, the clock pauses here instead
    /// of going back.
    floor_ms: u64,
}

impl ClusterClock {
    /// Records the stamp of an applied entry, read at `boottime`.
    pub(crate) fn observe(&mut self, stamp_ms: u64, boottime: Duration) {
        if stamp_ms > self.now(0, boottime) || self.stamp_ms == 0 {
            (self.stamp_ms, self.observed_at) = (stamp_ms, boottime);
        }
    }

    /// The current stamp in Unix milliseconds, but at least `wall_ms`. Pass 0 to ignore the wall clock.
    pub(crate) fn now(&self, wall_ms: u64, boottime: Duration) -> u64 {
        let elapsed = boottime.saturating_sub(self.observed_at).as_millis() as u64;
        let advanced = if self.stamp_ms == 0 { 0 } else { self.stamp_ms.saturating_add(elapsed) };
        wall_ms.max(advanced).max(self.floor_ms)
    }

    /// Adopts the leader's stamp, so that differences in clock rate do not accumulate.
    ///
    /// A clock that is far ahead goes back. It has followed a jump that an earlier leader never committed, so no
    /// correction will arrive. [`Self::observe`] still keeps it from preceding an applied entry.
    pub(crate) fn adopt_leader_stamp(&mut self, stamp_ms: u64, boottime: Duration) {
        let own_ms = self.now(0, boottime);
        let lead_ms = own_ms.saturating_sub(stamp_ms);
        if stamp_ms > own_ms || lead_ms > AGREEMENT_MS {
            let floor_ms = if lead_ms > PAUSE_MAX_MS { 0 } else { own_ms };
            *self = ClusterClock { stamp_ms, observed_at: boottime, floor_ms };
        }
    }

    /// Moves the stamp forward if needed to make cluster time `time_ms`. Returns true if the offset must change too,
    /// which requires a correction entry.
    pub(crate) fn adjust(&mut self, time_ms: u64, offset_ms: u64, boottime: Duration) -> bool {
        let stamp_ms = self.now(0, boottime);
        // Drop the offset once wall time has caught up with the stamps, for example after clocks that were wrongly set
        // back are fixed.
        let has_caught_up = offset_ms > 0 && time_ms.saturating_add(AGREEMENT_MS) >= stamp_ms;
        let wanted_ms = time_ms.saturating_add(if has_caught_up { 0 } else { offset_ms });
        (self.stamp_ms, self.observed_at) = (stamp_ms.max(wanted_ms), boottime);
        has_caught_up || stamp_ms.saturating_sub(wanted_ms) > TOLERANCE_MS
    }

    /// The stamp of the next entry.
    pub(crate) fn next_stamp(&mut self, wall_ms: u64, boottime: Duration) -> u64 {
        let now = self.now(wall_ms, boottime);
        // Reset the base stamp only if the wall clock is ahead. Doing so on every call would lose fractions of a
        // millisecond.
        if self.now(0, boottime) < now {
            (self.stamp_ms, self.observed_at) = (now, boottime);
        }
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn time_moves_only_as_far_as_a_majority_supports() {
        // The first of `hours` is the leader's clock. The current cluster time is hour 5.
        let agreed = |voters, hours: &[u64]| {
            let readings_ms: Vec<u64> = hours.iter().map(|hour| hour * HOUR_MS).collect();
            ClockPoll { voter_count: voters, own_ms: readings_ms[0], readings_ms }
                .agreed_ms(5 * HOUR_MS)
                .map(|ms| ms / HOUR_MS)
        };
        assert_eq!([agreed(3, &[7, 5, 5]), agreed(3, &[1, 5, 5]), agreed(5, &[7, 7, 5])], [Some(5); 3]);
        assert_eq!([agreed(2, &[7, 5]), agreed(2, &[1, 5]), agreed(3, &[5, 9])], [Some(5); 3]);
        assert_eq!([agreed(3, &[5, 3, 3]), agreed(2, &[1, 3]), agreed(1, &[3])], [Some(3); 3]);
        assert_eq!([agreed(2, &[9, 6]), agreed(3, &[7])], [Some(6), None]);
    }

    #[test]
    fn a_sole_voter_follows_only_a_lasting_step() {
        let mut filter = StepFilter::default();
        assert!(!filter.accepts(HOUR_MS, at(0)) && filter.accepts(3, at(5_000)));
        assert!(!filter.accepts(HOUR_MS, at(70_000)) && !filter.accepts(HOUR_MS, at(129_000)));
        assert!(filter.accepts(HOUR_MS, at(130_000)));
    }

    #[test]
    fn stamps_never_decrease_when_time_is_adjusted() {
        let mut clock = ClusterClock::default();
        clock.observe(5 * HOUR_MS, at(0));
        let mut adjust = |time: u64, offset: u64| {
            (clock.adjust(time * HOUR_MS, offset * HOUR_MS, at(0)), clock.now(0, at(0)) / HOUR_MS)
        };
        let steps = [adjust(3, 0), adjust(3, 2), adjust(4, 2), adjust(6, 2)];
        assert_eq!(steps, [(true, 5), (false, 5), (false, 6), (true, 6)]);
        clock.adopt_leader_stamp(6 * HOUR_MS - 3_000, at(0));
        assert_eq!([1_000, 4_000].map(|ms| clock.now(0, at(ms))), [6 * HOUR_MS, 6 * HOUR_MS + 1_000]);
    }

    #[test]
    fn uncommitted_jump_is_undone_by_the_next_leader() {
        let mut clock = ClusterClock::default();
        clock.observe(HOUR_MS, at(0));
        clock.adopt_leader_stamp(3 * HOUR_MS, at(1_000));
        clock.adopt_leader_stamp(HOUR_MS + 16_000, at(16_000));
        assert_eq!(clock.now(0, at(17_000)), HOUR_MS + 17_000);
    }

    #[test]
    fn committed_jump_outlasts_the_stamp_of_a_stale_leader() {
        let mut clock = ClusterClock::default();
        clock.observe(3 * HOUR_MS, at(0));
        clock.adopt_leader_stamp(HOUR_MS, at(0));
        clock.observe(3 * HOUR_MS, at(0));
        assert_eq!(clock.now(0, at(1_000)), 3 * HOUR_MS + 1_000);
    }

    #[test]
    fn correct_wall_clock_is_followed() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.next_stamp(HOUR_MS, at(0)), HOUR_MS);
        assert_eq!(clock.next_stamp(HOUR_MS + 7, at(5)), HOUR_MS + 7);
    }

    #[test]
    fn stamps_advance_after_the_wall_clock_is_set_back() {
        let mut clock = ClusterClock::default();
        clock.next_stamp(2 * HOUR_MS, at(10));
        assert_eq!(clock.next_stamp(HOUR_MS, at(11)), 2 * HOUR_MS + 1);
        assert_eq!(clock.next_stamp(HOUR_MS + 5_000, at(5_011)), 2 * HOUR_MS + 5_001);
    }

    #[test]
    fn frequent_stamps_lose_no_time_to_rounding() {
        let mut clock = ClusterClock::default();
        clock.next_stamp(2 * HOUR_MS, at(0));
        let mut last = 0;
        for step in 1..=10_000 {
            let boottime = Duration::from_micros(step * 300);
            clock.observe(last, boottime);
            last = clock.next_stamp(HOUR_MS, boottime);
        }
        assert_eq!(last, 2 * HOUR_MS + 3_000);
    }

    #[test]
    fn new_leader_continues_from_the_last_applied_stamp() {
        let mut clock = ClusterClock::default();
        clock.observe(2 * HOUR_MS, at(100));
        assert_eq!(clock.now(HOUR_MS, at(1_100)), 2 * HOUR_MS + 1_000);
        // Observing the same stamp again does not set the clock back.
        clock.observe(2 * HOUR_MS, at(1_100));
        assert_eq!(clock.next_stamp(HOUR_MS, at(1_200)), 2 * HOUR_MS + 1_100);
        clock.observe(3 * HOUR_MS, at(1_300));
        assert_eq!(clock.now(HOUR_MS, at(1_300)), 3 * HOUR_MS);
    }

    #[test]
    fn unstamped_clock_uses_the_wall_clock() {
        assert_eq!(ClusterClock::default().now(HOUR_MS, at(9 * HOUR_MS)), HOUR_MS);
    }
}
