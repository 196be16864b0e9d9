//! Validates all of a project's services before changing any, then creates or updates them.

mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::Code;
use fabric::model::{NO_DOWNGRADE_LABEL, ONE_SHOT_LABEL};
use raft_store::state::registry::FOLLOW_TAG_LABEL;
use serde_json::{Map, Value};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    LifecycleAction, Machine, PlannedAction, PlannedChange, Rollout, RolloutState, ServiceChanges, ServiceSpec,
    create_merge_patch,
};
use smartnode_compose::plan::Service;
use tokio::time::{Instant, sleep};

pub(super) use self::waits::report_problems;
use super::history::{History, PinnedImage, Resolved};
use super::images::{self, Images};
use super::merge::{FieldHashes, hash_fields, merge, remaining_edits, restore_edits};
use super::spec::with_location;
use super::steps::{CHECKSUM_FIELD, CHECKSUM_LABEL, DesiredService, desired_service, service_patch};
use super::update_rules;
use crate::client::{DeployJob, ServiceWrite, not_found_as_none};
use crate::existing_service::ExistingService;
use crate::route_changes::{keep_current_rules, warn_removed_rules};

const LISTED_VARIABLES_MAX: usize = 10;
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);

/// Reconciles a project's services with its plan.
pub(super) struct ServiceReconciler<'a> {
    pub job: DeployJob<'a>,
    /// Images in the cluster, by service.
    pub images: &'a Images,
    /// The version that a rollback restores.
    pub restored: Option<&'a Resolved>,
    /// For a rollback, the hosts that require a login.
    pub logins: &'a BTreeSet<String>,
    /// The services that existed before this deployment.
    pub before: &'a [ExistingService],
    pub history: &'a History,
    pub legacy_fields: &'a BTreeMap<String, FieldHashes>,
    /// Ports that other machines of the project will release.
    pub freed_ports: &'a BTreeSet<u16>,
    /// Services whose machines already match the compose file and differ only in their checksum label.
    pub checksum_only_changes: BTreeSet<String>,
    /// Whether a pending health check or a running one-shot service extends the timeout.
    pub extends_waits: bool,
    /// Whether the file also replaces manual changes.
    pub overwrites: bool,
    /// The replica counts of `--scale`, by service key. They replace a count that was set manually.
    pub scale: &'a BTreeMap<String, u32>,
}

/// Networks and secret versions that services need but that do not exist yet.
#[derive(Debug, Default)]
pub(crate) struct PendingResources {
    pub networks: BTreeSet<String>,
    /// Secret references, as written in specs.
    pub secrets: BTreeSet<String>,
}

impl PendingResources {
    /// Removes references to the pending resources and folders from a dry-run request, since the cluster would reject
    /// them as missing. Returns the names of the affected fields.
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
        if let Some(Value::Array(folders)) = spec.pointer_mut("/machine/folders") {
            let (total, pending) = (folders.len(), super::folders::pending_digest());
            folders.retain(|mount| mount.as_str().is_none_or(|text| !text.starts_with(&pending)));
            fields.extend((folders.len() < total).then(|| "folders".to_owned()));
        }
        fields
    }
}

impl<'a> ServiceReconciler<'a> {
    pub(super) fn existing_service(&self, service: &Service) -> Option<&'a ExistingService> {
        self.before.iter().find(|existing| existing.name == service.name)
    }

    pub(super) fn has_written(&self, verb: &str, service: &Service) -> bool {
        self.job.context.has_written(verb, &service.name)
    }

    /// Whether an interrupted attempt at this deployment already updated the service. The update must not be repeated,
    /// even if it has since been rolled back.
    pub(super) fn was_updated(&self, service: &Service) -> bool {
        ["update-service", "resume-service", "restart-service"].iter().any(|verb| self.has_written(verb, service))
    }

    /// Whether an interrupted attempt at this deployment already created or updated the service.
    pub(super) fn was_changed(&self, service: &Service) -> bool {
        self.was_updated(service) || self.has_written("create-service", service)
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
        desired_service(service, image).map_err(|error| Failure::internal(error.to_string()))
    }

    /// The patch that applies the file's changes to a service.
    fn file_patch(&self, existing: &ExistingService, desired: &DesiredService) -> Map<String, Value> {
        let mut patch =
            service_patch(&existing.spec, desired).and_then(|it| it.as_object().cloned()).unwrap_or_default();
        patch.remove("machine");
        let target = self.target_machine(existing, desired);
        patch.extend(target.map(|target| ("machine".to_owned(), machine_patch(&existing.spec["machine"], &target))));
        patch
    }

    /// A service's machine settings after this deployment, or `None` if they stay.
    fn target_machine(&self, existing: &ExistingService, desired: &DesiredService) -> Option<Value> {
        let mut machine = self.merged_machine(existing, desired)?;
        if self.restored.is_some() && self.job.context.feature_level() >= raft_store::limits::SAFE_DEFAULTS_LEVEL {
            keep_current_rules(&mut machine, &existing.spec["machine"], self.logins);
        }
        Some(machine)
    }

    /// The file's machine settings with the manual changes that stay, or `None` if nothing changes.
    fn merged_machine(&self, existing: &ExistingService, desired: &DesiredService) -> Option<Value> {
        let (name, current, file) = (&existing.name, &existing.spec["machine"], &desired.spec["machine"]);
        let merged = match self.history.fields(name, existing.checksum()) {
            _ if self.checksum_only_changes.contains(name) => return None,
            _ if self.overwrites => return Some(file.clone()),
            Some(applied) => (*applied != hash_fields(file)).then(|| merge(current, applied, file)),
            None => service_patch(&existing.spec, desired).filter(|it| it.get("machine").is_some()).map(|_| {
                self.legacy_fields.get(name).map_or_else(|| file.clone(), |applied| merge(current, applied, file))
            }),
        };
        match self.restored.filter(|it| it.edits.contains_key(name) || self.history.edits(name).next().is_some()) {
            Some(restored) => Some(restore_edits(
                merged.as_ref().unwrap_or(current),
                file,
                self.history.edits(name),
                restored.edits.get(name),
            )),
            None => merged,
        }
    }

    fn restored_image(&self, service: &Service) -> Option<&'a PinnedImage> {
        self.restored?.images.get(&service.name)
    }

    /// The image that a service will run. `None` if it is not pulled or built yet.
    fn target_image(&self, service: &Service) -> Result<Option<PinnedImage>> {
        let (None, Some(image)) = (self.restored_image(service), self.images.get(&service.key)) else {
            return Ok(self.restored_image(service).cloned());
        };
        let desired = self.desired_spec(service)?;
        let follows = |spec: &Value| spec["machine"]["labels"][FOLLOW_TAG_LABEL] == "true";
        let keeps_image = |existing: &&ExistingService| {
            // Only a push releases a followed tag, so a rollback holds.
            if image.is_pushed && existing.image().name == image.name {
                return follows(&existing.spec) && follows(&desired.spec) && !self.overwrites;
            }
            let is_edited =
                || self.file_patch(existing, &desired).get("machine").is_some_and(|it| !it["image"].is_null());
            existing.image().name != image.name && !is_edited()
        };
        let from_file =
            PinnedImage { name: image.name.clone(), digest: image.digest.clone(), reference: image.reference.clone() };
        Ok(Some(self.existing_service(service).filter(keeps_image).map_or(from_file, ExistingService::image)))
    }

    /// The images and fields of the project once `services` are deployed.
    pub(super) fn resolve(&self, services: &[&Service]) -> Result<Resolved> {
        let mut resolved = Resolved::default();
        for existing in self.before {
            let (name, checksum) = (&existing.name, existing.checksum());
            let applied = self.history.fields(name, checksum).map(|fields| (checksum.to_owned(), fields.clone()));
            resolved.fields.insert(name.clone(), applied.into_iter().collect());
            let skipped = self.restored.filter(|_| existing.has_one_shot_label()).and_then(|it| it.images.get(name));
            resolved.images.insert(name.clone(), skipped.cloned().unwrap_or_else(|| existing.image()));
        }
        let latest = self.history.0.iter().rev().find_map(|release| release.resolved.as_ref());
        resolved.edits = latest.map(|latest| latest.edits.clone()).unwrap_or_default();
        for service in services {
            let desired = self.desired_spec(service)?;
            let (name, mut machine) = (&service.name, desired.spec["machine"].clone());
            let edits = match self.existing_service(service) {
                Some(existing) => {
                    let target = self.target_machine(existing, &desired);
                    remaining_edits(
                        target.as_ref().unwrap_or(&existing.spec["machine"]),
                        &machine,
                        self.history.edits(name),
                    )
                }
                None => self.restored.and_then(|it| it.edits.get(name)).cloned().unwrap_or_default(),
            };
            resolved.edits.insert(name.clone(), edits);
            if let Some(image) = self.restored.filter(|it| it.has_file_image(name)).and(self.restored_image(service)) {
                // A later `up` must not take this image for a manual change.
                machine["image"] = image.name.as_str().into();
            }
            let checksum = match self.existing_service(service) {
                Some(existing) if self.checksum_only_changes.contains(name) => existing.checksum(),
                _ => machine["labels"][CHECKSUM_LABEL].as_str().unwrap_or_default(),
            };
            resolved.fields.entry(name.clone()).or_default().insert(checksum.to_owned(), hash_fields(&machine));
            resolved.images.extend(self.target_image(service)?.map(|image| (name.clone(), image)));
        }
        resolved.edits.retain(|name, edits| !edits.is_empty() && resolved.images.contains_key(name));
        Ok(resolved)
    }

    /// The request that creates or updates a service, or `None` if it is up to date.
    fn required_write(&self, service: &Service) -> Result<Option<ServiceWrite>> {
        if self.was_changed(service) {
            return Ok(None);
        }
        let (desired, restored) = (self.desired_spec(service)?, self.restored_image(service));
        let Some(existing) = self.existing_service(service) else {
            let mut spec = desired.spec;
            if let Some(image) = restored {
                spec["machine"]["image"] = image.name.as_str().into();
            }
            if let Some(edits) = self.restored.and_then(|it| it.edits.get(&service.name)) {
                spec["machine"] = restore_edits(&spec["machine"], &spec["machine"], [].into_iter(), Some(edits));
            }
            return Ok(Some(ServiceWrite::Create { name: service.name.clone(), spec }));
        };
        let mut change = self.file_patch(existing, &desired);
        if self.scale.contains_key(&service.key) && existing.spec["replicas"] != service.replicas {
            change.insert("replicas".to_owned(), service.replicas.into());
        }
        if let Some(image) = restored.filter(|it| it.name != existing.image().name || change.contains_key("machine")) {
            change.entry("machine").or_insert(Value::Null)["image"] = image.name.as_str().into();
        }
        let is_paused = existing.rollout.state == RolloutState::Paused;
        let ignores_health = |spec: &Value| spec["update"]["ignore_health"] == true;
        if is_paused && ignores_health(&desired.spec) && !ignores_health(&existing.spec) {
            // The gate that paused this update was turned off.
            change.entry("update").or_insert(Value::Null)["ignore_health"] = true.into();
        }
        // After a pull or build, the same name may refer to a different image.
        let pull = self.target_image(service)?.is_some_and(|image| existing.image_digest != image.digest);
        if !change.is_empty() || pull {
            let image_digest = restored.map(|image| image.digest.clone());
            return Ok(Some(ServiceWrite::Update { spec: change.into(), pull, image_digest }));
        }
        // Resume a paused update even though nothing changed, since the cause of the failure may be gone.
        Ok((is_paused || self.has_rollback_alert(service)).then_some(ServiceWrite::Resume {}))
    }

    /// Whether the service's last update was rolled back. A resume request then resolves the rollback alert without
    /// changing any machine.
    fn has_rollback_alert(&self, service: &Service) -> bool {
        self.existing_service(service).is_some_and(|it| it.rollout.state == RolloutState::RolledBack)
    }

    /// Validates a service with a dry run.
    pub(crate) async fn plan_change(&mut self, service: &Service, pending: &PendingResources) -> Result<PlannedChange> {
        let planned = |action, fields| PlannedChange { fields, ..PlannedChange::new(action, "service", &service.name) };
        let Some(mut request) = self.required_write(service)? else {
            return Ok(planned(PlannedAction::Keep, vec![]));
        };
        if let (ServiceWrite::Create { .. }, Some(old)) = (&request, self.restored_image(service))
            && images::find(&self.job, &old.name).await?.is_none_or(|named| named.digest != old.digest)
        {
            return Err(image_gone(service));
        }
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

    /// Whether a replica count that was set manually stays. A change of the file or `--scale` replaces it.
    fn keeps_replicas(&self, existing: &ExistingService, service: &Service, desired: &Value) -> bool {
        existing.spec[CHECKSUM_FIELD] == desired[CHECKSUM_FIELD] && !self.scale.contains_key(&service.key)
    }

    /// Returns a note that lists the manual changes which this deployment keeps.
    pub(crate) async fn drift_note(&self, service: &Service) -> Option<String> {
        let Some(existing) = self.existing_service(service) else { return self.lost_edits_note(&service.name) };
        let desired = self.desired_spec(service).ok()?;
        let (actual, expected) = (&existing.spec["machine"], &desired.spec["machine"]);
        let mut kept = match self.history.fields(&existing.name, existing.checksum()) {
            _ if self.overwrites || self.restored.is_some() => return None,
            Some(applied) => machine_patch(&merge(actual, applied, expected), expected),
            None if expected["labels"][CHECKSUM_LABEL] == existing.checksum() => machine_patch(actual, expected),
            None => machine_patch(&merge(actual, self.legacy_fields.get(&existing.name)?, expected), expected),
        };
        kept.get_mut("labels").and_then(Value::as_object_mut).map(|labels| labels.remove(CHECKSUM_LABEL));
        let mut spec = Value::from_iter([("machine", kept)]);
        if self.keeps_replicas(existing, service, &desired.spec) {
            spec["replicas"] = service.replicas.into();
        }
        let request = ServiceWrite::Update { spec, pull: false, image_digest: None };
        let changes = self.job.write_service(&service.name, &request, true).await.ok()?;
        let fields = [changes.by_replacement, changes.at_once].concat().join(", ");
        let name = &service.name;
        (!fields.is_empty()).then(|| {
            format!(
                "service {name} was modified manually ({fields}); each change stays until the compose file changes that \
                 field"
            )
        })
    }

    /// Returns a note if a service that is created again had manual changes.
    fn lost_edits_note(&self, name: &str) -> Option<String> {
        let release = self.history.0.last().filter(|_| self.restored.is_none())?;
        let resolved = release.resolved.as_ref().filter(|it| it.fields.get(name).is_some_and(|it| !it.is_empty()))?;
        let number = release.number;
        (resolved.edits.contains_key(name) || !resolved.has_file_image(name)).then(|| {
            format!(
                "service {name} starts without its manual changes; `smartnode up --rollback={number}` restores them"
            )
        })
    }

    /// A note if the tenant's quota or limits do not allow all machines of these services.
    pub(crate) fn limit_note(&self, services: &[Service], removed: &[ExistingService]) -> Option<String> {
        let planned = |service: &Service| {
            let (name, mut spec) = (service.name.parse().ok()?, self.desired_spec(service).ok()?.spec);
            if let Some(existing) = self
                .existing_service(service)
                .filter(|it| self.keeps_replicas(it, service, &spec) && !service.every_node)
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

    /// Creates a service, or changes it if its files or its image have changed. `fields` are from its plan.
    pub(crate) async fn apply(&self, service: &Service, fields: Vec<String>) -> Result<()> {
        let name = &service.name;
        let Some(mut request) = self.required_write(service)? else {
            let outcome = match self.has_written("create-service", service) {
                true => "created",
                false if self.was_updated(service) => "updated",
                false => "unchanged",
            };
            self.job.note(format!("service {name} {outcome}"));
            return Ok(());
        };
        let (existing, image) = (self.existing_service(service), self.target_image(service)?);
        if let ServiceWrite::Create { spec, .. } | ServiceWrite::Update { spec, .. } = &mut request {
            let good = self.job.context.last_good_template(name);
            let has_new_image = good.zip(image.as_ref()).is_some_and(|(good, new)| good.image_digest != new.digest);
            update_rules::apply(spec, existing.map_or(&Value::Null, |it| &it.spec), service, has_new_image);
        }
        self.wait_for_earlier_run(service).await?;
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
        if matches!(request, ServiceWrite::Update { .. })
            && existing.is_some_and(|it| it.rollout.state == RolloutState::Paused)
        {
            // An update that replaces no machine leaves the rollout paused.
            self.job.write_service(name, &ServiceWrite::Resume {}, false).await?;
        }
        if let (ServiceWrite::Update { spec, .. }, Some(existing)) = (&request, existing) {
            let routes = |spec: &Value| serde_json::from_value::<Vec<String>>(spec["machine"]["domains"].clone());
            if let (Ok(old), Ok(new)) = (routes(&existing.spec), routes(spec)) {
                warn_removed_rules(&self.job, &old, &new).await;
            }
        }
        self.job.note(match request {
            ServiceWrite::Update { .. } if changes == ServiceChanges::default() => {
                format!("service {name} unchanged")
            }
            ServiceWrite::Update { .. } if fields.is_empty() => format!("service {name} updated"),
            ServiceWrite::Update { spec, .. } => {
                format!(
                    "service {name} updated: {}",
                    describe_changes(fields, &spec, existing.map(|it| it.image()).zip(image))
                )
            }
            ServiceWrite::Resume {} if self.has_rollback_alert(service) => format!("service {name} unchanged"),
            ServiceWrite::Resume {} => format!("resumed the update of service {name}"),
            ServiceWrite::Create { .. } => format!("service {name} created"),
        });
        Ok(())
    }

    /// Replaces a service's machines, unless this deployment has done so.
    pub(crate) async fn recreate(&self, service: &Service) -> Result<()> {
        let has_run =
            self.was_updated(service) || self.is_stopped(service) || self.has_written("start-service", service);
        let is_done = (service.is_one_shot && has_run)
            || ["create-service", "restart-service"].iter().any(|verb| self.has_written(verb, service));
        let Some(before) = self.existing_service(service).filter(|_| !is_done) else { return Ok(()) };
        if self.job.inspect::<ExistingService>(&service.name).await?.template == before.template {
            self.wait_for_earlier_run(service).await?;
            self.job.recreate_service(&service.name).await?;
            self.job.note(format!("replacing the machines of service {}", service.name));
        }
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
        let is_new = self.has_written("create-service", service) || (service.is_one_shot && self.was_updated(service));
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
}

/// Keeps the settings that [`update_rules`] manages.
fn machine_patch(current: &Value, target: &Value) -> Value {
    let mut patch = create_merge_patch(current, target);
    if let Some(Value::Object(labels)) = patch.get_mut("labels") {
        labels
            .retain(|label, value| ![ONE_SHOT_LABEL, NO_DOWNGRADE_LABEL].contains(&label.as_str()) || !value.is_null());
    }
    if let Some(fields) = patch.as_object_mut().filter(|_| current["labels"][ONE_SHOT_LABEL] == "true") {
        fields.retain(|field, value| field != "exclusive" && (field != "restart" || *value != "on-failure"));
    }
    patch
}

/// Lists the changed fields, with the names of variables, and the old and the new image. Other values may be confidential.
fn describe_changes(mut fields: Vec<String>, patch: &Value, images: Option<(PinnedImage, PinnedImage)>) -> String {
    if let Some((field, variables)) = fields.iter_mut().find(|it| *it == "env").zip(patch["machine"]["env"].as_object())
    {
        let names = Vec::from_iter(variables.keys().take(LISTED_VARIABLES_MAX).map(String::as_str)).join(", ");
        *field = format!("env ({names}{})", if variables.len() > LISTED_VARIABLES_MAX { ", ..." } else { "" });
    }
    if let Some((field, (old, new))) = fields.iter_mut().find(|field| *field == "image").zip(images) {
        *field = match old.name == new.name {
            true => format!("image {} ({:.10} -> {:.10})", new.label(), old.digest, new.digest),
            false => format!("image {} -> {}", old.label(), new.label()),
        };
    }
    fields.join(", ")
}

fn image_gone(service: &Service) -> Failure {
    let message = format!("the image that service {} ran in that version is no longer stored", service.name);
    Failure::new(Code::NotFound, message).hint("roll back to a later version, or build or pull that image again")
}

/// Adds the compose file location to an error. Most API fields have the same name there.
fn with_service_location(service: &Service, failure: Failure) -> Failure {
    let (field, value) = (failure.refusal.field.clone(), failure.refusal.value.clone());
    let key = match field.as_deref().unwrap_or_default() {
        "image_digest" => return image_gone(service),
        "publish" => "ports",
        "folders" => "volumes",
        "env" => "environment",
        "network" => "networks",
        "replicas" | "node" | "cpu_millis" | "memory_bytes" | "burst_cpu_millis" | "burst_memory_bytes" => "deploy",
        field => field,
    };
    let failure = with_location(&["services", &service.key, key], &value.unwrap_or_default(), failure);
    if failure.class == Class::Invalid { failure.hint("fix the compose file and retry") } else { failure }
}
