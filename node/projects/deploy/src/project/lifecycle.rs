//! Stops, starts or restarts a project's services in dependency order.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::DEPLOY_TIMEOUT_MAX;
use smartnode_api_types::types::{
    DeploymentPlan, LifecycleAction, MachineState, PlannedAction, PlannedChange, describe_progress,
};
use smartnode_compose::plan::{Service, WaitCondition};
use tokio::time::{Instant, sleep};

use super::steps::is_condition_met;
use super::up::label_selector;
use crate::client::{DeployJob, is_transient};
use crate::existing_service::ExistingService;
use crate::monitor::Monitor;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The request to stop, start or restart a project.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Lifecycle {
    action: LifecycleAction,
    /// Names of services. Each stage finishes before the next begins.
    stages: Vec<Vec<String>>,
    /// Services whose dependents wait until they are healthy.
    healthy: BTreeSet<String>,
    /// Services whose dependents wait until they have exited successfully.
    completed: BTreeSet<String>,
    /// Whether each service's own time limits extend the timeout.
    pub(super) extends_waits: bool,
    /// A one-shot service that this request runs again.
    #[serde(skip)]
    pub(super) migration: Option<String>,
    #[serde(default)]
    notes: Vec<String>,
    /// The monitor of a pending version, which continues after this request.
    #[serde(default)]
    pub(crate) monitor: Option<Box<Monitor>>,
}

impl Lifecycle {
    /// `planned` has the services of the deployed compose file, dependencies first. After a rollback, one-shot services
    /// and those that are not in that file belong to the rejected version, and must not run again.
    pub(crate) async fn prepare(
        job: &DeployJob<'_>,
        name: &str,
        action: LifecycleAction,
        planned: &[Service],
        is_rolled_back: bool,
    ) -> Result<(Self, DeploymentPlan)> {
        let mut services: Vec<ExistingService> = job.list(Some(&label_selector(name))).await?;
        services.retain(|service| service.is_composed() && service.spec["job"].is_null());
        if services.is_empty() {
            return Err(Failure::not_found("project", name));
        }
        services.retain(|service| action != LifecycleAction::Restart || !service.stopped);
        if services.is_empty() {
            return Err(Failure::new(Code::Conflict, format!("project {name} is stopped"))
                .hint(format!("smartnode projects start {name}")));
        }
        let mut plan = DeploymentPlan::default();
        let is_one_shot = |it: &ExistingService| {
            it.has_one_shot_label() || planned.iter().any(|own| own.name == it.name && own.is_one_shot)
        };
        let is_skipped = |it: &mut ExistingService| {
            let own = planned.iter().find(|own| own.name == it.name);
            let is_one_shot = is_one_shot(it);
            let is_running = it.current_machines().any(|machine| machine.state == MachineState::Running);
            let is_rejected = is_rolled_back && !planned.is_empty() && (is_one_shot || own.is_none());
            match action {
                LifecycleAction::Stop => false,
                LifecycleAction::Start => is_rejected,
                LifecycleAction::Restart => is_rejected || (is_one_shot && is_running),
            }
        };
        for ExistingService { name, .. } in services.extract_if(.., is_skipped) {
            plan.notes.push(format!(
                "skipping service {name}, which is a running migration or may belong to another version; to run it, use \
                 `smartnode service {} {name}`",
                action.verb()
            ));
        }
        for service in services.iter().filter(|service| is_affected(action, service)) {
            job.switch_service(&service.name, action, true).await?;
            let change = PlannedChange::new(PlannedAction::Update, "service", &service.name);
            plan.changes.push(PlannedChange { fields: vec![action.verb().to_owned()], ..change });
        }
        let mut started = services.iter().filter(|it| action != LifecycleAction::Stop && is_affected(action, it));
        let migration = started.find(|it| is_one_shot(it)).map(|it| it.name.clone());
        Ok((Lifecycle { migration, notes: plan.notes.clone(), ..Self::new(action, services, planned) }, plan))
    }

    fn new(action: LifecycleAction, services: Vec<ExistingService>, planned: &[Service]) -> Self {
        let (mut healthy, mut completed, mut depths) = (BTreeSet::new(), BTreeSet::new(), vec![0; planned.len()]);
        for (index, service) in planned.iter().enumerate() {
            for (key, until) in &service.after {
                let Some(dependency) = planned[..index].iter().position(|other| other.key == *key) else { continue };
                depths[index] = usize::max(depths[index], depths[dependency] + 1);
                match until {
                    WaitCondition::Started => {}
                    WaitCondition::Healthy => _ = healthy.insert(planned[dependency].name.clone()),
                    WaitCondition::Completed => _ = completed.insert(planned[dependency].name.clone()),
                }
            }
        }
        let mut stages = vec![Vec::new(); planned.len() + 1];
        for ExistingService { name, .. } in services {
            // Nothing depends on a service that is no longer in the file, so it starts last.
            let index = planned.iter().position(|service| service.name == name);
            stages[index.map_or(planned.len(), |index| depths[index])].push(name);
        }
        stages.retain(|stage| !stage.is_empty());
        if action == LifecycleAction::Stop {
            stages.reverse();
        }
        Lifecycle {
            action,
            stages,
            healthy,
            completed,
            extends_waits: false,
            migration: None,
            notes: Vec::new(),
            monitor: None,
        }
    }

    /// Safe to rerun after an interruption.
    pub(crate) async fn run(&self, job: &DeployJob<'_>) -> Result<Option<Monitor>> {
        match (self.switch_services(job).await, self.monitor.clone()) {
            (Err(failure), Some(monitor)) if !is_transient(&failure) => {
                monitor.revert(job).await;
                Err(failure)
            }
            (result, monitor) => result.map(|()| monitor.map(|boxed| *boxed).inspect(|it| it.report_pending(job))),
        }
    }

    async fn switch_services(&self, job: &DeployJob<'_>) -> Result<()> {
        self.notes.iter().for_each(|note| job.note(note));
        let audit_verb = format!("{}-service", self.action.verb());
        for stage in &self.stages {
            for name in stage {
                if !job.context.has_written(&audit_verb, name) {
                    job.switch_service(name, self.action, false).await?;
                }
            }
            for name in stage {
                let extra = match self.extends_waits {
                    true => allowed_time(self.action, &job.inspect(name).await?),
                    false => Duration::ZERO,
                };
                self.wait(&DeployJob { timeout: job.timeout + extra, ..*job }, name).await?;
                job.note(format!("service {name} {}", self.action.participle()));
            }
        }
        Ok(())
    }

    async fn wait(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        match self.action {
            LifecycleAction::Stop => return job.wait_stopped(name).await,
            LifecycleAction::Restart => job.wait_ready(name).await?,
            LifecycleAction::Start => {}
        }
        let until = match (self.completed.contains(name), self.healthy.contains(name)) {
            (true, _) => WaitCondition::Completed,
            (false, true) => WaitCondition::Healthy,
            (false, false) => WaitCondition::Started,
        };
        let (deadline, hint) = (Instant::now() + job.timeout, format!("smartnode service inspect {name}"));
        loop {
            let service: ExistingService = job.inspect(name).await?;
            match is_condition_met(&service, Some(&service.rollout), until) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(why) => return Err(Failure::new(Code::Failed, why.to_string()).hint(hint)),
            }
            let progress = describe_progress(
                name,
                service.template,
                service.wanted,
                &service.machines,
                service.waiting.as_deref(),
            );
            if Instant::now() >= deadline {
                return Err(Failure::new(Code::Timeout, format!("timed out waiting for service {progress}")).hint(hint));
            }
            job.context.set_phase(&progress);
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// How long a service's spec allows the action to take.
fn allowed_time(action: LifecycleAction, service: &ExistingService) -> Duration {
    let limit = |group: &str, field: &str| Duration::from_millis(service.spec[group][field].as_u64().unwrap_or(0));
    let (stop, start) = (limit("machine", "stop_timeout_ms"), limit("update", "ready_within_ms"));
    let time = match action {
        LifecycleAction::Stop => stop,
        LifecycleAction::Start => start,
        LifecycleAction::Restart => {
            (stop + start + limit("update", "monitor_ms") + limit("update", "drain_ms")).saturating_mul(service.wanted)
        }
    };
    time.min(DEPLOY_TIMEOUT_MAX)
}

fn is_affected(action: LifecycleAction, service: &ExistingService) -> bool {
    service.stopped == (action == LifecycleAction::Start)
}
