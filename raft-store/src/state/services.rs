//! Tenant operations on services: create, update, roll back and delete.
//!
//! The ledger lists each service's machines, and controllers reconcile them with the desired state (`reconcile`). A
//! standalone machine with the service's label shares the service's ports and DNS name, but is not managed by it.
//!
//! In DNS, a machine's name takes precedence over a service's, so the two must not share a name.

mod addresses;
mod demand;
mod evictions;
mod lifecycle;
mod reconcile;
mod replacement;
mod restart;
mod surge;

use std::collections::BTreeSet;

use fabric::limits::NAME_BYTES_MAX;
use fabric::model::{
    Desired, JobRun, MachineHistory, MachineRecord, Name, Rollout, RolloutState, SERVICE_LABEL, ServiceChange,
    ServiceRecord, ServiceSpec, ServiceSpecUpdate,
};
use fabric::{Code, Digest, MachineId, NodeId, Refusal, reason};

use super::exposure::close_automatic_port;
use super::routes::RouteChange;
use super::service_tokens::issue_token_if_enabled;
use super::{State, check_name, check_revision};
use crate::command::{Command, CommandV1, Outcome, ServiceCommand};

pub(super) const SERVICES_MAX: usize = 20_000;
const SERVICES_MAX_LEVEL_4: usize = 10_000;
/// Maximum length of the `-N` suffix in a machine's name.
const SUFFIX_BYTES_MAX: usize = 7;

/// Tenant and name of a service.
pub(super) type ServiceKey = (Name, Name);

impl State {
    pub fn service(&self, tenant: &Name, name: &Name) -> Option<&ServiceRecord> {
        self.services.get(&(tenant.clone(), name.clone()))
    }

    /// A tenant's services, sorted by name. Excludes those of sub-tenants.
    pub fn services_of(&self, tenant: &Name) -> impl Iterator<Item = &ServiceRecord> + '_ {
        super::entries_after(&self.services, tenant, "")
    }

    /// The service that a machine belongs to. A label alone does not make a machine part of a service.
    pub fn service_of(&self, machine: MachineId) -> Option<&ServiceRecord> {
        self.services.get(self.index.machine_services.get(&machine)?)
    }

    /// Whether a service's machine is draining, so that ports and names no longer route to it.
    pub fn is_machine_draining(&self, machine: MachineId) -> bool {
        let Some(service) = self.service_of(machine) else { return false };
        service.members.get(&machine).is_some_and(|member| member.drain_start_ms.is_some())
            || service.options.evictions.iter().any(|it| it.machine == machine && it.is_withdrawn)
    }

    /// Sorts a replica's candidate nodes so that zones and nodes with the fewest other replicas come first. The ledger
    /// does this because concurrent schedulers do not see each other's placements. Nodes where the machine failed to
    /// start come last, and preferred constraints take precedence over the spread.
    pub(super) fn sort_for_spread(&self, machine: &MachineRecord, mut candidates: Vec<NodeId>) -> Vec<NodeId> {
        let Some(service) = self.service_of(machine.id) else { return candidates };
        let others = service.members.keys().filter(|other| **other != machine.id);
        let taken = others.filter_map(|other| Some(self.machines.get(other)?.placement?.node)).collect::<Vec<_>>();
        let zone = |node: &NodeId| self.nodes.get(node).map(|record| record.zone.as_str());
        let taken_zones: Vec<Option<&str>> = taken.iter().map(zone).collect();
        candidates.sort_by_cached_key(|node| {
            let own_zone = zone(node);
            let in_zone = taken_zones.iter().filter(|other| **other == own_zone).count();
            (
                machine.spec.options.history.failure_recency(*node),
                self.missed_preferences(*node, &machine.spec.options.preferences),
                in_zone,
                taken.iter().filter(|other| *other == node).count(),
            )
        });
        candidates
    }

    /// Replica numbers that are unavailable, because the tenant already has a machine or service named `SERVICE-N`.
    pub fn taken_replica_numbers(&self, service: &ServiceRecord) -> BTreeSet<u32> {
        let (tenant, own) = (&service.tenant, &service.name);
        // Names that continue with a hyphen and a digit sort before this text, and those with a letter after it.
        let end = format!("{own}-a");
        let has_prefix = |name: &&Name| name.as_str() < end.as_str();
        let machines = self.index.machine_names.get(tenant).into_iter().flat_map(|names| names.range(own.clone()..));
        let machines = machines.map(|(name, _)| name).take_while(has_prefix);
        let services = self.services.range((tenant.clone(), own.clone())..);
        let services =
            services.take_while(|((owner, _), _)| owner == tenant).map(|((_, name), _)| name).take_while(has_prefix);
        let number = |name: &Name| name.as_str().strip_prefix(own.as_str())?.strip_prefix('-')?.parse::<u32>().ok();
        machines.chain(services).filter_map(number).collect()
    }

    /// Checks that no service has the name that a new machine wants.
    pub(super) fn check_no_service(&self, tenant: &Name, name: &Name) -> Result<(), Refusal> {
        if self.service(tenant, name).is_none() {
            return Ok(());
        }
        let message = reason!(NameUsedByService, tenant, name);
        Err(Refusal::new(Code::Exists, message).field("name", name).hint(reason!(ChooseName)))
    }

    /// Checks that no machine has the name that a new service wants. A standalone machine with a service label is
    /// exempt.
    fn check_no_machine(&self, tenant: &Name, name: &Name) -> Result<(), Refusal> {
        let conflicts = |machine: &&MachineRecord| {
            let owns_name = machine.spec.service().is_none() || self.service_of(machine.id).is_some();
            owns_name && machine.desired != Desired::Deleted
        };
        let Some(machine) = self.machine_by_name(tenant, name).filter(conflicts) else { return Ok(()) };
        let message = reason!(NameUsedByMachine, tenant, machine.name);
        Err(Refusal::new(Code::Exists, message).field("name", name).hint(reason!(RenameOrDeleteMachine, name)))
    }

    pub(super) fn require_service(&self, tenant: &Name, name: &Name) -> Result<&ServiceRecord, Refusal> {
        check_name("service", name)?;
        self.service(tenant, name).ok_or_else(|| {
            Refusal::new(Code::NotFound, reason!(ServiceNotFound, tenant, name))
                .field("service", name)
                .hint(reason!(ListServices))
        })
    }

    /// Validates the spec and its references, and adds the service label that lets its machines share ports and a name.
    fn validated_service_spec(&self, tenant: &Name, name: &Name, spec: &ServiceSpec) -> Result<ServiceSpec, Refusal> {
        let mut spec = spec.clone();
        spec.machine.labels.insert(SERVICE_LABEL.to_owned(), name.to_string());
        // A template carries no machine history.
        spec.machine.options.history = MachineHistory::default();
        if self.has_safe_defaults() {
            close_automatic_port(self.service(tenant, name).map(|old| &old.spec.machine), &mut spec.machine);
        }
        spec.check_with(self.has_groups())?;
        if let Some(node) = spec.machine.pinned {
            self.node_of(node)?;
        }
        let missing = |network: &&Name| self.network_by_name(tenant, network).is_none();
        if let Some(network) = spec.machine.networks.iter().map(|attachment| &attachment.network).find(missing) {
            return Err(Refusal::new(Code::NotFound, reason!(NetworkNotFound, tenant, network))
                .field("network", network)
                .hint(reason!(CreateNetwork)));
        }
        self.check_ingress_ports(self.service(tenant, name).map(|old| &old.spec.machine), &spec.machine)?;
        self.check_ports(MachineId::default(), tenant, &spec.machine)?;
        if self.has_safe_defaults() && spec.machine.app().is_some() && self.service(tenant, name).is_none() {
            self.check_template_ports(tenant, &spec.machine)?;
        }
        self.check_ingress_routes(RouteChange { tenant, name, spec: &spec.machine })?;
        spec.machine = self.pin_secret_versions(tenant, &spec.machine)?.into_owned();
        Ok(spec)
    }

    pub(super) fn apply_service(
        &mut self,
        tenant: &Name,
        name: &Name,
        command: &ServiceCommand,
    ) -> Result<Outcome, Refusal> {
        let is_standby = self.check_site_service(tenant, name, command)?;
        self.check_unit_service((tenant, name), command)?;
        let group_before = self.project_standby_key(tenant, name);
        let outcome = match command {
            ServiceCommand::Create(request) => {
                self.create_service(tenant, name, request, is_standby || self.is_spare_job(&request.spec))?
            }
            ServiceCommand::Change {
                change: change @ (ServiceChange::Start | ServiceChange::Stop { .. }),
                expected_revision,
            } if self.service(tenant, name).is_some_and(|it| self.is_spare_job(&it.spec)) => {
                check_revision(*expected_revision, self.require_service(tenant, name)?.revision)?;
                self.switch_service(tenant, name, matches!(change, ServiceChange::Start));
                Outcome::Done { revision: self.require_service(tenant, name)?.revision }
            }
            ServiceCommand::Change { change, expected_revision } => {
                let outcome = self.change_service(tenant, name, change, *expected_revision)?;
                self.switch_members(tenant, name, change);
                if matches!(change, ServiceChange::Stop { .. }) {
                    self.cancel_site_start(tenant, name);
                }
                outcome
            }
            ServiceCommand::Delete { expected_revision } => self.delete_service(tenant, name, *expected_revision)?,
            ServiceCommand::Reconcile(steps) => return self.reconcile_service(tenant, name, steps),
        };
        self.hold_unit_service(tenant, name);
        if let Some(key) = group_before.or_else(|| self.project_standby_key(tenant, name)) {
            self.touch_site_group(&key);
        }
        Ok(outcome)
    }

    fn create_service(
        &mut self,
        tenant: &Name,
        name: &Name,
        request: &ServiceSpecUpdate,
        is_stopped: bool,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        if name.as_str().len() + SUFFIX_BYTES_MAX > NAME_BYTES_MAX {
            let longest = NAME_BYTES_MAX - SUFFIX_BYTES_MAX;
            return Err(Refusal::new(Code::Invalid, reason!(ServiceNameLength, longest))
                .field("name", name)
                .hint(reason!(ShortenServiceName)));
        }
        if self.service(tenant, name).is_some() {
            return Err(Refusal::new(Code::Exists, reason!(ServiceExists, tenant, name))
                .field("name", name)
                .hint(reason!(UpdateService, name)));
        }
        self.check_no_machine(tenant, name)?;
        let limit = if self.has_large_tables() { SERVICES_MAX } else { SERVICES_MAX_LEVEL_4 };
        if self.services.len() >= limit {
            return Err(Refusal::new(Code::Limit, reason!(ServiceLimit, limit)));
        }
        let spec = self.validated_service_spec(tenant, name, &request.spec)?;
        let image = self.runnable_image(tenant, &spec.machine.image)?;
        let (created_ms, revision) = (self.now_ms(), self.revision());
        let key = (tenant.clone(), name.clone());
        let mut service = ServiceRecord { revision, ..ServiceRecord::new(key, spec, image, created_ms) };
        service.options.stopped = is_stopped;
        issue_token_if_enabled(&mut service, false, self.next_token_generation(), created_ms);
        self.put_service(self.with_addresses(service));
        Ok(Outcome::Done { revision })
    }

    fn put_service(&mut self, service: ServiceRecord) {
        let key = (service.tenant.clone(), service.name.clone());
        if let Some(before) = self.services.get(&key) {
            self.index.index_domains(before, false);
            self.index.index_addresses(before, false);
        }
        self.index.index_domains(&service, true);
        self.index.index_addresses(&service, true);
        self.services.insert(key, service);
    }

    fn change_service(
        &mut self,
        tenant: &Name,
        name: &Name,
        change: &ServiceChange,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let service = self.require_service(tenant, name)?;
        check_revision(expected, service.revision)?;
        let now_ms = self.now_ms();
        let mut replaced_access = None;
        let mut changed = match change {
            ServiceChange::Spec(request) => self.with_service_spec(service, request)?,
            ServiceChange::RollBack(to) => {
                let restored = with_rollback(service, *to, now_ms)?;
                let mut spec = restored.spec.machine.clone();
                replaced_access = self.service_access(tenant, name);
                if let Some(access) = &replaced_access {
                    spec.keep_access_rules(access);
                }
                // An old template does not reserve its secrets, ports or domains, so check them again.
                self.pin_secret_versions(tenant, &spec)?;
                self.check_ingress_ports(Some(&service.spec.machine), &spec)?;
                self.check_ports(MachineId::default(), tenant, &spec)?;
                self.check_ingress_routes(RouteChange { tenant, name, spec: &spec })?;
                self.check_site_template((tenant, name), &spec)?;
                restored
            }
            ServiceChange::Resume => with_update_resumed(service, now_ms),
            ServiceChange::Run => with_new_run(service, now_ms)?,
            ServiceChange::RotateToken => self.with_rotated_token(service)?,
            ServiceChange::Restart { update_secrets } => self.with_restart(service, *update_secrets)?,
            ServiceChange::RestartInPlace { update_secrets } => self.with_restart_in_place(service, *update_secrets)?,
            ServiceChange::Stop { .. } => self.with_stopped(service, true)?,
            ServiceChange::Start => self.with_stopped(service, false)?,
        };
        changed.options.release_pending = super::registry::keeps_pending_release(service, &changed, change);
        issue_token_if_enabled(&mut changed, service.spec.machine.options.api, self.next_token_generation(), now_ms);
        // After an automatic rollback, resubmitting the restored spec changes nothing else, but still clears the
        // failure.
        let closes_failure = service.rollout.state == RolloutState::RolledBack
            && self.settings.feature_level >= crate::limits::ALERT_NOTICE_LEVEL;
        if changed == *service && !closes_failure {
            return Ok(Outcome::Done { revision: service.revision });
        }
        self.check_replacements(service, &changed)?;
        let revision = self.revision();
        changed = self.with_addresses(changed);
        changed.revision = revision;
        // Invalidate steps that were planned against the old spec.
        changed.step_count += 1;
        // An explicit change resets the failure backoff.
        (changed.failures, changed.not_before_ms, changed.wait_reason) = (0, 0, None);
        if changed.rollout.state == RolloutState::RolledBack {
            changed.rollout = Rollout { state: RolloutState::Done, since_ms: now_ms, reason: None };
        }
        self.put_service(changed);
        if let Some(access) = &replaced_access {
            self.keep_access_rules(tenant, name, access);
        }
        Ok(Outcome::Done { revision })
    }

    fn with_service_spec(
        &self,
        service: &ServiceRecord,
        request: &ServiceSpecUpdate,
    ) -> Result<ServiceRecord, Refusal> {
        let mut spec = self.validated_service_spec(&service.tenant, &service.name, &request.spec)?;
        let kind = |spec: &ServiceSpec| (spec.job.is_some(), spec.every_node);
        if kind(&spec) != kind(&service.spec) {
            let message = reason!(ServiceKindFixed);
            return Err(Refusal::new(Code::Invalid, message)
                .field("service", &service.name)
                .hint(reason!(RecreateService)));
        }
        let image = match spec.options.image_digest.take() {
            Some(digest) => self.retained_image(service, &spec.machine.image, digest)?,
            None if spec.machine.image == service.spec.machine.image && !request.pull => service.image,
            None => self.runnable_image(&service.tenant, &spec.machine.image)?,
        };
        let (mut changed, now_ms) = (service.clone(), self.now_ms());
        if spec.machine != service.spec.machine || image != service.image {
            changed.set_template(spec.machine.clone(), image, now_ms);
            changed.rollout = initial_rollout(&changed, now_ms);
            if service.scaled_replicas == 0 {
                // Scale up from zero to test the new template immediately, even without requests.
                (changed.scaled_replicas, changed.scaled_ms) = (1, now_ms);
            }
        }
        if service.spec.scaling.is_none() {
            // The starting count for autoscaling, if the new spec enables it.
            changed.scaled_replicas = spec.replicas;
        }
        changed.spec = spec;
        if job_schedule(&changed.spec) != job_schedule(&service.spec) {
            // Start the new schedule now, so that its past occurrences do not count as missed runs.
            changed.rollout.since_ms = now_ms;
        }
        Ok(changed)
    }

    /// Accepts only the tenant's named images and those of the service's templates. Any other digest may be another
    /// tenant's, or deleted.
    fn retained_image(&self, service: &ServiceRecord, name: &Name, digest: Digest) -> Result<Digest, Refusal> {
        self.image_of(&service.tenant, name)?;
        // A restore and a standby store the images of a project's earlier versions under other names.
        let is_named = self.images_of(&service.tenant).any(|image| image.digest == digest);
        if is_named || service.image == digest || service.history.iter().any(|it| it.image == digest) {
            return Ok(digest);
        }
        Err(Refusal::new(Code::NotFound, reason!(ImageNotFound, service.tenant, format!("{name}@{}", digest.short())))
            .field("image_digest", digest)
            .hint(reason!(ListTemplates, service.name)))
    }

    pub(super) fn delete_service(
        &mut self,
        tenant: &Name,
        name: &Name,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let service = self.require_service(tenant, name)?;
        check_revision(expected, service.revision)?;
        let machines: Vec<MachineId> = service.members.keys().copied().collect();
        if let Some(service) = self.services.remove(&(tenant.clone(), name.clone())) {
            self.index.index_domains(&service, false);
            self.index.index_addresses(&service, false);
        }
        for machine in machines {
            self.index.machine_services.remove(&machine);
            // Fails only if the machine is already being deleted.
            let _ = self.set_desired(machine, Desired::Deleted, None, None);
        }
        Ok(Outcome::Removed)
    }

    /// Removes a deleted machine from its service's member list.
    pub(super) fn leave_service(&mut self, machine: MachineId) {
        let service = self.index.machine_services.remove(&machine).and_then(|key| self.services.get_mut(&key));
        if let Some(service) = service {
            service.members.remove(&machine);
            service.options.surge = None;
            service.options.restarting.remove(&machine);
            service.options.evictions.retain(|eviction| eviction.machine != machine);
        }
    }

    /// Rejects a command that changes a single machine of a service, because the machine would then differ from the
    /// service's spec.
    pub(super) fn check_standalone(&self, command: &Command) -> Result<(), Refusal> {
        use CommandV1::*;
        let machine = match command {
            SetDesired { machine, desired: Desired::Running, .. } => return self.check_member_start(*machine),
            SetDesired { machine, desired: Desired::Stopped, .. }
            | UpdateLabels { machine, .. }
            | SetMachineFirewall { machine, .. }
            | UpdateMachine { machine, .. } => *machine,
            _ => return Ok(()),
        };
        let Some(service) = self.service_of(machine) else { return Ok(()) };
        let (name, service) = (self.machine_of(machine)?.name.clone(), &service.name);
        let message = reason!(ManagedByService, name, service);
        Err(Refusal::new(Code::PartOfService, message).field("machine", name).hint(reason!(UpdateOrScale, service)))
    }
}

/// The rollout state after a template change. Unchanged for a job, whose next run simply uses the new template.
fn initial_rollout(service: &ServiceRecord, now_ms: u64) -> Rollout {
    match service.spec.job.is_some() {
        true => service.rollout.clone(),
        false => Rollout { state: RolloutState::Running, since_ms: now_ms, reason: None },
    }
}

/// Schedule and time zone of a job.
fn job_schedule(spec: &ServiceSpec) -> Option<(Option<&str>, &str)> {
    spec.job.as_ref().map(|job| (job.schedule.as_deref(), job.time_zone.as_str()))
}

fn with_rollback(service: &ServiceRecord, to: Option<u64>, now_ms: u64) -> Result<ServiceRecord, Refusal> {
    let name = &service.name;
    let Some(template) = to.or_else(|| service.history.last().map(|earlier| earlier.number)) else {
        return Err(Refusal::new(Code::NotFound, reason!(NoPreviousVersion, name)).field("service", name));
    };
    let mut changed = service.clone();
    if template != service.template {
        if !changed.roll_back_to(template, now_ms) {
            return Err(Refusal::new(Code::NotFound, reason!(TemplateExpired, name, template))
                .field("to", template)
                .hint(reason!(ListTemplates, name)));
        }
        changed.rollout = initial_rollout(&changed, now_ms);
    }
    Ok(changed)
}

fn with_update_resumed(service: &ServiceRecord, now_ms: u64) -> ServiceRecord {
    let mut changed = service.clone();
    if changed.rollout.state == RolloutState::Paused {
        changed.rollout = Rollout { state: RolloutState::Running, since_ms: now_ms, reason: None };
    }
    changed
}

fn with_new_run(service: &ServiceRecord, now_ms: u64) -> Result<ServiceRecord, Refusal> {
    let name = &service.name;
    let Some(job) = &service.spec.job else {
        return Err(Refusal::new(Code::Invalid, reason!(NotAJob, name)).field("service", name));
    };
    if let Some(run) = service.runs.iter().find(|run| run.ended_ms.is_none() && !job.overlap) {
        return Err(Refusal::new(Code::InUse, reason!(RunInProgress, run.number, name)).field("service", name));
    }
    let mut changed = service.clone();
    changed.add_run(JobRun { due_ms: now_ms, started_ms: now_ms, ..JobRun::default() });
    Ok(changed)
}
