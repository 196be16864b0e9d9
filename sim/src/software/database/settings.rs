//! Commands that change the settings of the database's first volume.

use fabric::model::{SNAPSHOT_INTERVAL_RANGE_MS, SnapshotSettings, VolumeRecord, VolumeSettings};
use raft_store::command::{Command, ConfigureVolume, MaintenanceCommand};
use raft_store::state::State;

use super::commands;

const SNAPSHOTS_KEPT: u32 = 2;

/// A request that keeps the volume's size, copies and placement.
pub(super) fn unchanged(volume: &VolumeRecord, expected_revision: Option<u64>) -> Box<ConfigureVolume> {
    Box::new(ConfigureVolume {
        new_id: None,
        tenant: volume.tenant.clone(),
        name: volume.name.clone(),
        size_bytes: None,
        copies: None,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision,
    })
}

fn configure(state: &State, settings: VolumeSettings) -> Option<Command> {
    let request = unchanged(commands::volumes(state).first()?, None);
    Some(MaintenanceCommand::Configure { request, settings }.into())
}

/// Also turns throttling off. That changes only the record, since no simulated writer is ever slowed.
pub(super) fn verify_first(state: &State) -> Option<Command> {
    configure(state, VolumeSettings { verify_first: Some(true), no_throttle: Some(true), ..VolumeSettings::default() })
}

/// Like [`verify_first`], once, and only before the volume has a primary.
pub(super) fn verify_new_volume_first(state: &State) -> Option<Command> {
    let is_due = commands::volumes(state).first().is_some_and(|it| it.primary.is_none() && !it.options.verify_first);
    verify_first(state).filter(|_| is_due)
}

/// Takes snapshots as often as possible.
pub(super) fn schedule_snapshots(state: &State) -> Option<Command> {
    let (interval_ms, last) = (Some(*SNAPSHOT_INTERVAL_RANGE_MS.start()), Some(SNAPSHOTS_KEPT));
    let snapshots = Some(SnapshotSettings { interval_ms, last, ..SnapshotSettings::default() });
    configure(state, VolumeSettings { snapshots, ..VolumeSettings::default() })
}
