//! Exponential backoff and a retry loop. Neither draws random numbers, so the simulator replays them exactly.
//!
//! This is a separate package because the app engines do not depend on `fabric`. `fabric` re-exports its items.

use std::time::Duration;

/// Delays that grow exponentially up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    factor: u32,
    step: u32,
}

impl Backoff {
    /// Delays that double from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Backoff { first, max, factor: 2, step: 0 }
    }

    pub const fn with_factor(self, factor: u32) -> Self {
        Backoff { factor, ..self }
    }

    /// The delay at `step`, counted from zero, for callers that count failures themselves.
    pub fn delay_at(&self, step: u32) -> Duration {
        self.first.saturating_mul(self.factor.saturating_pow(step)).min(self.max)
    }

    /// The current delay.
    pub fn delay(&self) -> Duration {
        self.delay_at(self.step)
    }

    /// Returns the current delay, and moves to the next.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay();
        self.step = self.step.saturating_add(1);
        delay
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.step = 0;
    }
}

/// Runs `attempt` until it succeeds. After a failure, `delay` gets the error and the number of failures so far, and
/// returns the time until the next attempt, or `None` to give up with that error.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
    mut delay: impl FnMut(&E, u32) -> Option<Duration>,
) -> Result<T, E> {
    let mut failures = 0_u32;
    loop {
        let pause = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => {
                failures = failures.saturating_add(1);
                delay(&error, failures).ok_or(error)?
            }
        };
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::Instant;

    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = BACKOFF;
        assert_eq!([(); 7].map(|()| backoff.advance().as_secs()), [1, 2, 4, 8, 16, 20, 20]);
        backoff.reset();
        assert_eq!(backoff.delay().as_secs(), 1);
    }

    #[test]
    fn any_factor_and_step_stay_within_the_maximum() {
        assert_eq!(
            [0, 1, 2, 3, u32::MAX].map(|step| BACKOFF.with_factor(4).delay_at(step).as_secs()),
            [1, 4, 16, 20, 20]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retries_end_with_success_or_the_last_error() {
        for (tries_max, expected, seconds) in [(9, Ok(4), 7), (3, Err(3), 3), (1, Err(1), 0)] {
            let (start, mut tries) = (Instant::now(), 0);
            let attempt = || {
                tries += 1;
                ready(if tries == 4 { Ok(tries) } else { Err(tries) })
            };
            let result =
                retry(attempt, |_, failures| (failures < tries_max).then(|| BACKOFF.delay_at(failures - 1))).await;
            assert_eq!((result, start.elapsed().as_secs()), (expected, seconds));
        }
    }
}
