//! Pure functions that build the ledger commands with which each site creates its own resources.

use fabric::model::{
    Desired, MachineRecord, MachineSpec, Name, Quota, ServiceChange, ServiceSpec, ServiceSpecUpdate, UpdatePolicy,
};
use fabric::{Digest, MachineId, VolumeId};
use raft_store::command::{Command, ServiceCommand, VolumeCommand};
use raft_store::state::State;

use crate::site::Site;

/// The tenant that `ams` and `fra` grant each other.
pub(super) const SHARED_TENANT: &str = "shop";
/// The tenant that no link grants.
pub(super) const PRIVATE_TENANT: &str = "private";
/// The tenant that `ams` grants to `lon`.
pub(super) const GUEST_TENANT: &str = "guest";
/// A subtenant of the guest tenant at `ams`, and of the private one elsewhere.
pub(super) const NAMESAKE_TENANT: &str = "team";
/// A volume that each site creates for itself, and the service at `ams` that mounts it.
pub(super) const COLLIDING: &str = "blog";
/// The group with a standby that syncs on a schedule.
pub(super) const DATABASE: &str = "db";
/// Each group is one machine with two volumes, and starts at this site.
pub(super) const GROUPS: [(&str, Site); 2] = [(DATABASE, Site::Ams), ("cache", Site::Fra)];
pub(super) const UNLINKED_MACHINE: &str = "unlinked";
pub(super) const SERVICE: &str = "web";
const IMAGE: &str = "base";
const VERSION_VAR: &str = "VERSION";

pub(super) fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

fn derive_id(site: Site, text: &str) -> [u8; 16] {
    *Digest::of(format!("{}/{text}", site.name()).as_bytes()).0.first_chunk().expect("a digest has 32 bytes")
}

pub(super) fn machine<'a>(state: &'a State, tenant: &str, machine: &str) -> Option<&'a MachineRecord> {
    state.machine_by_name(&name(tenant), &name(machine))
}

pub(super) fn version(spec: &MachineSpec) -> Option<&str> {
    spec.env.iter().find(|(key, _)| key == VERSION_VAR).map(|(_, value)| value.as_str())
}

fn create_tenant(state: &State, tenant: &str) -> Option<Command> {
    let name = name(tenant);
    (!state.tenants.contains_key(&name)).then(|| Command::CreateTenant { name, parent: None, quota: Quota::default() })
}

fn put_image(state: &State, tenant: &str) -> Option<Command> {
    let (tenant, name, digest) = (name(tenant), name(IMAGE), Digest::of(IMAGE.as_bytes()));
    let is_missing = !state.images.contains_key(&(tenant.clone(), name.clone()));
    is_missing.then_some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None })
}

fn create_volume(site: Site, tenant: &str, volume: &str, copies: u32) -> Command {
    Command::Volume(Box::new(VolumeCommand::Create {
        id: VolumeId(derive_id(site, volume)),
        tenant: name(tenant),
        name: name(volume),
        size_bytes: 16 << 20,
        copies,
        sync_interval_ms: 2_000,
        source: None,
        snapshot: false,
    }))
}

fn create_machine(state: &State, site: Site, (tenant, machine): (&str, &str), volumes: &[String]) -> Option<Command> {
    if let Some(volume) = volumes.iter().find(|volume| state.volume_by_name(&name(tenant), &name(volume)).is_none()) {
        return Some(create_volume(site, tenant, volume, u32::from(machine == DATABASE && state.nodes.len() > 1)));
    }
    let mut spec = Box::new(MachineSpec { exclusive: true, ..MachineSpec::new(name(IMAGE)) });
    spec.options.volumes = volumes.iter().map(|volume| format!("{volume}:/{volume}")).collect();
    let (id, desired) = (MachineId(derive_id(site, machine)), Desired::Running);
    let create = Command::CreateMachine { id, tenant: name(tenant), name: name(machine), spec, desired };
    self::machine(state, tenant, machine).is_none().then_some(create)
}

fn service_command(command: ServiceCommand) -> Command {
    Command::Service { tenant: name(SHARED_TENANT), name: name(SERVICE), command: Box::new(command) }
}

fn service_update(version: u64) -> Box<ServiceSpecUpdate> {
    let machine =
        MachineSpec { env: vec![(VERSION_VAR.to_owned(), version.to_string())], ..MachineSpec::new(name(IMAGE)) };
    let update = UpdatePolicy { monitor_ms: 500, drain_ms: 0, ..UpdatePolicy::default() };
    Box::new(ServiceSpecUpdate { spec: ServiceSpec { replicas: 1, update, ..ServiceSpec::new(machine) }, pull: false })
}

pub(super) fn update_service(version: u64) -> Command {
    let change = ServiceChange::Spec(service_update(version));
    service_command(ServiceCommand::Change { change, expected_revision: None })
}

/// Creates the resources whose names mean something else at another site.
fn create_namesakes(state: &State, site: Site) -> Option<Command> {
    if !state.tenants.contains_key(&name(NAMESAKE_TENANT)) {
        let parent = Some(name(if site == Site::Ams { GUEST_TENANT } else { PRIVATE_TENANT }));
        return Some(Command::CreateTenant { name: name(NAMESAKE_TENANT), parent, quota: Quota::default() });
    }
    let (tenant, name) = (name(SHARED_TENANT), name(COLLIDING));
    if state.volume_by_name(&tenant, &name).is_none() {
        return Some(create_volume(site, SHARED_TENANT, COLLIDING, 0));
    }
    let mut update = service_update(0);
    update.spec.replicas = 0;
    update.spec.machine.options.volumes = vec![format!("{COLLIDING}:/data")];
    let is_missing = site == Site::Ams && state.service(&tenant, &name).is_none();
    is_missing.then(|| Command::Service { tenant, name, command: Box::new(ServiceCommand::Create(update)) })
}

/// The command that creates the site's next missing resource.
pub(super) fn next_command(state: &State, site: Site) -> Option<Command> {
    let unlinked = || create_machine(state, site, (PRIVATE_TENANT, UNLINKED_MACHINE), &[]);
    let group = || {
        let (group, _) = GROUPS.into_iter().find(|(_, home)| *home == site)?;
        let volumes = ["data", "log"].map(|suffix| format!("{group}-{suffix}"));
        put_image(state, SHARED_TENANT).or_else(|| create_machine(state, site, (SHARED_TENANT, group), &volumes))
    };
    let needs_service = site == Site::Ams && state.service(&name(SHARED_TENANT), &name(SERVICE)).is_none();
    [PRIVATE_TENANT, SHARED_TENANT, GUEST_TENANT]
        .into_iter()
        .find_map(|tenant| create_tenant(state, tenant))
        .or_else(|| put_image(state, PRIVATE_TENANT))
        .or_else(unlinked)
        .or_else(group)
        .or_else(|| create_namesakes(state, site))
        .or_else(|| needs_service.then(|| service_command(ServiceCommand::Create(service_update(0)))))
}
