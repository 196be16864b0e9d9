//! `standby`, and moves between sites. In these commands `--site` names the destination.

use std::time::Duration;

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CloneStandby, ItemResponse, Operation, PromoteStandby, PutStandby, Standby, StandbyCheckpoint,
};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use crate::lists::print_all;

use crate::output::{self, Row};
use crate::session::Session;

/// Added to the default timeout.
const COPY_TIMEOUT_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum StandbyCommand {
    /// Keep a copy of a machine or service at the site in --site
    ///
    /// Workloads that share volumes are copied together. Repeat the command to change its options.
    Create {
        /// Name of the machine or service
        name: String,
        /// Interval between syncs [default: unchanged, or 10s]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        every: Option<Duration>,
        /// After a cold start of the primary's site, start nothing until the other site has confirmed the primary
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        wait_for_peer: Option<bool>,
        /// Number of earlier checkpoints that the standby keeps, at most 48 [default: unchanged, or 12]
        #[arg(long, value_name = "COUNT")]
        checkpoints: Option<u32>,
        /// Interval between those checkpoints [default: unchanged, or 1h]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        checkpoint_every: Option<Duration>,
    },
    /// List standbys, with the age of their data
    #[command(visible_alias = "ls")]
    List,
    /// Show a standby's machines, volumes and state
    Inspect {
        /// Name of the machine or service
        name: String,
    },
    /// List the checkpoints that a standby keeps, at its site
    Checkpoints {
        /// Name of the machine or service
        name: String,
    },
    /// Create ordinary volumes from a standby's checkpoint, at its site
    ///
    /// All volumes are from one instant, and syncs continue meanwhile.
    Clone {
        /// Name of the machine or service
        name: String,
        /// ID from smartnode standby checkpoints [default: the latest]
        #[arg(long, value_name = "ID")]
        checkpoint: Option<String>,
        /// Volume to clone, and its new name (repeatable) [default: all, as NAME-clone]
        #[arg(long = "volume", value_name = "NAME=NEW", value_parser = parse_clone_name)]
        volumes: Vec<(String, String)>,
    },
    /// Make a standby the primary
    ///
    /// Stops the machines, sends their last changes and starts them at the other site. Works from either site.
    Promote {
        /// Name of the machine or service
        name: String,
        /// Start from the last sync because the primary's site is lost; later writes are lost
        #[arg(short, long)]
        force: bool,
        /// Keep syncing, for up to five minutes, until the expected downtime is below this limit
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "force")]
        max_outage: Option<Duration>,
        /// With --force, promote even if capacity, a quota, a constraint or a cordon keeps the machines from starting
        #[arg(long, requires = "force")]
        ignore_capacity: bool,
    },
    /// Delete a standby and its volumes; the primary stays
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the machine or service
        name: String,
        /// Delete even the last copy of a volume, and change only this site if the other does not respond
        #[arg(short, long)]
        force: bool,
    },
}

fn parse_clone_name(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (name, new) = text.split_once('=').ok_or("expected NAME=NEW")?;
    Ok((name.to_owned(), new.to_owned()))
}

fn millis(duration: Option<Duration>) -> Option<u64> {
    duration.map(|duration| duration.as_millis() as u64)
}

fn seconds(ms: u64) -> String {
    human::duration(Duration::from_secs(ms.div_ceil(1_000)))
}

impl Row for Standby {
    const COLUMNS: &'static [&'static str] = &["name", "role", "other site", "every", "age", "volumes", "problem"];
    fn cells(&self, _now_ms: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            self.role.clone(),
            self.site.clone(),
            if self.every_ms == 0 { "on move".into() } else { seconds(self.every_ms) },
            self.age_ms.map_or_else(|| "-".into(), seconds),
            self.volumes.join(","),
            self.problem.clone().unwrap_or_default(),
        ]
    }
}

impl Row for StandbyCheckpoint {
    const COLUMNS: &'static [&'static str] = &["id", "age", "kind", "volumes"];
    fn cells(&self, _now_ms: u64) -> Vec<String> {
        let kind = if self.latest { "latest" } else { "earlier" };
        vec![self.id.clone(), seconds(self.age_ms), kind.to_owned(), self.volumes.join(",")]
    }
}

async fn fetch(session: &mut Session, name: &str) -> Result<ItemResponse<Standby>> {
    Ok(session.client.call(ops::GetStandby::at(session.tenant(), name)).await?)
}

pub(crate) async fn run(session: &mut Session, command: StandbyCommand) -> Result<()> {
    match command {
        StandbyCommand::Create { name, every, wait_for_peer, checkpoints, checkpoint_every } => {
            let missing = || CliError::new(Exit::Usage, "the standby's site is required").hint("add --site NAME");
            let site = session.client.site.take().ok_or_else(missing)?;
            let (every_ms, checkpoint_every_ms) = (millis(every), millis(checkpoint_every));
            let request = PutStandby { site, every_ms, wait_for_peer, checkpoints, checkpoint_every_ms };
            let operation = session.write(ops::PutStandby::at(session.tenant(), &name).body(&request)).await?;
            follow(session, operation).await
        }
        StandbyCommand::List => print_all(session, ops::ListStandbys::at(session.tenant()).full_page()).await,
        StandbyCommand::Inspect { name } => {
            output::print_details(session.global.output, &fetch(session, &name).await?, &name)
        }
        StandbyCommand::Checkpoints { name } => {
            let list = session.client.call(ops::ListStandbyCheckpoints::at(session.tenant(), &name)).await?;
            output::print_items(session.global.output, list.checkpoints)
        }
        StandbyCommand::Clone { name, checkpoint, volumes } => {
            let request = CloneStandby { checkpoint, volumes: volumes.into_iter().collect() };
            let operation = session.write(ops::CloneStandby::at(session.tenant(), &name).body(&request)).await?;
            // A mount of a volume that does not exist yet would create an empty one.
            session.global.wait = true;
            follow(session, operation).await
        }
        StandbyCommand::Promote { name, force, max_outage, ignore_capacity } => {
            // A forced promotion runs at the standby's site.
            let site = if force { None } else { session.client.site.take() };
            if force {
                confirm_forced_promotion(session, &name).await?;
            }
            let request = PromoteStandby { site, force, max_outage_ms: millis(max_outage), ignore_capacity };
            let operation = session.write(ops::PromoteStandby::at(session.tenant(), &name).body(&request)).await?;
            follow(session, operation).await
        }
        StandbyCommand::Delete { name, force } => {
            let standby = fetch(session, &name).await?.item;
            let place = if standby.role == "primary" { format!("site {}", standby.site) } else { "this site".into() };
            let question = format!("Delete the standby of {name} at {place}, including its volumes");
            match standby.problem {
                Some(problem) => session.explain_and_confirm(&format!("{name}: {problem}"), &question)?,
                None => session.confirm(&question)?,
            }
            session
                .write_no_response(
                    ops::DeleteStandby::at(session.tenant(), &name).with(ops::DeleteStandbyQuery::FORCE, force),
                )
                .await?;
            session.report_done(&format!("standby of {name} deleted"))
        }
    }
}

async fn confirm_forced_promotion(session: &mut Session, name: &str) -> Result<()> {
    let Standby { site, role, age_ms, volumes, lost_volume, problem, .. } = fetch(session, name).await?.item;
    if role == "primary" {
        return Err(CliError::new(Exit::Conflict, format!("this site is already the primary of {name}"))
            .hint(format!("run the command at site {site}, or omit --force for a planned promotion")));
    }
    if let Some(volume) = lost_volume {
        return Err(CliError::new(Exit::Conflict, format!("this site has no copy of volume {volume}"))
            .hint(format!("to use the other site's copy: smartnode standby promote {name} --force --site {site}")));
    }
    if role == "unconfirmed" {
        let consequences = format!(
            "{name} starts from this site's volumes. If {site} has been promoted, {name} runs at both sites until they \
             reconnect."
        );
        return session.explain_and_confirm(&consequences, &format!("Make this site the primary of {name}"));
    }
    problem.iter().for_each(|problem| session.info(&format!("{name}: {problem}")));
    let loss = match age_ms {
        _ if volumes.is_empty() => format!("{name} has no volumes."),
        Some(ms) => format!("The copy of {name} is {} old. Later writes at {site} will be missing.", seconds(ms)),
        None => format!("The age of the copy of {name} is unknown. Recent writes at {site} may be missing."),
    };
    let consequences = format!(
        "{loss}\nIf {site} is only cut off, {name} runs at both sites until they reconnect. {site} then stops it and \
         retains its volumes for seven days."
    );
    session.explain_and_confirm(&consequences, &format!("Promote the standby of {name}"))
}

/// Prints the ID of an operation between sites. With `--wait`, follows it first.
pub(crate) async fn follow(session: &mut Session, mut operation: Operation) -> Result<()> {
    if session.global.dry_run {
        return Ok(());
    }
    if session.should_wait() {
        // The first copy takes as long as the volumes and the link require.
        session.global.allow_for_shutdown(Some(COPY_TIMEOUT_MS));
        operation = session.follow_operation(operation).await?;
        operation.notes.iter().for_each(|note| session.info(note));
    } else {
        session.info("started; to see the progress, run: smartnode standby list");
    }
    output::print_name(session.global.output, &operation, &operation.id)
}
