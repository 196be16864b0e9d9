//! A token bucket of CPU time. Work is charged after it has run, so the balance can be negative.

use std::time::Duration;

use tokio::time::Instant;

/// Debt that would take longer to repay is forgiven, so that one expensive call cannot block a tenant.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// A tenant is active if its work takes 1/N of a core. Occasional requests, such as uptime checks, stay below that.
const ACTIVE_DIVISOR: u32 = 500;
/// How long a tenant still counts as active after that.
const ACTIVE_HOLD: Duration = Duration::from_secs(2);

pub(super) struct Bucket {
    /// The refill rate. Never zero.
    pub millicores: u64,
    burst_nanos: i64,
    /// The balance at `charged_at`.
    balance_nanos: i64,
    pub charged_at: Instant,
    pub used: Duration,
    pub throttled: Duration,
    used_in_window: Duration,
    active_until: Instant,
}

impl Bucket {
    pub(super) fn new(millicores: u64, burst: Duration, now: Instant) -> Self {
        let burst_nanos = burst.as_nanos() as i64;
        Bucket {
            millicores,
            burst_nanos,
            balance_nanos: burst_nanos,
            charged_at: now,
            used: Duration::ZERO,
            throttled: Duration::ZERO,
            used_in_window: Duration::ZERO,
            active_until: now,
        }
    }

    fn refill_nanos(&self, time: Duration) -> i64 {
        (time.as_micros() as i64).saturating_mul(self.millicores as i64)
    }

    fn balance_at(&self, now: Instant) -> i64 {
        self.balance_nanos.saturating_add(self.refill_nanos(now - self.charged_at)).min(self.burst_nanos)
    }

    /// Only a limited tenant runs into debt: CPU time that nobody else needed is not repaid.
    pub(super) fn charge(&mut self, now: Instant, cost: Duration, is_limited: bool) {
        let floor = if is_limited { -self.refill_nanos(DELAY_MAX) } else { 0 };
        self.balance_nanos = (self.balance_at(now) - cost.as_nanos() as i64).max(floor);
        self.charged_at = self.charged_at.max(now);
        self.used += cost;
        self.used_in_window += cost;
    }

    /// Time until the debt is repaid.
    pub(super) fn delay(&self, now: Instant) -> Duration {
        Duration::from_micros(self.balance_at(now).min(0).unsigned_abs() / self.millicores)
    }

    /// Whether the bucket is close enough to empty that the limit must be ready.
    pub(super) fn is_low(&self, now: Instant) -> bool {
        self.balance_at(now) < self.burst_nanos / 2
    }

    /// Ends an observation window of the given length, and returns whether the tenant is active.
    pub(super) fn close_window(&mut self, now: Instant, length: Duration) -> bool {
        if std::mem::take(&mut self.used_in_window) >= length / ACTIVE_DIVISOR {
            self.active_until = now + ACTIVE_HOLD;
        }
        now < self.active_until
    }
}
