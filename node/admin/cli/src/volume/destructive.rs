//! `volume delete`, `snapshot delete` and `snapshot restore`. Each first prints which data would be lost, even with
//! `--yes` or `--dry-run`.

use fabric::Code;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RestoreVolume, Volume};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::Instant;

use super::activity::TaskProgress;
use super::{external_location, resync, wait_ready};
use crate::lists::list_all;
use crate::output;
use crate::session::Session;

pub(super) const RETENTION_NOTE: &str =
    "The replaced data is retained for seven days: see `smartnode volume retained list`";

fn deletion_impact(volume: &Volume, snapshots: &[&str], now_ms: u64) -> String {
    if let Some(location) = external_location(volume) {
        return format!("volume {} refers to {location}; the files there will not be deleted", volume.name);
    }
    let data = match volume.used_bytes {
        Some(bytes) => format!("{} of data", human::bytes(bytes)),
        None => format!("a size of {}, an unknown amount of data", human::bytes(volume.size_bytes)),
    };
    let copies = match volume.copies.iter().filter(|copy| copy.complete).count() {
        1 => "1 copy".to_owned(),
        number => format!("{number} copies"),
    };
    let backup = match volume.backups.as_ref().map(|backups| backups.last_ms) {
        Some(Some(last_ms)) => format!("a backup from {}", human::age(now_ms, last_ms)),
        Some(None) => "no backup yet".to_owned(),
        None => "no scheduled backups".to_owned(),
    };
    let snapshots = match snapshots {
        [] => String::new(),
        names => format!(" (snapshots are kept: {})", names.join(", ")),
    };
    let forecast = volume.on_delete.as_ref().map(|forecast| format!(". {}", forecast.message)).unwrap_or_default();
    format!("{} has {data}, {copies} and {backup}{snapshots}{forecast}", volume.name)
}

async fn fetch_deletion_impact(session: &mut Session, name: &str) -> Result<String> {
    let volume = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?;
    let all = list_all(session, ops::ListVolumes::at(session.tenant()).full_page()).await?;
    let snapshots = all.items.iter().filter(|other| other.snapshot_of.as_deref() == Some(name));
    let snapshots: Vec<&str> = snapshots.map(|snapshot| snapshot.name.as_str()).collect();
    Ok(deletion_impact(&volume.item, &snapshots, output::now_ms()))
}

/// Deletes a volume or a snapshot. `kind` is the word to use in messages.
pub(crate) async fn delete(session: &mut Session, kind: &str, name: &str) -> Result<()> {
    let question = format!("Delete {kind} {name} from tenant {}", session.global.tenant());
    match fetch_deletion_impact(session, name).await {
        Ok(impact) => session.explain_and_confirm(&impact, &question)?,
        // Ignore a failed lookup: a retry with the same idempotency key must succeed even though the volume is already
        // deleted.
        Err(_) if session.global.yes => {}
        Err(error) => return Err(error),
    }
    session.write_no_response(ops::DeleteVolume::at(session.tenant(), name)).await?;
    session.report_done(&format!("{kind} {name} deleted"))
}

/// The name of the volume that restoring `snapshot` would overwrite.
pub(super) async fn source_of(session: &mut Session, snapshot: &Volume) -> Result<String> {
    let name = &snapshot.name;
    let Some(source) = snapshot.snapshot_of.clone() else {
        return Err(CliError::new(Exit::Failed, format!("{name} is not a snapshot")).hint("smartnode snapshot list"));
    };
    match session.client.call(ops::GetVolume::at(session.tenant(), &source)).await.map_err(CliError::from) {
        Ok(_) => Ok(source),
        Err(error) if error.exit == Exit::NotFound => {
            let message = format!("cannot restore snapshot {name}, because its volume was deleted");
            Err(CliError::new(error.exit, message).hint(format!("smartnode volume clone {name} NEW_NAME")))
        }
        Err(error) => Err(error),
    }
}

/// Replaces a volume's content with one of its snapshots.
pub(crate) async fn restore_snapshot(session: &mut Session, name: &str, group: Option<bool>) -> Result<()> {
    let snapshot = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item;
    let volume = source_of(session, &snapshot).await?;
    let impact = format!(
        "snapshot {name} was created {}; restoring it discards all later writes to {volume}. {RETENTION_NOTE}",
        human::age(output::now_ms(), snapshot.created_ms)
    );
    session.explain_and_confirm(&impact, &format!("Restore volume {volume} from {name}"))?;
    let started = request_restore(session, &volume, &RestoreVolume { snapshot: name.to_owned(), group }).await?;
    let restored = wait_restored(session, started).await?;
    output::print_name(session.global.output, &restored, &volume)
}

/// Starts a restore. If the snapshot is still being transferred to the volume's node, retries until `--timeout`.
pub(crate) async fn request_restore(session: &mut Session, volume: &str, body: &RestoreVolume) -> Result<Volume> {
    if session.global.dry_run {
        return session.write(ops::RestoreVolume::at(session.tenant(), volume).body(body)).await;
    }
    let (client, tenant) = (session.client.duplicate(), session.tenant().to_owned());
    let watching = TaskProgress::new(&session.global).watch(client, tenant, &body.snapshot);
    tokio::select! {
        biased;
        started = retry_restore(session, volume, body) => started,
        never = watching => match never {},
    }
}

async fn retry_restore(session: &mut Session, volume: &str, body: &RestoreVolume) -> Result<Volume> {
    let started = Instant::now();
    loop {
        match session.client.call(ops::RestoreVolume::at(session.tenant(), volume).body(body)).await {
            Err(failure) if failure.refusal.code == Code::SnapshotInTransit => {
                if started.elapsed() >= session.global.timeout {
                    return Err(CliError { exit: Exit::Timeout, ..failure.into() });
                }
                session.info(&failure.refusal.message);
            }
            result => return Ok(result?),
        }
    }
}

/// Waits for a restore to finish, and with `--wait` for the copies. Fails if a failover may have cancelled it.
pub(crate) async fn wait_restored(session: &mut Session, started: Volume) -> Result<Volume> {
    let epoch = started.epoch;
    let waits_for_copies = std::mem::replace(&mut session.global.wait, true);
    let volume = wait_ready(session, started).await?;
    session.global.wait = waits_for_copies;
    if volume.epoch != epoch {
        let message = format!(
            "volume {} moved to another node during the restore, so the restore may not have taken effect",
            volume.name
        );
        return Err(CliError::new(Exit::Conflict, message).hint("repeat the restore"));
    }
    Ok(resync::wait_or_warn(session, volume).await)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deletion_impact_includes_whether_data_is_restorable() {
        let volume = json!({
            "tenant": "default", "name": "data", "id": "", "size_bytes": 1 << 30, "ready": true, "copies_wanted": 0,
            "every_ms": 1, "copies": [], "machines": [], "created_ms": 0, "revision": 1,
            "on_delete": {"restorable": false, "message": "The content cannot be restored"}
        });
        assert_eq!(
            deletion_impact(&serde_json::from_value(volume).unwrap(), &["before"], 0),
            "data has a size of 1 GiB, an unknown amount of data, 0 copies and no scheduled backups (snapshots are \
             kept: before). The content cannot be restored"
        );
    }
}
