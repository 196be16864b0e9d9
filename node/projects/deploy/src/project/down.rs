//! `down`: deletes a project. Volumes and secrets are only deleted on request.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use fabric::model::SERVICE_LABEL;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{DeploymentPlan, Machine, Network, PlannedAction, PlannedChange};
use smartnode_compose::plan::names::sanitize;
use smartnode_compose::plan::{Plan, Secret};
use smartnode_project::{COMPOSED_LABEL, Claims, Layout, PROJECT_LABEL};

use super::fill::HELPER_SUFFIX;
use super::{claims, storage};
use crate::builder_name::{builder_name, with_substitutes};
use crate::client::{DeployJob, Kind};
use crate::existing_service::ExistingService;
use crate::route_changes::{lost_source_notes, routes_of};

/// The request to delete a project. Networks, secrets and volumes are discovered through the project's services, so
/// they are listed here before the services are deleted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Down {
    networks: BTreeSet<String>,
    secrets: BTreeSet<String>,
    volumes: BTreeSet<String>,
    /// Updates to the project's ownership claims on volumes that are kept, by volume name. An empty set releases the
    /// claim.
    #[serde(default)]
    claims: BTreeMap<String, BTreeSet<String>>,
    #[serde(default)]
    notes: Vec<String>,
}

/// The data that a request deletes.
pub(crate) struct Deleted {
    pub volumes: bool,
    pub secrets: bool,
}

impl Down {
    /// Collects the resources to delete. `planned`, derived from the compose file, adds resources that no running
    /// service references.
    pub(crate) async fn prepare(
        job: &DeployJob<'_>,
        name: &str,
        mut planned: Option<Plan>,
        directory: &str,
        Deleted { volumes: with_volumes, secrets: with_secrets }: Deleted,
    ) -> Result<(Self, DeploymentPlan)> {
        let services = services_of(job, name).await?;
        job.context.check_deletions(&deletion_order(&services))?;
        let in_use = &storage::mounted_volumes(&services);
        let existing = storage::list_volumes(job).await?;
        if let Some(plan) = &mut planned {
            Layout {
                full_plan: &plan.clone(),
                directory,
                volumes: &existing,
                claims: &job.context.volume_claims(),
                in_use,
            }
            .apply(plan);
        }
        let planned = planned.as_ref();
        let prefix = format!("{}-", sanitize(name));
        let referenced_names = |field: &str, name_of: fn(&Value) -> Option<String>| {
            let all = services.iter().filter_map(|service| service.spec["machine"][field].as_array()).flatten();
            all.filter_map(name_of).filter(|name| name.starts_with(&prefix)).collect::<BTreeSet<String>>()
        };
        let mut networks = referenced_names("networks", |attachment| attachment["network"].as_str().map(str::to_owned));
        let mut volumes = referenced_names("volumes", |mount| mount.as_str()?.split(':').next().map(str::to_owned));
        if let Some(plan) = planned {
            networks.extend(plan.networks.iter().map(|network| network.name.clone()));
            volumes
                .extend(plan.volumes.iter().flat_map(|volume| volume.formerly.values().chain([&volume.name])).cloned());
            // An external resource may have a name with the project's prefix. It must stay.
            networks.retain(|name| !plan.networks.iter().any(|network| network.external && network.name == *name));
            volumes.retain(|name| !plan.volumes.iter().any(|volume| volume.external && volume.name == *name));
        }
        let from_file = planned.iter().flat_map(|plan| &plan.services).map(|service| service.name.clone());
        let names = services.iter().map(|service| service.name.clone()).chain(from_file).collect();
        volumes.extend(storage::per_machine_volumes(&existing, &volumes, &names));
        volumes.extend(build_caches(job, name));
        volumes.retain(|name| with_volumes && existing.contains_key(name));
        let claims = claims::load(job, name, &existing, &volumes).await?;
        let existing_networks: Vec<Network> = job.list(None).await?;
        networks.retain(|name| existing_networks.iter().any(|network| network.name == *name));
        let mut down =
            Down { networks, secrets: owned_secrets(&services, planned, &prefix), volumes, ..Down::default() };
        down.secrets.retain(|_| with_secrets);
        let service_names = services.iter().map(|service| service.name.clone()).collect();
        down.notes = lost_source_notes(job, service_names).await;
        down.keep_shared(name, &claims);
        if let Some(plan) = planned
            && !with_volumes
        {
            down.claim_mounted(plan, in_use, &claims);
        }
        let deleted = services.iter().map(|service| (Kind::Service, &service.name)).chain(down.other_resources());
        let changes =
            deleted.map(|(kind, name)| PlannedChange::new(PlannedAction::Delete, kind.as_str(), name)).collect();
        let plan = DeploymentPlan { changes, notes: down.notes.clone(), ..DeploymentPlan::default() };
        Ok((down, plan))
    }

    /// Excludes the volumes of other projects from deletion.
    fn keep_shared(&mut self, project: &str, all: &BTreeMap<String, Claims>) {
        for (volume, claims) in all {
            if let Some(other) = claims.keys().find(|other| *other != project)
                && self.volumes.remove(volume)
            {
                self.notes.push(format!("volume {volume} was not deleted because it holds data of project {other}"));
                self.claims.extend(claims.contains_key(project).then(|| (volume.clone(), BTreeSet::new())));
            }
        }
    }

    /// Claims mounted volumes that the project has not claimed yet. Version 0.4 recorded no claims, so deleting the
    /// services would remove the only evidence of ownership.
    fn claim_mounted(&mut self, plan: &Plan, mounted: &BTreeSet<String>, all: &BTreeMap<String, Claims>) {
        for volume in plan.volumes.iter().filter(|volume| !volume.external && mounted.contains(&volume.name)) {
            if all.get(&volume.name).is_some_and(|claims| !claims.contains_key(&plan.project)) {
                self.claims.insert(volume.name.clone(), volume.sources.clone());
            }
        }
    }

    /// Kind and name of the resources that are deleted after the services.
    fn other_resources(&self) -> impl Iterator<Item = (Kind, &String)> {
        let all = [(Kind::Network, &self.networks), (Kind::Secret, &self.secrets), (Kind::Volume, &self.volumes)];
        all.into_iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, name)))
    }

    /// Deletes the project's resources. Safe to rerun after an interruption.
    pub(crate) async fn run(&self, job: &DeployJob<'_>, name: &str) -> Result<()> {
        self.notes.iter().for_each(|note| job.note(note));
        for (volume, sources) in &self.claims {
            match job.context.set_claim(volume, name, sources).await {
                // A tenant that has exhausted its quota must still be able to delete a project.
                Err(failure) if matches!(failure.refusal.code, Code::Quota | Code::Limit | Code::NotFound) => {
                    job.note(format!("failed to record the owner of volume {volume}: {failure}"));
                }
                result => result?,
            }
        }
        let label = format!("{PROJECT_LABEL}={name}");
        delete_services(job, &services_of(job, name).await?).await?;
        for machine in job.list::<Machine>(Some(&label)).await? {
            // A failed `up` may have left behind a helper machine that was populating a volume.
            let is_helper = machine.name.ends_with(HELPER_SUFFIX);
            if is_helper {
                delete(job, Kind::Machine, &machine.name).await?;
            }
            // Wait for every service machine: a previous executor may have deleted the service without waiting.
            if is_helper || [SERVICE_LABEL, COMPOSED_LABEL].iter().all(|label| machine.spec.labels.contains_key(*label))
            {
                job.wait_gone(&machine.name).await?;
            }
        }
        for builder in build_caches(job, name).intersection(&self.volumes) {
            if job.delete(Kind::Machine, builder).await? {
                job.wait_gone(builder).await?;
            }
        }
        for (kind, name) in self.other_resources() {
            delete(job, kind, name).await?;
        }
        Ok(())
    }
}

/// The possible names of a project's build caches. Each is also the name of the machine that mounts it.
fn build_caches(job: &DeployJob<'_>, project: &str) -> BTreeSet<String> {
    let architectures = job.context.architectures();
    let architectures = architectures.iter().map(|name| Some(name.as_str())).chain([None]);
    architectures.flat_map(|it| with_substitutes(&builder_name(project, it))).collect()
}

async fn services_of(job: &DeployJob<'_>, project: &str) -> Result<Vec<ExistingService>> {
    let labelled: Vec<ExistingService> = job.list(Some(&format!("{PROJECT_LABEL}={project}"))).await?;
    Ok(labelled.into_iter().filter(ExistingService::is_composed).collect())
}

fn deletion_order(services: &[ExistingService]) -> Vec<&str> {
    let ordered = fabric::model::deletion_order(services, |service| routes_of(&service.spec["machine"]));
    ordered.into_iter().map(|service| service.name.as_str()).collect()
}

/// Deletes services, and waits until their machines are gone, which frees their networks and volumes.
pub(crate) async fn delete_services(job: &DeployJob<'_>, services: &[ExistingService]) -> Result<()> {
    for name in deletion_order(services) {
        delete(job, Kind::Service, name).await?;
    }
    for machine in services.iter().flat_map(|service| &service.machines) {
        job.wait_gone(&machine.name).await?;
    }
    Ok(())
}

/// The secrets that the project has created: those of its services and those of its file.
fn owned_secrets(services: &[ExistingService], planned: Option<&Plan>, prefix: &str) -> BTreeSet<String> {
    let used = services.iter().filter_map(|service| service.spec["machine"]["secrets"].as_object());
    let used = used.flat_map(|secrets| secrets.values()).filter_map(Value::as_str);
    let used =
        used.filter_map(|text| text.split('@').next()).filter(|name| name.starts_with(prefix)).map(str::to_owned);
    let (external, owned): (Vec<&Secret>, Vec<&Secret>) =
        planned.iter().flat_map(|plan| &plan.secrets).partition(|secret| secret.external);
    let mut all: BTreeSet<String> = used.chain(owned.into_iter().map(|secret| secret.name.clone())).collect();
    all.retain(|name| !external.iter().any(|secret| secret.name == *name));
    all
}

/// Deletes a resource if it exists.
async fn delete(job: &DeployJob<'_>, kind: Kind, name: &str) -> Result<()> {
    if job.delete(kind, name).await? {
        job.note(format!("{} {name} deleted", kind.as_str()));
    }
    Ok(())
}
