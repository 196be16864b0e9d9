//! An app's SQLite database, stored on its own volume with a copy on another node.
//!
//! Only one process may write to the database: the app's companion service, or else its single instance, which then
//! also runs the app's `scheduled` handler instead of separate cron jobs.

use std::time::Duration;

use fabric::human;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{CreateVolume, MachineSpec, UpdateVolume, Volume, VolumeReplication};

use super::home;
use super::object_keys::ObjectKeys;
use super::service::Service;
use crate::client::DeployJob;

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

/// Whether the app's instance mounts the volume.
pub(crate) fn is_enabled(app: &Service) -> bool {
    app.spec.machine.volumes.contains(&mount_entry(&app.name))
}

/// Whether the app's instance or its companion mounts the volume.
pub(crate) fn has_volume(app: &Service) -> bool {
    is_enabled(app) || home::has_companion(app)
}

/// Removes the flags that locate the volume's data, and the schedule flags after them.
pub(crate) fn without_flags(mut command: Vec<String>) -> Vec<String> {
    let is_first = |word: &String| word == "--db" || word == home::HOME_FLAG;
    command.truncate(command.iter().position(is_first).unwrap_or(command.len()));
    command
}

/// Replaces the database and schedule flags in an app's command line.
pub(crate) fn with_flags(command: Vec<String>, schedules: &[String]) -> Vec<String> {
    let mut command = without_flags(command);
    command.extend(["--db".to_owned(), format!("{MOUNT_POINT}/app.sqlite")]);
    command.extend(schedules.iter().flat_map(|schedule| [CRON_FLAG.to_owned(), schedule.clone()]));
    command
}

/// Extracts the schedules from an app's command line.
pub(crate) fn schedules(machine: &MachineSpec) -> Vec<String> {
    let cron_args = machine.command.windows(2).filter(|pair| pair[0] == CRON_FLAG);
    cron_args.map(|pair| pair[1].clone()).collect()
}

fn new_volume(job: &DeployJob<'_>, app: &str, mode: Option<VolumeReplication>) -> CreateVolume {
    let replication = mode.filter(|mode| *mode != VolumeReplication::Async);
    let copies = if job.context.node_count() > 1 || replication.is_some() { COPIES } else { 0 };
    CreateVolume { copies, replication, ..CreateVolume::named(volume_name(app)) }
}

/// The update that selects a replication mode. `None` if the volume has it.
fn mode_update(volume: &Volume, mode: Option<VolumeReplication>) -> Option<UpdateVolume> {
    let mode = mode.filter(|mode| *mode != volume.replication.unwrap_or_default())?;
    let copies = (volume.copies_wanted == 0).then_some(COPIES);
    Some(UpdateVolume { replication: Some(mode), copies, ..UpdateVolume::default() })
}

/// Checks that [`ensure_volume`] would succeed.
pub(crate) async fn check_volume(job: &DeployJob<'_>, app: &str, mode: Option<VolumeReplication>) -> Result<()> {
    let Some(volume) = job.find::<Volume>(&volume_name(app)).await? else {
        return job.check_volume(&new_volume(job, app, mode)).await;
    };
    match mode_update(&volume, mode) {
        Some(update) => job.check_volume_update(&volume.name, &update).await,
        None => Ok(()),
    }
}

/// Creates the volume unless it exists, and sets its replication `mode`. `is_for_worker` shortens its sync interval.
pub(crate) async fn ensure_volume(
    job: &DeployJob<'_>,
    app: &str,
    mode: Option<VolumeReplication>,
    is_for_worker: bool,
) -> Result<()> {
    let (name, every_ms) = (volume_name(app), is_for_worker.then_some(WORKER_SYNC_MS));
    let Some(volume) = job.find::<Volume>(&name).await? else {
        let request = new_volume(job, app, mode);
        return job
            .create_volume(&CreateVolume { every_ms: every_ms.unwrap_or(request.every_ms), ..request })
            .await
            .map(drop);
    };
    let update = UpdateVolume { every_ms, ..UpdateVolume::default() };
    if is_for_worker && let Err(failure) = job.update_volume(&name, &update).await {
        job.note(format!("failed to sync volume {name} every second: {}", failure.refusal.message));
    }
    if let Some(update) = mode_update(&volume, mode) {
        job.update_volume(&name, &update).await?;
    }
    Ok(())
}

/// Describes the effect of a node failure on acknowledged writes, under the mode in effect.
fn guarantee(volume: &Volume, node_count: usize) -> String {
    let name = &volume.name;
    match volume.active_replication.or(volume.replication).unwrap_or_default() {
        VolumeReplication::Sync => {
            format!("volume {name} is synchronous: acknowledged writes survive a node failure while a copy is in sync")
        }
        VolumeReplication::Strict => format!(
            "volume {name} is synchronous: acknowledged writes survive a node failure, and writes wait while no copy \
             is in sync"
        ),
        VolumeReplication::Async if volume.copies_wanted == 0 => format!(
            "volume {name} is not replicated: losing its node loses the app's data; {}run `smartnode volume copies \
             {name} {COPIES}`",
            if node_count > 1 { "" } else { "after adding a node, " }
        ),
        VolumeReplication::Async => format!(
            "volume {name} is copied every {}: a node failure loses the acknowledged writes since the last copy{}",
            human::duration(Duration::from_millis(volume.every_ms)),
            if volume.wants_synchronous() { "" } else { "; to keep them, deploy with --replication sync" }
        ),
    }
}

/// Reports how safe the data of a deployed app is. The version is live, so a failed read does not fail the deployment.
pub(crate) async fn report_guarantee(job: &DeployJob<'_>, app: &str) {
    match job.current_volume(&volume_name(app)).await {
        Ok(volume) => {
            job.note(guarantee(&volume, job.context.node_count()));
            volume
                .pending_replication_note()
                .into_iter()
                .chain(volume.commit_latency_note())
                .for_each(|it| job.note(it));
        }
        Err(failure) => job.note(format!("failed to read the replication mode of the app's volume: {failure}")),
    }
}

/// Likewise for the stores that an app has at `home`. Skips a volume that the caller cannot read.
pub(crate) async fn report_home_guarantee(job: &DeployJob<'_>, home: &str) {
    if let Ok(volume) = job.current_volume(&volume_name(home)).await {
        job.note(format!("for the stores in app {home}, {}", guarantee(&volume, job.context.node_count())));
    }
}

/// The storage keys of a deleted app's renamed classes. The ledger keeps them with the volume, in place of the file list
/// that a project's volume has.
pub(crate) fn retained_keys(job: &DeployJob<'_>, app: &str) -> ObjectKeys {
    serde_json::from_slice(&job.context.manifest(&volume_name(app))).unwrap_or_default()
}

/// Sets the [`retained_keys`]. Empty `keys` remove them.
pub(crate) async fn retain_keys(job: &DeployJob<'_>, app: &str, keys: &ObjectKeys) -> Result<()> {
    if retained_keys(job, app) == *keys {
        return Ok(());
    }
    let bytes = if keys.is_empty() { Vec::new() } else { serde_json::to_vec(keys).unwrap_or_default() };
    job.context.set_manifest(&volume_name(app), &bytes).await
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

    #[test]
    fn guarantee_is_that_of_the_mode_in_effect() {
        use VolumeReplication::{Async, Strict, Sync};

        for (copies_wanted, replication, active_replication, expected) in [
            (0, None, None, "after adding a node, run `smartnode volume copies shop-db 1`"),
            (1, None, None, "deploy with --replication sync"),
            (1, Some(Sync), Some(Async), "loses the acknowledged writes since the last copy"),
            (1, Some(Sync), None, "survive a node failure while a copy is in sync"),
            (1, Some(Strict), None, "writes wait while no copy is in sync"),
        ] {
            let volume = Volume {
                name: volume_name("shop"),
                copies_wanted,
                replication,
                active_replication,
                ..Volume::default()
            };
            assert!(guarantee(&volume, 1).ends_with(expected), "{}", guarantee(&volume, 1));
        }
        assert_eq!(mode_update(&Volume::default(), Some(Sync)).unwrap().copies, Some(1));
        assert!([None, Some(Async)].into_iter().all(|mode| mode_update(&Volume::default(), mode).is_none()));
    }
}
