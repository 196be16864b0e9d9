//! `disk list`, `restore`, `delete` and `abandon`.

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Desired, Disk, Machine, MachineState, OnLoss, RestoreDisk};
use smartnode_settings::error::CliError;

use super::flags::Output;
use super::lists::list_all;
use super::output::{self, Row};
use super::session::Session;
use super::waiting::wait_for_machine;
use crate::arg_error::ArgError;

/// How long `machine list` mentions a disk that a machine left on its previous node. Matches the time for which nodes
/// retain such a disk.
const DISK_RETENTION_MS: u64 = 7 * 24 * 3_600_000;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DiskCommand {
    /// List quarantined disks
    #[command(visible_alias = "ls")]
    List,
    /// Restore a quarantined disk to its machine
    ///
    /// The machine's current disk is quarantined in its place.
    Restore {
        /// ID of the disk
        id: String,
        /// Restore to this machine instead; it should use the same image
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
    },
    /// Delete a quarantined disk
    #[command(visible_alias = "rm")]
    Delete {
        /// ID of the disk
        id: String,
    },
    /// Start a machine elsewhere without its unreachable disk
    ///
    /// The machine gets a new disk. The old disk is quarantined when its node returns.
    Abandon {
        /// Name of the machine.
        machine: String,
    },
}

/// Parses `machine create --on-loss`.
pub(crate) fn parse_on_loss(text: &str) -> Result<OnLoss, ArgError> {
    match text {
        "restart" => Ok(OnLoss::Restart),
        "wait" => Ok(OnLoss::Wait),
        _ => Err(ArgError::Expected("restart or wait")),
    }
}

/// A note for a machine's state column, about its pending deletion or its old disk.
pub(crate) fn state_note(machine: &Machine, now_ms: u64) -> Option<String> {
    if machine.desired == Desired::Deleted {
        // Only for a running machine: in other states the column already shows the wait reason.
        return machine.waiting.clone().filter(|_| machine.status.state == MachineState::Running);
    }
    let left = machine.left_disk.as_ref().filter(|left| now_ms.saturating_sub(left.since_ms) < DISK_RETENTION_MS)?;
    let node = if left.node == smartnode_api_types::HIDDEN { "another node" } else { &left.node };
    Some(format!("previous disk left on {node} {}", human::age(now_ms, left.since_ms)))
}

impl Row for Disk {
    const COLUMNS: &'static [&'static str] = &["id", "machine", "tenant", "node", "size", "since", "expires in"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let left = std::time::Duration::from_millis(self.until_ms.saturating_sub(now_ms));
        vec![
            self.id.clone(),
            if self.exists { self.machine.clone() } else { format!("{} (deleted)", self.machine) },
            self.tenant.clone().unwrap_or_else(|| "-".into()),
            self.node.to_string(),
            self.size_bytes.map_or_else(|| "-".into(), human::bytes),
            human::age(now_ms, self.since_ms),
            human::duration(left),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: DiskCommand) -> Result<(), CliError> {
    let output = session.global.output;
    match command {
        DiskCommand::List => list(session).await,
        DiskCommand::Restore { id, to } => {
            let operation = session.write(ops::RestoreDisk::at(&id).body(&RestoreDisk { to })).await?;
            let operation = if session.should_wait() { session.follow_operation(operation).await? } else { operation };
            output::print_name(output, &operation, &operation.id)
        }
        DiskCommand::Delete { id } => {
            session.confirm(&format!("Delete disk {id}"))?;
            session.write_no_response(ops::DeleteDisk::at(&id)).await?;
            session.report_done(&format!("disk {id} deleted"))
        }
        DiskCommand::Abandon { machine } => {
            session.confirm(&format!("Start machine {machine} with a new disk, without the data on its old one"))?;
            let mut machine = session.write(ops::AbandonDisk::at(session.tenant(), &machine)).await?;
            if session.should_wait() && machine.desired == Desired::Running {
                machine = wait_for_machine(session, &machine.name, "running").await?.unwrap_or(machine);
            }
            output::print_name(output, &machine, &machine.name)
        }
    }
}

async fn list(session: &mut Session) -> Result<(), CliError> {
    let output = session.global.output;
    let call =
        ops::ListDisks::at().full_page().with_each(ops::ListDisksQuery::TENANT, session.global.tenant.as_deref());
    let mut disks = list_all(session, call).await?;
    if matches!(output, Output::Table | Output::Name) && !disks.unreachable.is_empty() {
        // The generic warning for lists is about machines, so print a specific one.
        let unreachable = std::mem::take(&mut disks.unreachable);
        session.info(&format!("warning: the list is incomplete: no response from {}", unreachable.join(", ")));
    }
    output::print_list(output, &disks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_row_shows_owner_and_remaining_retention() {
        let hour = 3_600_000;
        let disk = Disk {
            id: "0a1b2c3d4e".into(),
            machine: "db".into(),
            machine_id: "07".repeat(16),
            exists: false,
            tenant: Some("acme".into()),
            image: Some("postgres".into()),
            node: "n2".into(),
            size_bytes: None,
            since_ms: hour,
            until_ms: 3 * hour,
        };
        let cells = ["0a1b2c3d4e", "db (deleted)", "acme", "n2", "-", "1h ago", "1h 0m"];
        assert_eq!(disk.cells(2 * hour), cells);
        assert_eq!(disk.cells(0).len(), Disk::COLUMNS.len());
        assert_eq!((parse_on_loss("wait"), parse_on_loss("restart")), (Ok(OnLoss::Wait), Ok(OnLoss::Restart)));
        assert!(parse_on_loss("move").is_err());
    }
}
