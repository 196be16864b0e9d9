//! Derives a machine's health from its check results. Pure, so that any timing can be tested.

use std::time::Duration;

use fabric::model::{Health, HealthCheck, Probe};

use crate::limits::{HEALTH_START_GRACE, HEALTH_START_INTERVAL};

/// Health state of one run.
#[derive(Debug, Clone)]
pub(crate) struct HealthTracker {
    pub health: Health,
    interval: Duration,
    start_period: Duration,
    /// During the start, the delay between checks is at most the uptime divided by this.
    start_divisor: u32,
    retries: u64,
    /// Number of consecutive failures that count towards `retries`. See [`HealthTracker::record`].
    failures: u64,
    has_passed: bool,
    started_at: Duration,
    /// Time of the last check that passed, or whose failure counted.
    last_counted: Duration,
}

impl HealthTracker {
    pub(crate) fn new(check: &HealthCheck, now: Duration) -> Self {
        HealthTracker {
            health: Health::Starting,
            interval: Duration::from_millis(check.interval_ms),
            start_period: Duration::from_millis(check.start_period_ms),
            // A TCP check costs the machine almost nothing.
            start_divisor: if matches!(check.probe(), Ok(Some(Probe::Tcp(_) | Probe::Ports(_)))) { 4 } else { 1 },
            retries: check.retries.max(1),
            failures: 0,
            has_passed: false,
            started_at: now,
            last_counted: now,
        }
    }

    /// Records a check that finished at `now` and returns the time of the next one.
    ///
    /// The first checks run in quick succession, so that readiness is detected early. At most one failure per interval
    /// counts, so a slow starter becomes unhealthy no sooner than under Docker.
    pub(crate) fn record(&mut self, now: Duration, passed: bool) -> Duration {
        if passed {
            (self.health, self.failures, self.last_counted) = (Health::Healthy, 0, now);
            self.has_passed = true;
        } else if (self.has_passed || now >= self.started_at + self.start_period)
            && now >= self.last_counted + self.interval
        {
            (self.failures, self.last_counted) = (self.failures + 1, now);
            if self.failures >= self.retries {
                self.health = Health::Unhealthy;
            }
        }
        // The delay never exceeds the uptime, so readiness is detected within twice the startup time.
        let start_delay = HEALTH_START_INTERVAL.min(now.saturating_sub(self.started_at) / self.start_divisor);
        now + if self.health == Health::Starting { self.interval.min(start_delay) } else { self.interval }
    }

    /// Whether the process must be restarted. It gets more time until its first check passes: a database that is
    /// initializing or recovering fails all checks, and would never finish if it were restarted.
    pub(crate) fn needs_restart(&self, now: Duration) -> bool {
        self.health == Health::Unhealthy && (self.has_passed || now >= self.started_at + HEALTH_START_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// Runs checks on schedule and returns the time at which the health becomes `wanted`.
    fn time_until(wanted: Health, check: &HealthCheck, passes: impl Fn(Duration) -> bool) -> Duration {
        let (mut tracker, mut now) = (HealthTracker::new(check, Duration::ZERO), HEALTH_START_INTERVAL);
        while tracker.health != wanted {
            assert!(now < secs(3_600), "never {wanted:?}");
            let next = tracker.record(now, passes(now));
            if tracker.health != wanted {
                now = next;
            }
        }
        now
    }

    fn sample_check() -> HealthCheck {
        HealthCheck { interval_ms: 30_000, retries: 3, ..HealthCheck::default() }
    }

    #[test]
    fn healthy_as_soon_as_a_check_passes() {
        assert_eq!(time_until(Health::Healthy, &sample_check(), |now| now >= secs(4)), secs(4));
        let mut tracker = HealthTracker::new(&sample_check(), secs(10));
        let early = secs(10) + Duration::from_millis(200);
        assert_eq!(tracker.record(early, false), early + Duration::from_millis(200));
    }

    #[test]
    fn tcp_check_is_repeated_sooner_during_the_start() {
        let tcp = HealthCheck { test: vec!["TCP".to_owned(), "80".to_owned()], ..sample_check() };
        let next = HealthTracker::new(&tcp, Duration::ZERO).record(Duration::from_millis(80), false);
        assert_eq!(next, Duration::from_millis(100));
        assert!((secs(90)..secs(93)).contains(&time_until(Health::Unhealthy, &tcp, |_| false)));
    }

    #[test]
    fn unhealthy_after_retries_times_interval() {
        assert_eq!(time_until(Health::Unhealthy, &sample_check(), |_| false), secs(90));
        let slow_start = HealthCheck { start_period_ms: 100_000, ..sample_check() };
        assert_eq!(time_until(Health::Unhealthy, &slow_start, |_| false), secs(160));
        // A process that has passed a check gets the same time.
        assert!(time_until(Health::Unhealthy, &sample_check(), |now| now < secs(2)) >= secs(90));
        // The first passing check ends the start period.
        assert!(time_until(Health::Unhealthy, &slow_start, |now| now < secs(2)) < secs(100));
    }

    #[test]
    fn no_restart_during_startup_grace() {
        let frequent = HealthCheck { interval_ms: 2_000, retries: 3, ..HealthCheck::default() };
        let restart_time = |passes: fn(Duration) -> bool| {
            let (mut tracker, mut now) = (HealthTracker::new(&frequent, Duration::ZERO), HEALTH_START_INTERVAL);
            loop {
                let next = tracker.record(now, passes(now));
                if tracker.needs_restart(now) {
                    return now;
                }
                now = next;
            }
        };
        assert!((secs(300)..secs(303)).contains(&restart_time(|_| false)));
        assert!(restart_time(|now| now < secs(10)) < secs(20), "one that has answered is ended soon");
    }

    #[test]
    fn intermittent_failures_stay_healthy() {
        let mut tracker = HealthTracker::new(&sample_check(), Duration::ZERO);
        let mut now = secs(30);
        for number in 0..100 {
            now = tracker.record(now, number % 3 == 0);
            assert_eq!(tracker.health, Health::Healthy);
        }
    }
}
