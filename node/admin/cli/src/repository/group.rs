//! `volume restore --group`: restores all volumes of one group backup.

use std::sync::Arc;

use fabric::human;
use jiff::Timestamp;
use smartnode_api_types::client::Body;
use smartnode_repository::BackupKey;
use smartnode_settings::error::{CliError, Exit};

use super::{StoredBackup, import_call, repository_error, restore_volume};
use crate::output;
use crate::session::Session;
use crate::waiting::{copies_complete, wait_for_volume};

/// Finds the backups of all volumes in the same group backup as `stored`. Returns `None` if any is missing.
async fn find_members(stored: &StoredBackup) -> Result<Option<Vec<StoredBackup>>, CliError> {
    let Some(group) = &stored.backup.group else { return Ok(None) };
    let mut members = Vec::new();
    for folder in &group.folders {
        let repository = stored.repository.sibling(folder);
        let (backups, _) = repository.list_backups().await.map_err(repository_error)?;
        let Some(backup) = backups.into_iter().find(|backup| backup.group.as_ref() == Some(group)) else {
            return Ok(None);
        };
        members.push(StoredBackup { repository, backup });
    }
    Ok(Some(members))
}

/// Finds the newest complete group backup that is not newer than `latest`, and returns its volume backups.
async fn newest_complete_group(session: &mut Session, latest: &StoredBackup) -> Result<Vec<StoredBackup>, CliError> {
    let (backups, _) = latest.repository.list_backups().await.map_err(repository_error)?;
    let backups = backups.into_iter().filter(|backup| backup.lineage == latest.backup.lineage);
    for backup in backups.rev().filter(|backup| backup.id <= latest.backup.id && backup.group.is_some()) {
        let age = human::age(output::now_ms(), backup.made_ms);
        match find_members(&StoredBackup { repository: latest.repository.clone(), backup }).await? {
            Some(members) => return Ok(members),
            None => session.info(&format!("warning: skipped an incomplete group backup from {age}")),
        }
    }
    Err(CliError::new(Exit::NotFound, format!("no complete group backup of {} was found", latest.backup.volume))
        .hint("omit --group to restore this volume alone"))
}

/// Restores all volumes of a group backup. The volume that `latest` belongs to is named `name`. If this differs from
/// its original name, the other volumes are named `NAME-VOLUME`.
pub(super) async fn restore(
    session: &mut Session,
    key: &Arc<BackupKey>,
    latest: &StoredBackup,
    name: &str,
    copies: &super::copies::CopyArgs,
) -> Result<(), CliError> {
    let members = newest_complete_group(session, latest).await?;
    let target_name = |member: &StoredBackup| match &member.backup.volume {
        volume if *volume == latest.backup.volume => name.to_owned(),
        volume if name == latest.backup.volume => volume.clone(),
        volume => format!("{name}-{volume}"),
    };
    // An idempotency key covers one request, and this command sends several.
    session.client.idempotency_key = None;
    for member in &members {
        let call = import_call(session, &member.backup, &target_name(member), copies);
        session.client.call_upload(call.dry_run(true), Body::empty()).await?;
    }
    let mut items = Vec::new();
    for (index, member) in members.iter().enumerate() {
        match restore_volume(session, key, member, &target_name(member), copies).await {
            Ok(volume) => items.extend(volume),
            Err(error) if index == 0 => return Err(error),
            Err(error) => {
                let at = Timestamp::from_millisecond(member.backup.made_ms as i64).unwrap_or_default();
                let command = |rest: &StoredBackup| {
                    format!(
                        "smartnode volume restore {} --volume {} --lineage {} --at {at}",
                        target_name(rest),
                        rest.directory(),
                        rest.backup.lineage()
                    )
                };
                let commands = members[index..].iter().map(command).collect::<Vec<_>>().join("; ");
                return Err(error.hint(format!(
                    "the group is partly restored; before starting its machines, run these commands with the same \
                     --from and --key: {commands}"
                )));
            }
        }
    }
    if session.global.dry_run {
        return Ok(());
    }
    for volume in &mut items {
        *volume = wait_for_volume(session, volume.clone(), &copies_complete).await?;
    }
    output::print_items(session.global.output, items)
}
