//! `up`: creates images, networks, volumes and services, in that order. Every step is idempotent, so another node can
//! rerun the request from the start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::codes;
use fabric::model::SERVICE_LABEL;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::DEPLOY_TIMEOUT_MAX;
use smartnode_api_types::types::{
    CreateNetwork, DeploymentPlan, Desired, Machine, MachineState, Network, PlannedAction, PlannedChange,
    RegistryLogin, Secret, UpOptions, internal_firewall,
};
use smartnode_compose::plan::{self, Plan, WaitCondition, names};
use smartnode_project::{Layout, PROJECT_LABEL, mount_source};

use super::claims;
use super::down::delete_services;
use super::fill::VolumeFiller;
use super::images::{ImageResolver, Images};
use super::layout::split_folder_notes;
use super::services::{PendingResources, ServiceReconciler, report_problems};
use super::spec::{ProjectSpec, compose_error, load, with_location};
use super::steps::{ExistingService, hand_over_ports};
use super::storage::{self, StorageReport, Volumes};
use super::uploads::FolderUpload;
use crate::client::DeployJob;
use crate::context::DEPLOY_LEVEL;

/// Maximum number of retries when a concurrently created network takes the chosen subnet.
const SUBNET_RETRIES_MAX: u32 = 8;

/// The request to deploy a version of a project.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Up {
    pub(super) options: UpOptions,
    pub(super) folders: BTreeMap<String, FolderUpload>,
    /// Notes from planning.
    pub(super) notes: Vec<String>,
    /// See [`UpOptions::has_default_timeout`]. Stored here, since version 0.4 rejects unknown options.
    #[serde(default)]
    extends_waits: bool,
}

/// The project's current resources, and a plan adapted to them.
struct ProjectState {
    plan: Plan,
    images: Images,
    pulled: Vec<String>,
    before: Vec<ExistingService>,
    orphans: Vec<ExistingService>,
    machines: Vec<Machine>,
    volumes: Volumes,
    report: StorageReport,
    /// Ports that machines of the project will release.
    freed_ports: BTreeSet<u16>,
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
    Err(fabric::Refusal::new(codes::LOSS, message)
        .field("accept_loss", all)
        .hint("set accept_loss to discard the data")
        .into())
}

/// Removes options that have no effect or that some nodes do not support yet. Pins secret versions, so that a new value
/// updates the services that use it.
fn adapt_plan(plan: &mut Plan, images: &Images, secrets: &BTreeMap<String, u64>, level: u32) -> Option<String> {
    let mut note = None;
    for service in &mut plan.services {
        // Unsetting a variable has an effect only if the image defines it, so drop the others.
        if let Some(config) = images.get(&service.key).and_then(|image| image.config.as_ref()) {
            service.machine.unset_env.retain(|name| config.env.contains_key(name));
        }
        if level < DEPLOY_LEVEL && !std::mem::take(&mut service.machine.hostname).is_empty() {
            note = Some("`hostname` requires smartnode 0.4 on every node; deploy again after upgrading".into());
        }
        for used in service.machine.secrets.values_mut() {
            if let Some(version) = secrets.get(used.as_str()) {
                *used = format!("{used}@{version}");
            }
        }
    }
    note
}

impl Up {
    pub(super) fn new(options: UpOptions) -> Self {
        Up { extends_waits: options.has_default_timeout, options, ..Up::default() }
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
        let mut plan =
            plan::plan_services(&loaded.bundle, &loaded.project, &options.services).map_err(compose_error)?;
        let full_plan = plan::plan(&loaded.bundle, &loaded.project).map_err(compose_error)?;
        let resolver =
            ImageResolver { overrides: &spec.images, pull: options.pull, logins, assume_built: options.assume_built };
        let (images, pulled) = resolver.resolve_all(job, &plan).await?;
        let mut declared = names::service_names(&loaded.project);
        declared.extend(options.left_out.iter().map(|key| names::service_name(&loaded.project, key)));
        let mut existing = job.list::<ExistingService>(Some(&label_selector(name))).await?;
        existing.retain(|it| it.is_composed() || declared.contains(&it.name));
        let (before, orphans): (Vec<ExistingService>, Vec<ExistingService>) =
            existing.into_iter().partition(|it| declared.contains(&it.name));
        let machines: Vec<Machine> = job.list(Some(&label_selector(name))).await?;
        let volumes = storage::list_volumes(job).await?;
        let note = adapt_plan(&mut plan, &images, &spec.secrets, level);
        let planned = full_plan.volumes.iter().map(|volume| volume.name.clone()).collect();
        let claims = claims::load(job, name, &volumes, &planned).await?;
        let in_use = &storage::mounted_volumes(&before);
        Layout {
            full_plan: &full_plan,
            directory: &loaded.project.folder,
            volumes: &volumes,
            claims: &claims,
            in_use,
            feature_level: level,
        }
        .apply(&mut plan);
        let mut report = storage::resolve(&mut plan, &full_plan.volumes, &volumes, &images, &before, level)?;
        report.notes.extend(note);
        report.notes.extend(claims::check_collisions(&plan, &volumes, &claims, in_use)?);
        report.notes.extend(split_folder_notes(&plan, &machines, level));
        let ports = |machine: &Machine| {
            let service = machine.spec.labels.get(SERVICE_LABEL).cloned().unwrap_or_default();
            machine.spec.publish.iter().map(|port| (service.clone(), port.host_port)).collect::<Vec<_>>()
        };
        let published: Vec<(String, u16)> = machines.iter().flat_map(ports).collect();
        let removed = orphans.iter().filter(|_| options.remove_orphans).map(|orphan| orphan.name.as_str()).collect();
        let freed_ports = hand_over_ports(&mut plan, &published, &removed);
        Ok(ProjectState { plan, images, pulled, before, orphans, machines, volumes, report, freed_ports })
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
        let ProjectState { plan, images, pulled, before, orphans, machines, volumes, report, freed_ports } =
            self.load_state(job, name, spec, None).await?;
        let StorageReport { losses, mut notes } = report;
        let mut changes: Vec<_> =
            pulled.into_iter().map(|it| PlannedChange::new(PlannedAction::Pull, "image", it)).collect();
        let missing = missing_networks(job, &plan).await?;
        for network in &plan.networks {
            let is_new = missing.contains(&network);
            if is_new {
                create_network(job, network, true).await?;
            }
            let action = if is_new { PlannedAction::Create } else { PlannedAction::Keep };
            changes.push(PlannedChange::new(action, "network", &network.name));
        }
        changes.extend(storage::planned_changes(&plan, &volumes, &mut notes)?);
        let secrets = spec.secrets.iter().filter(|(name, _)| new_secrets.contains(name));
        let pending = PendingResources {
            networks: missing.iter().map(|network| network.name.clone()).collect(),
            secrets: secrets.map(|(name, version)| format!("{name}@{version}")).collect(),
        };
        let mut reconciler = ServiceReconciler::new(*job, &images, &before, &freed_ports);
        for service in &plan.services {
            let change = reconciler.plan_change(service, &pending).await?;
            if change.action == PlannedAction::Keep && !self.machines_to_rerun(&plan, service, &machines).is_empty() {
                notes
                    .push(format!("service {} has exited and will run again after its files are synced", service.name));
            }
            changes.push(change);
            if reconciler.is_stopped(service) {
                notes.push(format!("service {} is stopped and will be started", service.name));
            }
            notes.extend(reconciler.drift_note(service).await);
        }
        for ExistingService { name, .. } in &orphans {
            match self.options.remove_orphans {
                true => changes.push(PlannedChange::new(PlannedAction::Delete, "service", name)),
                false => notes.push(format!(
                    "service {name} is no longer in the compose file; delete it with `smartnode up --remove-orphans`"
                )),
            }
        }
        match reconciler.limit_note(&plan.services, if self.options.remove_orphans { &orphans } else { &[] }) {
            Some(note) if self.options.wait => {
                return Err(Failure::new(codes::QUOTA, note).hint("reduce the replicas, or ask for a higher quota"));
            }
            note => notes.extend(note),
        }
        let folders = VolumeFiller { job: *job, plan: &plan, images: &images, existing: &volumes, machines: &machines }
            .planned_folders();
        let mounts = plan.services.into_iter().map(|service| (service.name, service.machine.volumes)).collect();
        Ok(DeploymentPlan { changes, folders, mounts, losses, notes, ..DeploymentPlan::default() })
    }

    /// The service's exited machines that `up --sync` runs again, such as a database migration. They are rerun whether
    /// or not files changed, so that retrying an interrupted sync does not skip them.
    fn machines_to_rerun<'a>(&self, plan: &Plan, service: &plan::Service, machines: &'a [Machine]) -> Vec<&'a Machine> {
        let is_folder =
            |mount: &String| plan.volumes.iter().any(|it| it.filled_from.is_some() && it.name == mount_source(mount));
        let is_synced = self.options.sync && service.machine.volumes.iter().any(is_folder);
        let own = machines.iter().filter(|it| is_synced && it.spec.labels.get(SERVICE_LABEL) == Some(&service.name));
        own.filter(|it| it.status.state == MachineState::Exited && it.desired != Desired::Deleted).collect()
    }

    /// Deploys the project. Safe to rerun after an interruption.
    pub(crate) async fn run(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &ProjectSpec,
        logins: &BTreeMap<String, RegistryLogin>,
    ) -> Result<()> {
        self.notes.iter().for_each(|note| job.note(note));
        let ProjectState { plan, images, before, orphans, machines, mut volumes, report, freed_ports, .. } =
            self.load_state(job, name, spec, Some(logins)).await?;
        check_losses(&report.losses, &self.options)?;
        check_images(&plan, &images, &before)?;
        let stop_ms = plan.services.iter().filter_map(|service| service.machine.stop_timeout_ms).max();
        let stop_timeout = Duration::from_millis(stop_ms.filter(|_| self.extends_waits).unwrap_or(0));
        let job = &DeployJob { timeout: DEPLOY_TIMEOUT_MAX.min(job.timeout + stop_timeout), ..*job };
        for network in missing_networks(job, &plan).await? {
            create_network(job, network, false).await?;
            job.note(format!("network {} created", network.name));
        }
        let mut reconciler = ServiceReconciler::new(*job, &images, &before, &freed_ports);
        reconciler.waits_for_health = self.extends_waits;
        for service in &plan.services {
            reconciler.plan_change(service, &PendingResources::default()).await?;
        }
        if self.options.remove_orphans {
            delete_services(job, &orphans).await?;
        }
        storage::reconcile(job, &plan, &mut volumes).await?;
        storage::create_named(job, &plan, &volumes).await?;
        claims::record(job, &plan).await?;
        let filler = VolumeFiller { job: *job, plan: &plan, images: &images, existing: &volumes, machines: &machines };
        filler.fill_all(&self.folders, self.options.sync).await?;
        for service in &plan.services {
            for (key, until) in &service.after {
                if let Some(dependency) = plan.services.iter().find(|service| service.key == *key) {
                    reconciler.wait_for(dependency, *until, false).await?;
                }
            }
            reconciler.apply(service).await?;
            reconciler.start_if_stopped(service).await?;
            reconciler.restart_exited(service, &self.machines_to_rerun(&plan, service, &machines)).await?;
        }
        for service in &plan.services {
            reconciler
                .wait_for(
                    service,
                    if self.options.wait { WaitCondition::Healthy } else { WaitCondition::Started },
                    true,
                )
                .await?;
        }
        let machines: Vec<Machine> = job.list(Some(&label_selector(name))).await?;
        // Record claims again, since machines may have created volumes in the meantime.
        claims::record(job, &plan).await?;
        if self.options.services.is_empty() && self.options.left_out.is_empty() {
            claims::release_unused(job, &plan, &machines).await?;
        }
        report_problems(job, machines).await;
        Ok(())
    }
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
    let failure = Failure::new("conflict", format!("network {name} already exists and is not internal"));
    let hint = format!("smartnode network firewall {name} '{}'", rules.join("' '"));
    Err(with_location(&["networks", name, "internal"], "", failure.hint(hint)))
}

async fn create_network(job: &DeployJob<'_>, network: &plan::Network, dry_run: bool) -> Result<()> {
    let (name, keys) = (&network.name, ["networks", &network.name, "ipam", "config"]);
    if network.external {
        let failure = Failure::new(codes::NOT_FOUND, format!("network {name} not found"));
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
            Err(failure) if failure.refusal.code == codes::OVERLAP && tries < SUBNET_RETRIES_MAX => tries += 1,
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

/// Chooses the version of an existing secret: `preferred` if that version is still stored, otherwise the current one.
pub(crate) async fn secret_version(job: &DeployJob<'_>, name: &str, preferred: Option<u64>) -> Result<u64> {
    let secret = job.find::<Secret>(name).await?;
    let secret = secret.ok_or_else(|| with_location(&["secrets", name], "", Failure::not_found("secret", name)))?;
    Ok(preferred.filter(|preferred| secret.earlier.contains(preferred)).unwrap_or(secret.version))
}
