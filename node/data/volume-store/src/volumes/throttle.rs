//! Limits the disk time spent on scrubbing, which compares volume copies with their primary.

use std::time::Duration;

use fabric::LeakyBucket;

/// After each comparison, scrubbing pauses for this multiple of its duration, so it uses 0.5 % of the disk's time.
const IDLE_FACTOR: u32 = 200;

/// Paces scrubbing. All volumes and copies on a node share one throttle.
#[derive(Debug, Default)]
pub(crate) struct ScrubThrottle(LeakyBucket<Duration>);

impl ScrubThrottle {
    /// Whether another comparison may start. Times are since boot.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.0.level(now).is_zero()
    }

    /// Records that a comparison of this duration has ended.
    pub(crate) fn record(&mut self, spent: Duration, now: Duration) {
        self.0.charge(spent * IDLE_FACTOR, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrubbing_uses_half_a_percent_of_disk_time() {
        let (mut throttle, mut now, mut spent) = (ScrubThrottle::default(), Duration::ZERO, Duration::ZERO);
        let batch = Duration::from_millis(50);
        while now < Duration::from_secs(3600) {
            if throttle.is_due(now) {
                now += batch;
                spent += batch;
                throttle.record(batch, now);
            }
            now += Duration::from_millis(300);
        }
        assert!((17..=18).contains(&spent.as_secs()), "{spent:?} of an hour");
    }
}
