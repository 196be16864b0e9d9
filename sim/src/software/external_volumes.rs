//! Creates a host-path volume and checks that the ledger keeps its path. The path is stored in an extension field,
//! which must survive snapshots, restarts and nodes of earlier versions.

use fabric::model::{ExternalSource, Name};
use fabric::{Digest, VolumeId};
use raft_store::command::{Command, MountVolume, VolumeCommand};
use raft_store::state::State;

const VOLUME_NAME: &str = "media";

/// The command that creates a host-path volume, if none exists.
pub fn create_command(state: &State) -> Option<Command> {
    let name: Name = VOLUME_NAME.parse().ok()?;
    // Limit this to one volume. New tenants appear constantly, so one per tenant would crowd out the operators'
    // requests for volume copies.
    if state.volumes.values().any(|volume| volume.options.outside.is_some() && !volume.deleted) {
        return None;
    }
    let mut without_volume = state.tenants.keys().filter(|tenant| state.volume_by_name(tenant, &name).is_none());
    let tenant = without_volume.next()?.clone();
    let external = ExternalSource::HostPath { node: *state.nodes.keys().next()?, path: "/srv/media".to_owned() };
    let id = VolumeId(*Digest::of(tenant.as_str().as_bytes()).0.first_chunk()?);
    let command = MountVolume { id, tenant, name, external };
    Some(Command::Volume(Box::new(VolumeCommand::Mount(Box::new(command)))))
}

/// Reports a host-path volume that has lost its location.
pub fn check(state: &State) -> Option<String> {
    let lost = state.volumes.values().find(|it| it.name.as_str() == VOLUME_NAME && it.options.outside.is_none())?;
    Some(format!("I2: volume {} of tenant {} lost its host path", lost.name, lost.tenant))
}
