//! Validates all of a project's services before changing any, then creates or updates them.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::{Backoff, codes};
use serde_json::{Map, Value};
use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    Health, LifecycleAction, Machine, MachineState, PlannedAction, PlannedChange, Rollout, RolloutState,
    ServiceChanges, ServiceMachine, ServiceSpec, create_merge_patch, describe_progress,
};
use smartnode_compose::plan::{Service, WaitCondition};
use tokio::time::{Instant, sleep};

use super::deadline::WaitDeadline;
use super::images::Images;
use super::spec::with_location;
use super::steps::{
    CHECKSUM_FIELD, CHECKSUM_LABEL, DesiredService, ExistingService, RolloutProgress, desired_service,
    is_condition_met, rollout_progress, service_patch,
};
use crate::client::{DeployJob, ServiceWrite, not_found_as_none};
use crate::context::DEPLOY_LEVEL;
use crate::output::{FailedMachineLog, last_lines};

/// Initial and maximum poll interval. The interval doubles after each poll.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), POLL_INTERVAL_MAX);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);
/// How long to keep waiting on a stuck rollout. If the cluster can roll it back, it does so within this time.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of crashing machines whose output is shown.
const LOGS_SHOWN_MAX: usize = 3;

/// Reconciles a project's services with its plan.
pub(crate) struct ServiceReconciler<'a> {
    job: DeployJob<'a>,
    /// Images in the cluster, by service.
    images: &'a Images,
    /// The services that existed before this deployment.
    before: &'a [ExistingService],
    /// Ports that other machines of the project will release.
    freed_ports: &'a BTreeSet<u16>,
    /// Services whose machines already match the compose file and differ only in a checksum label written by an older
    /// smartnode.
    checksum_only_changes: BTreeSet<String>,
    /// Whether a pending health check extends the timeout.
    pub waits_for_health: bool,
}

/// Networks and secret versions that services need but that do not exist yet.
#[derive(Debug, Default)]
pub(crate) struct PendingResources {
    pub networks: BTreeSet<String>,
    /// Secret references, as written in specs.
    pub secrets: BTreeSet<String>,
}

impl PendingResources {
    /// Removes references to the pending resources from a dry-run request, since the cluster would reject them as
    /// missing. Returns the names of the affected fields.
    fn strip_from(&self, request: &mut ServiceWrite) -> Vec<String> {
        let (ServiceWrite::Create { spec, .. } | ServiceWrite::Update { spec, .. }) = request else { return vec![] };
        let has = |names: &BTreeSet<String>, name: &Value| name.as_str().is_some_and(|name| names.contains(name));
        let mut fields = vec![];
        if let Some(Value::Array(attachments)) = spec.pointer_mut("/machine/networks") {
            let total = attachments.len();
            attachments.retain(|attachment| !has(&self.networks, &attachment["network"]));
            fields.extend((attachments.len() < total).then(|| "networks".to_owned()));
        }
        if let Some(Value::Object(secrets)) = spec.pointer_mut("/machine/secrets") {
            let total = secrets.len();
            secrets.retain(|_, used| !has(&self.secrets, used));
            fields.extend((secrets.len() < total).then(|| "secrets".to_owned()));
        }
        fields
    }
}

impl<'a> ServiceReconciler<'a> {
    pub(crate) fn new(
        job: DeployJob<'a>,
        images: &'a Images,
        before: &'a [ExistingService],
        freed_ports: &'a BTreeSet<u16>,
    ) -> Self {
        ServiceReconciler {
            job,
            images,
            before,
            freed_ports,
            checksum_only_changes: BTreeSet::new(),
            waits_for_health: false,
        }
    }

    fn existing_service(&self, service: &Service) -> Option<&'a ExistingService> {
        self.before.iter().find(|existing| existing.name == service.name)
    }

    fn has_written(&self, verb: &str, service: &Service) -> bool {
        self.job.context.has_written(verb, &service.name)
    }

    /// Whether an interrupted attempt at this deployment already updated the service. The update must not be repeated,
    /// even if it has since been rolled back.
    fn was_updated(&self, service: &Service) -> bool {
        self.has_written("update-service", service) || self.has_written("resume-service", service)
    }

    /// The service's rollout state when this deployment started, or `None` if the deployment created the service.
    fn rollout_before(&self, service: &Service) -> Option<Rollout> {
        match self.existing_service(service).filter(|_| !self.has_written("create-service", service)) {
            Some(_) if self.was_updated(service) => {
                Some(Rollout { state: RolloutState::Done, since_ms: 0, reason: None })
            }
            existing => existing.map(|existing| existing.rollout.clone()),
        }
    }

    fn desired_spec(&self, service: &Service) -> Result<DesiredService> {
        let image = self.images.get(&service.key).map_or(&service.machine.image, |image| &image.name);
        let mut desired = desired_service(service, image).map_err(|error| Failure::internal(error.to_string()))?;
        if let Some(spec) = desired.spec.as_object_mut().filter(|_| self.job.context.feature_level() < DEPLOY_LEVEL) {
            // Nodes of version 0.3 do not support these fields.
            spec.remove(CHECKSUM_FIELD);
            spec.get_mut("update").and_then(Value::as_object_mut).map(|update| update.remove("ignore_health"));
        }
        Ok(desired)
    }

    /// The request that creates or updates a service, or `None` if it is up to date.
    fn required_write(&self, service: &Service) -> Result<Option<ServiceWrite>> {
        if self.was_updated(service) || self.has_written("create-service", service) {
            return Ok(None);
        }
        let desired = self.desired_spec(service)?;
        let Some(existing) = self.existing_service(service) else {
            return Ok(Some(ServiceWrite::Create { name: service.name.clone(), spec: desired.spec }));
        };
        let mut change = service_patch(&existing.spec, &desired).unwrap_or_else(|| Map::new().into());
        if let Some(fields) = change.as_object_mut().filter(|_| self.checksum_only_changes.contains(&service.name)) {
            fields.remove("machine");
        }
        // After a pull or build, the same name may refer to a different image.
        let has_new_image = self.images.get(&service.key).is_some_and(|image| existing.image_digest != image.digest);
        if change.as_object().is_some_and(|fields| !fields.is_empty()) || has_new_image {
            return Ok(Some(ServiceWrite::Update { spec: change, pull: has_new_image }));
        }
        // Resume a paused update even though nothing changed, since the cause of the failure may be gone.
        let is_paused = existing.rollout.state == RolloutState::Paused;
        Ok((is_paused || self.has_rollback_alert(service)).then_some(ServiceWrite::Resume {}))
    }

    /// Whether the service's last update was rolled back. A resume request then resolves the rollback alert without
    /// changing any machine.
    fn has_rollback_alert(&self, service: &Service) -> bool {
        self.job.context.feature_level() >= raft_store::limits::ALERT_NOTICE_LEVEL
            && self.existing_service(service).is_some_and(|it| it.rollout.state == RolloutState::RolledBack)
    }

    /// Validates a service with a dry run.
    pub(crate) async fn plan_change(&mut self, service: &Service, pending: &PendingResources) -> Result<PlannedChange> {
        let planned = |action, fields| PlannedChange { fields, ..PlannedChange::new(action, "service", &service.name) };
        let Some(mut request) = self.required_write(service)? else {
            return Ok(planned(PlannedAction::Keep, vec![]));
        };
        let is_update = matches!(request, ServiceWrite::Update { .. });
        if !is_update && self.has_rollback_alert(service) {
            return Ok(planned(PlannedAction::Keep, vec![]));
        }
        let action =
            if self.existing_service(service).is_some() { PlannedAction::Update } else { PlannedAction::Create };
        if !self.images.contains_key(&service.key) {
            self.check_without_image(service, request, pending).await?;
            return Ok(planned(action, if is_update { vec!["image".to_owned()] } else { vec![] }));
        }
        if let ServiceWrite::Update { spec, .. } = &mut request
            && let Some(Value::Object(labels)) = spec.pointer_mut("/machine/labels")
        {
            // A new checksum label alone must not replace machines.
            labels.remove(CHECKSUM_LABEL);
        }
        let mut fields = pending.strip_from(&mut request);
        match self.job.write_service(&service.name, &request, true).await {
            Ok(changes) if is_update => {
                if changes.by_replacement.is_empty() && fields.is_empty() {
                    self.checksum_only_changes.insert(service.name.clone());
                }
                fields.extend(changes.by_replacement.into_iter().chain(changes.at_once));
                let fields: BTreeSet<String> = fields.into_iter().filter(|field| field != CHECKSUM_FIELD).collect();
                Ok(planned(if fields.is_empty() { PlannedAction::Keep } else { action }, fields.into_iter().collect()))
            }
            Err(failure) if !self.is_temporary_port_conflict(&failure) => Err(with_service_location(service, failure)),
            _ => Ok(planned(action, vec![])),
        }
    }

    /// Validates a service whose image is not pulled or built yet.
    async fn check_without_image(
        &self,
        service: &Service,
        mut request: ServiceWrite,
        pending: &PendingResources,
    ) -> Result<()> {
        pending.strip_from(&mut request);
        let (ServiceWrite::Create { spec, .. } | ServiceWrite::Update { spec, .. }) = &mut request else {
            return Ok(());
        };
        spec["machine"]["image"] = "not-pulled-yet".into();
        match self.job.write_service(&service.name, &request, true).await {
            Err(failure)
                if failure.refusal.field.as_deref() != Some("image") && !self.is_temporary_port_conflict(&failure) =>
            {
                Err(with_service_location(service, failure))
            }
            _ => Ok(()),
        }
    }

    /// Returns a note listing the service's manually changed fields, if its compose definition is unchanged since the
    /// last `up`.
    pub(crate) async fn drift_note(&self, service: &Service) -> Option<String> {
        let (existing, desired) = (self.existing_service(service)?, self.desired_spec(service).ok()?);
        let (actual, expected) = (&existing.spec["machine"], &desired.spec["machine"]);
        if actual["labels"][CHECKSUM_LABEL] != expected["labels"][CHECKSUM_LABEL] {
            return None;
        }
        let mut spec = Value::from_iter([("machine", create_merge_patch(actual, expected))]);
        if existing.spec[CHECKSUM_FIELD] == desired.spec[CHECKSUM_FIELD] {
            spec["replicas"] = service.replicas.into();
        }
        let request = ServiceWrite::Update { spec, pull: false };
        let changes = self.job.write_service(&service.name, &request, true).await.ok()?;
        let fields = [changes.by_replacement, changes.at_once].concat().join(", ");
        let name = &service.name;
        (!fields.is_empty()).then(|| {
            format!(
                "service {name} was modified manually ({fields}); the changes are kept until its definition in the \
                 compose file changes"
            )
        })
    }

    /// A note if the tenant's quota or limits do not allow all machines of these services.
    pub(crate) fn limit_note(&self, services: &[Service], removed: &[ExistingService]) -> Option<String> {
        let planned = |service: &Service| {
            let (name, mut spec) = (service.name.parse().ok()?, self.desired_spec(service).ok()?.spec);
            // A replica count that was set manually stays until the file changes.
            if let Some(existing) = self
                .existing_service(service)
                .filter(|it| it.spec[CHECKSUM_FIELD] == spec[CHECKSUM_FIELD] && !service.every_node)
            {
                spec["replicas"] = existing.wanted.into();
            }
            // The image may not be pulled yet, and does not affect the result.
            spec["machine"]["image"] = "image".into();
            let spec: ServiceSpec = serde_json::from_slice(spec.to_string().as_bytes()).ok()?;
            spec.into_model(&name, None).ok().map(|spec| (name, spec))
        };
        let services: Vec<_> = services.iter().filter_map(planned).collect();
        let removed: Vec<_> = removed.iter().filter_map(|service| service.name.parse().ok()).collect();
        let reason = self.job.context.exceeded_limit(&services, &removed)?;
        Some(format!("some machines will not be created: {reason}"))
    }

    /// Creates a service, or changes it if its files or its image have changed.
    pub(crate) async fn apply(&self, service: &Service) -> Result<()> {
        let name = &service.name;
        let Some(request) = self.required_write(service)? else {
            let outcome = match self.has_written("create-service", service) {
                true => "created",
                false if self.was_updated(service) => "updated",
                false => "unchanged",
            };
            self.job.note(format!("service {name} {outcome}"));
            return Ok(());
        };
        let deadline = Instant::now() + self.job.timeout;
        let changes = loop {
            match self.job.write_service(name, &request, false).await {
                Ok(changed) => break changed,
                Err(failure) if self.is_temporary_port_conflict(&failure) && Instant::now() < deadline => {
                    self.job.context.set_phase(&failure.refusal.message);
                    sleep(POLL_INTERVAL_MAX).await;
                }
                Err(failure) => return Err(with_service_location(service, failure)),
            }
        };
        self.job.note(match request {
            ServiceWrite::Update { .. } if changes == ServiceChanges::default() => {
                format!("service {name} unchanged")
            }
            ServiceWrite::Update { .. } => format!("service {name} updated"),
            ServiceWrite::Resume {} if self.has_rollback_alert(service) => format!("service {name} unchanged"),
            ServiceWrite::Resume {} => format!("resumed the update of service {name}"),
            ServiceWrite::Create { .. } => format!("service {name} created"),
        });
        Ok(())
    }

    pub(crate) fn is_stopped(&self, service: &Service) -> bool {
        self.existing_service(service).is_some_and(|existing| existing.stopped)
    }

    pub(crate) async fn start_if_stopped(&self, service: &Service) -> Result<()> {
        if self.is_stopped(service) {
            self.job.switch_service(&service.name, LifecycleAction::Start, false).await?;
            self.job.note(format!("service {} started", service.name));
        }
        Ok(())
    }

    /// Starts exited machines of a service again, unless this `up` creates or replaces them.
    pub(crate) async fn restart_exited(&self, service: &Service, exited: &[&Machine]) -> Result<()> {
        let is_new = self.has_written("create-service", service);
        let Some(before) = self.existing_service(service).filter(|it| !exited.is_empty() && !is_new && !it.stopped)
        else {
            return Ok(());
        };
        let current = self.job.find::<ExistingService>(&service.name).await?;
        if current.is_none_or(|current| current.template != before.template) {
            return Ok(());
        }
        for machine in exited.iter().filter(|machine| !self.job.context.has_written("start-machine", &machine.id)) {
            if before.machines.iter().any(|it| it.name == machine.name && it.template == before.template && !it.leaving)
            {
                not_found_as_none(self.job.start_machine(&machine.name).await)?;
            }
        }
        Ok(())
    }

    /// Whether a request was refused only for a port that will soon be released.
    fn is_temporary_port_conflict(&self, failure: &Failure) -> bool {
        let refusal = &failure.refusal;
        let port = refusal.value.as_ref().and_then(|value| value.parse().ok());
        failure.class == Class::Conflict
            && refusal.field.as_deref() == Some("publish")
            && port.is_some_and(|port: u16| self.freed_ports.contains(&port))
    }

    /// Polls a service until it meets the condition `until`. With `await_rollout`, also waits until no old machine
    /// serves traffic.
    pub(crate) async fn wait_for(&self, service: &Service, until: WaitCondition, await_rollout: bool) -> Result<()> {
        let (job, name) = (&self.job, &service.name);
        let inspect_hint = format!("smartnode service inspect {name}");
        let (mut deadline, before) =
            (WaitDeadline::new(&service.machine.health, job.timeout, Instant::now()), self.rollout_before(service));
        let (mut output, mut stuck_since, mut backoff) = (FailedMachineLog::default(), None::<Instant>, POLL_BACKOFF);
        let failed =
            |output: &FailedMachineLog, failure| output.add_to(with_location(&["services", &service.key], "", failure));
        loop {
            let existing: ExistingService = job.inspect(name).await?;
            output.capture(job, &existing.rollout, existing.template, &existing.machines).await;
            let reached = match is_condition_met(&existing, before.as_ref(), until) {
                Ok(reached) => reached,
                Err(why) => {
                    return Err(failed(&output, Failure::new(codes::FAILED, why.to_string()).hint(inspect_hint)));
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
            let message = describe_progress(
                name,
                existing.template,
                existing.wanted,
                &existing.machines,
                existing.waiting.as_deref(),
            );
            let is_checking =
                |it: &ServiceMachine| it.template == existing.template && it.health == Some(Health::Starting);
            if self.waits_for_health && existing.machines.iter().any(is_checking) {
                deadline.extend_for_health(existing.wanted, Instant::now());
            }
            if Instant::now() >= deadline.at && reached && until == WaitCondition::Started {
                job.note(format!("{message}; check progress with `{inspect_hint}`"));
                return Ok(());
            }
            if Instant::now() >= deadline.at {
                let hint = format!("run `{inspect_hint}`, or wait longer with --timeout 10m");
                let message = format!("timed out waiting for service {message}");
                return Err(failed(&output, Failure::new("timeout", message).hint(hint)));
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

/// Adds the compose file location to an error. Most API fields have the same name there.
fn with_service_location(service: &Service, failure: Failure) -> Failure {
    let (field, value) = (failure.refusal.field.clone(), failure.refusal.value.clone());
    let key = match field.as_deref().unwrap_or_default() {
        "publish" => "ports",
        "env" => "environment",
        "network" => "networks",
        "replicas" | "node" | "cpu_millis" | "memory_bytes" | "burst_cpu_millis" | "burst_memory_bytes" => "deploy",
        field => field,
    };
    let failure = with_location(&["services", &service.key, key], &value.unwrap_or_default(), failure);
    if failure.class == Class::Invalid { failure.hint("fix the compose file and retry") } else { failure }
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
