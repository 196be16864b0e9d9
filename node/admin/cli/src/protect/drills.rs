//! `protect drill`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use smartnode_api_types::ops;
use smartnode_api_types::types::{DrillSource, StartDrill};
use smartnode_settings::error::{CliError, Exit, Result};

use super::units::unit_name;
use crate::output;
use crate::repository::read_key_file;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum DrillCommand {
    /// Test a backup or standby by starting a private clone
    ///
    /// The clone has no egress, domains, ports or schedules, and production keeps running. The drill passes if all health
    /// checks pass and the command exits with code 0. --timeout limits the whole drill, and defaults to 15m.
    Drill(DrillArgs),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Source {
    /// The newest backup
    Backup,
    /// The standby's last checkpoint, at its site
    Standby,
}

#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    /// Project, app, service or machine [default: the project in this directory]
    unit: Option<String>,
    /// The data to start from
    #[arg(long, value_enum)]
    source: Source,
    /// File with the backup encryption key; required for a backup
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Service in which the command runs [default: the only one]
    #[arg(long, value_name = "NAME", requires = "command")]
    service: Option<String>,
    /// Command that checks the clone's data
    #[arg(last = true)]
    command: Vec<String>,
}

pub(crate) async fn run(session: &mut Session, DrillCommand::Drill(args): DrillCommand) -> Result<()> {
    let usage = |message: &str, hint: &str| CliError::new(Exit::Usage, message).hint(hint);
    let (source, key) = match (args.source, &args.key) {
        (Source::Backup, Some(path)) => (DrillSource::Backup, Some(read_key_file(path)?)),
        (Source::Backup, None) => return Err(usage("a drill from a backup needs the backup key", "pass --key FILE")),
        (Source::Standby, None) => (DrillSource::Standby, None),
        (Source::Standby, Some(_)) => return Err(usage("a drill from a standby needs no key", "omit --key")),
    };
    let unit = unit_name(session, args.unit).await?;
    let has_timeout = session.global.default_timeout != Some(session.global.timeout);
    let timeout_ms = has_timeout.then_some(session.global.timeout.as_millis() as u64);
    let request = StartDrill { source, key, command: args.command, service: args.service, timeout_ms };
    let started = session.write(ops::DrillUnit::at(session.tenant(), &unit).body(&request)).await?;
    if session.global.dry_run {
        return Ok(());
    }
    let get = ops::GetOperation::at(&started.id);
    match session.follow_or_cancel(started).await {
        Ok(operation) => {
            let report = operation.notes.iter().map(|note| format!("{note}\n")).collect::<String>();
            let report = format!("{report}drill of {} passed\n", operation.subject);
            output::print_object(session.global.output, &operation, &operation.id, || report)
        }
        Err(error) => {
            // The notes have the output of the command or of the unhealthy machine.
            if error.exit != Exit::Interrupted
                && let Ok(operation) = session.client.call(get).await
            {
                operation.notes.iter().for_each(|note| session.info(note));
            }
            Err(error)
        }
    }
}
