//! Decides whether a started machine is ready. Does no I/O.

use fabric::model::{Health, MachineState, MachineStatus, Restart, is_host_interruption};

/// Readiness of a machine's current run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The machine passes its health check or, without one, has been running for a short time.
    Ready,
    Pending,
    /// Not ready, with a user-facing reason. The machine is usually restarted and may become ready later.
    Failing(String),
}

pub(crate) fn evaluate(status: &MachineStatus) -> Readiness {
    let reports_unready = status.details.ready == Some(false);
    let code = status.exit_code.map_or_else(String::new, |code| format!("exited with code {code}"));
    let why = || status.reason.clone().unwrap_or(code);
    match status.state {
        // Older nodes do not report readiness, so a running machine counts as ready unless reported otherwise.
        MachineState::Running if !reports_unready => Readiness::Ready,
        MachineState::Running if status.details.health == Some(Health::Unhealthy) => Readiness::Failing(why()),
        MachineState::Restarting if was_interrupted(status) => Readiness::Pending,
        // Only a live supervisor reports readiness, so this exit code means that the process itself failed, not the
        // host.
        MachineState::Running | MachineState::Restarting if reports_unready && status.exit_code.is_some() => {
            Readiness::Failing(why())
        }
        _ => Readiness::Pending,
    }
}

/// Whether a machine has failed permanently. The `Failed` state alone is not enough: after a host reboot, a machine has
/// that state until its node schedules the restart.
pub(crate) fn has_failed(status: &MachineStatus, policy: Restart) -> bool {
    status.state == MachineState::Failed && (policy == Restart::Never || !was_interrupted(status))
}

fn was_interrupted(status: &MachineStatus) -> bool {
    status.reason.as_deref().is_some_and(is_host_interruption)
}

#[cfg(test)]
mod tests {
    use fabric::MachineId;
    use fabric::model::StatusDetails;

    use super::*;

    fn status(state: MachineState, ready: Option<bool>, exit_code: Option<i32>) -> MachineStatus {
        let details = StatusDetails { ready, ..StatusDetails::default() };
        MachineStatus { exit_code, details, ..MachineStatus::new(MachineId([1; 16]), 1, state) }
    }

    #[test]
    fn a_machine_is_ready_once_it_has_stayed_up() {
        use MachineState::{Preparing, Restarting, Running};
        let failing = Readiness::Failing("exited with code 3".to_owned());
        for (state, ready, code, expected) in [
            (Preparing, Some(false), None, Readiness::Pending),
            (Running, Some(false), None, Readiness::Pending),
            (Running, Some(true), None, Readiness::Ready),
            (Running, None, None, Readiness::Ready),
            (Restarting, Some(false), Some(3), failing.clone()),
            (Running, Some(false), Some(3), failing),
            // Crashed long ago and has been healthy since.
            (Running, Some(true), Some(3), Readiness::Ready),
            // Its supervisor was killed.
            (Restarting, None, Some(137), Readiness::Pending),
        ] {
            assert_eq!(evaluate(&status(state, ready, code)), expected, "{state:?} {ready:?} {code:?}");
        }
    }

    #[test]
    fn unhealthy_machine_fails_the_wait() {
        let mut unhealthy = status(MachineState::Running, Some(false), None);
        (unhealthy.details.health, unhealthy.reason) = (Some(Health::Unhealthy), Some("no answer".into()));
        assert_eq!(evaluate(&unhealthy), Readiness::Failing("no answer".into()));
    }

    #[test]
    fn a_restart_after_a_reboot_or_power_cut_is_not_a_crash() {
        for (reason, is_crash) in [
            ("its host was shut down", false),
            ("its supervisor was killed, and the machine with it", false),
            ("exited with code 143", true),
        ] {
            let mut down = status(MachineState::Failed, Some(false), Some(143));
            down.reason = Some(reason.to_owned());
            assert_eq!(has_failed(&down, Restart::Always), is_crash, "{reason}");
            assert!(has_failed(&down, Restart::Never), "{reason}");

            down.state = MachineState::Restarting;
            down.reason = Some(format!("{reason}; attempt 1 now"));
            assert_eq!(evaluate(&down) != Readiness::Pending, is_crash, "{reason}");
        }
    }
}
