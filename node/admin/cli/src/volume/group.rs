//! `snapshot restore --group` and `snapshot delete --group`.

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RestoreVolume, Volume};
use smartnode_settings::error::{CliError, Exit};

use super::destructive::{RETENTION_NOTE, request_restore, source_of, wait_restored};
use crate::output;
use crate::session::Session;

async fn get_volume(session: &mut Session, name: &str) -> Result<Volume, CliError> {
    Ok(session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item)
}

async fn get_group_snapshot(session: &mut Session, name: &str) -> Result<Volume, CliError> {
    let snapshot = get_volume(session, name).await?;
    if snapshot.snapshot_group.is_empty() {
        return Err(CliError::new(Exit::Usage, format!("{name} is not a group snapshot")).hint("omit --group"));
    }
    Ok(snapshot)
}

pub(crate) async fn restore(session: &mut Session, name: String) -> Result<(), CliError> {
    let snapshot = get_group_snapshot(session, &name).await?;
    let mut volumes = Vec::new();
    for member in &snapshot.snapshot_group {
        let member = get_volume(session, member).await?;
        volumes.push(source_of(session, &member).await?);
    }
    let (list, age) = (volumes.join(", "), human::age(output::now_ms(), snapshot.created_ms));
    let impact = format!(
        "snapshot {name} was created {age}; restoring it discards all later writes to {list}. {RETENTION_NOTE}"
    );
    session.explain_and_confirm(&impact, &format!("Restore volumes {list}"))?;
    let source = snapshot.snapshot_of.unwrap_or_default();
    let started = request_restore(session, &source, &RestoreVolume { snapshot: name, group: Some(true) }).await?;
    for other in volumes.iter().filter(|volume| **volume != source) {
        let volume = get_volume(session, other).await?;
        wait_restored(session, volume).await?;
    }
    let restored = wait_restored(session, started).await?;
    output::print_object(session.global.output, &restored, &source, || format!("{}\n", volumes.join("\n")))
}

pub(crate) async fn delete(session: &mut Session, name: &str) -> Result<(), CliError> {
    let members = get_group_snapshot(session, name).await?.snapshot_group;
    session.confirm(&format!("Delete snapshots {}", members.join(", ")))?;
    // Delete the named snapshot last, so that an interrupted command can be rerun. The idempotency key covers only one
    // request, so use it for that last deletion.
    let key = session.client.idempotency_key.take();
    for member in members.iter().filter(|member| *member != name) {
        session.write_no_response(ops::DeleteVolume::at(session.tenant(), member)).await?;
    }
    session.client.idempotency_key = key;
    session.write_no_response(ops::DeleteVolume::at(session.tenant(), name)).await?;
    session.report_done(&format!("snapshots {} deleted", members.join(", ")))
}
