//! Reads a unit's definition from the ledger.

use std::collections::BTreeSet;

use fabric::Digest;
use fabric::model::{self, Desired, Domain, MachineRecord, Name, SecretRef, ServiceRecord, VolumeRecord};
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::policies::units::{Members, Unit, UnitKind};
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{
    CreateNetwork, CreateVolume, MachineSpec, ServiceSpec, SetSecret, SnapshotSchedule, VolumeVerification,
    format_rules,
};
use smartnode_deploy::{ExportedVersion, ProjectNeeds, RollbackNeeds};
use smartnode_secrets::{decrypt_secret, require_ca_key};
use smartnode_volumes::backup_groups;

use super::definition::*;
use crate::handle::Protect;

/// `None` for a lone service or machine.
pub(super) fn deployment_key(unit: &Unit) -> Option<DeploymentKey> {
    let kind = match unit.kind {
        UnitKind::Project => DeploymentKind::Project,
        UnitKind::App => DeploymentKind::App,
        UnitKind::Service | UnitKind::Machine => return None,
    };
    Some(DeploymentKey { tenant: unit.tenant.clone(), kind, name: unit.name.clone() })
}

pub(super) fn service_spec(state: &State, service: &ServiceRecord) -> ServiceSpec {
    ServiceSpec::from_model(service.spec.clone(), service.spec.machine.pinned.map(|node| state.name_of(node)))
}

pub(super) fn machine_spec(state: &State, machine: &MachineRecord) -> MachineSpec {
    let mut spec = model::ServiceSpec::new(machine.spec.clone());
    spec.machine.options.history = Default::default();
    ServiceSpec::from_model(spec, machine.spec.pinned.map(|node| state.name_of(node))).machine
}

fn services(state: &State, members: &Members<'_>, needs: &ProjectNeeds) -> Vec<ServiceDefinition> {
    let position = |service: &ServiceRecord| needs.services.iter().position(|(name, _)| name == service.name.as_str());
    let mut records = members.services.clone();
    records.sort_by_key(|service| (position(service), service.created_ms));
    let define = |service: &ServiceRecord| ServiceDefinition {
        name: service.name.to_string(),
        spec: service_spec(state, service),
        image: service.image,
        is_stopped: service.options.stopped,
        after: position(service).map(|index| needs.services[index].1.clone()).unwrap_or_default(),
    };
    records.into_iter().map(define).collect()
}

fn volume_settings(volume: &VolumeRecord) -> CreateVolume {
    let options = &volume.options;
    let replication = Some(options.replication).filter(|mode| !mode.is_async());
    CreateVolume {
        size_bytes: volume.size_bytes,
        // A restore sets the mode before it restores the declaration, so the copies cannot come from that.
        copies: if replication.is_some() { volume.desired_copies } else { volume.stated_copies().unwrap_or(0) },
        replication: replication.map(Into::into),
        every_ms: volume.interval_ms,
        max_loss: (!options.max_loss.is_default()).then(|| options.max_loss.to_string()),
        verify: options.verify_first.then(|| VolumeVerification::new(true)),
        throttle: options.no_throttle.then_some(false),
        grow_to_bytes: options.grow_to_bytes,
        snapshot_schedule: options.snapshot_schedule.as_deref().map(|it| SnapshotSchedule::new(it).as_update()),
        constraints: options.constraints.clone(),
        preferences: options.preferences.clone(),
        ..CreateVolume::named(volume.name.as_str())
    }
}

fn volumes(state: &State, unit: &Unit, members: &Members<'_>) -> Vec<VolumeDefinition> {
    let stored: Vec<&VolumeRecord> =
        members.volumes.iter().copied().filter(|it| it.options.outside.is_none()).collect();
    let mut volumes = Vec::new();
    for (group, members) in (0..).zip(backup_groups(state, &stored)) {
        for volume in members {
            let origin = state.volume_origins.get(&volume.id).filter(|_| unit.kind == UnitKind::Project);
            volumes.push(VolumeDefinition {
                id: volume.id,
                settings: volume_settings(volume),
                group,
                claims: origin.and_then(|it| it.claims.get(&unit.name)).cloned().unwrap_or_default(),
                manifest: origin.map(|it| it.manifest.clone()).unwrap_or_default(),
            });
        }
    }
    volumes
}

fn network(state: &State, tenant: &Name, name: &str) -> Option<CreateNetwork> {
    let record = state.network_by_name(tenant, &name.parse().ok()?)?;
    let subnets: Vec<String> = record.subnets.iter().map(ToString::to_string).collect();
    Some(CreateNetwork {
        name: name.to_owned(),
        ipv6: subnets.iter().any(|subnet| subnet.contains(':')),
        subnets,
        mtu: record.mtu,
        firewall: format_rules(&record.firewall),
        attach: state.lan_of(record).map(str::to_owned),
    })
}

/// The versions that the specs use, and the current version of a project's other secrets.
fn secrets(state: &State, definition: &Definition, needs: &ProjectNeeds) -> Result<Vec<SecretDefinition>> {
    let tenant = &definition.unit.tenant;
    let references = definition.workloads().flat_map(|(_, spec)| spec.secrets.values());
    let pinned = references.filter_map(|text| SecretRef::parse(text));
    let mut used: BTreeSet<(Name, u64)> = pinned.filter_map(|it| Some((it.name, it.version?))).collect();
    for secret in needs.secrets.iter().filter_map(|name| state.secret(tenant, &name.parse().ok()?)) {
        if used.iter().all(|(name, _)| *name != secret.name) {
            used.insert((secret.name.clone(), secret.version()));
        }
    }
    used.into_iter().map(|(name, version)| define_secret(state, tenant, name, version)).collect()
}

fn define_secret(state: &State, tenant: &Name, name: Name, version: u64) -> Result<SecretDefinition> {
    let value = decrypt_secret(state, tenant, &SecretRef { name: name.clone(), version: Some(version) })?;
    Ok(SecretDefinition { name: name.to_string(), version, value: SetSecret::from_bytes(value) })
}

/// The images of the workloads and their folders, of a project's deployed version, and of all versions of an app.
fn images(state: &State, definition: &Definition, needs: &ProjectNeeds) -> Vec<ImageDefinition> {
    let Unit { tenant, kind, name: unit } = &definition.unit;
    let named = |digest: Digest| state.images_of(tenant).filter(move |image| image.digest == digest);
    let mut used: BTreeSet<(String, Digest)> = BTreeSet::new();
    used.extend(definition.services.iter().map(|it| (it.spec.machine.image.clone(), it.image)));
    used.extend(definition.machines.iter().map(|it| (it.spec.image.clone(), it.image)));
    for text in definition.workloads().flat_map(|(_, spec)| &spec.folders) {
        let image = model::FolderMount::parse(text).and_then(|folder| state.image_by_digest(tenant, folder.image));
        used.extend(image.map(|image| (image.name.to_string(), image.digest)));
    }
    used.extend(needs.images.iter().filter(|(_, digest)| named(*digest).next().is_some()).cloned());
    let versions = state.images_of(tenant).filter(|image| app_version(unit, image.name.as_str()).is_some());
    used.extend(versions.filter(|_| *kind == UnitKind::App).map(|image| (image.name.to_string(), image.digest)));
    used.into_iter().map(|(name, digest)| define_image(state, tenant, name, digest)).collect()
}

fn define_image(state: &State, tenant: &Name, name: String, digest: Digest) -> ImageDefinition {
    let named = || state.images_of(tenant).filter(move |image| image.digest == digest);
    let pulled = named().map(|image| &image.source).find(|it| it.pulled && !it.reference.is_empty());
    let others = state.variants_of(tenant, digest).into_iter().flat_map(|variants| &variants.others);
    let variant = |it: &model::ImageVariant| VariantDefinition {
        architecture: it.architecture.clone(),
        digest: it.digest,
        size_bytes: it.size_bytes,
        record: Vec::new(),
    };
    let (size_bytes, layers) = named().next().map(|it| (it.size_bytes, it.source.layers.clone())).unwrap_or_default();
    let is_pushed = |reference: &&String| state.is_registry_reference(reference);
    let tag = named().find(|it| it.name.as_str() == name).map(|it| &it.source.reference).filter(is_pushed).cloned();
    ImageDefinition {
        name,
        tag,
        digest,
        size_bytes,
        layers,
        registry: pulled.map(|it| RegistrySource { reference: it.reference.clone(), digest: it.named.clone() }),
        record: Vec::new(),
        variants: others.filter(|_| pulled.is_none()).map(variant).collect(),
    }
}

/// Adds the images and secrets that only a project's earlier versions use.
fn add_rollback_needs(state: &State, definition: &mut Definition, needs: RollbackNeeds) -> Result<()> {
    let tenant = definition.unit.tenant.clone();
    for (name, digest) in needs.images {
        if !definition.images.iter().any(|it| it.name == name && it.digest == digest) {
            definition.earlier_images.push(define_image(state, &tenant, name, digest));
        }
    }
    for (name, version) in needs.secrets {
        if !definition.secrets.iter().any(|it| it.name == name.as_str() && it.version == version) {
            definition.earlier_secrets.push(define_secret(state, &tenant, name, version)?);
        }
    }
    Ok(())
}

/// Fills in what the workloads refer to.
fn add_references(state: &State, definition: &mut Definition, needs: &ProjectNeeds) -> Result<()> {
    let tenant = &definition.unit.tenant;
    let specs: Vec<&MachineSpec> = definition.workloads().map(|(_, spec)| spec).collect();
    let networks: BTreeSet<&String> = specs.iter().flat_map(|spec| &spec.networks).map(|it| &it.network).collect();
    let networks: Vec<CreateNetwork> = networks.into_iter().filter_map(|name| network(state, tenant, name)).collect();
    let mounts = specs.iter().flat_map(|spec| &spec.volumes).filter_map(|text| model::VolumeMount::parse(text));
    let mounted = mounts.filter_map(|mount| state.volume_by_name(tenant, &mount.volume()?));
    let external = mounted.filter(|volume| volume.options.outside.is_some() || volume.snapshot_of.is_some());
    let external: BTreeSet<String> = external.map(|volume| volume.name.to_string()).collect();
    let routes = specs.iter().flat_map(|spec| &spec.domains).filter_map(|text| Domain::parse(text));
    let owned = routes.filter_map(|route| state.domain_of(&route.host)).filter(|domain| domain.tenant == *tenant);
    let domains: BTreeSet<String> = owned.map(|domain| domain.host.clone()).collect();
    let logins: BTreeSet<String> = specs.iter().flat_map(|spec| state.route_logins(tenant, &spec.domains)).collect();
    definition.logins = logins.into_iter().collect();
    definition.networks = networks;
    definition.external_volumes = external.into_iter().collect();
    definition.domains = domains.into_iter().collect();
    definition.secrets = secrets(state, definition, needs)?;
    definition.images = images(state, definition, needs);
    Ok(())
}

fn define(state: &State, unit: &Unit) -> Result<Definition> {
    let members = state.unit_members(unit);
    let record = deployment_key(unit).and_then(|key| state.deployments.get(&key).cloned());
    let needs = record.as_deref().map(ProjectNeeds::of).transpose()?.unwrap_or_default();
    let machine = |machine: &&MachineRecord| MachineDefinition {
        name: machine.name.to_string(),
        spec: machine_spec(state, machine),
        image: machine.image,
        is_stopped: machine.desired != Desired::Running,
    };
    let mut definition = Definition {
        unit: unit.clone(),
        services: services(state, &members, &needs),
        machines: members.machines.iter().filter(|_| unit.kind == UnitKind::Machine).map(machine).collect(),
        networks: Vec::new(),
        secrets: Vec::new(),
        images: Vec::new(),
        volumes: volumes(state, unit, &members),
        external_volumes: Vec::new(),
        stores: Vec::new(),
        versions: record.as_deref().map(ExportedVersion::all_of).unwrap_or_default(),
        domains: Vec::new(),
        protection: state.declared_protection(unit).map(|declared| declared.value),
        earlier_images: Vec::new(),
        earlier_secrets: Vec::new(),
        links: None,
        logins: Vec::new(),
    };
    add_references(state, &mut definition, &needs)?;
    if let Some(record) = record.as_deref().filter(|_| unit.kind == UnitKind::Project) {
        add_rollback_needs(state, &mut definition, RollbackNeeds::of(state, record)?)?;
    }
    Ok(definition)
}

impl Protect {
    /// The current definition of a unit. Only on a voter.
    pub(crate) async fn capture(&self, unit: &Unit) -> Result<Definition> {
        require_ca_key(&self.cluster)?;
        self.cluster.ledger().linearizable().await?;
        let mut definition = define(&self.read(State::clone), unit)?;
        definition.stores = self.find_stores(&definition).await?;
        if unit.kind == UnitKind::App {
            definition.links = self.links_of(&unit.tenant, &unit.name).await;
        }
        Ok(definition)
    }
}
