//! Decides when a volume set syncs early, and how fast its writers may write. Pure; times are since boot.
//!
//! A copy is oldest just before a commit: by the time that this round and the previous one took. The backlog is
//! therefore held at what the link carries in a quarter of the allowance, which leaves half of it for bursts.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::{NodeId, VolumeId};

use super::Throttle;

const ROUNDS_PER_ALLOWANCE: f64 = 4.0;
/// Used until a transfer has been measured. It starts syncs, but slows no writer.
const ASSUMED_BYTES_PER_SEC: u64 = 1 << 20;
/// Pressure is a node's backlog, relative to the backlog at which throttling starts.
const SYNC_PRESSURE: f64 = 0.5;
const RELEASE_PRESSURE: f64 = 0.4;
/// The write rate, relative to the copy's. The minimum leaves a writer some progress while a returning copy catches up.
const RATE_FACTORS: (f64, f64) = (0.1, 2.0);
/// A volume with a smaller share of its set's backlog is not slowed.
const SHARE_MIN: f64 = 0.1;
/// A copy that has received nothing for this long counts as unreachable.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);

/// What the copy of a volume on a node lacks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backlog {
    pub volume: VolumeId,
    pub node: NodeId,
    pub pending_bytes: u64,
    pub bytes_per_sec: Option<u64>,
    pub progress_at: Duration,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    pub sync_now: bool,
    pub throttles: BTreeMap<VolumeId, Throttle>,
    /// Unflushed writes are invisible. This many could matter.
    pub flush_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Policy {
    /// Since when each node's backlog has been high.
    pressed: BTreeMap<NodeId, Duration>,
}

impl Policy {
    pub(crate) fn decide(&mut self, backlogs: &[Backlog], allowance: Duration, now: Duration) -> Decision {
        let mut by_node = BTreeMap::<NodeId, Vec<Backlog>>::new();
        backlogs.iter().for_each(|backlog| by_node.entry(backlog.node).or_default().push(*backlog));
        let (round_secs, pressed) = (allowance.as_secs_f64() / ROUNDS_PER_ALLOWANCE, std::mem::take(&mut self.pressed));
        let mut decision = Decision { flush_bytes: u64::MAX, ..Decision::default() };
        for (node, backlogs) in by_node {
            let best = backlogs.iter().filter_map(|backlog| backlog.bytes_per_sec).max();
            let rate = |it: &Backlog| it.bytes_per_sec.or(best).unwrap_or(ASSUMED_BYTES_PER_SEC).max(1) as f64;
            let share = |it: &Backlog| it.pending_bytes as f64 / rate(it) / round_secs;
            let pressure: f64 = backlogs.iter().map(share).sum();
            let flush_bytes = best.unwrap_or(ASSUMED_BYTES_PER_SEC) as f64 * round_secs / 4.0;
            decision.flush_bytes = decision.flush_bytes.min(flush_bytes as u64);
            decision.sync_now |= pressure > SYNC_PRESSURE;
            if pressure <= if pressed.contains_key(&node) { RELEASE_PRESSURE } else { 1.0 } {
                continue;
            }
            let since = *self.pressed.entry(node).or_insert(pressed.get(&node).copied().unwrap_or(now));
            let active_at = backlogs.iter().map(|backlog| backlog.progress_at).fold(since, Duration::max);
            if best.is_none() || now >= active_at + STALL_TIMEOUT {
                continue;
            }
            // An excess delays this checkpoint and the next, so writers give way more than in proportion.
            let factor = (pressure * pressure.max(1.0).powi(2)).recip().clamp(RATE_FACTORS.0, RATE_FACTORS.1);
            for backlog in backlogs.iter().filter(|backlog| share(backlog) >= pressure * SHARE_MIN) {
                let throttle = Throttle { node, bytes_per_sec: ((rate(backlog) * factor) as u64).max(1) };
                let slowest = decision.throttles.entry(backlog.volume).or_insert(throttle);
                if throttle.bytes_per_sec < slowest.bytes_per_sec {
                    *slowest = throttle;
                }
            }
        }
        decision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId([1; 16]);
    const NODE: NodeId = NodeId([2; 32]);
    const LINK: u64 = 10 << 20;
    const ALLOWANCE: Duration = Duration::from_secs(44);

    fn backlog(pending_bytes: u64, progress_at: Duration) -> Backlog {
        Backlog { volume: VOLUME, node: NODE, pending_bytes, bytes_per_sec: Some(LINK), progress_at }
    }

    /// Runs a writer for ten minutes. Returns the copy's greatest age, and the bytes written.
    fn run_writer(bytes_per_sec: u64) -> (Duration, u64) {
        run_writer_after_burst(bytes_per_sec, 0)
    }

    /// Half of the burst is in the first round, and the other half waits for the second.
    fn run_writer_after_burst(bytes_per_sec: u64, burst_bytes: u64) -> (Duration, u64) {
        let (mut policy, tick) = (Policy::default(), Duration::from_millis(250));
        let (mut unsent, mut round, mut total) = (burst_bytes / 2, burst_bytes / 2, 0);
        let (mut captured_at, mut committed_at, mut oldest) = (Duration::ZERO, Duration::ZERO, Duration::ZERO);
        for now in (1..2_400).map(|ticks| tick * ticks) {
            let decision = policy.decide(&[backlog(unsent + round, now)], ALLOWANCE, now);
            let limit = decision.throttles.get(&VOLUME).map_or(u64::MAX, |throttle| throttle.bytes_per_sec);
            let written = bytes_per_sec.min(limit) / 4;
            (unsent, total, round) = (unsent + written, total + written, round.saturating_sub(LINK / 4));
            oldest = oldest.max(now - committed_at);
            if round == 0 {
                committed_at = captured_at;
                if decision.sync_now || now >= captured_at + Duration::from_secs(10) {
                    (round, unsent, captured_at) = (unsent, 0, now);
                }
            }
        }
        (oldest, total)
    }

    #[test]
    fn fast_writer_gets_the_link_rate_and_stays_within_the_allowance() {
        for factor in [2, 10, 30] {
            let (oldest, written) = run_writer(factor * LINK);
            assert!(oldest < ALLOWANCE, "{oldest:?} at {factor} times the link's rate");
            assert!((590 * LINK..630 * LINK).contains(&written), "{written} bytes at {factor} times");
        }
    }

    #[test]
    fn writer_adds_little_to_a_burst_that_was_noticed_late() {
        let (oldest, _) = run_writer_after_burst(10 * LINK, 36 * LINK);
        assert!(oldest < Duration::from_secs(39), "{oldest:?}");
    }

    #[test]
    fn writer_below_the_link_rate_is_not_slowed() {
        assert_eq!(run_writer(LINK / 2).1, 2_399 * (LINK / 8));
    }

    #[test]
    fn stalled_or_unmeasured_copy_slows_no_writer() {
        let (mut policy, start) = (Policy::default(), Duration::from_secs(100));
        let stalled = [backlog(100 * LINK, Duration::ZERO)];
        assert!(!policy.decide(&stalled, ALLOWANCE, start).throttles.is_empty());
        assert!(policy.decide(&stalled, ALLOWANCE, start + STALL_TIMEOUT).throttles.is_empty());
        let unmeasured =
            policy.decide(&[Backlog { bytes_per_sec: None, ..backlog(100 * LINK, start) }], ALLOWANCE, start);
        assert!(unmeasured.sync_now && unmeasured.throttles.is_empty());
    }

    #[test]
    fn quiet_member_of_a_set_is_not_slowed() {
        let quiet = Backlog { volume: VolumeId([3; 16]), ..backlog(LINK, Duration::ZERO) };
        let decision =
            Policy::default().decide(&[backlog(30 * LINK, Duration::ZERO), quiet], ALLOWANCE, Duration::ZERO);
        assert_eq!(Vec::from_iter(decision.throttles.into_keys()), [VOLUME]);
    }
}
