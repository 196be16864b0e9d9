//! An app's SQLite database, stored on its own volume with a copy on another node.
//!
//! Only one process may write to the database. An app with a database therefore has a single instance, which also runs
//! the app's `scheduled` handler instead of separate cron jobs.

use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{CreateVolume, MachineSpec, UpdateVolume};

use super::service::Service;
use crate::client::{DeployJob, Kind};

const MOUNT_POINT: &str = "/data";
/// Copies of the volume on other nodes.
const COPIES: u32 = 1;
/// Sync interval of the copy for a Workers project, whose code expects acknowledged writes to be durable.
const WORKER_SYNC_MS: u64 = 1_000;
/// The `app-server` flag that runs the app's `scheduled` handler in-process on the given cron schedule.
const CRON_FLAG: &str = "--cron";

pub(crate) fn volume_name(app: &str) -> String {
    format!("{app}-db")
}

/// The database volume's mount entry for a machine spec, as `VOLUME:PATH`.
pub(crate) fn mount_entry(app: &str) -> String {
    format!("{}:{MOUNT_POINT}", volume_name(app))
}

pub(crate) fn is_enabled(app: &Service) -> bool {
    app.spec.machine.volumes.contains(&mount_entry(&app.name))
}

/// Replaces the database and schedule flags in an app's command line.
pub(crate) fn with_flags(mut command: Vec<String>, schedules: &[String]) -> Vec<String> {
    command.truncate(command.iter().position(|word| word == "--db").unwrap_or(command.len()));
    command.extend(["--db".to_owned(), format!("{MOUNT_POINT}/app.sqlite")]);
    command.extend(schedules.iter().flat_map(|schedule| [CRON_FLAG.to_owned(), schedule.clone()]));
    command
}

/// Extracts the schedules from an app's command line.
pub(crate) fn schedules(machine: &MachineSpec) -> Vec<String> {
    let cron_args = machine.command.windows(2).filter(|pair| pair[0] == CRON_FLAG);
    cron_args.map(|pair| pair[1].clone()).collect()
}

/// Checks that [`ensure_volume`] would succeed.
pub(crate) async fn check_volume(job: &DeployJob<'_>, app: &str) -> Result<()> {
    if job.exists(Kind::Volume, &volume_name(app)).await? {
        return Ok(());
    }
    job.context.check_permission("create", "volume")
}

/// Creates the volume, unless it exists. `is_for_worker` shortens its sync interval.
pub(crate) async fn ensure_volume(job: &DeployJob<'_>, app: &str, is_for_worker: bool) -> Result<()> {
    let (volume, every_ms) = (volume_name(app), is_for_worker.then_some(WORKER_SYNC_MS));
    if job.exists(Kind::Volume, &volume).await? {
        let update = UpdateVolume { every_ms, ..UpdateVolume::default() };
        if is_for_worker && let Err(failure) = job.update_volume(&volume, &update).await {
            job.note(format!("failed to sync volume {volume} every second: {}", failure.refusal.message));
        }
        return Ok(());
    }
    let copies = if job.context.node_count() > 1 { COPIES } else { 0 };
    let default = CreateVolume::named(volume.clone());
    job.create_volume(&CreateVolume { copies, every_ms: every_ms.unwrap_or(default.every_ms), ..default }).await?;
    if copies == 0 {
        job.note(format!(
            "the database is not replicated because the cluster has only one node; after adding a node, run \
             `smartnode volume copies {volume} {COPIES}`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_has_database_and_schedule_flags() {
        let expected = ["0 3 * * *", "@hourly"].map(str::to_owned);
        let command = with_flags(with_flags(vec!["app-server".into()], &["@daily".into()]), &expected);
        assert_eq!(command, ["app-server", "--db", "/data/app.sqlite", "--cron", "0 3 * * *", "--cron", "@hourly"]);
        assert_eq!(schedules(&MachineSpec { command, ..MachineSpec::with_image("app-shop-1") }), expected);
    }
}
