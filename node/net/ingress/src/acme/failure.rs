//! The errors of an order, and the delays after them. Pure.

use std::time::Duration;

use fabric::Backoff;
use smartnode_http_proxy::acme::AcmeError;
use smartnode_http_proxy::certificates::{CertificateError, ChainError};

use super::provider::ProviderError;

/// Delay after the first failed order. It quadruples with each further failure, since servers allow few orders per
/// hour.
const BACK_OFF_MIN: Duration = Duration::from_secs(120);
const BACK_OFF_MAX: Duration = Duration::from_secs(24 * 3600);
const THROTTLE_MIN: Duration = Duration::from_secs(5);
/// A rate limit may concern a single domain for days, which must not stop the renewals of other tenants.
const RATE_LIMIT_PAUSE_MAX: Duration = Duration::from_secs(60);
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub(super) enum OrderError {
    #[error(transparent)]
    Server(#[from] AcmeError),
    #[error("failed to publish the DNS challenge")]
    Provider(#[from] ProviderError),
    #[error("the ACME server issued an unusable certificate")]
    Unusable(#[from] CertificateError),
    #[error("kept the working certificate; to replace it anyway, delete it")]
    Downgrade(#[source] ChainError),
    #[error("failed to update the ledger: {0}")]
    Ledger(String),
}

/// Retry delay after this many consecutive failures.
pub(super) fn retry_delay(failures: u32) -> Duration {
    Backoff::new(BACK_OFF_MIN, BACK_OFF_MAX).with_factor(4).delay_at(failures)
}

/// How long the domain waits after the server's `Retry-After`.
pub(super) fn throttle_delay(retry_after: Duration) -> Duration {
    retry_after.clamp(THROTTLE_MIN, BACK_OFF_MAX)
}

/// How long all other orders of this node wait.
pub(super) fn throttle_pause(retry_after: Duration, affects_all: bool) -> Duration {
    retry_after.clamp(THROTTLE_MIN, if affects_all { OUTAGE_PAUSE_MAX } else { RATE_LIMIT_PAUSE_MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_rate_limit_delays_only_its_domain() {
        for (seconds, expected) in [(0, [5; 3]), (36, [36; 3]), (900, [900, 60, 900]), (u64::MAX, [86_400, 60, 3600])] {
            let given = Duration::from_secs(seconds);
            let delays = [throttle_delay(given), throttle_pause(given, false), throttle_pause(given, true)];
            assert_eq!(delays.map(|delay| delay.as_secs()), expected);
        }
    }
}
