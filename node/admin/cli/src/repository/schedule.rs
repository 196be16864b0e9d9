//! The flags that set backup schedules, and the schedules of volumes.

use std::ffi::OsStr;
use std::time::Duration;

use clap::Args;
use fabric::human;
use fabric::model::Retention;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BackUpVolume, BackupTarget, Operation, ScheduleBackups, UpdateBackupSchedule, Volume, VolumeBackups,
};
use smartnode_settings::error::{CliError, Exit, Result};

use super::periods::KeepPeriodFlags;
use super::{
    BackupInterval, DAY_MS, DEFAULT_KEEP, EXTRA_BACKUP_NOTE, FirstBackupWait, RepositoryAccessArgs, parse_interval,
    to_node_target,
};
use crate::lists::list_all;
use crate::output;
use crate::session::Session;
use crate::waiting::wait_for_volume;

#[derive(Debug, Args)]
pub(crate) struct ScheduleFlags {
    /// Schedule backups at this interval; a schedule keeps the settings that you omit, and "never" removes it
    #[arg(long, value_name = "DURATION|never", value_parser = parse_interval)]
    every: Option<BackupInterval>,
    /// Keep the newest N backups and delete older ones [default: all, or 7 for a new schedule]
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    #[command(flatten)]
    periods: KeepPeriodFlags,
    /// Show the schedule and its last result, or apply the other options to it
    #[arg(long)]
    schedule: bool,
    /// Resume backups that a cluster restore has paused
    #[arg(long)]
    resume: bool,
    /// Reset the schedule's omitted settings to their defaults
    #[arg(long, requires_all = ["to", "every"])]
    replace: bool,
}

pub(crate) fn no_target() -> CliError {
    CliError::new(Exit::Usage, "no backup target specified")
        .hint("pass --to s3://BUCKET/PREFIX or --to DIRECTORY; to change an existing schedule, pass --schedule")
}

/// The target to save in a schedule.
pub(crate) fn scheduled_target(to: Option<&str>, access: &RepositoryAccessArgs) -> Result<Option<BackupTarget>> {
    let Some(to) = to else {
        let flags = [
            ("--key", "SMARTNODE_BACKUP_KEY", access.key.as_ref().map(|path| path.as_os_str())),
            ("--endpoint", "AWS_ENDPOINT_URL", access.endpoint.as_ref().map(OsStr::new)),
            ("--region", "AWS_REGION", access.region.as_ref().map(OsStr::new)),
        ];
        let typed = flags
            .into_iter()
            .find(|(_, variable, value)| value.is_some() && *value != std::env::var_os(variable).as_deref());
        return typed.map_or(Ok(None), |(flag, ..)| {
            Err(no_target().hint(format!("{flag} requires --to; omit both to keep the target")))
        });
    };
    let target = to_node_target(access.store_config(to)?, &access.read_key()?);
    if target.session_token.is_some() {
        let message = "scheduled backups cannot use temporary credentials";
        return Err(CliError::new(Exit::Usage, message).hint("use an access key without a session token"));
    }
    Ok(Some(target))
}

impl ScheduleFlags {
    /// Whether the command is about the schedule, and not a single backup.
    pub(crate) fn selects_schedule(&self) -> bool {
        self.every.is_some() || self.schedule || self.resume
    }

    /// The retention of a single backup. `None` keeps all.
    pub(crate) fn retention(&self) -> Option<Retention> {
        self.periods.retention(self.keep)
    }

    pub(crate) fn removes_schedule(&self) -> bool {
        self.every == Some(BackupInterval(None))
    }

    pub(crate) fn to_update(&self, to: Option<&str>, access: &RepositoryAccessArgs) -> Result<UpdateBackupSchedule> {
        Ok(UpdateBackupSchedule {
            place: if self.removes_schedule() { None } else { scheduled_target(to, access)? },
            every_ms: self.every.and_then(|every| every.0).map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
            keep: self.keep,
            keep_hourly: self.periods.keep_hourly,
            keep_daily: self.periods.keep_daily,
            keep_weekly: self.periods.keep_weekly,
            resume: self.resume,
            ..UpdateBackupSchedule::default()
        })
    }

    /// Whether to merge the update into the `current` schedule, instead of saving a new one.
    pub(crate) fn merges(&self, current: Option<&VolumeBackups>, update: &UpdateBackupSchedule) -> Result<bool> {
        match current.filter(|_| !self.replace) {
            None if update.place.is_none() => Err(no_target().hint("there is no schedule yet; pass --to and --every")),
            current => Ok(current.is_some()),
        }
    }
}

pub(crate) fn describe(schedule: &VolumeBackups) -> String {
    let every = human::duration(Duration::from_millis(schedule.every_ms));
    let VolumeBackups { keep: last, keep_hourly: hourly, keep_daily: daily, keep_weekly: weekly, .. } = *schedule;
    let keep = Retention { last, hourly, daily, weekly };
    let mut text = format!("backing up to {} every {every}, keeping the {keep}", schedule.to);
    text.extend(schedule.group.then_some(", with the placement group"));
    text.extend(schedule.images.then_some(", with images"));
    text.extend(schedule.no_images.then_some(", without any images"));
    text.extend((!schedule.before.is_empty()).then_some(", with a --before command"));
    text.extend((!schedule.after.is_empty()).then_some(", with an --after command"));
    let last = schedule.last_ms.map_or("none yet".to_owned(), |last| human::age(output::now_ms(), last));
    let problem = schedule.problem.as_ref().map(|problem| format!("; {problem}")).unwrap_or_default();
    format!("{text}; last backup: {last}{problem}")
}

/// Shows, changes or removes the schedule of the volume at `path`.
pub(super) async fn run_for_volume(
    session: &mut Session,
    name: &str,
    flags: &ScheduleFlags,
    update: UpdateBackupSchedule,
) -> Result<()> {
    let volume: Volume = if flags.removes_schedule() {
        session.write(ops::SetVolumeSchedule::at(session.tenant(), name).partial_body(&json!({}))).await?
    } else if update == UpdateBackupSchedule::default() {
        let Volume { name, backups, .. } = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item;
        let schedule =
            backups.ok_or_else(|| CliError::new(Exit::NotFound, format!("volume {name} has no backup schedule")))?;
        return print(session, &schedule);
    } else {
        save(session, name, flags, update).await?
    };
    output::print_name(session.global.output, &volume, &volume.name)
}

pub(crate) fn print(session: &Session, schedule: &VolumeBackups) -> Result<()> {
    output::print_object(session.global.output, schedule, &schedule.to, || describe(schedule) + "\n")
}

async fn save(
    session: &mut Session,
    name: &str,
    flags: &ScheduleFlags,
    update: UpdateBackupSchedule,
) -> Result<Volume> {
    let current = session.client.call(ops::GetVolume::at(session.tenant(), name).linearizable()).await?.item.backups;
    let volume: Volume = if flags.merges(current.as_ref(), &update)? {
        let volume = session.write(ops::UpdateVolumeSchedule::at(session.tenant(), name).body(&update)).await?;
        volume.backups.iter().for_each(|saved| session.info(&describe(saved)));
        volume
    } else {
        let request = ScheduleBackups {
            place: update.place.clone(),
            every_ms: update.every_ms.unwrap_or(DAY_MS),
            keep: update.keep.unwrap_or(DEFAULT_KEEP),
            keep_hourly: update.keep_hourly.unwrap_or(0),
            keep_daily: update.keep_daily.unwrap_or(0),
            keep_weekly: update.keep_weekly.unwrap_or(0),
            before: update.before.clone().unwrap_or_default(),
            after: update.after.clone().unwrap_or_default(),
            group: update.group.unwrap_or_default(),
        };
        session.write(ops::SetVolumeSchedule::at(session.tenant(), name).body(&request)).await?
    };
    let Some(saved) = volume.backups.clone().filter(|saved| session.should_wait() && !saved.paused) else {
        return Ok(volume);
    };
    let first = FirstBackupWait::new(&saved);
    let goal = |volume: &Volume| match &volume.backups {
        Some(schedule) if volume.node.is_some() => first.pending(schedule),
        Some(_) => Err(CliError::new(Exit::Conflict, format!("volume {} has no data to back up yet", volume.name))
            .hint("the schedule is saved; the first backup starts when a machine mounts the volume")),
        None => Err(CliError::new(Exit::Conflict, "the schedule was disabled before its first backup")),
    };
    let volume = wait_for_volume(session, volume, &goal).await?;
    if !first.is_due() {
        test_settings(session, name, saved, update).await?;
    }
    Ok(volume)
}

/// Creates an extra backup, if the update changed a setting that can make backups fail.
async fn test_settings(
    session: &mut Session,
    name: &str,
    saved: VolumeBackups,
    update: UpdateBackupSchedule,
) -> Result<()> {
    let UpdateBackupSchedule { place, before, after, group, .. } = update;
    let call = match place {
        None if before.is_none() && after.is_none() && group.is_none() => return Ok(()),
        Some(place) if place.access_key.is_some() || !place.to.starts_with("s3://") => {
            let endpoint = saved.endpoint.or(place.endpoint).filter(|endpoint| !endpoint.is_empty());
            let region = saved.region.or(place.region).filter(|region| !region.is_empty());
            let extra = BackUpVolume {
                place: BackupTarget { endpoint, region, ..place },
                keep: None,
                keep_hourly: 0,
                keep_daily: 0,
                keep_weekly: 0,
                before: before.unwrap_or(saved.before),
                after: after.unwrap_or(saved.after),
                group: group.unwrap_or(saved.group),
            };
            ops::BackUpVolume::at(session.tenant(), name).body(&extra).accepting::<ops::WriteOptions>()
        }
        // Only the cluster has the credentials.
        _ => ops::CreateVolumeBackup::at(session.tenant(), name).accepting(),
    };
    session.info(EXTRA_BACKUP_NOTE);
    // The idempotency key belongs to the request that saved the schedule.
    session.client.idempotency_key = None;
    let operation: Operation = session.client.call_as(call.dry_run(session.global.dry_run)).await?;
    session.report_dry_run();
    session.follow_or_cancel(operation).await.map(drop)
}

/// Resumes the paused schedules of all tenants' volumes, and returns their number.
pub(crate) async fn resume_volumes(session: &mut Session) -> Result<usize> {
    let mut count = 0;
    for tenant in list_all(session, ops::ListTenants::at().full_page()).await?.items {
        for volume in list_all(session, ops::ListVolumes::at(&tenant.name).full_page()).await?.items {
            if volume.backups.is_some_and(|schedule| schedule.paused) {
                let call = ops::UpdateVolumeSchedule::at(&tenant.name, &volume.name).dry_run(session.global.dry_run);
                // A separate client has no idempotency key, which covers only one request.
                session.client.duplicate().call_only(call.partial_body(&json!({ "resume": true }))).await?;
                count += 1;
            }
        }
    }
    Ok(count)
}
