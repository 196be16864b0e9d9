//! Each tenant gets a volume that is a folder of a host. Its place is a field that records have gained later, so it has to
//! survive snapshots, restarts and nodes of earlier versions.

use fabric::ids::{Digest, VolumeId};
use fabric::model::{ExternalSource, Name};
use raft_store::command::{Command, MountVolume, VolumeCommand};
use raft_store::state::State;

/// The name of these volumes.
const MEDIA: &str = "media";
/// The feature level that they need.
const LEVEL: u32 = 4;

/// The order for such a volume, if there is none.
pub fn next(state: &State) -> Option<Command> {
    let name: Name = MEDIA.parse().ok()?;
    // Tenants come and go. With a folder for each, operators would hardly ever order a copy of a volume.
    if state.volumes.values().any(|volume| volume.options.outside.is_some() && !volume.deleted) {
        return None;
    }
    let mut lacking = state.tenants.keys().filter(|tenant| state.volume_by_name(tenant, &name).is_none());
    let tenant = lacking.next().filter(|_| state.settings.feature_level >= LEVEL)?.clone();
    let external = ExternalSource::HostPath { node: *state.nodes.keys().next()?, path: "/srv/media".to_owned() };
    let id = VolumeId(*Digest::of(tenant.as_str().as_bytes()).0.first_chunk()?);
    let command = MountVolume { id, tenant, name, external };
    Some(Command::Volume(Box::new(VolumeCommand::Mount(Box::new(command)))))
}

/// Describes such a volume that has lost its place.
pub fn check(state: &State) -> Option<String> {
    let lost = state.volumes.values().find(|it| it.name.as_str() == MEDIA && it.options.outside.is_none())?;
    Some(format!("I2: volume {} of {} is no folder of a host any more", lost.name, lost.tenant))
}
