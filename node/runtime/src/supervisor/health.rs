//! The result of a machine's health checks: pure, so that every pace can be tested.

use std::time::Duration;

use fabric::model::{Health, HealthCheck};

use crate::limits::{HEALTH_FIRST, HEALTH_START_PATIENCE};

/// The checks of one run.
#[derive(Debug, Clone)]
pub struct Tally {
    /// Their result.
    pub health: Health,
    interval: Duration,
    start_period: Duration,
    retries: u64,
    /// Failures in a row that count.
    failures: u64,
    has_passed: bool,
    begun: Duration,
    /// Time of the last check that passed, or whose failure counted.
    counted: Duration,
}

impl Tally {
    /// A run that begins at `now`.
    pub fn begin(check: &HealthCheck, now: Duration) -> Self {
        Tally {
            health: Health::Starting,
            interval: Duration::from_millis(check.interval_ms),
            start_period: Duration::from_millis(check.start_period_ms),
            retries: check.retries.max(1),
            failures: 0,
            has_passed: false,
            begun: now,
            counted: now,
        }
    }

    /// Notes a check that ended at `now`. Returns the time of the next one.
    ///
    /// A program is ready as soon as a check passes, so the first checks follow each other quickly. A failure only
    /// counts if the last check that counted was an interval ago: so a program that starts slowly is not unhealthy
    /// earlier than with Docker's checks.
    pub fn note(&mut self, now: Duration, passed: bool) -> Duration {
        if passed {
            (self.health, self.failures, self.counted) = (Health::Healthy, 0, now);
            self.has_passed = true;
        } else if (self.has_passed || now >= self.begun + self.start_period) && now >= self.counted + self.interval {
            (self.failures, self.counted) = (self.failures + 1, now);
            if self.failures >= self.retries {
                self.health = Health::Unhealthy;
            }
        }
        // Each pause is no longer than the start has taken so far, so readiness is noticed after at most twice the time
        // that it takes.
        let first = HEALTH_FIRST.min(now.saturating_sub(self.begun));
        now + if self.health == Health::Starting { self.interval.min(first) } else { self.interval }
    }

    /// Whether the program has to be restarted. One that has passed no check yet gets more time: a database that
    /// creates or recovers its files answers no check, and would never finish if it were stopped meanwhile.
    pub fn is_stuck(&self, now: Duration) -> bool {
        self.health == Health::Unhealthy && (self.has_passed || now >= self.begun + HEALTH_START_PATIENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// Checks at every time that the tally asks for, until the result is `wanted`. Returns the time of that.
    fn until(wanted: Health, check: &HealthCheck, passes: impl Fn(Duration) -> bool) -> Duration {
        let (mut tally, mut now) = (Tally::begin(check, Duration::ZERO), HEALTH_FIRST);
        while tally.health != wanted {
            assert!(now < second(3_600), "never {wanted:?}");
            let next = tally.note(now, passes(now));
            if tally.health != wanted {
                now = next;
            }
        }
        now
    }

    fn check() -> HealthCheck {
        HealthCheck { interval_ms: 30_000, retries: 3, ..HealthCheck::default() }
    }

    #[test]
    fn a_program_is_healthy_as_soon_as_it_answers() {
        assert_eq!(until(Health::Healthy, &check(), |now| now >= second(4)), second(4));
        let mut tally = Tally::begin(&check(), second(10));
        let early = second(10) + Duration::from_millis(200);
        assert_eq!(tally.note(early, false), early + Duration::from_millis(200));
    }

    #[test]
    fn it_is_unhealthy_after_as_many_intervals_as_there_are_retries() {
        assert_eq!(until(Health::Unhealthy, &check(), |_| false), second(90));
        let patient = HealthCheck { start_period_ms: 100_000, ..check() };
        assert_eq!(until(Health::Unhealthy, &patient, |_| false), second(160));
        // A program that has answered before gets as much time.
        assert!(until(Health::Unhealthy, &check(), |now| now < second(2)) >= second(90));
        // Its first answer ends the start period.
        assert!(until(Health::Unhealthy, &patient, |now| now < second(2)) < second(100));
    }

    #[test]
    fn a_program_is_not_ended_while_it_may_still_start() {
        let hasty = HealthCheck { interval_ms: 2_000, retries: 3, ..HealthCheck::default() };
        let ended = |passes: fn(Duration) -> bool| {
            let (mut tally, mut now) = (Tally::begin(&hasty, Duration::ZERO), HEALTH_FIRST);
            loop {
                let next = tally.note(now, passes(now));
                if tally.is_stuck(now) {
                    return now;
                }
                now = next;
            }
        };
        assert!((second(300)..second(303)).contains(&ended(|_| false)));
        assert!(ended(|now| now < second(10)) < second(20), "one that has answered is ended soon");
    }

    #[test]
    fn a_failure_among_others_that_pass_is_forgiven() {
        let mut tally = Tally::begin(&check(), Duration::ZERO);
        let mut now = second(30);
        for number in 0..100 {
            now = tally.note(now, number % 3 == 0);
            assert_eq!(tally.health, Health::Healthy);
        }
    }
}
