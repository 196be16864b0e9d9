//! Ends I/O that waits for a daemon that will not return, since the waiting processes cannot be killed.

use std::fs;
use std::time::Duration;

/// Longer than a restart or an upgrade.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(300);
/// A killed daemon that is waiting for this volume keeps its successor from starting.
const STUCK_DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    daemon_pid: Option<i32>,
    silent: Duration,
}

impl Watchdog {
    pub(super) fn record_contact(&mut self, daemon_pid: i32) {
        *self = Watchdog { daemon_pid: Some(daemon_pid), silent: Duration::ZERO };
    }

    /// The reason to abort, given for how long requests have been blocked.
    pub(super) fn tick(&mut self, elapsed: Duration, blocked: Duration) -> Option<&'static str> {
        self.silent += elapsed;
        match self.silent.min(blocked) {
            waited if waited >= DAEMON_TIMEOUT => Some("the daemon is not running"),
            waited if waited >= STUCK_DAEMON_TIMEOUT && self.daemon_pid.is_some_and(is_stuck_exiting) => {
                Some("the daemon cannot exit")
            }
            _ => None,
        }
    }
}

/// Whether a process's main thread has exited, but another thread has not.
fn is_stuck_exiting(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.contains("\nState:\tZ") && !status.contains("\nThreads:\t1\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocked_requests_without_a_daemon_are_aborted() {
        let mut watchdog = Watchdog::default();
        assert_eq!(watchdog.tick(DAEMON_TIMEOUT, Duration::ZERO), None);
        assert!(watchdog.tick(Duration::ZERO, DAEMON_TIMEOUT).is_some());
        watchdog.record_contact(std::process::id() as i32);
        assert_eq!(watchdog.tick(STUCK_DAEMON_TIMEOUT, DAEMON_TIMEOUT), None);
    }
}
