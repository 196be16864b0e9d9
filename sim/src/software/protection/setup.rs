//! Pure functions that build the ledger commands of the protection workload.

use fabric::model::{Desired, MachineSpec, Name, Quota, Resources};
use fabric::{Digest, MachineId, VolumeId};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;

/// Each tenant has an image, a volume and a machine of its own name. The first one is the parent, and has the quota.
pub(super) const TENANTS: [&str; 2] = ["protected", "protected-team"];
const VOLUME_BYTES: u64 = 16 << 20;
/// Allows three copies besides the two volumes, so that the rules often ask for more.
const QUOTA_BYTES: u64 = 5 * VOLUME_BYTES;
/// Short enough for all copies to be complete by the end of the fault-free phase.
const SYNC_INTERVAL_MS: u64 = 2_000;

pub(super) fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

fn create_tenant(tenant: Name) -> Command {
    let (parent, quota) = (name(TENANTS[0]), Quota::default());
    if tenant != parent {
        return Command::CreateTenant { name: tenant, parent: Some(parent), quota };
    }
    let create =
        VolumeCommand::CreateTenantWithVolumeQuota { name: tenant, parent: None, quota, volume_bytes: QUOTA_BYTES };
    Command::Volume(Box::new(create))
}

fn create_next(state: &State, text: &str) -> Option<Command> {
    let (tenant, name, digest) = (name(text), name(text), Digest::of(text.as_bytes()));
    let id = *digest.0.first_chunk()?;
    if !state.tenants.contains_key(&tenant) {
        return Some(create_tenant(tenant));
    }
    if state.volume_by_name(&tenant, &name).is_none() {
        return Some(Command::Volume(Box::new(VolumeCommand::Create {
            id: VolumeId(id),
            tenant,
            name,
            size_bytes: VOLUME_BYTES,
            copies: 0,
            sync_interval_ms: SYNC_INTERVAL_MS,
            source: None,
            snapshot: false,
        })));
    }
    if !state.images.contains_key(&(tenant.clone(), name.clone())) {
        return Some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None });
    }
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let mut spec = Box::new(MachineSpec { resources, exclusive: true, ..MachineSpec::new(name.clone()) });
    spec.options.volumes = vec![format!("{name}:/data")];
    let is_missing = state.machine_by_name(&tenant, &name).is_none();
    is_missing.then_some(Command::CreateMachine { id: MachineId(id), tenant, name, spec, desired: Desired::Running })
}

/// The command that creates the next missing resource.
pub(super) fn next_command(state: &State) -> Option<Command> {
    if !state.is_initialized() {
        return None;
    }
    TENANTS.into_iter().find_map(|tenant| create_next(state, tenant))
}

/// Shortens the sync interval of a volume that a default has given copies, and leaves its count unstated.
pub(super) fn shorten_interval(state: &State) -> Option<Command> {
    let mut managed = state.volumes.values().filter(|it| !it.deleted && it.options.has_managed_copies);
    let volume =
        managed.find(|it| it.interval_ms > SYNC_INTERVAL_MS && !crate::software::database::owns(&it.tenant))?;
    Some(Command::Volume(Box::new(VolumeCommand::Change {
        tenant: volume.tenant.clone(),
        name: volume.name.clone(),
        size_bytes: None,
        copies: None,
        sync_interval_ms: Some(SYNC_INTERVAL_MS),
        expected_revision: None,
    })))
}
