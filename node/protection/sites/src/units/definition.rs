//! The parts of a unit that its standby needs, except the content of volumes and stores. Pure.

use std::collections::BTreeSet;
use std::fmt::Write;

use fabric::Digest;
use fabric::model::{MachineSpec, Name, SecretRef, ServiceRecord};
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::policies::protection::Protection;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{DeploymentRecord, ProjectVersion, State};

use super::record::SharedUnit;

/// The project's claim on a volume, with the list of the files that `up` copied into it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    pub volume: Name,
    pub sources: Vec<String>,
    pub manifest: Vec<u8>,
}

#[derive(Debug, Clone)]
pub(super) struct Definition {
    pub protection: Protection,
    /// The services and the lone machine that need a group, or are in one.
    pub grouped: Vec<Name>,
    /// The other services, in the order of their creation.
    pub services: Vec<Name>,
    pub running: Vec<Name>,
    /// An app's versions.
    pub images: Vec<(Name, Digest)>,
    /// A project's versions that have worked, and its current one.
    pub versions: Vec<ProjectVersion>,
    pub origins: Vec<Origin>,
    /// The names and versions of the secrets in use.
    pub secrets: BTreeSet<(String, u64)>,
    pub logins: Vec<String>,
    /// Changes with any of the above, and with the specs of `services`.
    pub digest: Digest,
}

pub(super) fn deployment<'a>(state: &'a State, unit: &Unit) -> Option<&'a DeploymentRecord> {
    let kind = match unit.kind {
        UnitKind::Project => DeploymentKind::Project,
        UnitKind::App => DeploymentKind::App,
        UnitKind::Service | UnitKind::Machine => return None,
    };
    let key = DeploymentKey { tenant: unit.tenant.clone(), kind, name: unit.name.clone() };
    state.deployments.get(&key).map(|record| &**record)
}

/// Whether a deployment is changing the unit, or has yet to prove itself.
pub(super) fn is_deploying(state: &State, unit: &Unit) -> bool {
    deployment(state, unit).is_some_and(|record| record.running().is_some())
}

/// A job cannot be in a group, but can mount the volumes of one.
fn needs_group(service: &ServiceRecord) -> bool {
    service.spec.job.is_none() && !service.spec.machine.options.volumes.is_empty()
}

/// The specs of a unit's services, or of its lone machine.
pub(super) fn workload_specs<'a>(state: &'a State, unit: &Unit) -> Vec<(&'a Name, &'a MachineSpec)> {
    let members = state.unit_members(unit);
    let services = members.services.into_iter().map(|service| (&service.name, &service.spec.machine));
    let machines = members.machines.into_iter().filter(|_| unit.kind == UnitKind::Machine);
    services.chain(machines.map(|machine| (&machine.name, &machine.spec))).collect()
}

pub(super) fn secrets_in_use(state: &State, unit: &Unit) -> BTreeSet<(String, u64)> {
    let specs = workload_specs(state, unit);
    let used = specs.iter().flat_map(|(_, spec)| spec.options.secrets.values()).filter_map(|it| SecretRef::parse(it));
    used.filter_map(|secret| Some((secret.name.to_string(), secret.version?))).collect()
}

fn origins(state: &State, unit: &Unit) -> Vec<Origin> {
    let volumes = state.unit_members(unit).volumes.into_iter();
    let shared = volumes.filter(|volume| unit.kind == UnitKind::Project && volume.options.site.is_some());
    shared
        .filter_map(|volume| {
            let origin = state.volume_origins.get(&volume.id)?;
            let sources = origin.claims.get(&unit.name)?.iter().cloned().collect();
            Some(Origin { volume: volume.name.clone(), sources, manifest: origin.manifest.clone() })
        })
        .collect()
}

fn versions(state: &State, unit: &Unit) -> Vec<ProjectVersion> {
    let all = deployment(state, unit).map_or(&[][..], |record| &record.versions);
    let is_last = |version: &ProjectVersion| all.last().is_some_and(|last| last.number == version.number);
    all.iter().filter(|version| version.succeeded || is_last(version)).cloned().collect()
}

impl Definition {
    pub(super) fn read(state: &State, shared: &SharedUnit) -> Self {
        let (unit, specs) = (&shared.unit, workload_specs(state, &shared.unit));
        let mut stateless = state.ungrouped_services(unit);
        stateless.retain(|service| !needs_group(service));
        let services: Vec<Name> = stateless.iter().map(|service| service.name.clone()).collect();
        let mut running = match state.is_unit_standby(unit) {
            true => shared.record.running.clone(),
            false => state.services_to_start(unit),
        };
        running.retain(|name| services.contains(name));
        let logins: BTreeSet<String> =
            specs.iter().flat_map(|(_, spec)| state.route_logins(&unit.tenant, &spec.options.domains)).collect();
        let mut definition = Definition {
            protection: state.effective_protection(unit),
            grouped: specs.iter().map(|(name, _)| (*name).clone()).filter(|name| !services.contains(name)).collect(),
            services,
            running,
            images: state.app_images(unit).into_iter().map(|image| (image.name.clone(), image.digest)).collect(),
            versions: versions(state, unit),
            origins: origins(state, unit),
            secrets: secrets_in_use(state, unit),
            logins: logins.into_iter().collect(),
            digest: Digest::default(),
        };
        definition.digest = definition.compute_digest(state, &stateless);
        definition
    }

    fn compute_digest(&self, state: &State, stateless: &[&ServiceRecord]) -> Digest {
        let Definition { protection, grouped, running, images, secrets, logins, .. } = self;
        let mut text = format!("{protection:?}{grouped:?}{running:?}{images:?}{secrets:?}{logins:?}");
        // Writing to a string cannot fail.
        for service in stateless {
            let images = state.variant_digests(&service.tenant, service.image);
            let _ = write!(text, "{}{:?}{images:?}", service.name, service.spec);
        }
        for version in &self.versions {
            let _ = write!(text, "{}{}{}", version.number, version.succeeded, Digest::of(&version.spec));
        }
        for origin in &self.origins {
            let _ = write!(text, "{}{:?}{}", origin.volume, origin.sources, Digest::of(&origin.manifest));
        }
        Digest::of(text.as_bytes())
    }

    /// Whether `down` or a deletion has left no workload. The standby then keeps its last definition.
    pub(super) fn is_empty(&self) -> bool {
        self.grouped.is_empty() && self.services.is_empty()
    }
}
