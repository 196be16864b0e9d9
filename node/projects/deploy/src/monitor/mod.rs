//! The last stage of a release: a version succeeds once its services have stayed healthy, and is reverted if one fails.
//!
//! A deployment that waits runs its monitor itself. Any other hands it to the executor as a request of its own.

mod undo;
mod watch;

use std::time::Duration;

use fabric::Code;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::RolloutState;
use tokio::time::{Instant, sleep};

pub(crate) use self::undo::{Scale, Undo, has_started, report_kept};
use self::watch::{ErrorRates, Verdict, Watch};
use crate::client::DeployJob;
use crate::existing_service::ExistingService;
use crate::output::FailedMachineLog;

const STABLE_MS: u64 = 15_000;
const STABLE_MS_MAX: u64 = 3_600_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Watched {
    pub name: String,
    /// Whether the version has replaced the machines of an existing service.
    pub is_updated: bool,
    /// Whether this service's failure reverts the version.
    pub reverts: bool,
    /// The last good template before this version, whose error rate the service must not clearly exceed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub good_template: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Monitor {
    /// Such as `version 3 of project shop`.
    pub subject: String,
    pub urls: Vec<String>,
    pub stable_ms: Option<u64>,
    pub services: Vec<Watched>,
    pub undo: Vec<Undo>,
    /// The version that `undo` restores.
    #[serde(default)]
    pub previous: Option<u64>,
}

pub(crate) fn check_period(stable_ms: Option<u64>) -> Result<()> {
    match stable_ms.filter(|period| *period > STABLE_MS_MAX) {
        Some(period) => Err(Failure::invalid("stable_ms", period, "at most one hour")),
        None => Ok(()),
    }
}

/// The error of a request whose earlier executor had started to revert it.
pub(crate) fn interrupted_failure() -> Failure {
    Failure::new(Code::Failed, "a service failed during the deployment").hint("smartnode events")
}

/// The error rates of the services whose update has finished. Until then, the service's own controller decides.
async fn error_rates(job: &DeployJob<'_>, services: &[(&Watched, ExistingService)]) -> ErrorRates {
    let mut rates = ErrorRates::new();
    for (watched, service) in services {
        if let Some(good) = watched.good_template
            && good < service.template
            && service.rollout.state == RolloutState::Done
        {
            rates.insert(service.name.clone(), job.context.error_rate(&service.name, good).await);
        }
    }
    rates
}

impl Monitor {
    fn period(&self) -> Duration {
        Duration::from_millis(self.stable_ms.unwrap_or(STABLE_MS))
    }

    fn describe(&self, state: &str) -> String {
        let urls = if self.urls.is_empty() { String::new() } else { format!(" at {}", self.urls.join(", ")) };
        format!("{} is {state}{urls}", self.subject)
    }

    /// Takes over the duties of the monitor that this version has superseded, whose version has not succeeded either.
    pub(crate) fn inherit(&mut self, earlier: &Monitor) {
        self.previous = earlier.previous.or(self.previous);
        self.undo.retain(|step| earlier.undo.iter().all(|it| it.service != step.service));
        self.undo.splice(..0, earlier.undo.iter().cloned());
        for service in &earlier.services {
            match self.services.iter_mut().find(|own| own.name == service.name) {
                Some(own) => {
                    own.is_updated |= service.is_updated;
                    own.good_template = service.good_template.or(own.good_template);
                }
                None => self.services.push(service.clone()),
            }
        }
    }

    /// Reports that the result is pending.
    pub(crate) fn report_pending(&self, job: &DeployJob<'_>) {
        let (state, period) = (self.describe("pending"), fabric::human::duration(self.period()));
        job.note(format!("{state}; it succeeds after {period} of health, and a failure raises an alert"));
    }

    pub(crate) async fn run(&self, job: &DeployJob<'_>) -> Result<()> {
        self.wait_until_stable(job).await?;
        self.report_live(job);
        Ok(())
    }

    pub(crate) async fn revert(&self, job: &DeployJob<'_>) {
        let is_complete = undo::revert(job, &self.undo).await;
        match self.previous {
            Some(previous) if is_complete && !self.undo.is_empty() => {
                job.note(format!("rolled back to version {previous}"))
            }
            _ => {}
        }
    }

    pub(crate) fn report_live(&self, job: &DeployJob<'_>) {
        job.note(self.describe("live"));
    }

    /// Safe to rerun after an interruption. The period then starts again.
    pub(crate) async fn wait_until_stable(&self, job: &DeployJob<'_>) -> Result<()> {
        if has_started(job, &self.undo) {
            self.revert(job).await;
            return Err(interrupted_failure());
        }
        let (mut watch, mut output) = (Watch::new(self.period(), job.timeout), FailedMachineLog::default());
        let mut polled = Instant::now();
        while !self.services.is_empty() {
            let mut services = Vec::new();
            for watched in &self.services {
                if let Some(service) = job.find::<ExistingService>(&watched.name).await?.filter(|it| !it.stopped) {
                    output.capture(job, &service.rollout, service.template, &service.machines).await;
                    services.push((watched, service));
                }
            }
            let is_gone = |it: &Watched| it.is_updated && services.iter().all(|(_, found)| found.name != it.name);
            let error_rates = error_rates(job, &services).await;
            let verdict = watch.observe(&services, std::mem::replace(&mut polled, Instant::now()).elapsed());
            match watch.with_error_rates(verdict, &error_rates) {
                verdict if services.is_empty() || (verdict == Verdict::Stable && self.services.iter().any(is_gone)) => {
                    return Err(Failure::new(Code::Cancelled, "a monitored service was stopped or deleted"));
                }
                Verdict::Stable => break,
                Verdict::Pending(phase) => job.context.set_phase(&phase),
                Verdict::TimedOut { service, reason } => {
                    report_kept(job, &self.undo).await;
                    let message = format!("{} timed out waiting for service {reason}", self.subject);
                    return Err(
                        Failure::new(Code::Timeout, message).hint(format!("smartnode service inspect {service}"))
                    );
                }
                Verdict::Failed { service, machine, reason } => {
                    if let Some(machine) = machine {
                        output.read(job, &machine).await;
                    }
                    if self.services.iter().any(|it| it.name == service && it.reverts) {
                        self.revert(job).await;
                    }
                    let failure = Failure::new(Code::Failed, format!("{} failed: {reason}", self.subject));
                    return Err(output.add_to(failure.hint(format!("smartnode service inspect {service}"))));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
