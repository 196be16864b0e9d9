//! `protect target`: backup targets that operators define and tenants use by name.

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::Retention;
use smartnode_api_types::ops;
use smartnode_api_types::types::{NamedBackupTarget, SetBackupTarget};
use smartnode_settings::error::Result;
use smartnode_settings::units;

use super::millis;
use crate::lists::{list_all, print_all};
use crate::output::{self, Row};
use crate::repository::RepositoryAccessArgs;
use crate::repository::periods::KeepPeriodFlags;
use crate::repository::schedule::scheduled_target;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Create or change a backup target (operators only)
    ///
    /// Omitted flags keep their values. The cluster stores the credentials encrypted, and never the key that decrypts
    /// the backups.
    Set(Box<SetTargetArgs>),
    /// List the backup targets that you may use
    #[command(visible_alias = "ls")]
    List,
    /// Delete an unused target, but not its backups (operators only)
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the target
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetTargetArgs {
    /// Name of the target
    name: String,
    /// Backup repository: s3://BUCKET/PREFIX, or a directory that the nodes share
    #[arg(long, value_name = "DIR|URL")]
    to: Option<String>,
    /// Interval between backups [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    every: Option<Duration>,
    /// Keep the newest N backups and delete older ones [default: 7]
    #[arg(long, value_name = "N")]
    keep: Option<u32>,
    #[command(flatten)]
    periods: KeepPeriodFlags,
    /// Tenants that may use the target, with their descendants, separated by commas [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    tenants: Option<Vec<String>>,
    /// Resume backups that a cluster restore has paused
    #[arg(long)]
    resume: bool,
    /// Do not add or update a schedule for backups of the cluster itself
    #[arg(long)]
    no_cluster_backup: bool,
    #[command(flatten)]
    access: RepositoryAccessArgs,
}

fn retention(target: &NamedBackupTarget) -> Retention {
    Retention { last: target.keep, hourly: target.keep_hourly, daily: target.keep_daily, weekly: target.keep_weekly }
}

impl Row for NamedBackupTarget {
    const COLUMNS: &'static [&'static str] = &["name", "every", "keep", "state", "tenants", "location"];

    fn cells(&self, _: u64) -> Vec<String> {
        let tenants = match (&self.to, &self.tenants) {
            (None, _) => "-".to_owned(),
            (Some(_), None) => "all".to_owned(),
            (Some(_), Some(tenants)) if tenants.is_empty() => "none".to_owned(),
            (Some(_), Some(tenants)) => tenants.join(","),
        };
        vec![
            self.name.clone(),
            human::duration(Duration::from_millis(self.every_ms)),
            retention(self).to_string(),
            if self.paused { "paused" } else { "active" }.to_owned(),
            tenants,
            self.to.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}

async fn set(session: &mut Session, args: SetTargetArgs) -> Result<()> {
    let request = SetBackupTarget {
        place: scheduled_target(args.to.as_deref(), &args.access)?,
        every_ms: args.every.map(millis),
        keep: args.keep,
        keep_hourly: args.periods.keep_hourly,
        keep_daily: args.periods.keep_daily,
        keep_weekly: args.periods.keep_weekly,
        tenants: args.tenants.map(|tenants| if tenants == ["all"] { Vec::new() } else { tenants }),
        resume: args.resume,
    };
    let targets = list_all(session, ops::ListBackupTargets::at().full_page()).await?.items;
    let target = session.write(ops::SetBackupTarget::at(&args.name).body(&request)).await?;
    // A cluster backup contains the CA key, and the tenants of a restricted target may hold its key.
    let suits_cluster = target.tenants.is_none() && !args.no_cluster_backup && !session.global.dry_run;
    if let Some(before) = targets.iter().find(|it| it.name == target.name).filter(|_| suits_cluster) {
        crate::backup::follow_target(session, [before, &target], request.place.clone()).await;
    }
    if let Some(place) = request.place.filter(|_| suits_cluster) {
        // The idempotency key belongs to the request that saved the target.
        session.client.idempotency_key = None;
        crate::backup::schedule_if_absent(session, place, target.every_ms, retention(&target)).await;
    }
    output::print_name(session.global.output, &target, &target.name)
}

pub(super) async fn run(session: &mut Session, command: TargetCommand) -> Result<()> {
    match command {
        TargetCommand::Set(args) => set(session, *args).await,
        TargetCommand::List => print_all(session, ops::ListBackupTargets::at().full_page()).await,
        TargetCommand::Delete { name } => {
            session.write_no_response(ops::DeleteBackupTarget::at(&name)).await?;
            session.report_done(&format!("deleted backup target {name}; its backups stay in the repository"))
        }
    }
}

/// Resumes the targets that a cluster restore has paused, and returns their number.
pub(crate) async fn resume_targets(session: &mut Session) -> Result<usize> {
    let mut targets = list_all(session, ops::ListBackupTargets::at().full_page()).await?.items;
    targets.retain(|target| target.paused);
    for target in &targets {
        let request = SetBackupTarget { resume: true, ..SetBackupTarget::default() };
        let call = ops::SetBackupTarget::at(&target.name).dry_run(session.global.dry_run).body(&request);
        // A separate client has no idempotency key, which covers only one request.
        session.client.duplicate().call_only(call).await?;
    }
    Ok(targets.len())
}
