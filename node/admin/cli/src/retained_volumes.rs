//! `volume retained list`, `restore`, `delete` and `adopt`; `volume move`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{AdoptVolumes, MoveVolume, RestoreRetainedVolume, RetainedVolume};
use smartnode_settings::error::CliError;

use super::flags::Output;
use super::lists::list_all;
use super::output::{self, Row};
use super::session::Session;
use super::volume::resync;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum RetainedCommand {
    /// List retained volume data
    #[command(visible_alias = "ls")]
    List,
    /// Restore a volume from retained data
    ///
    /// Stop the volume's machine first. The volume's current data is retained in turn.
    Restore {
        /// ID of the retained data
        id: String,
        /// Restore into a new volume with this name instead
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
    },
    /// Delete retained data permanently
    #[command(visible_alias = "rm")]
    Delete {
        /// ID of the retained data
        id: String,
    },
    /// Import volumes from an old data directory as retained data
    ///
    /// Use this to recover the volumes of a node that previously ran on this host, such as one that was removed from
    /// the cluster.
    Adopt {
        /// Data directory of the former node
        directory: PathBuf,
    },
}

impl RetainedCommand {
    pub fn is_read_only(&self) -> bool {
        matches!(self, RetainedCommand::List)
    }
}

/// Describes why the content was retained.
fn describe_reason(code: &str) -> &str {
    match code {
        "deleted" => "deleted",
        "left-behind" => "left by a failover, promotion or repair",
        "standby" => "standby was ahead of its primary",
        "promoted" => "checkpoints before a promotion",
        "replaced" => "replaced",
        "adopted" => "from a former node",
        "restored" => "from a backup",
        other => other,
    }
}

/// Warns about the retained data of a node that may not hand it over. Prints nothing if the node is unreachable,
/// since its data could not be restored anyway.
pub(crate) async fn warn_before_removal(session: &mut Session, node: &str) {
    let Ok(retained) = list_all(session, ops::ListRetainedVolumes::at()).await else { return };
    for retained in retained.items.iter().filter(|retained| retained.node == node) {
        let RetainedVolume { id, volume, reason, .. } = retained;
        session.info(&format!(
            "warning: retained data of volume {volume} ({reason}) may be lost with node {node}; to keep it as \
             a new volume: smartnode volume retained restore {id} --to {volume}-old"
        ));
    }
}

impl Row for RetainedVolume {
    const COLUMNS: &'static [&'static str] =
        &["id", "volume", "tenant", "node", "used", "as of", "reason", "expires in"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let left = Duration::from_millis(self.until_ms.saturating_sub(now_ms));
        vec![
            self.id.clone(),
            self.volume.clone(),
            self.tenant.clone().unwrap_or_else(|| "-".into()),
            self.node.to_string(),
            human::bytes(self.used_bytes),
            human::age(now_ms, self.as_of_ms),
            describe_reason(&self.reason).to_owned(),
            human::duration(left),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: RetainedCommand) -> Result<(), CliError> {
    match command {
        RetainedCommand::List => list(session).await,
        RetainedCommand::Restore { id, to } => {
            let question = match &to {
                Some(name) => format!("Restore retained volume {id} as new volume {name}"),
                None => format!("Restore retained volume {id} to its original volume"),
            };
            session.confirm(&question)?;
            let operation =
                session.write(ops::RestoreRetainedVolume::at(&id).body(&RestoreRetainedVolume { to })).await?;
            if session.global.dry_run {
                return Ok(());
            }
            // Always wait: the volume's machine cannot start until the operation has finished.
            let name = operation.subject.clone();
            let tenant = operation.tenant.clone().unwrap_or_else(|| session.global.tenant().to_owned());
            for note in session.follow_or_cancel(operation).await?.notes {
                session.info(&note);
            }
            resync::wait_or_warn_by_name(session, &tenant, &name).await;
            session.report_done(&format!("volume {name} restored from {id}"))
        }
        RetainedCommand::Delete { id } => {
            session.confirm(&format!("Permanently delete retained volume {id}"))?;
            session.write_no_response(ops::DeleteRetainedVolume::at(&id)).await?;
            session.report_done(&format!("retained volume {id} deleted"))
        }
        RetainedCommand::Adopt { directory } => {
            let directory = std::path::absolute(&directory).unwrap_or(directory).display().to_string();
            let body = AdoptVolumes { directory };
            let adopted = session.write(ops::AdoptVolumes::at().body(&body)).await?;
            let volumes = human::count(adopted.volumes as usize, "volume");
            session
                .report_done(&format!("adopted {volumes} from {}; see: smartnode volume retained list", body.directory))
        }
    }
}

async fn list(session: &mut Session) -> Result<(), CliError> {
    let output = session.global.output;
    let call = ops::ListRetainedVolumes::at()
        .full_page()
        .with_each(ops::ListRetainedVolumesQuery::TENANT, session.global.tenant.as_deref());
    let mut retained = list_all(session, call).await?;
    if matches!(output, Output::Table | Output::Name) && !retained.unreachable.is_empty() {
        // The generic warning for lists is about machines, so print a specific one.
        for name in std::mem::take(&mut retained.unreachable) {
            session.info(&format!("{name} did not respond; its retained content is not listed"));
        }
    }
    output::print_list(output, &retained)
}

pub(crate) async fn move_volume(session: &mut Session, name: &str, to: Option<String>) -> Result<(), CliError> {
    let operation = session.write(ops::MoveVolume::at(session.tenant(), name).body(&MoveVolume { to })).await?;
    let operation = if session.should_wait() { session.follow_operation(operation).await? } else { operation };
    output::print_name(session.global.output, &operation, &operation.id)
}
