//! `--sites`, `--overflow`, exports and domain routes.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use fabric::Code;
use smartnode_api_types::ops::content::Json;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{
    DomainSites, MachineSpec, PutSiteDeployment, ServiceNames, SiteDeployment, SiteDeploymentKind, SiteTarget,
    SiteTargetState,
};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use crate::output::Row;
use crate::progress::Progress;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Added to the default timeout, since each site may have to receive images.
const ROLLOUT_TIMEOUT_MS: u64 = 30 * 60_000;
/// Errors of a check with which the rollout would fail too.
const FINAL_CHECK_CODES: [Code; 3] = [Code::Exists, Code::InUse, Code::FeatureLevel];

#[derive(Debug, Default, Args)]
pub struct SitesArgs {
    /// Deploy at these linked sites too, as in local,ams; sites that are no longer listed lose their copy [default:
    /// unchanged]
    #[arg(long, value_name = "SITE,...", value_delimiter = ',')]
    sites: Vec<String>,
}

impl SitesArgs {
    pub(crate) fn request(&self) -> PutSiteDeployment {
        let sites = self.sites.iter().map(|site| site.trim().to_owned()).collect();
        PutSiteDeployment { sites: (!self.sites.is_empty()).then_some(sites), ..PutSiteDeployment::default() }
    }
}

#[derive(Debug, Args)]
pub struct ServiceSitesArgs {
    #[command(flatten)]
    sites: SitesArgs,
    /// Run the replicas that do not fit here at this linked site; none turns that off
    #[arg(long, value_name = "SITE")]
    overflow: Option<String>,
}

impl ServiceSitesArgs {
    pub(crate) fn request(&self) -> PutSiteDeployment {
        let overflow = self.overflow.clone().map(|site| if site == "none" { String::new() } else { site });
        PutSiteDeployment { overflow, ..self.sites.request() }
    }
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name of the service or machine
    pub name: String,
    /// Sites that can connect; replaces the current list
    #[arg(long, value_name = "SITE,...", value_delimiter = ',', required = true)]
    to: Vec<String>,
    /// TCP port (repeatable) [default: the ports that it publishes or its image exposes]
    #[arg(short, long = "port", value_name = "PORT")]
    ports: Vec<u16>,
    /// Name at the other sites [default: the same]
    #[arg(long = "as", value_name = "NAME")]
    alias: Option<String>,
}

fn describe(target: &SiteTarget) -> String {
    let state = match (target.mode.as_str(), target.state) {
        ("removed", SiteTargetState::Deploying) => "removing".to_owned(),
        ("overflow", SiteTargetState::Deployed) => fabric::human::count(target.replicas as usize, "overflow replica"),
        (_, state) => format!("{state:?}").to_lowercase(),
    };
    let reason = target.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    format!("{}: {state}{reason}", target.site)
}

impl Row for SiteDeployment {
    const COLUMNS: &'static [&'static str] = &["name", "kind", "other sites"];
    fn cells(&self, _now_ms: u64) -> Vec<String> {
        let states: Vec<String> = self.sites.iter().map(describe).chain(self.problem.clone()).collect();
        vec![self.name.clone(), self.kind.as_str().to_owned(), states.join("; ")]
    }
}

pub(crate) fn service_names(name: &str, spec: &MachineSpec) -> ServiceNames {
    ServiceNames {
        name: name.to_owned(),
        image: spec.image.clone(),
        secrets: spec.secrets.values().cloned().collect(),
        volumes: spec.volumes.clone(),
        ..ServiceNames::default()
    }
}

/// The other sites' part of a command that deploys something.
pub(crate) struct Rollout {
    get: Call<ops::GetSiteDeployment>,
    put: Call<ops::PutSiteDeployment, Json<PutSiteDeployment>>,
    request: PutSiteDeployment,
    /// The volumes whose replication mode is compared after the rollout.
    volumes: BTreeSet<String>,
}

impl Rollout {
    /// Validates the request, so that a wrong site is reported before anything changes.
    pub(crate) async fn check(
        session: &mut Session,
        (kind, name): (SiteDeploymentKind, &str),
        request: PutSiteDeployment,
    ) -> Result<Self> {
        let get = ops::GetSiteDeployment::at(session.tenant(), kind, name);
        let rollout = Rollout {
            get,
            put: ops::PutSiteDeployment::at(session.tenant(), kind, name),
            request,
            volumes: BTreeSet::new(),
        };
        if rollout.has_changes() {
            rollout.put(session, true).await?;
        }
        if rollout.has_changes() && kind == SiteDeploymentKind::App {
            let service = ServiceNames { name: name.to_owned(), ..ServiceNames::default() };
            rollout.check_names(session, vec![service]).await?;
        }
        Ok(rollout)
    }

    /// Names the volumes that the workload mounts, each as `VOLUME:PATH`.
    pub(crate) fn with_mounts<'a>(self, mounts: impl IntoIterator<Item = &'a String>) -> Self {
        let volumes = mounts.into_iter().filter_map(|mount| fabric::model::VolumeMount::parse(mount)?.volume());
        Rollout { volumes: volumes.map(|name| name.to_string()).collect(), ..self }
    }

    /// Warns of volumes that are synchronous here, but not at `site`. A site that cannot provide the mode still deploys.
    async fn warn_of_lost_modes(&self, session: &Session, site: &str) {
        let (mut local, mut remote) = (session.client.duplicate(), session.client.duplicate());
        remote.site = Some(site.to_owned());
        for name in &self.volumes {
            let get = ops::GetVolume::at(session.tenant(), name);
            let here = local.call(get.clone()).await.ok().map(|it| it.item);
            let Some(here) = here.filter(|it| it.wants_synchronous()) else { continue };
            if remote.call(get).await.is_ok_and(|there| !there.item.wants_synchronous()) {
                let (copies, mode) = (here.copies_wanted, here.replication.unwrap_or_default());
                session.info(&format!(
                    "warning: volume {name} is asynchronous at site {site}, so a failover there can lose writes; to \
                     change that, run `smartnode volume copies {name} {copies} --replication {mode} --site {site}`"
                ));
            }
        }
    }

    /// Whether the command names other sites, or the workload has some already.
    pub(crate) async fn has_sites(&self, session: &mut Session) -> bool {
        self.has_changes() || self.fetch(session).await.is_ok_and(|sites| !sites.is_empty())
    }

    /// Fails if the names of these services collide at another site.
    pub(crate) async fn check_names(&self, session: &Session, check: Vec<ServiceNames>) -> Result<()> {
        let request = PutSiteDeployment { check, ..self.request.clone() };
        let checked = session.client.duplicate().call(self.put.clone().dry_run(true).body(&request)).await;
        match checked {
            Err(failure) if FINAL_CHECK_CODES.contains(&failure.refusal.code) => Err(failure.into()),
            // A token may allow only the update. The rollout then reports a collision.
            _ => Ok(()),
        }
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.request != PutSiteDeployment::default()
    }

    async fn put(&self, session: &Session, dry_run: bool) -> Result<SiteDeployment> {
        // A separate client has no idempotency key, which belongs to the command's main request.
        let call = self.put.clone().with(ops::WriteOptions::DRY_RUN, dry_run);
        Ok(session.client.duplicate().call(call.body(&self.request)).await?)
    }

    /// Applies the request after the local change. If `follows`, waits for every site that is reachable; with
    /// `--wait`, for all of them.
    pub(crate) async fn finish(self, session: &mut Session, follows: bool) -> Result<()> {
        let follows = follows || session.global.wait;
        let mut sites = match self.has_changes() {
            _ if session.global.dry_run => return Ok(()),
            true => self.put(session, false).await?.sites,
            false if follows => match self.fetch(session).await {
                // A token may allow only the update.
                Err(error) if error.exit == Exit::Denied => Vec::new(),
                // Success with `--wait` means that every site runs the change.
                Err(error)
                    if session.global.wait
                        && matches!(error.exit, Exit::Timeout | Exit::Unreachable | Exit::Failed) =>
                {
                    return Err(error);
                }
                Err(error) => {
                    session.info(&format!("warning: failed to check the deployment at other sites: {error}"));
                    Vec::new()
                }
                Ok(sites) => sites,
            },
            false => return Ok(()),
        };
        session.global.allow_for_shutdown((!session.global.wait).then_some(ROLLOUT_TIMEOUT_MS));
        let (deadline, progress) = (Instant::now() + session.global.timeout, Progress::new(session.global.quiet));
        let waits = session.global.wait;
        let is_awaited = |target: &&SiteTarget| {
            follows && (target.state == SiteTargetState::Deploying || waits && target.state == SiteTargetState::Pending)
        };
        while let Some(target) = sites.iter().find(is_awaited) {
            if Instant::now() >= deadline {
                return Err(CliError::new(Exit::Timeout, format!("timed out waiting for site {}", describe(target)))
                    .hint("the rollout continues in the background; check with: smartnode site deployments"));
            }
            progress.update(&format!("site {}", describe(target)));
            sleep(POLL_INTERVAL).await;
            sites = self.fetch(session).await?;
        }
        drop(progress);
        let (failed, others): (Vec<_>, Vec<_>) = sites.iter().partition(|it| it.state == SiteTargetState::Failed);
        others.iter().for_each(|target| session.info(&format!("site {}", describe(target))));
        // A forwarded command cannot reach a third site.
        for target in others.iter().filter(|it| it.state == SiteTargetState::Deployed && session.global.site.is_none())
        {
            self.warn_of_lost_modes(session, &target.site).await;
        }
        failed.first().map_or(Ok(()), |target| {
            let reason = target.reason.as_deref().unwrap_or_default();
            if target.held {
                return Err(CliError::new(Exit::Failed, format!("the rollout to site {} is {reason}", target.site)));
            }
            Err(CliError::new(Exit::Failed, format!("the rollout failed at site {}: {reason}", target.site))
                .hint("this site has the change; check with: smartnode site deployments"))
        })
    }

    async fn fetch(&self, session: &mut Session) -> Result<Vec<SiteTarget>> {
        match session.client.call(self.get.clone()).await.map_err(CliError::from) {
            Err(error) if error.exit == Exit::NotFound => Ok(Vec::new()),
            response => Ok(response?.item.sites),
        }
    }
}

/// `service export`.
pub(crate) async fn export(session: &mut Session, args: ExportArgs) -> Result<()> {
    let ExportArgs { name, to, ports, alias } = args;
    let message = format!("{name} is exported to {} as {}", to.join(", "), alias.as_ref().unwrap_or(&name));
    let ports = Some(ports).filter(|ports| !ports.is_empty());
    let request = PutSiteDeployment { sites: Some(to), ports, alias, ..PutSiteDeployment::default() };
    Rollout::check(session, (SiteDeploymentKind::Export, &name), request).await?.finish(session, true).await?;
    session.report_dry_run();
    session.report_done(&message)
}

/// `service unexport`.
pub(crate) async fn unexport(session: &mut Session, name: &str) -> Result<()> {
    let request = PutSiteDeployment { sites: Some(Vec::new()), ..PutSiteDeployment::default() };
    Rollout::check(session, (SiteDeploymentKind::Export, name), request).await?.finish(session, true).await?;
    session.report_dry_run();
    session.report_done(&format!("{name} is no longer exported"))
}

/// `domain route`.
pub(crate) async fn route(session: &mut Session, host: &str, sites: Vec<String>) -> Result<()> {
    let route: DomainSites = match sites.is_empty() {
        true => session.client.call(ops::GetDomainSites::at(session.tenant(), host)).await?,
        false => session.write(ops::SetDomainSites::at(session.tenant(), host).body(&DomainSites { sites })).await?,
    };
    crate::output::print_object(session.global.output, &route, host, || format!("{}\n", route.sites.join(",")))
}
