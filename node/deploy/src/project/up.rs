//! `up`: creates images, networks, volumes and services, in this order. What is as planned does not change, so another node can
//! run the same order from its beginning.

use std::collections::{BTreeMap, BTreeSet};

use fabric::codes;
use fabric::model::SERVICE_LABEL;
use serde::{Deserialize, Serialize};
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::Failure;
use smartnode_api::types::{
    CreateNetwork, DeploymentPlan, Desired, Machine, MachineState, Network, PlannedAction, PlannedChange,
    RegistryLogin, Secret, UpOptions, closed_firewall,
};
use smartnode_compose::plan::{self, Plan, Until, names};

use super::claims;
use super::down::end;
use super::fill::{Filling, PROJECT_LABEL};
use super::images::{Images, Sources};
use super::layout::{Layout, split_notes};
use super::services::{Coming, Work, tell_troubles};
use super::steps::{Present, hand_over};
use super::storage::{self, Settled, Volumes};
use super::uploads::Sent;
use super::wishes::{Wishes, load, located, wrong};
use crate::{Job, LEVEL};

/// How often a free subnet is chosen anew, because another network has taken it.
const SUBNET_TRIES: u32 = 8;

/// The order to make a project as a version says.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Up {
    pub(super) options: UpOptions,
    pub(super) folders: BTreeMap<String, Sent>,
    /// What the plan has remarked.
    pub(super) notes: Vec<String>,
}

/// A plan that fits the cluster, and what the cluster has.
struct Survey {
    plan: Plan,
    images: Images,
    pulled: Vec<String>,
    before: Vec<Present>,
    orphans: Vec<Present>,
    machines: Vec<Machine>,
    volumes: Volumes,
    settled: Settled,
    /// Ports that machines of the project will release.
    freed: BTreeSet<u16>,
}

/// The label of a project's machines, for lists.
pub fn label(project: &str) -> String {
    format!("{PROJECT_LABEL}={project}")
}

/// Refuses to lose data on the disks of machines, unless the request accepts that.
pub fn check_losses(losses: &[String], options: &UpOptions) -> Result<()> {
    let (Some(first), false) = (losses.first(), options.accept_loss) else { return Ok(()) };
    let all = losses.join(", ");
    let words = format!(
        "{all} is on a machine's disk, and will be in a volume. To take it along, copy it out before (smartnode machine cp -a \
         {first}/. DIR) and back afterwards"
    );
    Err(fabric::rpc::Refusal::new(codes::LOSS, words)
        .field("accept_loss", all)
        .hint("to lose it, set accept_loss")
        .into())
}

/// Leaves out options that change nothing, or that not all nodes support yet; pins services to the versions of their secrets,
/// so that a new value changes those that use it.
fn fit(plan: &mut Plan, images: &Images, secrets: &BTreeMap<String, u64>, level: u32) -> Option<String> {
    let mut note = None;
    for service in &mut plan.services {
        // Most variables without a value are not in the image either.
        if let Some(config) = images.get(&service.key).and_then(|image| image.config.as_ref()) {
            service.machine.unset_env.retain(|name| config.env.contains_key(name));
        }
        if level < LEVEL && !std::mem::take(&mut service.machine.hostname).is_empty() {
            note = Some(
                "host names of services need smartnode 0.4 on every node: run this again when all are upgraded".into(),
            );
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
    /// Looks at the cluster. With `logins` it pulls images.
    async fn survey(
        &self,
        job: &Job<'_>,
        name: &str,
        wishes: &Wishes,
        logins: Option<&BTreeMap<String, RegistryLogin>>,
    ) -> Result<Survey> {
        let (options, loaded, level) = (&self.options, load(&wishes.source, name)?, job.site.level());
        let mut plan = plan::plan_of(&loaded.parcel, &loaded.project, &options.services).map_err(wrong)?;
        let whole = plan::plan(&loaded.parcel, &loaded.project).map_err(wrong)?;
        let sources = Sources { named: &wishes.images, pull: options.pull, logins };
        let (images, pulled) = sources.all(job, &plan).await?;
        let mut own = names::of_services(&loaded.project);
        own.extend(options.left_out.iter().map(|key| names::of_service(&loaded.project, key)));
        let there = job.list::<Present>("services", Some(&label(name))).await?;
        let (before, orphans): (Vec<Present>, Vec<Present>) = there.into_iter().partition(|it| own.contains(&it.name));
        let machines: Vec<Machine> = job.list("machines", Some(&label(name))).await?;
        let volumes = storage::volumes(job).await?;
        let note = fit(&mut plan, &images, &wishes.secrets, level);
        let planned = whole.volumes.iter().map(|volume| volume.name.clone()).collect();
        let claims = claims::load(job, name, &volumes, &planned).await?;
        let in_use = &storage::mounted(&before);
        Layout { whole: &whole, directory: &loaded.project.folder, volumes: &volumes, claims: &claims, in_use, level }
            .apply(&mut plan);
        let mut settled = storage::settle(&mut plan, &whole.volumes, &volumes, &images, &before, level)?;
        settled.notes.extend(note);
        settled.notes.extend(claims::check(&plan, &volumes, &claims, in_use)?);
        settled.notes.extend(split_notes(&plan, &machines, level));
        let ports = |machine: &Machine| {
            let service = machine.spec.labels.get(SERVICE_LABEL).cloned().unwrap_or_default();
            machine.spec.publish.iter().map(|port| (service.clone(), port.host_port)).collect::<Vec<_>>()
        };
        let published: Vec<(String, u16)> = machines.iter().flat_map(ports).collect();
        let ended = orphans.iter().filter(|_| options.remove_orphans).map(|orphan| orphan.name.as_str()).collect();
        let freed = hand_over(&mut plan, &published, &ended);
        Ok(Survey { plan, images, pulled, before, orphans, machines, volumes, settled, freed })
    }

    /// What the order would do, as far as the cluster can check that. `new` are the secrets that would get their version first.
    pub(super) async fn plan(
        &self,
        job: &Job<'_>,
        name: &str,
        wishes: &Wishes,
        new: &[String],
    ) -> Result<DeploymentPlan> {
        let Survey { plan, images, pulled, before, orphans, machines, volumes, settled, freed } =
            self.survey(job, name, wishes, None).await?;
        let Settled { losses, mut notes } = settled;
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
        changes.extend(storage::planned(&plan, &volumes, &mut notes)?);
        let secrets = wishes.secrets.iter().filter(|(name, _)| new.contains(name));
        let coming = Coming {
            networks: missing.iter().map(|network| network.name.clone()).collect(),
            secrets: secrets.map(|(name, version)| format!("{name}@{version}")).collect(),
        };
        let mut work = Work::new(*job, &images, &before, &freed);
        for service in &plan.services {
            let change = work.check(service, &coming).await?;
            if change.action == PlannedAction::Keep && !self.reruns(&plan, service, &machines).is_empty() {
                notes.push(format!("service {} has exited and runs again after the sync", service.name));
            }
            changes.push(change);
            notes.extend(work.by_hand(service).await);
        }
        for Present { name, .. } in &orphans {
            match self.options.remove_orphans {
                true => changes.push(PlannedChange::new(PlannedAction::Delete, "service", name)),
                false => notes.push(format!("service {name} is no longer in the file: up --remove-orphans deletes it")),
            }
        }
        notes.extend(work.limit_note(&plan.services, if self.options.remove_orphans { &orphans } else { &[] }));
        let folders =
            Filling { job: *job, plan: &plan, images: &images, there: &volumes, machines: &machines }.planned();
        let mounts = plan.services.into_iter().map(|service| (service.name, service.machine.volumes)).collect();
        Ok(DeploymentPlan { changes, folders, mounts, losses, notes, ..DeploymentPlan::default() })
    }

    /// The exited machines of a service that a sync starts again, such as a database migration. This does not depend on
    /// which files changed, so repeating an interrupted `up --sync` still runs them.
    fn reruns<'a>(&self, plan: &Plan, service: &plan::Service, machines: &'a [Machine]) -> Vec<&'a Machine> {
        let is_folder = |mount: &String| {
            plan.volumes.iter().any(|it| it.filled_from.is_some() && it.name == storage::name_of(mount))
        };
        let is_synced = self.options.sync && service.machine.volumes.iter().any(is_folder);
        let own = machines.iter().filter(|it| is_synced && it.spec.labels.get(SERVICE_LABEL) == Some(&service.name));
        own.filter(|it| it.status.state == MachineState::Exited && it.desired != Desired::Deleted).collect()
    }

    /// Does what is left of the order.
    pub(crate) async fn run(
        &self,
        job: &Job<'_>,
        name: &str,
        wishes: &Wishes,
        logins: &BTreeMap<String, RegistryLogin>,
    ) -> Result<()> {
        self.notes.iter().for_each(|note| job.say(note));
        let Survey { plan, images, before, orphans, machines, mut volumes, settled, freed, .. } =
            self.survey(job, name, wishes, Some(logins)).await?;
        check_losses(&settled.losses, &self.options)?;
        check_images(&plan, &images, &before)?;
        for network in missing_networks(job, &plan).await? {
            create_network(job, network, false).await?;
            job.say(format!("network {} is made", network.name));
        }
        let mut work = Work::new(*job, &images, &before, &freed);
        for service in &plan.services {
            work.check(service, &Coming::default()).await?;
        }
        if self.options.remove_orphans {
            end(job, &orphans).await?;
        }
        storage::shape(job, &plan, &mut volumes).await?;
        storage::create_named(job, &plan, &volumes).await?;
        claims::record(job, &plan).await?;
        let filling = Filling { job: *job, plan: &plan, images: &images, there: &volumes, machines: &machines };
        filling.all(&self.folders, self.options.sync).await?;
        for service in &plan.services {
            for (key, until) in &service.after {
                if let Some(first) = plan.services.iter().find(|service| service.key == *key) {
                    work.watch(first, *until, false).await?;
                }
            }
            work.apply(service).await?;
            work.rerun(service, &self.reruns(&plan, service, &machines)).await?;
        }
        for service in &plan.services {
            work.watch(service, if self.options.wait { Until::Healthy } else { Until::Started }, true).await?;
        }
        let machines: Vec<Machine> = job.list("machines", Some(&label(name))).await?;
        // Machines may have created volumes since the first call.
        claims::record(job, &plan).await?;
        if self.options.services.is_empty() && self.options.left_out.is_empty() {
            claims::release_unused(job, &plan, &machines).await?;
        }
        tell_troubles(job, machines).await;
        Ok(())
    }
}

/// Refuses a new service whose image cannot be read: it would lack the volumes that the image declares.
fn check_images(plan: &Plan, images: &Images, before: &[Present]) -> Result<()> {
    for service in plan.services.iter().filter(|service| before.iter().all(|there| there.name != service.name)) {
        if let Some(image) = images.get(&service.key).filter(|image| image.config.is_none()) {
            let failure = Failure::unreachable(format!("no node that answers can read the image {}", image.name));
            return Err(located(&["services", &service.key, "image"], "", failure.hint("smartnode image list")));
        }
    }
    Ok(())
}

async fn missing_networks<'a>(job: &Job<'_>, plan: &'a Plan) -> Result<Vec<&'a plan::Network>> {
    let there: Vec<Network> = job.list("networks", None).await?;
    let is_internal = |existing: &&Network| plan.networks.iter().any(|it| it.internal && it.name == existing.name);
    there.iter().filter(is_internal).try_for_each(check_internal)?;
    Ok(plan.networks.iter().filter(|network| there.iter().all(|there| there.name != network.name)).collect())
}

/// `up` never changes an existing network, so `internal: true` must already be in effect.
fn check_internal(network: &Network) -> Result<()> {
    let (name, rules) = (&network.name, closed_firewall(&network.subnets));
    if rules.last().is_some_and(|deny_egress| network.firewall.contains(deny_egress)) {
        return Ok(());
    }
    let failure = Failure::new("conflict", format!("network {name} already exists and is not internal"));
    let hint = format!("smartnode network firewall {name} '{}'", rules.join("' '"));
    Err(located(&["networks", name, "internal"], "", failure.hint(hint)))
}

async fn create_network(job: &Job<'_>, network: &plan::Network, is_dry: bool) -> Result<()> {
    let (name, keys) = (&network.name, ["networks", &network.name, "ipam", "config"]);
    if network.external {
        let failure = Failure::new(codes::NOT_FOUND, format!("there is no network {name}"));
        return Err(located(&keys, "", failure.hint(format!("smartnode network create {name}"))));
    }
    let (subnets, ipv6, mtu) = (network.subnets.clone(), network.ipv6, network.mtu);
    let asked = CreateNetwork { name: name.clone(), subnets, ipv6, mtu, firewall: vec![], attach: None };
    let (path, mut tries) = (job.all("networks"), 0);
    let made = loop {
        // A closed network is never without its rules, and these name its subnets.
        let chosen = match job.send::<Network>(Method::POST, &format!("{path}?dry_run=true"), &asked).await {
            Ok(chosen) if !is_dry => chosen.subnets,
            checked => break checked.map(drop),
        };
        let firewall = if network.internal { closed_firewall(&chosen) } else { vec![] };
        match job.write(Method::POST, &path, &CreateNetwork { subnets: chosen, firewall, ..asked.clone() }).await {
            Err(failure) if failure.refusal.code == codes::OVERLAP && tries < SUBNET_TRIES => tries += 1,
            made => break made,
        }
    };
    made.map_err(|failure| match network.subnets.first() {
        Some(subnet) => {
            let hint = "take another one, or take subnet out of the file: the network then gets a free one";
            located(&keys, subnet, failure.hint(hint))
        }
        None => located(&keys, "", failure),
    })
}

/// The version that services are to use of a secret that the request does not set: `wished` if the cluster still has it, else
/// the present one.
pub(super) async fn present_version(job: &Job<'_>, name: &str, wished: Option<u64>) -> Result<u64> {
    let there = job.find::<Secret>("secrets", name).await?;
    let there = there.ok_or_else(|| located(&["secrets", name], "", Failure::not_found("secret", name)))?;
    Ok(wished.filter(|wished| there.earlier.contains(wished)).unwrap_or(there.version))
}
