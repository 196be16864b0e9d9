//! Decides when a node requests or returns a lease waiver: the right to run an exclusive machine without a lease.
//!
//! A waiver is recorded in the ledger, then on the node's disk, then in the supervisor. The ledger's record ends last,
//! so after a crash at any step the ledger still assumes that the machine runs.

use std::collections::BTreeSet;

use fabric::MachineId;
use fabric::limits::LEASE_WAIVED_DEADLINE;
use fabric::model::{Desired, MachineRecord};
use smartnode_runtime::ObservedMachine;

use super::{Action, Freshness, Inputs};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaiverStep {
    /// Request a waiver from the ledger, and save it.
    Request,
    /// Lift the supervisor's deadline.
    Apply,
    /// Put the machine back under the lease, then report that to the ledger.
    Return,
}

/// Adds waiver steps for the machines that have nothing more urgent to do. `qualified` lists the machines that should
/// have a waiver.
pub(crate) fn add_steps(
    actions: &mut Vec<Action>,
    inputs: &Inputs<'_>,
    observed: &[ObservedMachine],
    qualified: &BTreeSet<MachineId>,
) {
    for (id, record) in inputs.records {
        let is_relevant =
            qualified.contains(id) || inputs.waived.contains(id) || record.spec.options.history.lease_waiver.is_some();
        if !is_relevant || inputs.freshness == Freshness::Unknown || inputs.busy.contains(id) {
            continue;
        }
        let local = observed.iter().find(|machine| machine.id == *id);
        let Some(step) = decide(inputs, record, local, qualified.contains(id)) else { continue };
        // A resize can keep failing, and must not delay the step.
        actions.retain(|action| *action != Action::Resize(*id));
        if actions.iter().all(|action| action.machine() != *id) {
            actions.push(Action::Waiver(*id, step));
        }
    }
}

fn decide(
    inputs: &Inputs<'_>,
    record: &MachineRecord,
    local: Option<&ObservedMachine>,
    qualifies: bool,
) -> Option<WaiverStep> {
    let placement = record.placement.filter(|at| at.node == inputs.me && at.active_move.is_none())?;
    let history = &record.spec.options.history;
    let (is_granted, is_held) = (history.lease_waiver.is_some(), inputs.waived.contains(&record.id));
    let is_connected = inputs.has_lease && inputs.freshness == Freshness::Current;
    let running = local.filter(|local| local.is_up());
    let is_outdated = running.is_some_and(|run| {
        run.epoch != placement.epoch || run.requested_restarts < record.restarts || record.desired != Desired::Running
    });
    if !history.detached_volumes().is_empty() {
        // Returning the waiver releases these volumes, so the run that has them mounted must end first.
        return (is_connected && !is_outdated).then_some(WaiverStep::Return);
    }
    if !qualifies {
        return (is_connected && (is_granted || is_held)).then_some(WaiverStep::Return);
    }
    if is_outdated || local.is_none() {
        return None;
    }
    if !is_granted || !is_held {
        return (is_connected && !inputs.disk_space.full).then_some(WaiverStep::Request);
    }
    (running?.lease_deadline? < LEASE_WAIVED_DEADLINE).then_some(WaiverStep::Apply)
}
