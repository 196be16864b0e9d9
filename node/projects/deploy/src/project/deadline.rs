//! How long `up` waits for a service whose health check has neither passed nor failed yet. Does no I/O.

use std::time::Duration;

use fabric::model::UpdatePolicy;
use smartnode_api_types::limits::{DEPLOY_TIMEOUT, DEPLOY_TIMEOUT_MAX};
use smartnode_compose::plan::Health;
use tokio::time::Instant;

/// Docker's default for both the interval and the timeout of a check.
const DEFAULT_PERIOD_MS: u64 = 30_000;
const DEFAULT_RETRIES: u64 = 3;

/// The longest time after a start until a machine is either healthy or unhealthy.
fn longest_check(health: &Health) -> Duration {
    let or = |value: u64, default: u64| if value == 0 { default } else { value };
    let attempt_ms = or(health.interval_ms, DEFAULT_PERIOD_MS).saturating_add(or(health.timeout_ms, DEFAULT_PERIOD_MS));
    let retries_ms = attempt_ms.saturating_mul(or(health.retries, DEFAULT_RETRIES));
    Duration::from_millis(health.start_period_ms.saturating_add(retries_ms)).min(DEPLOY_TIMEOUT_MAX)
}

/// The time that a rolling update must allow for a new machine, if the default is too short for its health check.
pub(super) fn ready_within_ms(health: &Health) -> Option<u64> {
    let needed_ms = (longest_check(health) + DEPLOY_TIMEOUT).min(DEPLOY_TIMEOUT_MAX).as_millis() as u64;
    (needed_ms > UpdatePolicy::default().ready_within_ms).then_some(needed_ms)
}

/// The end of the wait for one service.
pub(super) struct WaitDeadline {
    pub at: Instant,
    started: Instant,
    timeout: Duration,
    longest_check: Duration,
}

impl WaitDeadline {
    pub(super) fn new(health: &Health, timeout: Duration, now: Instant) -> Self {
        WaitDeadline { at: now + timeout, started: now, timeout, longest_check: longest_check(health) }
    }

    /// Restarts the timeout while a one-shot service runs, which may take any time.
    pub(super) fn extend_for_run(&mut self, now: Instant) {
        self.at = now + self.timeout;
    }

    /// Restarts the timeout while a check is pending. The total is bounded, since each crash restarts the check. An
    /// update may start the `replicas` one after another.
    pub(super) fn extend_for_health(&mut self, replicas: u32, now: Instant) {
        let total = (self.timeout + self.longest_check).saturating_mul(replicas.max(1)).min(DEPLOY_TIMEOUT_MAX);
        self.at = (now + self.timeout).min(self.started + total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_check_extends_the_wait_up_to_its_start_period_and_retries() {
        let health = Health { start_period_ms: 300_000, interval_ms: 5_000, timeout_ms: 5_000, ..Health::default() };
        let start = Instant::now();
        let mut deadline = WaitDeadline::new(&health, DEPLOY_TIMEOUT, start);
        for (replicas, now_s, expected_s) in [(1, 59, 119), (1, 380, 390), (2, 380, 440)] {
            deadline.extend_for_health(replicas, start + Duration::from_secs(now_s));
            assert_eq!((deadline.at - start).as_secs(), expected_s);
        }
        assert_eq!((ready_within_ms(&health), ready_within_ms(&Health::default())), (Some(390_000), None));
        assert_eq!(longest_check(&Health { retries: u64::MAX, ..health }), DEPLOY_TIMEOUT_MAX);
    }
}
