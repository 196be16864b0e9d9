//! Speed of the ledger's clock: normal while the nodes answer quickly, and lower where hosts or links are slow.
//!
//! openraft reads its time-outs once, at its start: heartbeats must be answered within 100 ms, and a leader's lease
//! lasts 350 ms. On slower hosts each lease would end before it is renewed, so the nodes would hold one election after
//! another, and writes would stop. Therefore openraft's clock is slowed down according to this node's measurements
//! (`clock`), up to [`STRETCH_MAX`]. Time-outs, leases and elections get longer together, at once, and shorter again
//! slowly. Safety does not depend on this clock: a linearizable read asks a quorum, and leases of machines use
//! `CLOCK_BOOTTIME`.
//!
//! Pure except for `clock`: time is an argument.

pub(crate) mod clock;

use std::time::Duration;

use crate::tuning::{ELECTION_MAX, ELECTION_MIN, HEARTBEAT};

/// The normal time-outs, in percent of those in `tuning`.
pub(crate) const STRETCH_NONE: u32 = 100;
/// The longest time-outs, in the same unit. Heartbeats may then take 0.8 s, and a dead leader is replaced within about
/// 6 s.
pub(crate) const STRETCH_MAX: u32 = 800;
/// The time-out for answers is at least this percentage of the slowest measured answer.
const LATENCY_MARGIN: u32 = 125;
/// The same for silences of the leader, which must end before an election begins.
const SILENCE_MARGIN: u32 = 150;
/// A longer silence means that a link was cut or a host was paused. It is no reason for longer time-outs.
const SILENCE_MAX: Duration = Duration::from_millis(1_500);
/// If a term begins within this time after the one before, the election has settled nothing.
const CHURN_WINDOW: Duration = Duration::from_secs(10);
/// The stretch is reduced at this interval, by a sixteenth of its excess: by half in 11 s.
const DECAY_INTERVAL: Duration = Duration::from_secs(1);

/// Chooses this node's time-outs from its measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AdaptiveTimeouts {
    stretch: u32,
    /// When the stretch last changed.
    changed: Duration,
    /// The newest term, and when it was first seen.
    term: Option<(u64, Duration)>,
}

impl Default for AdaptiveTimeouts {
    fn default() -> Self {
        AdaptiveTimeouts { stretch: STRETCH_NONE, changed: Duration::ZERO, term: None }
    }
}

impl AdaptiveTimeouts {
    /// The time-outs at `now`, in percent of the normal ones. All times here are measured from the ledger's start.
    pub(crate) fn stretch(&mut self, now: Duration) -> u32 {
        while self.stretch > STRETCH_NONE && now.saturating_sub(self.changed) >= DECAY_INTERVAL {
            self.stretch -= (self.stretch - STRETCH_NONE).div_ceil(16);
            self.changed += DECAY_INTERVAL;
        }
        self.stretch
    }

    /// Notes how long a peer took to answer a request that has to be answered before the next heartbeat is due.
    pub(crate) fn record_latency(&mut self, now: Duration, took: Duration) {
        self.raise_to(now, percent(took, HEARTBEAT, LATENCY_MARGIN));
    }

    /// Notes for how long a leader was silent that is still the leader, or how late a timer of this node was.
    pub(crate) fn record_silence(&mut self, now: Duration, length: Duration) {
        if length < SILENCE_MAX {
            self.raise_to(now, percent(length, ELECTION_MAX + ELECTION_MIN, SILENCE_MARGIN));
        }
    }

    /// Notes the newest term. The first one is from before this node's start. While the nodes answer quickly, several
    /// elections in a row mean that leaders died, and change nothing.
    pub(crate) fn record_term(&mut self, now: Duration, term: u64) {
        let stretch = self.stretch(now);
        match self.term {
            Some((last, _)) if term <= last => return,
            Some((_, since)) if now.saturating_sub(since) < CHURN_WINDOW && stretch > STRETCH_NONE => {
                self.raise_to(now, stretch + stretch / 2);
            }
            _ => {}
        }
        self.term = Some((term, now));
    }

    fn raise_to(&mut self, now: Duration, stretch: u32) {
        let stretch = stretch.min(STRETCH_MAX);
        if stretch >= self.stretch(now) {
            (self.stretch, self.changed) = (stretch.max(STRETCH_NONE), now);
        }
    }
}

/// `took` in percent of `usual`, and `room` percent of that.
fn percent(took: Duration, usual: Duration, margin: u32) -> u32 {
    let percent = took.as_millis() * u128::from(margin) / usual.as_millis().max(1);
    u32::try_from(percent).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn fast_cluster_keeps_normal_timeouts() {
        let mut timeouts = AdaptiveTimeouts::default();
        for beat in 0..100 {
            let now = HEARTBEAT * beat;
            timeouts.record_latency(now, ms(60));
            timeouts.record_silence(now, ms(250));
            timeouts.record_term(now, 7);
            assert_eq!(timeouts.stretch(now), STRETCH_NONE);
        }
        // One election after the death of a leader.
        timeouts.record_term(ms(60_000), 8);
        assert_eq!(timeouts.stretch(ms(60_000)), STRETCH_NONE);
    }

    #[test]
    fn slow_responses_stretch_timeouts_up_to_the_limit() {
        let mut timeouts = AdaptiveTimeouts::default();
        timeouts.record_latency(ms(10), ms(400));
        assert_eq!(timeouts.stretch(ms(10)), 500);
        // The time-out of a heartbeat is now longer than the measured answer.
        assert!(HEARTBEAT * 500 / STRETCH_NONE > ms(400));
        timeouts.record_latency(ms(20), ms(100));
        assert_eq!(timeouts.stretch(ms(20)), 500, "one quick answer changes nothing");
        timeouts.record_latency(ms(30), ms(5_000));
        assert_eq!(timeouts.stretch(ms(30)), STRETCH_MAX);
    }

    #[test]
    fn timeouts_decay_only_after_latency_recovers() {
        let mut timeouts = AdaptiveTimeouts::default();
        timeouts.record_latency(ms(0), ms(5_000));
        let at = |seconds| Duration::from_secs(seconds);
        assert!((400..=500).contains(&timeouts.stretch(at(11))), "{timeouts:?}");
        assert_eq!(timeouts.stretch(at(600)), STRETCH_NONE);
        let mut slow = AdaptiveTimeouts::default();
        for beat in 0..600 {
            slow.record_latency(HEARTBEAT * beat, ms(320));
        }
        assert_eq!(slow.stretch(HEARTBEAT * 600), 400);
    }

    #[test]
    fn short_gaps_stretch_timeouts_but_long_pauses_do_not() {
        let mut timeouts = AdaptiveTimeouts::default();
        timeouts.record_silence(ms(0), ms(1_100));
        assert_eq!(timeouts.stretch(ms(0)), 300);
        assert!((ELECTION_MAX + ELECTION_MIN) * 300 / STRETCH_NONE > ms(1_100));
        let mut paused = AdaptiveTimeouts::default();
        paused.record_silence(ms(0), Duration::from_secs(20));
        assert_eq!(paused.stretch(ms(0)), STRETCH_NONE);
    }

    #[test]
    fn election_churn_stretches_timeouts_only_when_slow() {
        let second = Duration::from_secs;
        let (mut quick, mut slow) = (AdaptiveTimeouts::default(), AdaptiveTimeouts::default());
        slow.record_latency(second(0), ms(90));
        let mut stretches = vec![];
        for term in 0..10 {
            quick.record_term(second(term), term);
            assert_eq!(quick.stretch(second(term)), STRETCH_NONE, "its leaders die");
            slow.record_term(second(term), term);
            stretches.push(slow.stretch(second(term)));
        }
        assert!(stretches.is_sorted() && stretches[0] < 120, "{stretches:?}");
        assert_eq!(stretches.last(), Some(&STRETCH_MAX));
        slow.record_term(second(600), 50);
        assert_eq!(slow.stretch(second(600)), STRETCH_NONE);
    }
}
