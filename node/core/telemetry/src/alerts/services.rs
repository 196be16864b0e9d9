//! Alerts for services with too few machines, failed updates, and failed, stuck or late jobs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fabric::model::{Job, JobRun, MachineState, RolloutState, ServiceRecord};
use fabric::{MachineId, OUTPUT_MARKER, human, render_reason};
use raft_store::state::State;
use smartnode_settings::cron;

use super::machines::Fault;
use super::{Alert, Observed};

/// How long a rolled-back update, or a failed run of an unscheduled job, is reported.
const REPORT_FOR_MS: u64 = 24 * 3_600_000;
/// A job is late if it has not started this long after it was due.
const LATE_AFTER_MS: u64 = 5 * 60_000;
/// Lateness is checked only for jobs idle for at least this long, because computing the next scheduled run costs more
/// than all other checks.
const IDLE_MIN_MS: u64 = 15 * 60_000;
/// A run is stuck once it has caused this many scheduled runs to be skipped.
const STUCK_AFTER_SKIPS: u64 = 3;

/// Code, reason and start time in Unix milliseconds.
type Problem = (&'static str, String, Option<u64>);

/// Checks for machines that are unhealthy or cannot be created. Removes their entries from `faults`.
fn check_machines(state: &State, service: &ServiceRecord, faults: &mut BTreeMap<MachineId, Fault>) -> Option<Problem> {
    let (mut first, mut broken, mut existing): (Option<(String, Fault)>, usize, usize) = (None, 0, 0);
    for (id, member) in &service.members {
        let fault = faults.remove(id);
        if member.drain_start_ms.is_some() {
            continue;
        }
        existing += 1;
        let Some(fault) = fault else { continue };
        broken += 1;
        let name = state.machines.get(id).map_or_else(|| id.short(), |record| record.name.to_string());
        first.get_or_insert((name, fault));
    }
    let wanted = match (&service.spec.job, service.spec.every_node) {
        (None, false) => service.replicas() as usize,
        _ => existing,
    };
    if let Some((name, fault)) = first {
        let reason = match &service.spec.job {
            Some(_) => format!("run blocked; machine {name}: {}", fault.reason),
            None => {
                let healthy = existing - broken;
                format!("{healthy}/{} healthy; machine {name}: {}", wanted.max(existing), fault.reason)
            }
        };
        return Some(("machines", reason, fault.since_ms));
    }
    let waiting = service.wait_message().filter(|_| existing < wanted || service.spec.job.is_some())?;
    Some(("machines", format!("{existing}/{} created: {waiting}", human::count(wanted, "machine")), None))
}

/// Checks whether all of a service's machines are down. Sinks receive the `machines` alert only for the first of them,
/// which suffices for a single machine.
fn check_down(service: &ServiceRecord, faults: &BTreeMap<MachineId, Fault>, observed: &Observed) -> Option<Problem> {
    let outage = |id: &MachineId| {
        // A machine that is impaired or has recently crashed may still serve requests.
        let status = observed.machines.get(id).filter(|status| status.state == MachineState::Running);
        let is_ready = status.is_some_and(|status| status.details.ready != Some(false));
        faults.get(id).filter(|fault| fault.code == "unhealthy" || !is_ready)
    };
    let active = service.members.iter().filter(|(_, member)| member.drain_start_ms.is_none());
    let outages: Vec<&Fault> = active.map(|(id, _)| outage(id)).collect::<Option<_>>()?;
    let (first, total) = (outages.first()?, outages.len().max(service.replicas() as usize));
    (total > 1 && service.spec.job.is_none())
        .then(|| ("service-down", format!("all {total} machines are unavailable: {}", first.reason), None))
}

/// Checks for a paused or failed update.
fn check_update(service: &ServiceRecord, now_ms: u64) -> Option<Problem> {
    let (since_ms, detail) = (service.rollout.since_ms, service.rollout.reason.as_deref().map(render_reason));
    let summary = match service.rollout.state {
        RolloutState::Paused => "update paused",
        RolloutState::RollingBack => "update failed and is rolling back",
        RolloutState::RolledBack if since_ms.saturating_add(REPORT_FOR_MS) > now_ms => {
            "update failed and was rolled back"
        }
        _ => return None,
    };
    let detail = detail.map_or_else(String::new, |detail| format!(": {detail}"));
    Some(("update", format!("{summary}{detail}"), Some(since_ms)))
}

/// Checks for a run that keeps later ones from starting.
fn check_stuck(service: &ServiceRecord, now_ms: u64) -> Option<Problem> {
    let run = service.runs.iter().rfind(|run| run.ended_ms.is_none() || run.attempts > 0)?;
    // Count skipped runs by run number, because old runs are evicted from the history.
    let skipped = service.runs.last()?.number.saturating_sub(run.number);
    (run.ended_ms.is_none() && skipped >= STUCK_AFTER_SKIPS).then(|| {
        let (number, age) = (run.number, human::duration(Duration::from_millis(now_ms.saturating_sub(run.started_ms))));
        let reason = format!("run {number} is still active after {age}, so {skipped} scheduled runs were skipped");
        ("job-stuck", reason, Some(run.started_ms))
    })
}

/// Checks for a failed last run or a late start.
fn check_job(service: &ServiceRecord, job: &Job, now_ms: u64) -> Option<Problem> {
    // Ignore runs with zero tries: they were skipped because the previous run was still active.
    let last = service.runs.iter().rev().find(|run| run.ended_ms.is_some() && run.attempts > 0);
    if let Some(JobRun { ended_ms: Some(ended_ms), failure: Some(failure), last_lines, .. }) = last
        && (job.schedule.is_some() || ended_ms.saturating_add(REPORT_FOR_MS) > now_ms)
    {
        let output = last_lines.iter().rev().map(|line| line.trim()).find(|line| !line.is_empty());
        let output = output.map_or_else(String::new, |line| format!("{OUTPUT_MARKER}{line}"));
        return Some(("failed", format!("last run failed: {}{output}", render_reason(failure)), Some(*ended_ms)));
    }
    let last_ms = service.runs.last().map_or(0, |run| run.due_ms.max(run.started_ms)).max(service.rollout.since_ms);
    let is_open = service.runs.iter().any(|run| run.ended_ms.is_none());
    if is_open || service.options.stopped || last_ms.saturating_add(IDLE_MIN_MS) > now_ms {
        return None;
    }
    let due_ms = cron::next_run_ms(job, last_ms).filter(|due_ms| due_ms.saturating_add(LATE_AFTER_MS) < now_ms)?;
    Some(("late", "scheduled run is overdue".to_owned(), Some(due_ms)))
}

pub(super) fn depends_on_time(service: &ServiceRecord) -> bool {
    service.spec.job.is_some() || service.rollout.state == RolloutState::RolledBack
}

/// Whether a service with healthy machines can have an alert during `period_ms`.
pub(super) fn may_alert(service: &ServiceRecord, period_ms: &Range<u64>) -> bool {
    let job_fails_at = |at_ms| service.spec.job.as_ref().is_some_and(|job| check_job(service, job, at_ms).is_some());
    service.wait_message().is_some()
        || service.rollout.state == RolloutState::Running
        || check_update(service, period_ms.start).is_some()
        || check_stuck(service, period_ms.start).is_some()
        || job_fails_at(period_ms.start)
        || job_fails_at(period_ms.end)
}

pub(crate) fn alerts(
    state: &State,
    services: &[&ServiceRecord],
    faults: &mut BTreeMap<MachineId, Fault>,
    observed: &Observed,
    now_ms: u64,
) -> Vec<Alert> {
    let mut all = Vec::new();
    for &service in services {
        for id in state.overflowed_machines(service) {
            faults.remove(&id);
        }
        let down = check_down(service, faults, observed);
        let problems = check_machines(state, service, faults).into_iter().chain(check_update(service, now_ms));
        let job_problem = service.spec.job.as_ref().and_then(|it| check_job(service, it, now_ms));
        let problems = problems.chain(down).chain(job_problem).chain(check_stuck(service, now_ms));
        let inspect = || format!("service inspect {}", service.name);
        all.extend(problems.map(|(code, reason, since_ms)| Alert {
            since_ms,
            ..Alert::for_service(service, code, reason, &inspect())
        }));
    }
    all
}
