//! Waits for a project's services, and reports their problems.

use std::time::Duration;

use fabric::{Backoff, Code};
use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    Health, LifecycleAction, Machine, MachineState, Rollout, ServiceMachine, describe_progress,
};
use smartnode_compose::plan::{Service, WaitCondition};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL_MAX, ServiceReconciler, with_service_location};
use crate::client::DeployJob;
use crate::existing_service::ExistingService;
use crate::output::{FailedMachineLog, last_lines};
use crate::project::deadline::WaitDeadline;
use crate::project::spec::with_location;
use crate::project::steps::{RolloutProgress, is_condition_met, keeps_crashing, rollout_progress};

/// Initial and maximum poll interval. The interval doubles after each poll.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), POLL_INTERVAL_MAX);
/// How long to keep waiting on a stuck rollout. If the cluster can roll it back, it does so within this time.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of crashing machines whose output is shown.
const LOGS_SHOWN_MAX: usize = 3;

fn is_running(service: &ExistingService) -> bool {
    service.machines.iter().any(|machine| machine.state == MachineState::Running && !machine.leaving)
}

fn describe_run(name: &str) -> String {
    format!("{name}: running; to abort it, run `smartnode service stop {name}`")
}

fn describe_wait(service: &ExistingService, until: WaitCondition) -> String {
    let ExistingService { name, template, wanted, machines, waiting, .. } = service;
    match until == WaitCondition::Completed && is_running(service) {
        true => describe_run(name),
        false => describe_progress(name, *template, *wanted, machines, waiting.as_deref()),
    }
}

impl ServiceReconciler<'_> {
    /// Waits for a one-shot service that an earlier deployment started. Replacing it would interrupt a migration.
    pub(super) async fn wait_for_earlier_run(&self, service: &Service) -> Result<()> {
        use MachineState::{Frozen, Running, Unknown};
        let (job, name) = (&self.job, &service.name);
        if !service.is_one_shot || self.existing_service(service).is_none() {
            return Ok(());
        }
        let mut deadline = WaitDeadline::new(&service.machine.health, job.timeout, Instant::now());
        loop {
            let existing: ExistingService = job.inspect(name).await?;
            if existing.stopped || !existing.machines.iter().any(|it| matches!(it.state, Running | Frozen | Unknown)) {
                return Ok(());
            }
            if self.extends_waits && is_running(&existing) {
                deadline.extend_for_run(Instant::now());
            }
            if Instant::now() >= deadline.at {
                return Err(Failure::new(
                    Code::Timeout,
                    format!("timed out waiting for an earlier run of service {name}"),
                )
                .hint(format!("retry later, or abort that run: smartnode service stop {name}")));
            }
            job.context.set_phase(&describe_run(name));
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    /// Polls a service until it meets the condition `until`. With `await_rollout`, also waits until no old machine
    /// serves traffic.
    pub(crate) async fn wait_for(&self, service: &Service, until: WaitCondition, await_rollout: bool) -> Result<()> {
        let (job, name) = (&self.job, &service.name);
        let inspect_hint = format!("smartnode service inspect {name}");
        let (mut deadline, before) =
            (WaitDeadline::new(&service.machine.health, job.timeout, Instant::now()), self.rollout_before(service));
        let (mut output, mut stuck_since, mut backoff) = (FailedMachineLog::default(), None::<Instant>, POLL_BACKOFF);
        let (mut awaits_run, mut has_run) = (self.extends_waits && until == WaitCondition::Completed, false);
        let failed =
            |output: &FailedMachineLog, failure| output.add_to(with_location(&["services", &service.key], "", failure));
        loop {
            let existing: ExistingService = job.inspect(name).await?;
            output.capture(job, &existing.rollout, existing.template, &existing.machines).await;
            let reached = match is_condition_met(&existing, before.as_ref(), until) {
                Ok(reached) => reached,
                Err(why) => {
                    if service.is_one_shot && service.has_health_gate && existing.machines.iter().any(keeps_crashing) {
                        // Its restart policy would run the failed migration again, beside the old version.
                        job.switch_service(name, LifecycleAction::Stop, false).await?;
                        job.note(format!("service {name} stopped; the next `smartnode up` runs it again"));
                    }
                    return Err(failed(&output, Failure::new(Code::Failed, why.to_string()).hint(inspect_hint)));
                }
            };
            let progress =
                if await_rollout { rollout_progress(&existing, before.as_ref()) } else { RolloutProgress::Done };
            stuck_since = stuck_since.or_else(|| Some(Instant::now())).filter(|_| progress == RolloutProgress::Stuck);
            let is_stuck = stuck_since.is_some_and(|since| since.elapsed() >= STUCK_TIMEOUT);
            if reached && (progress == RolloutProgress::Done || is_stuck) {
                let created = existing.machines.len();
                if let Some(reason) =
                    existing.waiting.as_ref().filter(|_| await_rollout && created < existing.wanted as usize)
                {
                    job.note(format!("service {name} has only {created}/{} machines: {reason}", existing.wanted));
                }
                report_pending_health(job, &existing, before.as_ref().filter(|_| await_rollout));
                if await_rollout && until == WaitCondition::Healthy && !service.machine.publish.is_empty() {
                    return check_ports(job, &existing)
                        .await
                        .map_err(|failure| with_service_location(service, failure));
                }
                return Ok(());
            }
            let message = describe_wait(&existing, until);
            let is_checking =
                |it: &ServiceMachine| it.template == existing.template && it.health == Some(Health::Starting);
            if self.extends_waits && existing.machines.iter().any(is_checking) {
                deadline.extend_for_health(existing.wanted, Instant::now());
            }
            awaits_run &= !(has_run && existing.machines.iter().any(keeps_crashing));
            has_run |= is_running(&existing);
            if awaits_run && is_running(&existing) {
                deadline.extend_for_run(Instant::now());
            }
            if Instant::now() >= deadline.at && reached && until == WaitCondition::Started {
                job.note(format!("{message}; check progress with `{inspect_hint}`"));
                return Ok(());
            }
            if Instant::now() >= deadline.at {
                let hint = format!("run `{inspect_hint}`, or wait longer with --timeout 10m");
                let message = format!("timed out waiting for service {message}");
                return Err(failed(&output, Failure::new(Code::Timeout, message).hint(hint)));
            }
            job.context.set_phase(&message);
            sleep(backoff.advance()).await;
        }
    }
}

/// Fails if no node could open the published ports of a ready service.
async fn check_ports(job: &DeployJob<'_>, service: &ExistingService) -> Result<()> {
    let Some(machine) = service.machines.iter().rfind(|machine| machine.ready && !machine.leaving) else {
        return Ok(());
    };
    match job.check_machine_ready(&machine.name).await {
        Err(failure) if failure.refusal.field.as_deref() == Some("publish") => Err(failure),
        _ => Ok(()),
    }
}

/// Adds a note to the operation for each machine that is restarting, has failed or has a warning.
pub(crate) async fn report_problems(job: &DeployJob<'_>, machines: Vec<Machine>) {
    let mut shown = 0;
    for Machine { name, status, .. } in machines {
        status.ulimit_warning(&name).into_iter().for_each(|warning| job.note(warning));
        let message = match (status.state, status.reason, status.exit_code) {
            (MachineState::Running, Some(why), _) => {
                job.note(format!("machine {name} is running with a warning: {why}"));
                continue;
            }
            (MachineState::Restarting, Some(why), _) if fabric::model::is_host_interruption(&why) => {
                job.note(format!("machine {name} is restarting: {why}"));
                continue;
            }
            (MachineState::Restarting, Some(why), _) => format!("machine {name} keeps restarting: {why}"),
            (MachineState::Exited, _, Some(code)) if code != 0 => format!("machine {name} exited with code {code}"),
            _ => continue,
        };
        shown += 1;
        let last = if shown <= LOGS_SHOWN_MAX { last_lines(job, &name).await } else { String::new() };
        match last.is_empty() {
            true => job.note(format!("{message}; see `smartnode logs {name}`")),
            false => job.note(format!("{message}. {LAST_LINES_MARKER}its log:{last}")),
        }
    }
}

/// Reports new machines that replaced old ones before passing a health check. `before` is the rollout state when this
/// `up` started.
fn report_pending_health(job: &DeployJob<'_>, service: &ExistingService, before: Option<&Rollout>) {
    let is_updated = before.is_some_and(|before| *before != service.rollout);
    let is_pending = |machine: &&ServiceMachine| {
        machine.template == service.template && !machine.ready && machine.health == Some(Health::Starting)
    };
    for ServiceMachine { name, .. } in service.machines.iter().filter(is_pending).filter(|_| is_updated) {
        job.note(format!("new machine {name} is running but has not passed its health check yet"));
    }
}
