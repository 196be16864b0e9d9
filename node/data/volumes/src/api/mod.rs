//! Implements the admin API for volumes, backups and retained data.

mod activity;
mod backups;
mod deletion_forecast;
mod failover;
mod files;
mod group_snapshots;
mod repair;
mod replication;
mod retained;
mod retained_handlers;
mod scheduled_backups;
mod settings;
mod snapshot_restore;
mod trim;
mod volume_handlers;
mod volumes;

use std::sync::Weak;

use smartnode_api::handler::Route;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<crate::manager::VolumeManager>) -> Vec<Route> {
    [
        backups::routes(handle),
        files::routes(handle),
        retained::routes(handle),
        retained_handlers::routes(handle),
        trim::routes(handle),
        volume_handlers::routes(handle),
    ]
    .concat()
}
