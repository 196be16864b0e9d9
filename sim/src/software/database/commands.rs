//! Pure functions that build the database workload's ledger commands.

use fabric::model::{
    Desired, MachineRecord, MachineSpec, Name, Quota, Resources, ServiceChange, ServiceSpec, ServiceSpecUpdate,
    UpdatePolicy, VolumeRecord,
};
use fabric::{Digest, MachineId, NodeId, VolumeId};
use raft_store::command::{
    Command, GroupAction, GroupCommand, NodePatch, ServiceCommand, TenantPolicyCommand, VolumeCommand,
};
use raft_store::state::State;

use crate::scenario::Layout;

/// The name of the tenant, its image, and its machine or service.
pub(crate) const TENANT: &str = "database";
const DATA: &str = "data";
const SNAPSHOT: &str = "before";
/// The volumes and their sync intervals in milliseconds. The intervals differ, so the volumes would diverge if they
/// were synced separately.
const VOLUMES: [(&str, u64); 2] = [(DATA, 2_000), ("wal", 3_300)];

pub(crate) fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

fn derive_id(text: &str) -> [u8; 16] {
    *Digest::of(format!("{TENANT}/{text}").as_bytes()).0.first_chunk().expect("a digest has 32 bytes")
}

/// The database's volumes, without snapshots and host folders.
pub(crate) fn volumes(state: &State) -> Vec<&VolumeRecord> {
    VOLUMES.iter().filter_map(|(volume, _)| state.volume_by_name(&name(TENANT), &name(volume))).collect()
}

pub(crate) fn machines(state: &State) -> impl Iterator<Item = &MachineRecord> {
    state.machines.values().filter(|machine| machine.tenant.as_str() == TENANT)
}

fn service_command(request: ServiceCommand) -> Command {
    Command::Service { tenant: name(TENANT), name: name(TENANT), command: Box::new(request) }
}

fn change_service(state: &State, edit: impl FnOnce(&mut ServiceSpec)) -> Option<Command> {
    let current = &state.service(&name(TENANT), &name(TENANT))?.spec;
    let mut spec = current.clone();
    edit(&mut spec);
    let change = (spec != *current).then(|| ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))?;
    Some(service_command(ServiceCommand::Change { change, expected_revision: None }))
}

/// Returns the command that creates the next missing resource: tenant, image, volumes, then the machine or service.
pub(crate) fn deploy(state: &State, layout: Layout) -> Option<Command> {
    let tenant = name(TENANT);
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant { name: tenant, parent: None, quota: Quota::default() });
    }
    if !state.images.contains_key(&(tenant.clone(), tenant.clone())) {
        let digest = Digest::of(TENANT.as_bytes());
        return Some(Command::PutImage { tenant, name: name(TENANT), digest, size_bytes: 1, expected_revision: None });
    }
    if let Some((volume, every_ms)) = VOLUMES.get(volumes(state).len()).copied() {
        return Some(Command::Volume(Box::new(VolumeCommand::Create {
            id: VolumeId(derive_id(volume)),
            tenant,
            name: name(volume),
            size_bytes: 16 << 20,
            copies: layout.copies,
            sync_interval_ms: every_ms,
            source: None,
            snapshot: false,
        })));
    }
    if state.service(&tenant, &tenant).is_some() || machines(state).next().is_some() {
        return None;
    }
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let mut spec = MachineSpec { resources, exclusive: true, ..MachineSpec::new(tenant.clone()) };
    spec.options.volumes = VOLUMES.iter().map(|(volume, _)| format!("{volume}:/{volume}")).collect();
    if layout.is_service {
        let update = UpdatePolicy { monitor_ms: 500, drain_ms: 0, ..UpdatePolicy::default() };
        let spec = ServiceSpec { replicas: 1, update, ..ServiceSpec::new(spec) };
        return Some(service_command(ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    }
    let (id, spec) = (MachineId(derive_id(TENANT)), Box::new(spec));
    Some(Command::CreateMachine { id, tenant, name: name(TENANT), spec, desired: Desired::Running })
}

/// Starts or stops the database, unless it already has that desired state.
pub(crate) fn set_desired(state: &State, desired: Desired) -> Option<Command> {
    let Some(machine) = state.machine_by_name(&name(TENANT), &name(TENANT)) else {
        return change_service(state, |spec| spec.replicas = u32::from(desired == Desired::Running));
    };
    let command = Command::SetDesired { machine: machine.id, desired, exited_run: None, expected_revision: None };
    (machine.desired != desired).then_some(command)
}

/// Returns a command that restarts the database. A service gets a new template. A standalone machine is stopped, and
/// the workload starts it again later.
pub(crate) fn update(state: &State) -> Option<Command> {
    let env = vec![("VERSION".to_owned(), state.settings.index.to_string())];
    change_service(state, |spec| spec.machine.env = env).or_else(|| set_desired(state, Desired::Stopped))
}

fn group_command(name: Name, action: GroupAction) -> Command {
    let command = GroupCommand { tenant: self::name(TENANT), name, action };
    Command::Volume(Box::new(VolumeCommand::Group(Box::new(command))))
}

pub(crate) fn snapshot(number: u32) -> Command {
    let sources =
        VOLUMES.iter().map(|(volume, _)| (name(volume), VolumeId(derive_id(&format!("{volume}{number}"))))).collect();
    group_command(
        name(&format!("{SNAPSHOT}{number}")),
        GroupAction::Snapshot { sources, copies: 0, sync_interval_ms: 10_000 },
    )
}

pub(crate) fn restore(number: u32) -> Command {
    let from = name(&format!("{SNAPSHOT}{number}"));
    group_command(name(DATA), GroupAction::Restore { from, expected_revision: None })
}

/// Returns the next command to repair a damaged volume from a copy. Unfinished snapshots block the repair, so they are
/// deleted first.
pub(crate) fn repair(state: &State) -> Option<Command> {
    let needs_repair = |volume: &&VolumeRecord| volume.damage().is_some() && volume.repair().is_none();
    let volume = volumes(state).into_iter().find(needs_repair)?;
    let is_unfinished =
        |it: &&VolumeRecord| it.snapshot_of.is_some() && it.primary.is_some_and(|primary| !primary.settled);
    if let Some(snapshot) = state.volumes.values().filter(|it| !it.deleted).find(is_unfinished) {
        let (tenant, name) = (snapshot.tenant.clone(), snapshot.name.clone());
        return Some(Command::Volume(Box::new(VolumeCommand::Delete { tenant, name, expected_revision: None })));
    }
    Some(Command::Volume(Box::new(VolumeCommand::Repair {
        tenant: name(TENANT),
        name: volume.name.clone(),
        accept_damage: false,
        to: Some(state.resume_plan(volume).nodes.pop_first()?),
        expected_revision: Some(volume.revision),
    })))
}

pub(crate) fn cordon(node: NodeId) -> Command {
    let patch = Box::new(NodePatch { cordoned: Some(true), ..NodePatch::default() });
    Command::UpdateNode { node, patch, expected_revision: None }
}

pub(crate) fn dedicate(node: NodeId, tenant: Option<&str>) -> Command {
    Command::TenantPolicy(Box::new(TenantPolicyCommand::Dedicate { node, tenant: tenant.map(name) }))
}

pub(crate) fn end_dedication(state: &State) -> Option<Command> {
    let dedicated = state.nodes.keys().find(|node| state.dedicated_to(**node).is_some());
    dedicated.map(|node| dedicate(*node, None)).or_else(|| accept_shared_nodes(state))
}

/// Releases a tenant whose last dedicated node was removed.
fn accept_shared_nodes(state: &State) -> Option<Command> {
    let tenant = state.tenants.keys().find(|tenant| state.requires_dedicated(tenant))?.clone();
    let command = TenantPolicyCommand::RequireDedicated {
        required: false,
        tenant,
        change: Box::default(),
        expected_revision: None,
    };
    Some(Command::TenantPolicy(Box::new(command)))
}
