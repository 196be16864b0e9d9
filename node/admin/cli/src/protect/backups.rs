//! `protect backup`, `protect backups` and `protect restore`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{NamedBackupTarget, Operation, RestoreUnit, TimeArg, UnitBackup};
use smartnode_settings::config::text;
use smartnode_settings::error::{Exit, Result};
use smartnode_settings::units;

use super::units::unit_name;
use crate::lists::{list_all, print_all};
use crate::output::{self, Row};
use crate::repository::{parse_time, read_key_file};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a unit now, to the target of its protection
    Backup {
        /// Project, app, service or machine, as NAME or KIND/NAME [default: the project in this directory]
        unit: Option<String>,
    },
    /// List the backups of units, including deleted ones
    Backups {
        /// Project, app, service or machine, as NAME or KIND/NAME [default: all]
        unit: Option<String>,
        /// Name of the backup target [default: all]
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,
    },
    /// Restore a unit from a backup, in place or under a new name
    Restore(Box<RestoreArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Project, app, service or machine, as NAME or KIND/NAME [default: the project in this directory]
    unit: Option<String>,
    /// File with the backup encryption key, which is sent to the node
    #[arg(long, env = "SMARTNODE_BACKUP_KEY", value_name = "PATH", value_parser = text::path_parser())]
    key: PathBuf,
    /// Use the newest backup from this time or earlier, such as 2d or 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "backup")]
    at: Option<TimeArg>,
    /// Backup id, as shown by `smartnode protect backups` [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore as a new unit, without domains and published ports [default: replace the unit, and retain its data for
    /// seven days]
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Name of the backup target [default: all that have this key]
    #[arg(long, value_name = "TARGET")]
    from: Option<String>,
    /// Tenant that the unit belonged to, if it was another; operators only
    #[arg(long, value_name = "TENANT")]
    from_tenant: Option<String>,
    /// Maximum time to wait for each service to become healthy [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    health_timeout: Option<Duration>,
}

impl Row for UnitBackup {
    const COLUMNS: &'static [&'static str] =
        &["id", "unit", "created", "workloads", "volumes", "size", "target", "cluster", "lineage"];
    fn name(&self) -> String {
        self.id.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name(),
            self.unit.clone(),
            human::age(now_ms, self.created_ms),
            self.workloads.len().to_string(),
            self.volumes.len().to_string(),
            human::bytes(self.size_bytes),
            self.target.clone(),
            self.cluster.chars().take(10).collect(),
            self.lineage.clone(),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: BackupCommand) -> Result<()> {
    match command {
        BackupCommand::Backup { unit } => back_up(session, unit).await,
        BackupCommand::Backups { unit, from } => list(session, unit.as_deref(), from.as_deref()).await,
        BackupCommand::Restore(args) => restore(session, *args).await,
    }
}

/// A target that fails does not hide the backups in the others.
async fn list(session: &mut Session, unit: Option<&str>, from: Option<&str>) -> Result<()> {
    let all = ops::ListUnitBackups::at(session.tenant()).with_each(ops::ListUnitBackupsQuery::UNIT, unit).full_page();
    let call = |target: Option<&str>| all.clone().with_each(ops::ListUnitBackupsQuery::TARGET, target);
    let error = match print_all::<UnitBackup>(session, call(from)).await {
        Err(error) if from.is_none() && error.exit != Exit::Denied => error,
        listed => return listed,
    };
    let Ok(targets) = list_all::<NamedBackupTarget>(session, ops::ListBackupTargets::at().full_page()).await else {
        return Err(error);
    };
    let (mut backups, mut failures) = (Vec::new(), Vec::new());
    for target in &targets.items {
        match list_all::<UnitBackup>(session, call(Some(&target.name))).await {
            Ok(listed) => backups.extend(listed.items),
            Err(error) => failures.push(error),
        }
    }
    if backups.is_empty() {
        return Err(error);
    }
    failures.iter().for_each(|error| output::print_diagnostic(&format!("warning: {}", error.cause)));
    backups.sort_by(|a, b| a.id.cmp(&b.id));
    output::print_items(session.global.output, backups)
}

async fn back_up(session: &mut Session, unit: Option<String>) -> Result<()> {
    let unit = unit_name(session, unit).await?;
    let operation: Operation = session.write(ops::BackUpUnit::at(session.tenant(), &unit)).await?;
    if session.global.dry_run {
        return Ok(());
    }
    if !session.should_wait() {
        let subject = &operation.subject;
        return session
            .report_done(&format!("started a backup of {subject}; see `smartnode protect status {subject}`"));
    }
    let notes = session.follow_or_cancel(operation).await?.notes;
    session.report_done(&notes.join("\n"))
}

async fn restore(session: &mut Session, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { unit, key, at, backup, to, from, from_tenant, health_timeout } = args;
    let request = RestoreUnit {
        key: read_key_file(&key)?,
        backup,
        at_ms: at.map(|at| at.to_unix_ms(output::now_ms())),
        to,
        from,
        from_tenant,
        health_timeout_ms: health_timeout.map(|timeout| timeout.as_millis() as u64),
        keep_data: false,
    };
    let unit = unit_name(session, unit).await?;
    let call = ops::RestoreUnit::at(session.tenant(), &unit).body(&request);
    let mut shown = Vec::new();
    if request.to.is_none() && !session.global.yes && !session.global.dry_run {
        let planned: Operation = session.client.call(call.clone().dry_run(true)).await?;
        let question = format!("Stop {} if it runs, and replace it with this backup", planned.subject);
        session.explain_and_confirm(&planned.notes.join("\n"), &question)?;
        shown = planned.notes;
    }
    let operation: Operation = session.write(call).await?;
    operation.notes.iter().filter(|note| !shown.contains(note)).for_each(|note| session.info(note));
    if session.global.dry_run {
        return Ok(());
    }
    let shown = operation.notes.clone();
    let mut notes = session.follow_or_cancel(operation).await?.notes;
    notes.retain(|note| !shown.contains(note));
    session.report_done(&notes.join("\n"))
}
