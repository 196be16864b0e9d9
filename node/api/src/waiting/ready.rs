//! Whether a machine that was started is ready. Pure.

use fabric::model::{Health, MachineState, MachineStatus, Restart, is_host_interruption};

/// Readiness of the present run of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// It stays up, or passes its health check.
    Ready,
    /// Not known yet.
    Open,
    /// It is not ready, with the reason in the user's words. As a rule the machine is started again, and may be ready
    /// later.
    Fails(String),
}

/// Judges the present run of a machine.
pub fn judge(status: &MachineStatus) -> Verdict {
    let tells = status.details.ready == Some(false);
    let code = status.exit_code.map_or_else(String::new, |code| format!("its program ended with {code}"));
    let why = || status.reason.clone().unwrap_or(code);
    match status.state {
        // A node of an earlier version does not report readiness, only that the machine runs.
        MachineState::Running if !tells => Verdict::Ready,
        MachineState::Running if status.details.health == Some(Health::Unhealthy) => Verdict::Fails(why()),
        MachineState::Restarting if was_interrupted(status) => Verdict::Open,
        // The supervisor is alive and has seen the program end, so the program failed and not the host.
        MachineState::Running | MachineState::Restarting if tells && status.exit_code.is_some() => {
            Verdict::Fails(why())
        }
        _ => Verdict::Open,
    }
}

/// Whether a machine has failed for good. After a reboot, a machine is `Failed` until its node schedules the restart.
pub fn has_failed(status: &MachineStatus, policy: Restart) -> bool {
    status.state == MachineState::Failed && (policy == Restart::Never || !was_interrupted(status))
}

fn was_interrupted(status: &MachineStatus) -> bool {
    status.reason.as_deref().is_some_and(is_host_interruption)
}

#[cfg(test)]
mod tests {
    use fabric::ids::MachineId;
    use fabric::model::StatusDetails;

    use super::*;

    fn status(state: MachineState, ready: Option<bool>, exit_code: Option<i32>) -> MachineStatus {
        let details = StatusDetails { ready, ..StatusDetails::default() };
        MachineStatus { exit_code, details, ..MachineStatus::new(MachineId([1; 16]), 1, state) }
    }

    #[test]
    fn a_machine_is_ready_once_it_has_stayed_up() {
        use MachineState::{Preparing, Restarting, Running};
        let fails = Verdict::Fails("its program ended with 3".to_owned());
        for (state, ready, code, verdict) in [
            (Preparing, Some(false), None, Verdict::Open),
            (Running, Some(false), None, Verdict::Open),
            (Running, Some(true), None, Verdict::Ready),
            (Running, None, None, Verdict::Ready),
            (Restarting, Some(false), Some(3), fails.clone()),
            (Running, Some(false), Some(3), fails),
            // It crashed long ago, and is well since.
            (Running, Some(true), Some(3), Verdict::Ready),
            // Its supervisor was killed.
            (Restarting, None, Some(137), Verdict::Open),
        ] {
            assert_eq!(judge(&status(state, ready, code)), verdict, "{state:?} {ready:?} {code:?}");
        }
    }

    #[test]
    fn an_unhealthy_one_is_not_waited_for() {
        let mut sick = status(MachineState::Running, Some(false), None);
        (sick.details.health, sick.reason) = (Some(Health::Unhealthy), Some("no answer".into()));
        assert_eq!(judge(&sick), Verdict::Fails("no answer".into()));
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
            assert_eq!(judge(&down) != Verdict::Open, is_crash, "{reason}");
        }
    }
}
