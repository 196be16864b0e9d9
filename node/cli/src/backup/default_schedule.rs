//! The cluster backup schedule that `protect target set` adds.

use std::time::Duration;

use fabric::human;
use fabric::model::Retention;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BackUpCluster, BackupTarget};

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
