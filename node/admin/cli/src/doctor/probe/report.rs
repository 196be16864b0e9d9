//! Turns the outcomes of the probe's tasks into findings. No I/O.

use fabric::ReasonCode;
use smartnode_api_types::types::MachineState;
use smartnode_settings::error::{CliError, Result};

use super::task::Outcome;
use crate::doctor::Finding;

pub(super) const MACHINE: &str = "probe-machine";
pub(super) const VOLUME: &str = "probe-volume";
pub(super) const DNS: &str = "probe-dns";
pub(super) const EGRESS: &str = "probe-egress";
pub(super) const PORT: &str = "probe-port";
pub(super) const INGRESS: &str = "probe-ingress";
pub(super) const HTTPS: &str = "probe-https";

pub(super) struct Test {
    pub check: &'static str,
    /// The attempted action, as a noun phrase.
    pub subject: String,
    pub next: String,
    /// Why a healthy node might fail every attempt. This never explains a failure of only some attempts.
    pub doubt: Option<String>,
}

impl Test {
    pub(super) fn finding(self, outcome: Result<Outcome>) -> Finding {
        let Test { check, subject, next, doubt } = self;
        let Outcome { passed, failed, error } = match outcome {
            Ok(outcome) => outcome,
            Err(error) => return Finding::problem(check, format!("{subject}: {}", one_line(&error)), next),
        };
        let error = error.unwrap_or_default();
        match (passed, failed, doubt) {
            (0, _, Some(doubt)) => Finding::warning(check, format!("{subject} failed: {error}; {doubt}"), next),
            (0, _, None) => Finding::problem(check, format!("{subject} failed: {error}"), next),
            (1, 0, _) => Finding::ok(check, format!("{subject} succeeded")),
            (_, 0, _) => Finding::ok(check, format!("{subject}: {passed} of {passed} succeeded")),
            _ => Finding::problem(
                check,
                format!("{subject}: {failed} of {} failed: {error}", passed.saturating_add(failed)),
                "look for rate limits and rejecting forward rules on both hosts: nft list ruleset",
            ),
        }
    }
}

/// Whether an expired lease has paused or killed a machine, which says nothing about its task.
pub(super) fn lost_lease(state: MachineState, reason: Option<&str>) -> bool {
    state == MachineState::Frozen
        || reason.is_some_and(|reason| ReasonCode::LeaseKilled.matches(fabric::restart_cause(reason)))
}

/// Omits the error's hint, which would name resources that the probe has deleted.
pub(super) fn one_line(error: &CliError) -> String {
    error.cause.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Level;

    #[test]
    fn expired_lease_is_distinguished_from_a_crash() {
        let killed = fabric::reason!(LeaseKilled).to_string();
        assert!(lost_lease(MachineState::Exited, Some(killed.as_str())) && lost_lease(MachineState::Frozen, None));
        assert!(!lost_lease(MachineState::Exited, Some("exited with code 137")));
    }

    #[test]
    fn partial_failure_is_a_problem_even_if_the_port_may_be_closed() {
        let finding = |passed, failed, doubt: Option<&str>| {
            let test = Test { check: PORT, subject: "x".into(), next: "y".into(), doubt: doubt.map(str::to_owned) };
            test.finding(Ok(Outcome { passed, failed, error: Some("refused".into()) }))
        };
        assert_eq!(finding(20, 0, None).result, Level::Ok);
        assert_eq!(finding(0, 0, None).result, Level::Problem);
        assert_eq!(finding(0, 1, Some("closed")).result, Level::Warning);
        let partial = finding(2, 18, Some("closed"));
        assert_eq!((partial.result, partial.message.as_str()), (Level::Problem, "x: 18 of 20 failed: refused"));
    }
}
