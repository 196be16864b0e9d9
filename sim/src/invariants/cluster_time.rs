//! Invariant I13: one wrong wall clock does not shift cluster time, and cluster time recovers once all clocks are
//! correct.
//!
//! Source: docs/operations/troubleshooting.md. Neither rule applies to a cluster with a single voter.

use std::collections::BTreeSet;

use crate::clock::EPOCH;
use crate::ids::HostId;

/// Maximum cluster time error while faults are injected. It allows for stopped monotonic clocks and for periods without
/// a quorum. Injected jumps are far larger.
const FAULT_TOLERANCE_MS: u64 = 60_000;
/// The largest error after recovery, apart from drift.
const TOLERANCE_MS: u64 = 5_000;
/// Simulated wall clocks drift by up to one part in this many.
const DRIFT_DIVISOR: u64 = 100;
/// Time that a leader needs after faults stop to poll the voters' clocks and commit a correction.
const RECOVERY_US: u64 = 10_000_000;
/// Time allowed for a new leader's first clock poll. It must first wait out the poll interval that it started as a
/// follower.
const FIRST_POLL_US: u64 = 17_000_000;

/// One reading of the leader's cluster time. The `_us` fields are in the simulator's true time.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// Cluster time, in Unix milliseconds.
    pub time_ms: u64,
    /// When the sample was taken.
    pub now_us: u64,
    /// Since when this leader has been able to compare its clock with other voters.
    pub comparing_since_us: u64,
    /// Start of the fault-free (calm) phase.
    pub calm_start_us: u64,
}

impl Sample {
    /// Whether any earlier error must have been corrected.
    pub fn is_after_recovery(&self) -> bool {
        self.now_us >= (self.calm_start_us + RECOVERY_US).max(self.comparing_since_us + FIRST_POLL_US)
    }
}

/// Checks cluster time, taking into account the clock faults injected so far.
#[derive(Debug, Default)]
pub struct ClusterTimeChecker {
    wrong_hosts: BTreeSet<HostId>,
    was_unprotected: bool,
}

impl ClusterTimeChecker {
    /// Records that a host's wall clock was set.
    pub fn record_jump(&mut self, host: HostId) {
        self.wrong_hosts.insert(host);
    }

    /// Records that the leader cannot currently compare its clock with other voters.
    pub fn record_unprotected(&mut self) {
        self.was_unprotected |= !self.wrong_hosts.is_empty();
    }

    /// Describes the violation by a sample, if there is one.
    pub fn check(&self, sample: Sample) -> Option<String> {
        let elapsed_ms = sample.now_us / 1000;
        let error_ms = sample.time_ms as i64 - (EPOCH.as_millis() as u64 + elapsed_ms) as i64;
        let (limit_ms, reason) = if sample.is_after_recovery() {
            (TOLERANCE_MS, "all clocks are correct again")
        } else if self.wrong_hosts.len() <= 1 && !self.was_unprotected {
            (FAULT_TOLERANCE_MS, "at most one clock was wrong")
        } else {
            return None;
        };
        (error_ms.unsigned_abs() > limit_ms + elapsed_ms / DRIFT_DIVISOR).then(|| {
            format!(
                "I13: cluster time is off by {:+} s, although {reason}; jumps: {:?}",
                error_ms / 1000,
                self.wrong_hosts
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_tolerated_only_with_several_wrong_clocks_before_recovery() {
        let sample = |now_s: u64, error_s: u64| Sample {
            time_ms: (EPOCH.as_secs() + now_s + error_s) * 1000,
            now_us: now_s * 1_000_000,
            comparing_since_us: 0,
            calm_start_us: 45_000_000,
        };
        let mut time = ClusterTimeChecker::default();
        time.record_jump(HostId(1));
        assert!(time.check(sample(20, 7200)).unwrap().contains("+7200 s"));
        time.record_jump(HostId(2));
        assert_eq!(time.check(sample(20, 7200)), None);
        assert!(time.check(sample(59, 7200)).is_some());
        assert_eq!(time.check(sample(59, 1)), None);
    }
}
