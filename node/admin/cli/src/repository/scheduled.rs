//! Backups in the target of a volume's schedule. The cluster accesses the target, so tenants can use these commands.

use std::path::PathBuf;

use clap::Args;
use fabric::human;
use smartnode_api_types::ops::{self, Call, DryRun, JsonOperation};
use smartnode_api_types::types::{Operation, VolumeBackup};
use smartnode_settings::config::text;
use smartnode_settings::error::Result;

use super::read_key_file;
use crate::lists::print_all;
use crate::output::Row;
use crate::session::Session;
use crate::volume::resync;

#[derive(Debug, Args)]
pub struct RestoreBackupArgs {
    /// Name of the volume
    name: String,
    /// Backup id, as shown by `smartnode volume list-backups NAME`
    backup: String,
    /// File with the backup encryption key, which is sent to the node
    #[arg(long, env = "SMARTNODE_BACKUP_KEY", value_name = "PATH", value_parser = text::path_parser())]
    key: PathBuf,
    /// Restore into a new volume [default: replace the volume's data, and retain it for seven days]
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
}

impl Row for VolumeBackup {
    const COLUMNS: &'static [&'static str] = &["id", "created", "size", "volumes", "lineage"];
    fn name(&self) -> String {
        self.id.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name(),
            human::age(now_ms, self.created_ms),
            human::bytes(self.size_bytes),
            self.volumes.to_string(),
            self.lineage.clone().unwrap_or_else(|| "-".into()),
        ]
    }
}

async fn run_operation(
    session: &mut Session,
    call: Call<impl DryRun + JsonOperation<Output = Operation>>,
    done: &str,
) -> Result<()> {
    let operation: Operation = session.write(call).await?;
    if session.global.dry_run {
        return Ok(());
    }
    // The notes of a restore name every volume of the group.
    let notes = session.follow_or_cancel(operation).await?.notes.join("\n");
    session.report_done(if notes.is_empty() { done } else { &notes })
}

pub(crate) async fn list(session: &mut Session, name: &str) -> Result<()> {
    print_all(session, ops::ListVolumeBackups::at(session.tenant(), name).full_page()).await
}

pub(super) async fn create(session: &mut Session, name: &str) -> Result<()> {
    run_operation(session, ops::CreateVolumeBackup::at(session.tenant(), name), &format!("backed up volume {name}"))
        .await
}

pub(crate) async fn restore(session: &mut Session, args: RestoreBackupArgs) -> Result<()> {
    let RestoreBackupArgs { name, backup, key, to } = args;
    let call = ops::RestoreVolumeBackup::at(session.tenant(), &name);
    let body = serde_json::json!({ "backup": backup, "key": read_key_file(&key)?, "to": to });
    if to.is_none() && !session.global.dry_run {
        session.confirm(&format!("Replace the data of volume {name}, and of the volumes backed up with it"))?;
    }
    let (tenant, restored) = (session.global.tenant().to_owned(), to.unwrap_or(name));
    run_operation(session, call.partial_body(&body), &format!("restored volume {restored}")).await?;
    resync::wait_or_warn_by_name(session, &tenant, &restored).await;
    Ok(())
}
