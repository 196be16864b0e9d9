//! `smartnode protect`: copies, backups, standbys and drills of whole applications.

pub(crate) mod backups;
pub(crate) mod declarations;
mod drills;
mod standbys;
pub(crate) mod status;
pub(crate) mod units;

use clap::Subcommand;
use smartnode_settings::error::CliError;

use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum ProtectCommand {
    #[command(flatten)]
    Declarations(declarations::DeclarationCommand),
    #[command(flatten)]
    Status(status::StatusCommand),
    #[command(flatten)]
    Backups(backups::BackupCommand),
    #[command(flatten)]
    Standbys(standbys::StandbyCommand),
    #[command(flatten)]
    Drills(drills::DrillCommand),
}

pub(crate) async fn run(session: &mut Session, command: ProtectCommand) -> Result<(), CliError> {
    match command {
        ProtectCommand::Declarations(command) => declarations::run(session, command).await,
        ProtectCommand::Status(command) => status::run(session, command).await,
        ProtectCommand::Backups(command) => backups::run(session, command).await,
        ProtectCommand::Standbys(command) => standbys::run(session, command).await,
        ProtectCommand::Drills(command) => drills::run(session, command).await,
    }
}
