//! Invariant I33: after the faults stop, every drain and every leave finishes.
//!
//! Source: docs/operations/maintenance.md. An operation may fail only for a cause that the manual documents. Faults
//! cause other errors too, so [`crate::software::drains`] repeats such an operation once they have stopped, and that
//! drain is checked. The same module handles the two waits that need an operator.
//!
//! This module also decides when a run may end, so that the final checks do not see work that has only just become due.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Desired, EVICTION_TTL_MS};
use fabric::{Code, MachineId, Refusal};
use raft_store::state::State;

use crate::ids::HostId;

/// Counted from the end of the faults. A drain may first have to wait until the eviction of a crashed one expires.
const FINISH_WITHIN_US: u64 = EVICTION_TTL_MS * 1_000 + 45_000_000;
/// Time for the cluster to converge after the last drain: its node is uncordoned, or joins again.
const CONVERGE_US: u64 = 11_000_000;
/// Time for a healthy cluster to complete a [`MachineStep`], and for an update to monitor the new machine.
const STEP_US: u64 = 3_000_000;

/// Work on a machine that is due. A timer, such as a replica's drain time, can make it due just before a run's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineStep {
    Start { machine: MachineId, epoch: u64 },
    RemoveDrained(MachineId),
    Delete(MachineId),
}

/// The steps that are due and not yet complete.
pub fn due_steps(state: &State) -> Vec<MachineStep> {
    let mut steps = Vec::new();
    for record in state.machines.values() {
        if record.desired == Desired::Deleted {
            steps.push(MachineStep::Delete(record.id));
        } else if record.desired == Desired::Running && record.placement.is_none_or(|placement| !placement.confirmed) {
            steps.push(MachineStep::Start { machine: record.id, epoch: record.epoch });
        }
    }
    for service in state.services.values() {
        let has_elapsed = |since_ms: u64| since_ms + service.spec.update.drain_ms <= state.now_ms();
        let drained = service.members.iter().filter(|(_, member)| member.drain_start_ms.is_some_and(has_elapsed));
        steps.extend(drained.map(|(id, _)| MachineStep::RemoveDrained(*id)));
    }
    steps
}

/// The errors that need an operator, even in a healthy cluster.
const DOCUMENTED_CODES: [Code; 6] = [
    // No other node can take a machine or a volume (docs/reference/errors.md).
    Code::NoNode,
    Code::Capacity,
    // A machine is pinned (docs/operations/maintenance.md). The codes are for its volume and for the machine itself.
    Code::Pinned,
    Code::Conflict,
    // The node has the only good copy of a damaged volume (docs/guides/volumes.md).
    Code::Damaged,
    // A copy is missing or exceeds the maximum loss, or machines share a read-only volume (docs/guides/volumes.md).
    Code::InUse,
];

/// Checks the error of a drain of a live node in a healthy cluster.
pub fn check_error(node: &str, error: &Refusal) -> Option<String> {
    let Refusal { code, message, .. } = error;
    (!DOCUMENTED_CODES.contains(code)).then(|| format!("I33: the drain of {node} failed with {code}: {message}"))
}

/// A drain or leave in progress.
#[derive(Debug, Clone)]
pub struct Drain {
    pub node: String,
    pub phase: String,
}

#[derive(Debug, Default)]
pub struct RunningDrains {
    /// By the host that runs the operation.
    running: BTreeMap<HostId, Vec<Drain>>,
    last_seen_us: u64,
    seen_steps: BTreeSet<MachineStep>,
    /// When the newest of `seen_steps` became due.
    last_step_us: u64,
}

impl RunningDrains {
    pub fn record(&mut self, host: HostId, drains: Vec<Drain>, now_us: u64) {
        if !drains.is_empty() {
            self.postpone_end(now_us);
        }
        self.running.insert(host, drains);
    }

    /// Gives the cluster time to converge after `now_us`.
    pub fn postpone_end(&mut self, now_us: u64) {
        self.last_seen_us = self.last_seen_us.max(now_us);
    }

    /// Gives each step `STEP_US` from when it is first seen. A step that is stuck does not extend the run further.
    pub fn record_steps(&mut self, steps: Vec<MachineStep>, now_us: u64) {
        for step in steps {
            if self.seen_steps.insert(step) {
                self.last_step_us = self.last_step_us.max(now_us);
            }
        }
    }

    pub fn forget(&mut self, host: HostId) {
        self.running.remove(&host);
    }

    pub fn contains(&self, node: &str) -> bool {
        self.running.values().flatten().any(|drain| drain.node == node)
    }

    /// The earliest time at which the run may end.
    pub fn end_us(&self, calm_us: u64) -> u64 {
        let end_us = (self.last_seen_us.min(calm_us + FINISH_WITHIN_US) + CONVERGE_US).max(self.last_step_us + STEP_US);
        end_us.min(calm_us + FINISH_WITHIN_US + CONVERGE_US)
    }

    pub fn check(&self) -> Option<String> {
        let (host, Drain { node, phase }) = self.running.iter().find_map(|(host, all)| Some((host, all.first()?)))?;
        Some(format!("I33: the drain of {node} through {host} did not finish: {phase}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::fixtures::{machine, state};

    #[test]
    fn late_deletion_extends_the_run_once() {
        let mut deleted = machine(1, 1);
        deleted.desired = Desired::Deleted;
        let steps = due_steps(&state([deleted, machine(2, 2)]));
        assert_eq!(steps, [MachineStep::Delete(MachineId([1; 16]))]);
        let mut drains = RunningDrains::default();
        drains.record_steps(steps.clone(), 59_000_000);
        drains.record_steps(steps, 61_000_000);
        assert_eq!(drains.end_us(45_000_000), 59_000_000 + STEP_US);
    }

    #[test]
    fn only_documented_errors_are_accepted() {
        let check = |code: Code| check_error("h2", &Refusal::new(code, "cause"));
        assert_eq!(check(Code::NoNode), None);
        assert_eq!(check(Code::Timeout).unwrap(), "I33: the drain of h2 failed with timeout: cause");
    }

    #[test]
    fn unfinished_drain_extends_the_run_up_to_a_limit_and_is_reported() {
        let (mut drains, host) = (RunningDrains::default(), HostId(1));
        let drain = Drain { node: "h2".to_owned(), phase: "moving".to_owned() };
        drains.record(host, vec![drain.clone()], 7);
        drains.record(host, Vec::new(), 9);
        assert_eq!((drains.end_us(5), drains.check()), (7 + CONVERGE_US, None));
        drains.record(host, vec![drain], u64::MAX);
        assert_eq!(drains.end_us(5), 5 + FINISH_WITHIN_US + CONVERGE_US);
        assert_eq!(drains.check().unwrap(), "I33: the drain of h2 through h1 did not finish: moving");
    }
}
