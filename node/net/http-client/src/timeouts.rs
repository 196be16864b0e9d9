//! Timeouts and retry policy for transfers with registries and buckets.

use std::time::Duration;

use smartnode_retry::Backoff;

/// Time-outs of a transfer. Tests use shorter ones.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    pub connect: Duration,
    /// When nothing is received for this long, the request is repeated.
    pub idle: Duration,
    /// Delay before the first retry; doubles with each further one.
    pub initial_backoff: Duration,
    /// Longest delay that a server may request; a longer one fails the transfer.
    pub max_backoff: Duration,
    /// An image pull that makes almost no progress for this long is aborted, so that queued pulls can run.
    pub stall: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts {
            connect: Duration::from_secs(10),
            idle: Duration::from_secs(30),
            initial_backoff: Duration::from_millis(500),
            max_backoff: Duration::from_secs(120),
            stall: Duration::from_secs(15 * 60),
        }
    }
}

/// Consecutive failed attempts after which a transfer fails. Receiving data resets the count.
const TRIES_MAX: u32 = 6;
/// Lower attempt limit for connection failures, so that a mistyped host name is reported quickly.
const CONNECT_TRIES_MAX: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryClass {
    /// A retry would get the same response.
    Permanent,
    /// No connection was established.
    Unreachable,
    /// The connection broke or stalled, or the server is busy. Holds the requested delay, if any.
    Transient(Option<Duration>),
}

impl Timeouts {
    /// Returns the delay before the next attempt, or `None` to give up. `failures` counts consecutive failed attempts,
    /// including the latest.
    pub fn backoff(&self, failures: u32, class: RetryClass) -> Option<Duration> {
        let exponential = Backoff::new(self.initial_backoff, Duration::MAX).delay_at(failures.saturating_sub(1));
        match class {
            RetryClass::Unreachable if failures < CONNECT_TRIES_MAX => Some(exponential),
            RetryClass::Transient(retry_after) if failures < TRIES_MAX => {
                Some(retry_after.unwrap_or_default().max(exponential)).filter(|pause| *pause <= self.max_backoff)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_honours_retry_after() {
        let timeouts = Timeouts::default();
        let pauses =
            |fault| (1..).map_while(move |failed| timeouts.backoff(failed, fault)).map(|pause| pause.as_millis());
        assert_eq!(pauses(RetryClass::Transient(None)).collect::<Vec<_>>(), [500, 1_000, 2_000, 4_000, 8_000]);
        assert_eq!(pauses(RetryClass::Unreachable).collect::<Vec<_>>(), [500, 1_000]);
        assert_eq!(pauses(RetryClass::Permanent).count(), 0);
        let retry_after = |seconds| timeouts.backoff(1, RetryClass::Transient(Some(Duration::from_secs(seconds))));
        assert_eq!(retry_after(7), Some(Duration::from_secs(7)));
        assert_eq!(retry_after(3_600), None, "the delay is too long");
    }
}
