//! The cluster backup schedule that `protect target set` adds and updates.

use std::time::Duration;

use fabric::human;
use fabric::model::Retention;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BackUpCluster, BackupTarget, NamedBackupTarget, UpdateBackupSchedule, VolumeBackups};

use crate::session::Session;

/// Schedules cluster backups to a named target unless the cluster has a schedule, so that the target alone suffices
/// for `restore --all`. A failure is only a warning, because the target is already saved.
pub(crate) async fn schedule_if_absent(session: &mut Session, place: BackupTarget, every_ms: u64, keep: Retention) {
    let to = place.to.clone();
    // The idempotency key belongs to the request that saved the target.
    let mut client = session.client.duplicate();
    let result = match client.call(ops::GetClusterSchedule::at()).await {
        Ok(schedule) if schedule.to == to => return,
        Ok(schedule) => Ok(format!(
            "cluster backups still go to {0}; a rebuild needs both: smartnode restore --all --from {0} --volumes-from \
             {to}",
            schedule.to
        )),
        Err(failure) if failure.class == Class::NotFound => {
            let Retention { last: keep, hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly } = keep;
            let (place, images, no_images) = (Some(place), false, false);
            let body = BackUpCluster { place, every_ms, keep, keep_hourly, keep_daily, keep_weekly, images, no_images };
            let every = human::duration(Duration::from_millis(every_ms));
            client.call_only(ops::SetClusterSchedule::at().body(&body)).await.map(|_| {
                format!(
                    "also scheduled cluster backups to {to} every {every}; they contain the cluster's CA key, so do \
                     not give tenants both the backup key and access to the storage"
                )
            })
        }
        Err(failure) => Err(failure),
    };
    session.info(&result.unwrap_or_else(|failure| {
        format!(
            "warning: failed to schedule cluster backups: {}; run: smartnode backup --to {to} --every 1d",
            failure.refusal.message
        )
    }));
}

/// The changes of a target that also apply to the cluster's schedule: those of settings in which the two agreed.
fn following_update(
    schedule: &VolumeBackups,
    [before, after]: [&NamedBackupTarget; 2],
    place: Option<BackupTarget>,
) -> Option<UpdateBackupSchedule> {
    fn follow<T: PartialEq>(own: T, before: T, after: T) -> Option<T> {
        (own == before && after != before).then_some(after)
    }
    let update = UpdateBackupSchedule {
        place,
        every_ms: follow(schedule.every_ms, before.every_ms, after.every_ms),
        keep: follow(schedule.keep, before.keep, after.keep),
        keep_hourly: follow(schedule.keep_hourly, before.keep_hourly, after.keep_hourly),
        keep_daily: follow(schedule.keep_daily, before.keep_daily, after.keep_daily),
        keep_weekly: follow(schedule.keep_weekly, before.keep_weekly, after.keep_weekly),
        ..UpdateBackupSchedule::default()
    };
    (before.to.as_ref() == Some(&schedule.to) && update != UpdateBackupSchedule::default()).then_some(update)
}

/// Applies a target's change to the cluster's schedule if that used the same repository. Otherwise, rotated credentials
/// would end the cluster's backups.
pub(crate) async fn follow_target(session: &mut Session, change: [&NamedBackupTarget; 2], place: Option<BackupTarget>) {
    let mut client = session.client.duplicate();
    let result = match client.call(ops::GetClusterSchedule::at()).await {
        Ok(schedule) => match following_update(&schedule, change, place) {
            Some(update) => client.call_only(ops::UpdateClusterSchedule::at().body(&update)).await.map(drop),
            None => return,
        },
        Err(failure) if failure.class == Class::NotFound => return,
        Err(failure) => Err(failure),
    };
    session.info(&match result {
        Ok(()) => "also updated the schedule of cluster backups".to_owned(),
        Err(failure) => format!(
            "warning: failed to update the schedule of cluster backups: {}; see: smartnode backup --help",
            failure.refusal.message
        ),
    });
}
