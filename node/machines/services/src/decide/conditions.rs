//! Derives a machine's condition from its record and its owner's status report. Pure.

use fabric::model::{Health, MachineRecord, MachineState, MachineStatus};

/// A machine counts as broken after this many failed starts.
const FAILED_STARTS_MAX: u32 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The machine is running and reported ready, or has exited successfully and will not run again.
    Ready,
    /// Not ready yet.
    Starting,
    /// Cannot become ready, for the given reason.
    Broken(String),
    /// The process is running but fails its health check, for the given reason.
    Unhealthy(String),
    /// The owner node does not respond.
    Unknown,
}

impl Condition {
    /// The reason, if the machine is broken or unhealthy.
    pub(crate) fn problem(&self) -> Option<&str> {
        match self {
            Condition::Broken(reason) | Condition::Unhealthy(reason) => Some(reason),
            Condition::Ready | Condition::Starting | Condition::Unknown => None,
        }
    }
}

/// Determines a machine's condition. `status` is `None` if the machine's node did not respond or did not report it.
pub(crate) fn condition_of(record: &MachineRecord, status: Option<&MachineStatus>) -> Condition {
    let wait_reason = || record.wait_message().unwrap_or_else(|| "failed to start".to_owned());
    match (record.exit_code, &record.placement) {
        (Some(0), _) => return Condition::Ready,
        (Some(code), _) => return Condition::Broken(format!("exited with code {code}")),
        (None, _) if record.failures >= FAILED_STARTS_MAX => return Condition::Broken(wait_reason()),
        (None, None) => return Condition::Starting,
        (None, Some(_)) => {}
    }
    let epoch = record.placement.map(|placement| placement.epoch);
    let Some(status) = status.filter(|status| Some(status.epoch) == epoch) else {
        let confirmed = record.placement.is_some_and(|placement| placement.confirmed);
        return if confirmed { Condition::Unknown } else { Condition::Starting };
    };
    if status.requested_restarts < record.restarts {
        // The status describes the run before a restart.
        return Condition::Starting;
    }
    let code =
        status.exit_code.map_or_else(|| "keeps restarting".to_owned(), |code| format!("exited with code {code}"));
    let reason = || status.reason.clone().or_else(|| status.details.last_exit.clone()).unwrap_or(code);
    match status.state {
        MachineState::Running if status.details.ready != Some(false) => Condition::Ready,
        MachineState::Running if status.details.health == Some(Health::Unhealthy) => Condition::Unhealthy(reason()),
        MachineState::Running | MachineState::Restarting if status.restarts >= FAILED_STARTS_MAX => {
            Condition::Broken(reason())
        }
        // Machines are frozen briefly during a move or while their node is partitioned.
        MachineState::Frozen => Condition::Unknown,
        _ => Condition::Starting,
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;

    use super::*;
    use smartnode_cluster::fixtures;

    #[test]
    fn machine_is_ready_when_stable_and_broken_when_crashing() {
        let record = fixtures::machine(1, Some(fixtures::placement_on(NodeId([1; 32]), 1)));
        let evaluate = |state, ready, restarts| {
            let mut status = fixtures::status(record.id, state);
            (status.details.ready, status.restarts, status.exit_code) = (ready, restarts, Some(3));
            condition_of(&record, Some(&status))
        };
        let broken = Condition::Broken("exited with code 3".into());
        assert_eq!(evaluate(MachineState::Running, Some(true), 9), Condition::Ready);
        assert_eq!(evaluate(MachineState::Running, Some(false), 1), Condition::Starting);
        assert_eq!(evaluate(MachineState::Running, Some(false), 3), broken);
        assert_eq!(evaluate(MachineState::Restarting, Some(false), 3), broken);
        assert_eq!(evaluate(MachineState::Preparing, None, 0), Condition::Starting);
        assert_eq!(condition_of(&record, None), Condition::Unknown);
        let mut unhealthy = fixtures::status(record.id, MachineState::Running);
        (unhealthy.details.ready, unhealthy.details.health) = (Some(false), Some(Health::Unhealthy));
        unhealthy.reason = Some("no answer".into());
        let condition = condition_of(&record, Some(&unhealthy));
        assert_eq!((condition.problem(), &condition), (Some("no answer"), &Condition::Unhealthy("no answer".into())));
    }

    #[test]
    fn condition_follows_ledger_record_without_status() {
        let mut record = fixtures::machine(1, None);
        assert_eq!(condition_of(&record, None), Condition::Starting);
        (record.failures, record.wait_reason) = (3, Some("no such program".into()));
        assert_eq!(condition_of(&record, None), Condition::Broken("no such program".into()));
        record.exit_code = Some(0);
        assert_eq!(condition_of(&record, None), Condition::Ready);
        record.exit_code = Some(1);
        assert_eq!(condition_of(&record, None), Condition::Broken("exited with code 1".into()));
    }
}
