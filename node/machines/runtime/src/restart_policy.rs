//! Restart policy and backoff. No IO.

use std::time::Duration;

use fabric::Backoff;
use fabric::model::Restart;

use super::limits::{BACKOFF_FIRST, BACKOFF_MAX, BACKOFF_RESET};

/// The backoff of a process that has not exited yet.
pub const BACKOFF: Backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);

/// Whether to restart a process that exited with `code` (128 + signal if killed).
pub(crate) fn should_restart(policy: Restart, code: i32) -> bool {
    match policy {
        Restart::Always => true,
        Restart::OnFailure => code != 0,
        Restart::Never => false,
    }
}

/// Returns the delay before restarting a process that ran for `uptime`, and advances `backoff`.
pub fn restart_delay(backoff: &mut Backoff, uptime: Duration) -> Duration {
    if uptime >= BACKOFF_RESET {
        backoff.reset();
    }
    backoff.advance()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_depends_on_policy_and_exit_code() {
        assert!(should_restart(Restart::Always, 0) && should_restart(Restart::Always, 137));
        assert!(!should_restart(Restart::OnFailure, 0) && should_restart(Restart::OnFailure, 1));
        assert!(!should_restart(Restart::Never, 0) && !should_restart(Restart::Never, 1));
    }

    #[test]
    fn backoff_doubles_to_max_and_resets_after_long_run() {
        let mut backoff = BACKOFF;
        let mut wait = |uptime| restart_delay(&mut backoff, uptime).as_millis();
        let waits = [Duration::ZERO; 12].map(&mut wait);
        assert_eq!(waits, [100, 200, 400, 800, 1600, 3200, 6400, 12800, 25600, 30000, 30000, 30000]);
        assert_eq!([BACKOFF_RESET, Duration::ZERO].map(wait), [100, 200]);
    }
}
