//! Implements the admin API for volumes, backups and retained data.

pub(crate) mod backups;
mod deletion_forecast;
mod failover;
mod group_snapshots;
mod repair;
mod retained;
mod scheduled_backups;
mod snapshot_restore;
mod volumes;
