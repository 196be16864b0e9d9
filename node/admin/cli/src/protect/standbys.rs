//! `protect promote` and `protect failback`.

use std::time::Duration;

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Operation, PromoteUnit, PromoteUnits, UnitStandby};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use super::units::unit_name;
use crate::lists::list_all;
use crate::output;
use crate::session::Session;

/// Added to the default timeout, since a copy takes as long as the volumes and the link require.
const COPY_TIMEOUT_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Subcommand)]
pub(crate) enum StandbyCommand {
    /// Move a project, app, service or machine to its standby's site
    ///
    /// Checks all parts, stops them together, sends their last changes and starts them at the other site. Works from
    /// either site. Repeat the command to resume it.
    Promote {
        /// NAME or KIND/NAME [default: the compose project in this directory]
        #[arg(conflicts_with = "all")]
        unit: Option<String>,
        /// Move everything that has a standby away from the site in --from-site
        #[arg(long, requires = "from_site")]
        all: bool,
        /// The site to leave: a linked one, or "local"
        #[arg(long, value_name = "SITE", requires = "all")]
        from_site: Option<String>,
        /// Start at this site from the last sync because the primary's site is lost; later writes are lost
        #[arg(short, long)]
        force: bool,
        /// Promote even if some machines do not fit at this site
        #[arg(long, requires = "force")]
        ignore_capacity: bool,
        /// Keep syncing, for up to five minutes, until the expected downtime is below this limit
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "force")]
        max_outage: Option<Duration>,
    },
    /// Move a promoted project, app, service or machine back
    ///
    /// Without --force, no write is lost. Works from either site. Repeat the command to resume it.
    Failback {
        /// NAME or KIND/NAME [default: the compose project in this directory]
        #[arg(conflicts_with = "all")]
        unit: Option<String>,
        /// Move all promoted units and standbys back
        #[arg(long)]
        all: bool,
        /// At the home site, start from the last sync because the other site is lost; later writes are lost
        #[arg(short, long, conflicts_with = "all")]
        force: bool,
        /// Keep syncing, for up to five minutes, until the expected downtime is below this limit
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "force")]
        max_outage: Option<Duration>,
    },
}

pub(crate) async fn run(session: &mut Session, command: StandbyCommand) -> Result<()> {
    let millis = |limit: Option<Duration>| limit.map(|limit| limit.as_millis() as u64);
    let (unit, all, from_site, request) = match command {
        StandbyCommand::Promote { unit, all, from_site, force, ignore_capacity, max_outage } => {
            let max_outage_ms = millis(max_outage);
            (unit, all, from_site, PromoteUnit { failback: false, force, ignore_capacity, max_outage_ms })
        }
        StandbyCommand::Failback { unit, all, force, max_outage } => {
            let max_outage_ms = millis(max_outage);
            (unit, all, None, PromoteUnit { failback: true, force, max_outage_ms, ..PromoteUnit::default() })
        }
    };
    let operation = match all {
        true => promote_all(session, from_site, request).await?,
        false => {
            let unit = unit_name(session, unit).await?;
            if request.force {
                let standby = session.client.call(ops::GetUnitStandby::at(session.tenant(), &unit)).await?.item;
                confirm_force(session, &[standby])?;
            }
            session.write(ops::PromoteUnit::at(session.tenant(), &unit).body(&request)).await?
        }
    };
    follow(session, operation).await
}

async fn promote_all(session: &mut Session, from_site: Option<String>, request: PromoteUnit) -> Result<Operation> {
    let PromoteUnit { failback, force, ignore_capacity, max_outage_ms } = request;
    let tenant = session.global.tenant.clone().filter(|_| session.global.tenant_is_typed);
    if force {
        let mut standbys = list_all::<UnitStandby>(session, ops::ListUnitStandbys::at().full_page()).await?.items;
        standbys.retain(|it| Some(&it.site) == from_site.as_ref());
        if standbys.is_empty() {
            let message = format!("this site has no standbys of site {}", from_site.unwrap_or_default());
            return Err(CliError::new(Exit::NotFound, message).hint("run the command at the standby's site"));
        }
        confirm_force(session, &standbys)?;
    }
    let request = PromoteUnits { from_site, tenant, failback, force, ignore_capacity, max_outage_ms };
    session.write(ops::PromoteUnits::at().body(&request)).await
}

fn is_promoted_here(standby: &UnitStandby) -> bool {
    let is_primary = |role: &str| matches!(role, "primary" | "starting");
    is_primary(&standby.role) && standby.parts.iter().all(|part| is_primary(&part.role))
}

fn expected_loss(standby: &UnitStandby) -> String {
    let UnitStandby { tenant, unit, site, .. } = standby;
    if standby.role == "unconfirmed" {
        return format!(
            "{unit} (tenant {tenant}) is from a backup, or this site was down. The data at {site} may be newer."
        );
    }
    let loss = match standby.age_ms.map(|ms| human::duration(Duration::from_secs(ms.div_ceil(1_000)))) {
        Some(age) => {
            format!("The copy of {unit} (tenant {tenant}) is {age} old. Later writes at {site} will be missing.")
        }
        None => format!("The age of the copy of {unit} (tenant {tenant}) is unknown. Writes at {site} may be missing."),
    };
    standby.problem.iter().fold(loss, |loss, problem| format!("{loss}\n  {problem}"))
}

/// Asks nothing if an earlier command has promoted everything, since no more writes can be lost.
fn confirm_force(session: &Session, standbys: &[UnitStandby]) -> Result<()> {
    let waiting: Vec<&UnitStandby> = standbys.iter().filter(|standby| !is_promoted_here(standby)).collect();
    let Some(UnitStandby { unit, site, .. }) = waiting.first() else { return Ok(()) };
    let losses: Vec<String> = waiting.iter().map(|standby| expected_loss(standby)).collect();
    let consequences = format!(
        "{}\nIf {site} is only cut off, both sites run the services until they reconnect. {site} then stops them and \
         retains its data for seven days.",
        losses.join("\n")
    );
    let subject = if waiting.len() == 1 { unit.clone() } else { format!("these {} units", waiting.len()) };
    session.explain_and_confirm(&consequences, &format!("Promote the standby of {subject}"))
}

async fn follow(session: &mut Session, mut operation: Operation) -> Result<()> {
    if session.global.dry_run {
        return Ok(());
    }
    if session.should_wait() {
        session.global.allow_for_shutdown(Some(COPY_TIMEOUT_MS));
        operation = session.follow_operation(operation).await?;
        operation.notes.iter().for_each(|note| session.info(note));
    } else {
        session.info("started; to see the progress, run: smartnode protect status");
    }
    output::print_name(session.global.output, &operation, &operation.id)
}
