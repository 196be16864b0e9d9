//! Alerts for machines that should be running but are down or unhealthy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{Desired, Health, MachineRecord, MachineState, MachineStatus};
use fabric::{MachineId, human};
use raft_store::state::State;
use smartnode_agent::{STABLE_AFTER, exit_reason};
use smartnode_cluster::has_planned_absence;

use super::{Alert, Observed};
use crate::state::logs::LOGS_LOST;

/// How long a new machine may wait for a node before it raises an alert.
const PLACEMENT_GRACE_MS: u64 = 10_000;

/// A machine's problem. The fields correspond to those of [`Alert`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub code: &'static str,
    pub reason: String,
    pub since_ms: Option<u64>,
    /// Suggested command, without `smartnode --tenant NAME`.
    pub hint: String,
}

pub(crate) fn should_run(record: &MachineRecord) -> bool {
    record.desired == Desired::Running && record.exit_code.is_none()
}

/// The alert code and reason for a machine that should run, or `None` if its status is healthy. A machine that has just
/// restarted after a crash counts as crashing, since it may soon crash again.
pub(crate) fn check_status(status: &MachineStatus, now_ms: u64) -> Option<(&'static str, String)> {
    let crashed = status.exit_code.is_some_and(|code| code != 0);
    let reason = || status.reason.as_deref().map_or_else(|| exit_reason(status), fabric::render_reason);
    match status.state {
        MachineState::Restarting | MachineState::Failed => Some(("crashes", reason())),
        MachineState::Running if status.details.health == Some(Health::Unhealthy) => Some(("unhealthy", reason())),
        MachineState::Running if crashed && status.reason.is_none() => {
            let uptime = Duration::from_millis(now_ms.saturating_sub(status.started_ms?));
            (uptime < STABLE_AFTER)
                .then(|| ("crashes", format!("{}; restarted {} ago", exit_reason(status), human::duration(uptime))))
        }
        // The machine lacks a network or a port, or exceeds a limit.
        MachineState::Running => Some(("impaired", status.reason.clone()?)),
        MachineState::Stopped => Some(("stopped", fabric::render_reason(status.reason.as_ref()?))),
        _ => None,
    }
}

/// Appends the restarts, last exit and memory use of a running machine to its alert's reason.
fn with_run_details(mut reason: String, record: &MachineRecord, status: &MachineStatus) -> String {
    if status.state != MachineState::Running {
        return reason;
    }
    if status.restarts > 0 {
        reason.push_str(&format!("; {}", human::count(status.restarts as usize, "restart")));
    }
    if let Some(exit) = status.details.last_exit.as_ref().filter(|_| status.reason.is_some()) {
        reason.push_str(&format!("; last exit: {exit}"));
    }
    if let Some(limit) = record.spec.resources.burst_memory_bytes {
        reason.push_str(&format!("; memory {}/{}", human::bytes(status.memory_bytes), human::bytes(limit)));
    }
    reason
}

/// Why a machine is not up, if its node reports no reason.
fn not_started_reason(status: Option<&MachineStatus>, node: &str) -> String {
    match status.map(|status| status.state) {
        None => format!("not started yet on {node}"),
        Some(MachineState::Frozen) => {
            format!(
                "frozen until {node} can contact a majority of voters, or until a pending move of the machine \
                 completes"
            )
        }
        Some(MachineState::Preparing) => format!("still preparing the image or disk on {node}"),
        Some(_) => format!("not running on {node}"),
    }
}

fn find_fault(state: &State, record: &MachineRecord, observed: &Observed, now_ms: u64) -> Option<Fault> {
    let name = &record.name;
    let inspect = || format!("machine inspect {name}");
    let wait_reason = || record.wait_message();
    let Some(placement) = record.placement else {
        let is_new = record.created_ms.saturating_add(PLACEMENT_GRACE_MS) > now_ms;
        let reason = wait_reason().or_else(|| (!is_new).then(|| "waiting to be scheduled".to_owned()))?;
        return Some(Fault { code: "waiting", reason, since_ms: None, hint: inspect() });
    };
    let node = || state.name_of(placement.node);
    let detail = || wait_reason().map_or_else(String::new, |why| format!(": {why}"));
    let Some(owner) = state.nodes.get(&placement.node) else {
        let reason = format!("node {} was removed from the cluster{}", node(), detail());
        let is_pinned = record.spec.pinned == Some(placement.node);
        let hint = if is_pinned { format!("machine update {name} --node none") } else { inspect() };
        return Some(Fault { code: "node-removed", reason, since_ms: None, hint });
    };
    let view = observed.nodes.get(&placement.node);
    if observed.is_down(placement.node) {
        // Planned downtime raises no alert, because the node's machines keep running.
        let since_ms = view.map(|view| view.since_ms);
        let reason = format!("node {} is down{}", node(), detail());
        return (!has_planned_absence(owner, now_ms) && !observed.is_partitioned).then(|| Fault {
            code: "node-down",
            reason,
            since_ms,
            hint: inspect(),
        });
    }
    if placement.active_move.is_some() {
        return None;
    }
    let status = observed.machines.get(&record.id).filter(|status| status.epoch == placement.epoch);
    if let Some(status) = status
        && let Some((code, reason)) = check_status(status, now_ms)
    {
        let reason = if code == "impaired" { reason } else { with_run_details(reason, record, status) };
        let hint = match code {
            "stopped" => format!("machine move {name}"),
            "impaired" => inspect(),
            _ => format!("machine logs {name}"),
        };
        return Some(Fault { code, reason, since_ms: None, hint });
    }
    let is_up = status.is_some_and(|status| status.state == MachineState::Running);
    let is_reported = view.is_some_and(|view| view.condition.machines.contains(&record.id));
    let reason = match wait_reason().filter(|_| record.failures > 0 && !is_up) {
        Some(why) => why,
        None if is_reported && !is_up => not_started_reason(status, &node()),
        None => return None,
    };
    Some(Fault { code: "not-started", reason, since_ms: None, hint: inspect() })
}

/// Whether a machine can have a fault while its node is up and reports no problem.
pub(super) fn may_alert(state: &State, record: &MachineRecord) -> bool {
    let has_node = record.placement.is_some_and(|placement| state.nodes.contains_key(&placement.node));
    should_run(record) && (!has_node || (record.failures > 0 && record.wait_reason.is_some()))
}

/// All machines that should run but are unhealthy. `listed` must include those that [`may_alert`].
pub(crate) fn find_faults(
    state: &State,
    listed: &BTreeSet<MachineId>,
    observed: &Observed,
    now_ms: u64,
) -> BTreeMap<MachineId, Fault> {
    let mut suspects = listed.clone();
    suspects.extend(observed.machines.keys().copied());
    for (node, view) in &observed.nodes {
        suspects.extend(view.condition.machines.iter().copied());
        if observed.is_down(*node) && !observed.is_partitioned {
            suspects.extend(state.machines_on(*node).map(|record| record.id));
        }
    }
    let wanted = suspects.iter().filter_map(|id| state.machines.get(id)).filter(|record| should_run(record));
    wanted.filter_map(|record| Some((record.id, find_fault(state, record, observed, now_ms)?))).collect()
}

pub(crate) fn alerts(state: &State, faults: BTreeMap<MachineId, Fault>) -> impl Iterator<Item = Alert> + '_ {
    faults.into_iter().filter_map(|(id, Fault { code, reason, since_ms, hint })| {
        Some(Alert { since_ms, ..Alert::for_machine(state.machines.get(&id)?, code, reason, &hint) })
    })
}

/// Machines that write logs faster than their node can ship them.
pub(crate) fn lost_log_alerts(state: &State, observed: &Observed) -> Vec<Alert> {
    let statuses = observed.machines.values().filter(|status| status.details.has_lost_logs);
    let alert = |record: &MachineRecord| {
        let command = format!("logs {} --search 'log lines lost'", record.name);
        Alert::for_machine(record, "logs-lost", LOGS_LOST.to_owned(), &command)
    };
    statuses.filter_map(|status| state.machines.get(&status.id)).map(alert).collect()
}
