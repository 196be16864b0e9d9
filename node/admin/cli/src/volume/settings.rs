//! `--replication`, `--verify`, `--throttle`, `--grow-to`, `volume trim` and `snapshot schedule`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{UpdateSnapshotSchedule, UpdateVolume, Volume, VolumeReplication, VolumeVerification};
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units::{self, ParseValueError};

use crate::flags::millis;
use crate::output;
use crate::session::Session;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    Async,
    Sync,
    Strict,
}

impl From<Mode> for VolumeReplication {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Async => Self::Async,
            Mode::Sync => Self::Sync,
            Mode::Strict => Self::Strict,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Verify {
    Background,
    First,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Throttle {
    On,
    Off,
}

#[derive(Debug, Args)]
pub struct ReplicationFlags {
    /// Update the copies at an interval (async, the default) or before each flush returns (sync); strict also blocks
    /// writes while no copy is in sync. Applies to the whole placement group; sync and strict are experimental
    #[arg(long = "replication", value_name = "MODE", value_enum)]
    mode: Option<Mode>,
    /// Verify the data after a failover while machines run (background, the default), or before they start (first)
    #[arg(long, value_name = "WHEN", value_enum)]
    verify: Option<Verify>,
    /// Slow the writers if a reachable copy would otherwise exceed the maximum loss (on by default)
    #[arg(long, value_name = "MODE", value_enum)]
    throttle: Option<Throttle>,
}

impl ReplicationFlags {
    pub(super) fn mode(&self) -> Option<VolumeReplication> {
        self.mode.map(Into::into)
    }

    pub(super) fn verify(&self) -> Option<VolumeVerification> {
        self.verify.map(|verify| VolumeVerification::new(verify == Verify::First))
    }

    pub(super) fn throttle(&self) -> Option<bool> {
        self.throttle.map(|throttle| throttle == Throttle::On)
    }
}

/// The API uses 0 for no automatic growth.
pub(super) fn parse_growth_limit(text: &str) -> Result<u64, ParseValueError> {
    if text == "none" { Ok(0) } else { units::parse_size(text) }
}

#[derive(Debug, Args)]
pub struct SnapshotScheduleArgs {
    /// Name of the volume.
    volume: String,
    /// Interval between snapshots, from 10s to 366d
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    every: Option<Duration>,
    /// Keep this many of the newest snapshots; a new schedule without any --keep flag keeps 7
    #[arg(long, value_name = "N")]
    keep: Option<u32>,
    /// Keep the newest snapshot of each of this many hours
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// Keep the newest snapshot of each of this many days, in UTC
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Keep the newest snapshot of each of this many weeks
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Also snapshot the other volumes of its placement group at the same instant; --group=false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    group: Option<bool>,
    /// Remove the schedule, and keep its snapshots
    #[arg(long, conflicts_with_all = ["every", "keep", "keep_hourly", "keep_daily", "keep_weekly", "group"])]
    off: bool,
}

impl SnapshotScheduleArgs {
    fn change(&self) -> UpdateSnapshotSchedule {
        let SnapshotScheduleArgs { off, keep, keep_hourly, keep_daily, keep_weekly, group, .. } = *self;
        let every_ms = self.every.map(millis);
        UpdateSnapshotSchedule { off, every_ms, keep, keep_hourly, keep_daily, keep_weekly, group }
    }

    /// Whether the command only shows the schedule.
    pub(super) fn is_read_only(&self) -> bool {
        self.change() == UpdateSnapshotSchedule::default()
    }
}

fn describe_schedule(volume: &Volume) -> String {
    let Some(schedule) = &volume.snapshot_schedule else {
        return format!("volume {} has no snapshot schedule\n", volume.name);
    };
    let group = if schedule.group { " and its placement group" } else { "" };
    let every = human::duration(Duration::from_millis(schedule.every_ms));
    format!("snapshots of volume {}{group}: every {every}, keeping {}\n", volume.name, schedule.retention())
}

pub(super) async fn schedule(session: &mut Session, args: SnapshotScheduleArgs) -> Result<(), CliError> {
    let volume = if args.is_read_only() {
        session.client.call(ops::GetVolume::at(session.tenant(), &args.volume)).await?.item
    } else {
        let update = UpdateVolume { snapshot_schedule: Some(args.change()), ..UpdateVolume::default() };
        let volume = session.write(ops::UpdateVolume::at(session.tenant(), &args.volume).body(&update)).await?;
        if session.global.dry_run {
            return output::print_name(session.global.output, &volume, &volume.name);
        }
        volume
    };
    if volume.snapshot_schedule.is_some() && volume.node.is_none() {
        session.info("snapshots start once a machine has used the volume");
    }
    output::print_object(session.global.output, &volume, &volume.name, || describe_schedule(&volume))
}

/// Waits for the result. Without `--timeout`, there is no deadline, and Ctrl-C cancels the trim.
pub(super) async fn trim(session: &mut Session, name: &str) -> Result<(), CliError> {
    let operation = session.write(ops::TrimVolume::at(session.tenant(), name)).await?;
    if session.global.dry_run {
        return output::print_name(session.global.output, &operation, name);
    }
    let operation = match session.global.default_timeout {
        Some(_) => session.follow_or_cancel(operation).await?,
        None => session.follow_operation(operation).await?,
    };
    let Some((freed, warnings)) = operation.notes.split_first() else {
        return Err(CliError::new(Exit::Failed, format!("the trim of volume {name} ended without a result")));
    };
    warnings.iter().for_each(|warning| session.info(warning));
    output::print_object(session.global.output, &operation, name, || format!("{freed}\n"))
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::SnapshotSchedule;

    use super::*;

    #[test]
    fn schedule_is_described_in_one_line() {
        let schedule = SnapshotSchedule { every_ms: 3_600_000, keep: 3, keep_daily: 7, ..SnapshotSchedule::default() };
        let volume = Volume { name: "data".into(), snapshot_schedule: Some(schedule), ..Volume::default() };
        assert_eq!(describe_schedule(&volume), "snapshots of volume data: every 1h 0m, keeping last 3, 7 daily\n");
    }
}
