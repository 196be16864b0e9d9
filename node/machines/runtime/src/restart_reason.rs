//! The status reason of a machine that waits for a restart: the cause, then the next attempt.

use fabric::model::{MachineState, MachineStatus, PastRun};
pub use fabric::restart_cause as cause;

/// Appends the next attempt to `cause`. `when` is a phrase such as "in 2s".
pub fn with_attempt(cause: &str, attempt: u32, when: &str) -> String {
    fabric::reason!(Restart, cause, attempt, when).to_string()
}

pub(crate) const HEALTH_CHECK_FAILED: &str = "health check failed";

/// Whether a process with this exit reason was stopped for being unhealthy. Supervisors report only text.
pub fn is_health_failure(reason: &str) -> bool {
    reason.starts_with(HEALTH_CHECK_FAILED)
}

/// Why the process last exited. The restart moves the cause from the status reason to the saved runs.
pub(crate) fn last_exit(status: &MachineStatus, last_saved: impl FnOnce() -> Option<PastRun>) -> Option<String> {
    let code = status.exit_code?;
    let is_down = matches!(status.state, MachineState::Restarting | MachineState::Exited | MachineState::Failed);
    match &status.reason {
        Some(reason) if is_down => Some(cause(reason).to_owned()),
        _ => last_saved().filter(|run| run.exit_code == code).map(|run| fabric::render_reason(&run.reason)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_exit_remains_after_the_restart() {
        let saved = || Some(PastRun { exit_code: 137, reason: "out of memory".into(), ..PastRun::default() });
        let mut status = MachineStatus::new(fabric::MachineId([1; 16]), 1, MachineState::Running);
        assert_eq!(last_exit(&status, saved), None);
        (status.exit_code, status.reason) = (Some(137), Some("health check failed".into()));
        assert_eq!(last_exit(&status, saved).as_deref(), Some("out of memory"));
        (status.state, status.reason) = (MachineState::Restarting, Some(with_attempt("killed", 2, "in 1s")));
        assert_eq!(last_exit(&status, saved).as_deref(), Some("killed"));
    }

    #[test]
    fn cause_is_found_in_both_wordings() {
        let released = "killed; attempt 2 after 1s";
        assert_eq!(cause(&with_attempt("killed", 2, "in 1s")), "killed");
        assert_eq!([cause(released), cause("killed")], ["killed"; 2]);
    }
}
