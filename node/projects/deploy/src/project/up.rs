//! `up`: creates images, networks, volumes and services, in that order. Every step is idempotent, so another node can
//! rerun the request from the start.

mod orphans;
mod protection;
mod rollout;
mod unattended;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::Code;
use fabric::model::SERVICE_LABEL;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::DEPLOY_TIMEOUT_MAX;
use smartnode_api_types::types::{
    CreateNetwork, DeploymentPlan, Desired, Machine, MachineState, Network, PlannedAction, PlannedChange,
    RegistryLogin, UpOptions, internal_firewall,
};
use smartnode_compose::plan::{self, Plan, names};
use smartnode_project::{Layout, PROJECT_LABEL, mount_source};

use super::fill::VolumeFiller;
use super::folders::Mounter;
use super::history::{History, Resolved};
use super::images::{ImageResolver, Images};
use super::layout::split_folder_notes;
use super::merge::FieldHashes;
use super::services::{PendingResources, ServiceReconciler, report_problems};
use super::spec::{LoadedProject, ProjectSpec, compose_error, load, with_location};
use super::steps::hand_over_ports;
use super::storage::{self, StorageReport, Volumes};
use super::update_rules::detect_one_shots;
use super::uploads::FolderUpload;
use super::{claims, file_stores, legacy_fields, release, snapshots};
use crate::client::DeployJob;
use crate::context::GoodTemplate;
use crate::existing_service::ExistingService;
use crate::monitor::{self, Monitor, Scale};
use crate::route_changes::login_hosts;
use crate::route_changes::warn_missing_auth;

/// Maximum number of retries when a concurrently created network takes the chosen subnet.
const SUBNET_RETRIES_MAX: u32 = 8;

/// The request to deploy a version of a project.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Up {
    pub(super) options: UpOptions,
    pub(super) folders: BTreeMap<String, FolderUpload>,
    /// Notes from planning.
    pub(super) notes: Vec<String>,
    /// See [`UpOptions::has_default_timeout`].
    #[serde(default)]
    extends_waits: bool,
    /// For a rollback, the version to restore.
    #[serde(default)]
    pub(super) restored: Option<Resolved>,
    /// The templates to which services return if the deployment fails. Empty for a rollback.
    #[serde(default)]
    last_good: BTreeMap<String, GoodTemplate>,
    /// The patches that restore the replica counts of all existing services. Empty for a rollback.
    #[serde(default)]
    scales: BTreeMap<String, Scale>,
    /// The version that ran before this deployment.
    #[serde(default)]
    previous: Option<u64>,
    /// See [`Resolved::replaces_healthy`].
    #[serde(default)]
    replaces_healthy: Option<u64>,
    /// The monitor of the pending version that this deployment replaces.
    #[serde(default)]
    pub(super) superseded: Option<Monitor>,
    /// The names of the services that a superseded deployment has changed. This one monitors and reverts them too.
    #[serde(default)]
    inherited: BTreeSet<String>,
    /// The keys of the services whose definition in the file is not deployed yet.
    #[serde(default)]
    pub(super) edited: BTreeSet<String>,
    /// Whether the project is locked. Only for planning.
    #[serde(skip)]
    is_locked: bool,
}

/// The project's current resources, and a plan adapted to them.
struct ProjectState {
    plan: Plan,
    history: History,
    legacy_fields: BTreeMap<String, FieldHashes>,
    images: Images,
    pulled: Vec<String>,
    before: Vec<ExistingService>,
    orphans: Vec<ExistingService>,
    machines: Vec<Machine>,
    volumes: Volumes,
    report: StorageReport,
    /// Ports that machines of the project will release.
    freed_ports: BTreeSet<u16>,
    /// For a rollback, the hosts that require a login.
    login_hosts: BTreeSet<String>,
}

pub(crate) fn label_selector(project: &str) -> String {
    format!("{PROJECT_LABEL}={project}")
}

/// Fails if data on machine disks would be lost, unless the request accepts that.
pub(crate) fn check_losses(losses: &[String], options: &UpOptions) -> Result<()> {
    let (Some(first), false) = (losses.first(), options.accept_loss) else { return Ok(()) };
    let all = losses.join(", ");
    let message = format!(
        "data in {all} would be lost because a volume will be mounted there; save the data with \
         `smartnode machine cp -a {first}/. DIR` and copy it back after deploying"
    );
    Err(fabric::Refusal::new(Code::Loss, message)
        .field("accept_loss", all)
        .hint("set accept_loss to discard the data")
        .into())
}

/// Removes options that have no effect. Pins secret versions, so that a new value updates the services that use it.
fn adapt_plan(plan: &mut Plan, images: &Images, secrets: &BTreeMap<String, u64>) {
    for service in &mut plan.services {
        // Unsetting a variable has an effect only if the image defines it, so drop the others.
        if let Some(config) = images.get(&service.key).and_then(|image| image.config.as_ref()) {
            service.machine.unset_env.retain(|name| config.env.contains_key(name));
        }
        for used in service.machine.secrets.values_mut() {
            if let Some(version) = secrets.get(used.as_str()) {
                *used = format!("{used}@{version}");
            }
        }
    }
}

impl Up {
    pub(super) fn new(options: UpOptions) -> Result<Self> {
        monitor::check_period(options.stable_ms)?;
        Ok(Up { extends_waits: options.has_default_timeout, options, ..Up::default() })
    }

    fn is_selected(&self, service: &plan::Service) -> bool {
        self.options.services.is_empty() || self.options.services.contains(&service.key)
    }

    /// The note for a service that a rollback changes only by name. An old migration would run on the new schema.
    fn skip_note(&self, service: &plan::Service) -> Option<String> {
        let restored = self.restored.as_ref().filter(|_| !self.options.services.contains(&service.key))?;
        let name = &service.name;
        if service.is_one_shot {
            return Some(format!("skipping one-shot service {name}; name it to run its old version"));
        }
        (restored.undeployed.contains(&service.key)).then(|| {
            format!("skipping service {name}, which that version did not deploy; choose an earlier version for it")
        })
    }

    fn recreates(&self, service: &plan::Service) -> bool {
        self.options.force_recreate && self.is_selected(service)
    }

    /// The services to change, in their starting order.
    fn deployed<'a>(&self, plan: &'a Plan) -> Vec<&'a plan::Service> {
        let is_deployed =
            |it: &&plan::Service| self.skip_note(it).is_none() && (self.is_selected(it) || !self.options.no_deps);
        plan.services.iter().filter(is_deployed).collect()
    }

    fn reconciler<'a>(&'a self, job: &DeployJob<'a>, state: &'a ProjectState) -> ServiceReconciler<'a> {
        ServiceReconciler {
            job: *job,
            images: &state.images,
            restored: self.restored.as_ref(),
            logins: &state.login_hosts,
            before: &state.before,
            history: &state.history,
            legacy_fields: &state.legacy_fields,
            freed_ports: &state.freed_ports,
            checksum_only_changes: BTreeSet::new(),
            extends_waits: self.extends_waits,
            overwrites: self.options.overwrite,
            scale: &self.options.scale,
        }
    }

    /// The plans for the requested services and for all. With `is_running`, also stores the read-only folders.
    async fn plan_files(
        &self,
        job: &DeployJob<'_>,
        spec: &ProjectSpec,
        LoadedProject { project, bundle }: &LoadedProject,
        is_running: bool,
    ) -> Result<(Plan, Plan)> {
        let mut plan = plan::plan_services(bundle, project, &self.options.services).map_err(compose_error)?;
        let mut full_plan = plan::plan(bundle, project).map_err(compose_error)?;
        for (key, replicas) in &self.options.scale {
            let service = plan.services.iter_mut().find(|service| service.key == *key && !service.every_node);
            service
                .ok_or_else(|| Failure::invalid("scale", key, "a replicated service of this deployment"))?
                .replicas = *replicas;
        }
        let (uploads, is_rollback) = (is_running.then_some(&self.folders), self.restored.is_some());
        let mounter = Mounter { job: *job, spec, directory: &project.folder, uploads, is_rollback };
        mounter.apply(&mut plan, &mut full_plan).await?;
        Ok((plan, full_plan))
    }

    /// Reads the project's state from the cluster. Also pulls images if `logins` is set.
    async fn load_state(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &ProjectSpec,
        logins: Option<&BTreeMap<String, RegistryLogin>>,
    ) -> Result<ProjectState> {
        let (options, loaded, level) = (&self.options, load(&spec.source, name)?, job.context.feature_level());
        let (mut plan, full_plan) = self.plan_files(job, spec, &loaded, logins.is_some()).await?;
        let resolver =
            ImageResolver { overrides: &spec.images, pull: options.pull, logins, assume_built: options.assume_built };
        let (images, pulled) = resolver.resolve_all(job, &plan).await?;
        let mut declared = names::service_names(&loaded.project);
        declared.extend(options.left_out.iter().map(|key| names::service_name(&loaded.project, key)));
        let mut existing = job.list::<ExistingService>(Some(&label_selector(name))).await?;
        existing.retain(|it| it.is_composed() || declared.contains(&it.name));
        let (before, orphans): (Vec<ExistingService>, Vec<ExistingService>) =
            existing.into_iter().partition(|it| declared.contains(&it.name));
        detect_one_shots(&mut plan.services, &before);
        let machines: Vec<Machine> = job.list(Some(&label_selector(name))).await?;
        let login_hosts = if self.restored.is_some() { login_hosts(job).await? } else { BTreeSet::new() };
        let volumes = storage::list_volumes(job).await?;
        super::images::constrain_platforms(&mut plan.services, &job.context.architectures());
        adapt_plan(&mut plan, &images, &spec.secrets);
        let planned = full_plan.volumes.iter().map(|volume| volume.name.clone()).collect();
        let claims = claims::load(job, name, &volumes, &planned).await?;
        let in_use = &storage::mounted_volumes(&before);
        Layout { full_plan: &full_plan, directory: &loaded.project.folder, volumes: &volumes, claims: &claims, in_use }
            .apply(&mut plan);
        let versions = job.context.project_versions(name)?;
        let mut report = storage::resolve(&mut plan, &full_plan.volumes, &volumes, &images, &before, &versions, level)?;
        report.notes.extend(claims::check_collisions(&plan, &volumes, &claims, in_use)?);
        report.notes.extend(file_stores::add(&mut plan, &volumes, level));
        report.notes.extend(split_folder_notes(&plan, &machines));
        let ports = |machine: &Machine| {
            let service = machine.spec.labels.get(SERVICE_LABEL).cloned().unwrap_or_default();
            machine.spec.publish.iter().map(|port| (service.clone(), port.host_port)).collect::<Vec<_>>()
        };
        let published: Vec<(String, u16)> = machines.iter().flat_map(ports).collect();
        let removed = orphans.iter().filter(|_| options.remove_orphans).map(|orphan| orphan.name.as_str()).collect();
        let freed_ports = hand_over_ports(&mut plan, &published, &removed);
        let (history, legacy_fields) =
            (History::of(&versions), legacy_fields::derive(&versions, &plan, &images, &before));
        Ok(ProjectState {
            plan,
            history,
            legacy_fields,
            images,
            pulled,
            before,
            orphans,
            machines,
            volumes,
            report,
            freed_ports,
            login_hosts,
        })
    }

    /// Plans the deployment and validates it as far as possible. `new_secrets` are those whose version does not exist
    /// yet.
    pub(crate) async fn plan(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &ProjectSpec,
        new_secrets: &[String],
    ) -> Result<DeploymentPlan> {
        let state = self.load_state(job, name, spec, None).await?;
        let ProjectState { plan, images, pulled, orphans, machines, volumes, report, .. } = &state;
        let (losses, mut notes) = (report.losses.clone(), report.notes.clone());
        let mut changes: Vec<_> =
            pulled.iter().map(|it| PlannedChange::new(PlannedAction::Pull, "image", it)).collect();
        let missing = missing_networks(job, plan).await?;
        for network in &plan.networks {
            let is_new = missing.contains(&network);
            if is_new {
                create_network(job, network, true).await?;
            }
            let action = if is_new { PlannedAction::Create } else { PlannedAction::Keep };
            changes.push(PlannedChange::new(action, "network", &network.name));
        }
        changes.extend(storage::planned_changes(plan, volumes, &mut notes)?);
        changes.extend(self.plan_protection(job, plan, spec, &mut notes).await?);
        if self.options.snapshot {
            notes.extend(snapshots::plan(job, name, machines, plan).await?);
        }
        let secrets = spec.secrets.iter().filter(|(name, _)| new_secrets.contains(name));
        let pending = PendingResources {
            networks: missing.iter().map(|network| network.name.clone()).collect(),
            secrets: secrets.map(|(name, version)| format!("{name}@{version}")).collect(),
        };
        let mut reconciler = self.reconciler(job, &state);
        notes.extend(self.check_irreversible(&reconciler, &state)?);
        notes.extend(plan.services.iter().filter_map(|service| self.skip_note(service)));
        for service in self.deployed(plan) {
            let mut change = reconciler.plan_change(service, &pending).await?;
            if change.action == PlannedAction::Keep && self.recreates(service) {
                change = PlannedChange { action: PlannedAction::Update, fields: vec!["restart".to_owned()], ..change };
            } else if change.action == PlannedAction::Keep
                && !self.machines_to_rerun(plan, service, machines).is_empty()
            {
                let when = if self.options.sync { " after its files are synced" } else { "" };
                notes.push(format!("service {} has exited and will run again{when}", service.name));
            }
            changes.push(change);
            if reconciler.is_stopped(service) {
                notes.push(format!("service {} is stopped and will be started", service.name));
            }
            notes.extend(reconciler.drift_note(service).await);
        }
        for ExistingService { name, .. } in orphans {
            match self.options.remove_orphans {
                true => changes.push(PlannedChange::new(PlannedAction::Delete, "service", name)),
                false => notes.push(self.orphan_note(name)),
            }
        }
        match reconciler.limit_note(&plan.services, if self.options.remove_orphans { orphans } else { &[] }) {
            Some(note) if self.options.wait => {
                return Err(Failure::new(Code::Quota, note).hint("reduce the replicas, or ask for a higher quota"));
            }
            note => notes.extend(note),
        }
        let folders = VolumeFiller { job: *job, plan, images, existing: volumes, machines }.planned_folders();
        let mounts = plan.services.iter().map(|it| (it.name.clone(), it.machine.volumes.clone())).collect();
        Ok(DeploymentPlan { changes, folders, mounts, losses, notes, ..DeploymentPlan::default() })
    }

    /// The service's exited machines that run again: failed ones of a one-shot service, and all that mount a changed
    /// folder. With `--sync`, every folder counts as changed, so that a retried sync does not skip them.
    fn machines_to_rerun<'a>(&self, plan: &Plan, service: &plan::Service, machines: &'a [Machine]) -> Vec<&'a Machine> {
        let is_changed = |folder: &String| self.options.sync || self.folders.get(folder).is_some_and(|it| it.is_update);
        let mut changed = plan.volumes.iter().filter(|it| it.filled_from.as_ref().is_some_and(is_changed));
        let is_synced = changed.any(|it| service.machine.volumes.iter().any(|mount| it.name == mount_source(mount)));
        let is_due = |it: &Machine| is_synced || (service.is_one_shot && it.status.exit_code.is_some_and(|it| it != 0));
        let own = machines.iter().filter(|it| is_due(it) && it.spec.labels.get(SERVICE_LABEL) == Some(&service.name));
        own.filter(|it| it.status.state == MachineState::Exited && it.desired != Desired::Deleted).collect()
    }

    /// Builds the version's record of the deployment of `services`.
    fn resolve(&self, reconciler: &ServiceReconciler<'_>, services: &[&plan::Service]) -> Result<Resolved> {
        let mut undeployed = self.edited.clone();
        undeployed.retain(|key| services.iter().all(|service| service.key != *key));
        let restores = self.restored.as_ref().and_then(|restored| restored.restores);
        let is_partial = restores.is_some() && !self.options.services.is_empty();
        Ok(Resolved {
            restores,
            is_partial,
            replaces_healthy: self.replaces_healthy,
            undeployed,
            ..reconciler.resolve(services)?
        })
    }

    /// Fails if the deployment conflicts with files that `services` have changed, unless it overwrites them.
    async fn handle_conflicts(
        &self,
        job: &DeployJob<'_>,
        state: &ProjectState,
        services: &[&plan::Service],
    ) -> Result<()> {
        let ProjectState { plan, images, machines, volumes, .. } = state;
        let filler = VolumeFiller { job: *job, plan, images, existing: volumes, machines };
        if self.options.overwrite {
            filler.allow_overwrites(services).await
        } else {
            filler.check_conflicts(&self.folders, services, self.restored.is_some()).await
        }
    }

    /// Creates, claims and fills the volumes.
    async fn prepare_volumes(&self, job: &DeployJob<'_>, state: &ProjectState, volumes: &mut Volumes) -> Result<()> {
        let ProjectState { plan, images, machines, .. } = state;
        file_stores::create(job, plan, volumes).await?;
        storage::reconcile(job, plan, volumes).await?;
        storage::create_named(job, plan, volumes).await?;
        self.prepare_declared_mode(job, plan).await?;
        claims::record(job, plan).await?;
        let filler = VolumeFiller { job: *job, plan, images, existing: volumes, machines };
        filler.fill_all(&self.folders, self.options.sync).await
    }

    /// Deploys the project, and returns its monitor if the result is pending. Safe to rerun after an interruption.
    pub(crate) async fn run(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &ProjectSpec,
        logins: &BTreeMap<String, RegistryLogin>,
    ) -> Result<Option<Monitor>> {
        self.notes.iter().for_each(|note| job.note(note));
        let state = self.load_state(job, name, spec, Some(logins)).await?;
        let ProjectState { plan, history, images, before, machines, .. } = &state;
        let (services, mut volumes) = (self.deployed(plan), state.volumes.clone());
        if monitor::has_started(job, &self.undo(&services)) {
            let reconciler = self.reconciler(job, &state);
            let changed: Vec<_> =
                services.into_iter().filter(|service| self.has_changed(&reconciler, service)).collect();
            self.rollback(&changed).revert(job).await;
            return Err(monitor::interrupted_failure());
        }
        check_losses(&state.report.losses, &self.options)?;
        check_images(plan, images, before)?;
        let stop_ms = plan.services.iter().filter_map(|service| service.machine.stop_timeout_ms).max();
        let stop_timeout = Duration::from_millis(stop_ms.filter(|_| self.extends_waits).unwrap_or(0));
        let job = &DeployJob { timeout: DEPLOY_TIMEOUT_MAX.min(job.timeout + stop_timeout), ..*job };
        for network in missing_networks(job, plan).await? {
            create_network(job, network, false).await?;
            job.note(format!("network {} created", network.name));
        }
        let (mut reconciler, mut changes) = (self.reconciler(job, &state), vec![]);
        for service in &services {
            changes.push(reconciler.plan_change(service, &PendingResources::default()).await?);
        }
        let resolved = self.resolve(&reconciler, &services)?;
        let version = release::record(job, history, before, resolved).await?;
        if self.options.snapshot {
            let timeout = if self.extends_waits { DEPLOY_TIMEOUT_MAX } else { job.timeout };
            snapshots::take(&DeployJob { timeout, ..*job }, name, version.unwrap_or_default(), machines, plan).await?;
        }
        self.handle_conflicts(job, &state, &services).await?;
        let retained = self.delete_conflicting_orphans(&reconciler, &state).await?;
        self.prepare_volumes(job, &state, &mut volumes).await?;
        let changed = self.roll_out(&reconciler, &state, changes).await?;
        self.stop_later_services(job, &state).await?;
        // Record claims again, since machines may have created volumes in the meantime.
        claims::record(job, plan).await?;
        self.apply_protection(job, plan).await?;
        report_warnings(job, name, plan, &volumes).await?;
        self.report_not_restarted(job, &state).await;
        let Some(version) = version else { return self.remove_unused(job, plan, &retained).await.map(|()| None) };
        let (subject, urls) = (format!("version {version} of project {name}"), release::urls(job, &services).await);
        let mut monitor = Monitor { subject, urls, ..self.monitor(&reconciler, &services, &changed) };
        let has_succeeded = history.0.iter().any(|it| it.number == version && it.succeeded);
        let is_unchanged = has_succeeded && changed.is_empty() && self.superseded.is_none();
        if is_unchanged && before.iter().all(|it| it.ready >= it.wanted) {
            monitor.services.clear();
        }
        // A rollback cannot restore a deleted service, so that deletion waits for the result.
        let waits = self.options.wait || monitor.services.is_empty() || !retained.is_empty();
        if waits {
            monitor.wait_until_stable(job).await?;
        }
        self.remove_unused(job, plan, &retained).await?;
        if !waits {
            monitor.report_pending(job);
            return Ok(Some(monitor));
        }
        monitor.report_live(job);
        Ok(None)
    }
}

/// Reports what needs the user's attention after a rollout.
async fn report_warnings(job: &DeployJob<'_>, project: &str, plan: &Plan, volumes: &Volumes) -> Result<()> {
    warn_missing_auth(job, plan.services.iter().flat_map(|it| it.machine.domains.clone()).collect()).await;
    report_problems(job, job.list(Some(&label_selector(project))).await?).await;
    storage::report_pending_modes(job, plan, volumes).await;
    Ok(())
}

/// Refuses a new service whose image cannot be read: it would lack the volumes that the image declares.
fn check_images(plan: &Plan, images: &Images, before: &[ExistingService]) -> Result<()> {
    for service in plan.services.iter().filter(|service| before.iter().all(|existing| existing.name != service.name)) {
        if let Some(image) = images.get(&service.key).filter(|image| image.config.is_none()) {
            let failure = Failure::unreachable(format!("image {} is not available on any reachable node", image.name));
            return Err(with_location(&["services", &service.key, "image"], "", failure.hint("smartnode image list")));
        }
    }
    Ok(())
}

async fn missing_networks<'a>(job: &DeployJob<'_>, plan: &'a Plan) -> Result<Vec<&'a plan::Network>> {
    let networks: Vec<Network> = job.list(None).await?;
    let is_internal = |existing: &&Network| plan.networks.iter().any(|it| it.internal && it.name == existing.name);
    networks.iter().filter(is_internal).try_for_each(check_internal)?;
    Ok(plan.networks.iter().filter(|network| networks.iter().all(|existing| existing.name != network.name)).collect())
}

/// Fails if an existing network is not internal although the compose file requires it. `up` never modifies existing
/// networks.
fn check_internal(network: &Network) -> Result<()> {
    let (name, rules) = (&network.name, internal_firewall(&network.subnets));
    if rules.last().is_some_and(|deny_egress| network.firewall.contains(deny_egress)) {
        return Ok(());
    }
    let failure = Failure::new(Code::Conflict, format!("network {name} already exists and is not internal"));
    let hint = format!("smartnode network firewall {name} '{}'", rules.join("' '"));
    Err(with_location(&["networks", name, "internal"], "", failure.hint(hint)))
}

async fn create_network(job: &DeployJob<'_>, network: &plan::Network, dry_run: bool) -> Result<()> {
    let (name, keys) = (&network.name, ["networks", &network.name, "ipam", "config"]);
    if network.external {
        let failure = Failure::new(Code::NotFound, format!("network {name} not found"));
        return Err(with_location(&keys, "", failure.hint(format!("smartnode network create {name}"))));
    }
    let (subnets, ipv6, mtu) = (network.subnets.clone(), network.ipv6, network.mtu);
    let request = CreateNetwork { name: name.clone(), subnets, ipv6, mtu, firewall: vec![], attach: None };
    let mut tries = 0;
    let result = loop {
        // An internal network must have its firewall rules from the start, and the rules refer to its subnets. So use a
        // dry run to allocate the subnets first.
        let chosen = match job.create_network(&request, true).await {
            Ok(chosen) if !dry_run => chosen.subnets,
            checked => break checked.map(drop),
        };
        let firewall = if network.internal { internal_firewall(&chosen) } else { vec![] };
        match job.create_network(&CreateNetwork { subnets: chosen, firewall, ..request.clone() }, false).await {
            Err(failure) if failure.refusal.code == Code::Overlap && tries < SUBNET_RETRIES_MAX => tries += 1,
            result => break result.map(drop),
        }
    };
    result.map_err(|failure| match network.subnets.first() {
        Some(subnet) => {
            let hint = "choose another subnet, or remove `subnet` from the compose file to allocate one automatically";
            with_location(&keys, subnet, failure.hint(hint))
        }
        None => with_location(&keys, "", failure),
    })
}
