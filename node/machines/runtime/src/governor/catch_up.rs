//! Raises disk limits while another process waits for a limited tenant's writes.
//!
//! Without any limit, the tenant's whole backlog would enter the disk's queue, and delay every other write by seconds.

use std::time::Duration;

/// The range of the factor. The lowest applies even if other traffic keeps the disk busy.
const FACTOR_MIN: u64 = 4;
const FACTOR_MAX: u64 = 4_096;
/// Limits are lifted once a process has waited this long, so that a machine stop does not time out.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    stalled_since: Option<Duration>,
    factor: u64,
}

impl CatchUp {
    /// Returns the factor for all disk limits until the next sample. `None` lifts them.
    pub(super) fn factor(&mut self, now: Duration, is_stalled: bool, is_disk_busy: bool) -> Option<u64> {
        if !is_stalled {
            *self = CatchUp::default();
            return Some(1);
        }
        let factor = if is_disk_busy { self.factor / 2 } else { self.factor + self.factor / 2 };
        self.factor = factor.clamp(FACTOR_MIN, FACTOR_MAX);
        (now - *self.stalled_since.get_or_insert(now) < WAIT_MAX).then_some(self.factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_the_disk_during_a_stall_and_are_lifted_if_it_lasts() {
        let mut catch_up = CatchUp::default();
        let mut factor =
            |second, is_stalled, is_busy| catch_up.factor(Duration::from_secs(second), is_stalled, is_busy);
        let factors = [false, false, false, false, true, true].map(|is_busy| factor(1, true, is_busy));
        assert_eq!(factors, [4, 6, 9, 13, 6, 4].map(Some));
        assert_eq!([factor(6, true, true), factor(7, false, true), factor(8, true, true)], [None, Some(1), Some(4)]);
    }
}
