//! `site`: links to other clusters, and their grants.

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::AccessRole;
use smartnode_api_types::ops;
use smartnode_api_types::types::{InviteSite, LinkSite, Site, SiteGrant, SiteState, UpdateSite};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use crate::lists::print_all;
use crate::output::{self, Row};
use crate::session::Session;
use crate::stdin::read_pasted;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SiteCommand {
    /// Print a one-time token for linking another cluster
    ///
    /// --tenant lists the tenants in which that site may act, separated by commas. If the site is linked already, the
    /// token replaces the link's key.
    Invite {
        /// Name for the other site
        name: String,
        #[command(flatten)]
        grant: GrantArgs,
        /// Address at which the other site reaches a voter here (repeatable) [default: the advertised addresses]
        #[arg(long = "address", value_name = "IP:PORT")]
        addresses: Vec<String>,
        /// How long the token is valid [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        ttl: Option<Duration>,
    },
    /// Link this cluster to the one that issued a token
    ///
    /// The other site may do nothing here, unless you pass --mutual or --tenant.
    Link {
        /// Name for the other site
        name: String,
        /// Token from smartnode site invite; - reads standard input
        #[arg(long, value_name = "TOKEN", env = "SMARTNODE_SITE_TOKEN", hide_env_values = true)]
        token: String,
        /// Grant the other site what it grants this one, as moves and standbys require
        #[arg(long, conflicts_with_all = ["role", "allow", "bandwidth"])]
        mutual: bool,
        #[command(flatten)]
        grant: GrantArgs,
        /// Address of a voter at the other site (repeatable) [default: those in the token]
        #[arg(long = "address", value_name = "IP:PORT")]
        addresses: Vec<String>,
    },
    /// List linked sites
    #[command(visible_alias = "ls")]
    List,
    /// Show a site's state, grants and traffic
    Inspect {
        /// Name of the site
        name: String,
    },
    /// Change a site's grant or addresses
    ///
    /// --tenant replaces the tenants in which the site may act; none removes them all.
    Update {
        /// Name of the site
        name: String,
        #[command(flatten)]
        grant: GrantArgs,
        /// Accept the site's workloads with host devices or added capabilities, which can take over your hosts
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        privileged: Option<bool>,
        /// Address of a voter at the other site; replaces the current list (repeatable)
        #[arg(long = "address", value_name = "IP:PORT")]
        addresses: Vec<String>,
    },
    /// Resume links that a cluster restore has paused
    ///
    /// This cluster then replaces the original at the other sites, so do not run this in a drill. A site refuses while
    /// the original is connected to it.
    Resume {
        /// Name of the site [default: all paused links]
        name: Option<String>,
    },
    /// Remove a link or an invitation; workloads and data stay
    #[command(visible_aliases = ["rm", "delete"])]
    Unlink {
        /// Name of the site
        name: String,
        /// Unlink even if standbys use the link
        #[arg(short, long)]
        force: bool,
    },
    /// List workloads that this site deploys to others
    Deployments,
}

#[derive(Debug, Args)]
pub struct GrantArgs {
    /// Highest role of the site's requests: viewer, deployer or member [default for a new grant: member]
    #[arg(long, value_name = "ROLE")]
    role: Option<AccessRole>,
    /// "volumes" accepts the site's volumes, whose file systems your hosts then mount; "none" refuses them
    #[arg(long, value_name = "WHAT", value_parser = ["volumes", "none"], hide_possible_values = true)]
    allow: Option<String>,
    /// Bandwidth limit in each direction, such as 100Mbit, or off
    #[arg(long, value_name = "RATE", value_parser = units::parse_bit_rate)]
    bandwidth: Option<u64>,
}

impl GrantArgs {
    /// Applies the flags to a grant. Returns `None` if there are none. A tenant from a context or the environment is
    /// ignored, so that nothing is granted by accident.
    fn apply(&self, session: &Session, grant: SiteGrant) -> Option<SiteGrant> {
        let typed = session.global.tenant.as_deref().filter(|_| session.global.tenant_is_typed);
        let tenants = typed.map(|list| list.split(',').map(str::trim).filter(|it| *it != "none").map(str::to_owned));
        let has_flags = typed.is_some() || self.role.is_some() || self.allow.is_some() || self.bandwidth.is_some();
        has_flags.then(|| SiteGrant {
            tenants: tenants.map_or(grant.tenants, Iterator::collect),
            role: self.role.map_or(grant.role, Into::into),
            volumes: self.allow.as_ref().map_or(grant.volumes, |allow| allow == "volumes"),
            bytes_per_s: self.bandwidth.unwrap_or(grant.bytes_per_s),
        })
    }

    /// The grant for an invitation or link, which may renew an existing one.
    async fn grant_for(&self, session: &mut Session, name: &str) -> Result<Option<SiteGrant>> {
        match session.client.call(ops::GetSite::at(name)).await.map_err(CliError::from) {
            Ok(site) if !site.item.grant.tenants.is_empty() => return Ok(self.apply(session, site.item.grant)),
            Err(error) if error.exit != Exit::NotFound => return Err(error),
            _ => {}
        }
        let grant = self.apply(session, SiteGrant::default());
        if grant.is_some() && !session.global.tenant_is_typed {
            return Err(CliError::new(Exit::Usage, "a grant needs at least one tenant").hint("add --tenant NAME"));
        }
        Ok(grant)
    }
}

fn describe_grant(grant: &SiteGrant) -> String {
    if grant.tenants.is_empty() {
        return "none".to_owned();
    }
    let mut text = format!("{} of {}", AccessRole::from(grant.role), grant.tenants.join(","));
    text.extend(grant.volumes.then_some(", volumes"));
    text.extend((grant.bytes_per_s > 0).then(|| format!(", {} Mbit/s", grant.bytes_per_s / 125_000)));
    text
}

impl Row for Site {
    const COLUMNS: &'static [&'static str] = &["name", "state", "round trip", "its access here", "our access there"];
    fn cells(&self, _now_ms: u64) -> Vec<String> {
        let (state, round_trip) = (format!("{:?}", self.state), self.round_trip_ms.map(|ms| format!("{ms}ms")));
        let (here, there) = (describe_grant(&self.grant), describe_grant(&self.remote_grant));
        vec![self.name.clone(), state.to_lowercase(), round_trip.unwrap_or_else(|| "-".into()), here, there]
    }
}

pub(crate) async fn run(session: &mut Session, command: SiteCommand) -> Result<()> {
    let output = session.global.output;
    // Here `--tenant` is part of a grant, and does not select the caller's tenant.
    if matches!(command, SiteCommand::Invite { .. } | SiteCommand::Link { .. } | SiteCommand::Update { .. }) {
        session.client.tenant = None;
    }
    match command {
        SiteCommand::Invite { name, grant, addresses, ttl } => {
            let ttl_ms = ttl.map(|ttl| ttl.as_millis() as u64);
            let grant = grant.grant_for(session, &name).await?;
            invite(session, &name, &InviteSite { grant, ttl_ms, addresses }).await
        }
        SiteCommand::Link { name, token, mutual, grant, addresses } => {
            let token = if token.trim() == "-" { read_pasted()? } else { text::clean_pasted(&token) };
            let request = LinkSite { token, mutual, grant: grant.grant_for(session, &name).await?, addresses };
            let site = session.write(ops::LinkSite::at(&name).body(&request)).await?;
            print_site(session, &site)
        }
        SiteCommand::List => output::print_list(output, &session.client.call(ops::ListSites::at()).await?),
        SiteCommand::Inspect { name } => {
            let site = session.client.call(ops::GetSite::at(&name)).await?;
            output::print_details(output, &site, &name)
        }
        SiteCommand::Update { name, grant, privileged, addresses } => {
            let site = session.client.call(ops::GetSite::at(&name)).await?;
            let addresses = Some(addresses).filter(|addresses| !addresses.is_empty());
            let request =
                UpdateSite { grant: grant.apply(session, site.item.grant), addresses, resume: false, privileged };
            if request == UpdateSite::default() {
                return Err(CliError::new(Exit::Usage, "nothing to update").hint("smartnode site update --help"));
            }
            let site = session.write(ops::UpdateSite::at(&name).body(&request)).await?;
            print_site(session, &site)
        }
        SiteCommand::Resume { name } => resume(session, name).await,
        SiteCommand::Unlink { name, force } => unlink(session, &name, force).await,
        SiteCommand::Deployments => {
            print_all(session, ops::ListSiteDeployments::at(session.tenant()).full_page()).await
        }
    }
}

async fn unlink(session: &mut Session, name: &str, force: bool) -> Result<()> {
    let question = format!("Unlink site {name}");
    // If this read fails, the deletion reports why.
    let site = session.client.call(ops::GetSite::at(name)).await;
    match site.map(|site| site.item.deployments).unwrap_or_default() {
        deployments if deployments.is_empty() => session.confirm(&question)?,
        deployments => {
            let list = deployments.join("\n  ");
            let consequences = format!("These will no longer use {name}, even if you link it again:\n  {list}");
            session.explain_and_confirm(&consequences, &question)?;
        }
    }
    session.write_no_response(ops::UnlinkSite::at(name).with(ops::UnlinkSiteQuery::FORCE, force)).await?;
    session.report_done(&format!("site {name} unlinked; no workloads or data were deleted"))
}

async fn resume(session: &mut Session, name: Option<String>) -> Result<()> {
    let resumed = resume_links(session, name).await?;
    session.report_done(&format!("{} resumed", human::count(resumed, "link")))
}

/// Resumes one paused link, or all. Returns their number.
pub(crate) async fn resume_links(session: &mut Session, name: Option<String>) -> Result<usize> {
    let sites = match name {
        Some(name) => vec![session.client.call(ops::GetSite::at(&name)).await?.item],
        None => session.client.call(ops::ListSites::at()).await?.items,
    };
    let paused: Vec<Site> = sites.into_iter().filter(|site| site.state == SiteState::Paused).collect();
    let request = UpdateSite { resume: true, ..UpdateSite::default() };
    for Site { name, .. } in &paused {
        let site = session.write(ops::UpdateSite::at(name).body(&request)).await?;
        if site.state != SiteState::Connected && !session.global.dry_run {
            session.info(&format!("site {name} is not connected yet; see: smartnode site inspect {name}"));
        }
    }
    Ok(paused.len())
}

async fn invite(session: &mut Session, name: &str, request: &InviteSite) -> Result<()> {
    let invitation = session.write(ops::InviteSite::at(name).body(request)).await?;
    if session.global.dry_run {
        return Ok(());
    }
    output::print_name(session.global.output, &invitation, &invitation.token)?;
    let ttl = request.ttl_ms.map_or("24h".to_owned(), |ms| human::duration(Duration::from_millis(ms)));
    session.info(&format!(
        "the token works once, within {ttl}; on {name}, choose a name for this site and run: \
         smartnode site link NAME --token - --mutual"
    ));
    Ok(())
}

fn print_site(session: &Session, site: &Site) -> Result<()> {
    let (name, here, there) = (&site.name, describe_grant(&site.grant), describe_grant(&site.remote_grant));
    if !session.global.dry_run {
        session.info(&format!("access of {name} here: {here}"));
        if site.state != SiteState::Invited {
            session.info(&format!("access of this site ({}) at {name}: {there}", site.local_name));
        }
    }
    output::print_name(session.global.output, site, name)
}
