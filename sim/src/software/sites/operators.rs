//! The operators of each site: they link the sites, create the standby, and then move, promote, deploy and unlink.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use fabric::model::Desired;
use raft_store::command::{Actor, Command, Phase};
use raft_store::ledger::Ledger;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::{OperationState, OperationView, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    InviteSite, LOCAL_SITE, LinkSite, PromoteStandby, PromoteUnit, PutSiteDeployment, PutStandby, SiteDeploymentKind,
    SiteGrant,
};
use smartnode_daemon::Node;
use tokio::time::{sleep, timeout};

use super::observer::ReachedStep;
use super::setup::{
    self, COLLIDING, DATABASE, GROUPS, GUEST_TENANT, PRIVATE_TENANT, SERVICE, SHARED_TENANT, UNLINKED_MACHINE, name,
};
use super::unit::{self, UnitRequest};
use super::{Driver, Records, Site, SiteWorkload};
use crate::actor::Boot;
use crate::invariants::site_isolation::WRITE_TIME_MAX;
use crate::scenario::{SiteStep, TransferStep};
use crate::software::handles::send_to_api;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An operator waits this long for an operation, and then leaves it running.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(8);
/// Shorter, so that requests for the unit also overlap with its unfinished operations.
const UNIT_FOLLOW_TIMEOUT: Duration = Duration::from_secs(3);
const LOCAL_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two requests at a site.
const PAUSE_MS: Range<u64> = 500..5_000;
const UNIT_PAUSE_MS: Range<u64> = 200..2_500;
/// Time until a revoked site is invited again.
const REVOKED_US: Range<u64> = 2_000_000..10_000_000;
const STANDBY_INTERVAL_MS: u64 = 2_000;
/// The share of the requests that are for the unit, in a run that has one.
const UNIT_CHANCE: f64 = 0.75;
/// Timeout for each wait in a deployment of the unit.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(5);

/// The information that the operators of all sites share.
#[derive(Debug, Default)]
pub(super) struct Desk {
    /// The tokens that `ams` has issued, by invitee.
    tokens: BTreeMap<Site, String>,
    next_invitation_us: u64,
    pub probe_count: u64,
    pub scripted: VecDeque<SiteStep>,
}

#[derive(Debug)]
enum Request {
    Command(Command),
    Invite(Site),
    Link(String),
    Unlink(Site),
    CreateStandby,
    DeleteStandby(&'static str),
    Deploy(&'static str),
    Move { group: &'static str, to: Site },
    Force(&'static str),
    Unit(UnitRequest),
}

/// The operators' client on one node.
pub(super) struct Client<'a> {
    pub workload: &'a SiteWorkload,
    pub boot: &'a Boot,
    pub site: Site,
    pub ledger: &'a Ledger,
    pub node: &'a Node,
}

impl<'a> Client<'a> {
    pub(super) fn new(workload: &'a SiteWorkload, boot: &'a Boot, node: &'a Node) -> Self {
        let (site, ledger) = (workload.site_of(boot.host), node.cluster().ledger());
        Client { workload, boot, site, ledger, node }
    }

    pub(super) fn is_calm(&self) -> bool {
        self.boot.recorder.world_us() >= self.boot.calm_us
    }

    fn is_leader(&self) -> bool {
        self.ledger.status().leader == Some(self.ledger.node())
    }

    /// Creates whatever the site still lacks. Only the leader does, so that requests are not repeated needlessly.
    pub(super) async fn set_up(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            while let Some(request) = self.is_leader().then(|| self.next_setup_request()).flatten() {
                let is_command = matches!(request, Request::Command(_));
                if !self.send(request).await || !is_command {
                    sleep(POLL_INTERVAL * 4).await;
                }
            }
        }
    }

    fn next_setup_request(&self) -> Option<Request> {
        let Records { observer, desk, .. } = &*self.workload.records.lock();
        let (site, host_count) = (self.site, self.workload.host_count);
        let state = observer.state(site).filter(|state| state.nodes.len() == site.hosts(host_count).len())?;
        if let Some(command) = self.ledger.read(|state| setup::next_command(state, site)) {
            return Some(Request::Command(command));
        }
        if let Some((group, _)) = GROUPS.into_iter().find(|(group, _)| observer.group(group).is_orphaned(site)) {
            return Some(Request::DeleteStandby(group));
        }
        if site != Site::Ams {
            let (token, offered) = (desk.tokens.get(&site)?, observer.state(Site::Ams)?.site_link(site.name())?);
            return match state.site_link(Site::Ams.name()) {
                None => Some(Request::Link(token.clone())),
                Some(link) => (link.id != offered.id).then_some(Request::Unlink(Site::Ams)),
            };
        }
        let needs_token = |peer: &Site| {
            let is_usable = state.site_link(peer.name()).is_some() && desk.tokens.contains_key(peer);
            !peer.hosts(host_count).is_empty() && !is_usable && self.boot.recorder.world_us() >= desk.next_invitation_us
        };
        if let Some(peer) = [Site::Fra, Site::Lon].into_iter().find(needs_token) {
            return Some(Request::Invite(peer));
        }
        observer.state(Site::Fra)?.require_site(site.name()).ok()?;
        if state.site_deployments().next().is_none() {
            return Some(Request::Deploy(SERVICE));
        }
        let has_standby = observer.group(DATABASE).checkpoint(Site::Fra).is_some();
        let standby = (!has_standby && observer.is_running(site, DATABASE)).then_some(Request::CreateStandby);
        standby.or_else(|| observer.unit.as_ref().and_then(|_| unit::next_setup_request(state)).map(Request::Unit))
    }

    /// Sends a script's requests, or random ones until the faults stop.
    pub(super) async fn operate(&self) {
        if self.site == Site::Lon {
            return;
        }
        let mut rng = StdRng::seed_from_u64(self.boot.seed.rotate_left(23));
        let site_size = self.site.hosts(self.workload.host_count).len() as u64;
        loop {
            let request = if let Driver::Random { seed, has_unit, .. } = self.workload.driver {
                let pause_ms = if has_unit { UNIT_PAUSE_MS } else { PAUSE_MS };
                sleep(Duration::from_millis(rng.random_range(pause_ms) * site_size)).await;
                if self.is_calm() || !self.workload.budget.try_spend() {
                    return;
                }
                self.random_request(&mut rng, seed % 2 == 1)
            } else {
                sleep(POLL_INTERVAL).await;
                self.scripted_request()
            };
            if let Some(request) = request {
                self.send(request).await;
            }
        }
    }

    fn scripted_request(&self) -> Option<Request> {
        let Records { observer, desk, .. } = &mut *self.workload.records.lock();
        let (group, phase) = (DATABASE, observer.group(DATABASE).view(self.site).phase()?);
        let request = match (desk.scripted.front()?, phase) {
            (SiteStep::Transfer(_), Phase::Primary) => Request::Move { group, to: self.site.peer() },
            (SiteStep::Force, Phase::Standby | Phase::Prepared) => Request::Force(group),
            _ => return None,
        };
        desk.scripted.pop_front().map(|_| request)
    }

    fn random_request(&self, rng: &mut StdRng, may_force: bool) -> Option<Request> {
        let Records { observer, faults, desk } = &mut *self.workload.records.lock();
        if let Some(history) = observer.unit.as_ref().filter(|_| rng.random_bool(UNIT_CHANCE)) {
            let request = history.random_request(self.site, rng, may_force)?;
            match (request, rng.random_range(0..5)) {
                (UnitRequest::MoveTo(_) | UnitRequest::Force, 0) => faults.arm_at_random(),
                (UnitRequest::MoveTo(_), 1..3) => faults.arm_for_unit(),
                _ => {}
            }
            return Some(Request::Unit(request));
        }
        let (group, _) = GROUPS[usize::from(rng.random_bool(0.3))];
        let (site, view) = (self.site, observer.group(group).view(self.site));
        let is_owner = view.phase().is_none_or(Phase::is_owner);
        view.machines.first()?;
        observer.state(site)?.require_site(site.peer().name()).ok()?;
        Some(match (rng.random_range(0..10), site) {
            (0, Site::Ams) if observer.state(site)?.site_deployments().count() == 1 => Request::Deploy(COLLIDING),
            (0..2, Site::Ams) => Request::Command(setup::update_service(rng.random())),
            (2, Site::Ams) => {
                observer.state(site)?.require_site(Site::Lon.name()).ok()?;
                desk.next_invitation_us = self.boot.recorder.world_us() + rng.random_range(REVOKED_US);
                Request::Unlink(Site::Lon)
            }
            (3..6, _) if may_force && !is_owner => Request::Force(group),
            _ => {
                if rng.random_bool(0.4) {
                    faults.arm_at_random();
                }
                Request::Move { group, to: if is_owner { site.peer() } else { site } }
            }
        })
    }

    /// Returns whether the request succeeded.
    async fn send(&self, request: Request) -> bool {
        let description = match &request {
            Request::Command(command) => command.verb().to_owned(),
            Request::Link(_) => "Link".to_owned(),
            other => format!("{other:?}"),
        };
        self.boot.recorder.event(format_args!("operator requests {description}"));
        let unit_request = if let Request::Unit(request) = &request { Some(*request) } else { None };
        let result = match self.execute(request).await {
            Ok(Some(operation)) => {
                let limit = if unit_request.is_some() { UNIT_FOLLOW_TIMEOUT } else { FOLLOW_TIMEOUT };
                timeout(limit, self.follow(operation)).await.unwrap_or(Err("still running".into()))
            }
            Ok(None) => Ok(()),
            Err(failure) => Err(failure.refusal.message),
        };
        self.boot.recorder.event(format_args!("operator's {description}: {result:?}"));
        if let (Some(UnitRequest::MoveTo(site)), Ok(())) = (unit_request, &result) {
            let history = &mut self.workload.records.lock().observer.unit;
            history.iter_mut().for_each(|history| _ = history.unfinished.take_if(|unfinished| *unfinished == site));
        }
        result.is_ok()
    }

    async fn follow(&self, mut operation: OperationView) -> std::result::Result<(), String> {
        while operation.state == OperationState::Running {
            sleep(POLL_INTERVAL).await;
            operation = self.node.deployer().operation(operation.id).await.map_err(|it| it.refusal.message)?;
        }
        if operation.state == OperationState::Done {
            Ok(())
        } else {
            Err(operation.error.map(|it| it.message).unwrap_or_default())
        }
    }

    async fn execute(&self, request: Request) -> Result<Option<OperationView>> {
        let (sites, tenant) = (self.node.sites(), &name(SHARED_TENANT));
        let caller = self.node.requests().root_caller();
        let write = &Write { caller, idempotency: None, if_revision: None, dry_run: false };
        match request {
            Request::Command(command) => {
                drop(self.ledger.write(Actor::system(self.ledger.node()), None, command).await?)
            }
            Request::Invite(peer) => {
                let (granted, volumes) = if peer == Site::Fra { (SHARED_TENANT, true) } else { (GUEST_TENANT, false) };
                let grant = Some(SiteGrant { tenants: vec![granted.to_owned()], volumes, ..SiteGrant::default() });
                self.workload.records.lock().desk.tokens.remove(&peer);
                let invitation =
                    sites.invite(write, &name(peer.name()), InviteSite { grant, ..Default::default() }).await?;
                self.workload.records.lock().desk.tokens.insert(peer, invitation.token);
            }
            Request::Link(token) => {
                let request = LinkSite { token, mutual: self.site == Site::Fra, ..LinkSite::default() };
                sites.link(write, &name(Site::Ams.name()), request).await?;
            }
            Request::Unlink(peer) => sites.unlink(write, &name(peer.name()), false).await?,
            Request::Deploy(service) => {
                let targets = Some(vec!["local".to_owned(), Site::Fra.name().to_owned()]);
                let request = PutSiteDeployment { sites: targets, ..PutSiteDeployment::default() };
                sites.put_deployment(write, (tenant, SiteDeploymentKind::Service, service), request).await?;
            }
            Request::CreateStandby => {
                let request = PutStandby {
                    site: Site::Fra.name().to_owned(),
                    every_ms: Some(STANDBY_INTERVAL_MS),
                    ..PutStandby::default()
                };
                return sites.create_standby(write, (tenant, &name(DATABASE)), request).await.map(Some);
            }
            Request::DeleteStandby(group) => sites.end_standby(write, tenant, &name(group), true).await?,
            Request::Move { group, to } => {
                let operation = self.node.sites().move_to_site(write, (tenant, &name(group)), to.name(), None).await?;
                let Records { observer, faults, .. } = &mut *self.workload.records.lock();
                faults.reach(
                    ReachedStep { group, source: to.peer(), step: TransferStep::Copying, is_unit: false },
                    observer,
                );
                return Ok(Some(operation));
            }
            Request::Force(group) => {
                self.workload.records.lock().observer.request_force(group, self.site);
                let request = PromoteStandby { force: true, ..PromoteStandby::default() };
                return sites.promote(write, (tenant, &name(group)), request).await.map(Some);
            }
            Request::Unit(request) => return self.execute_for_unit(write, request).await,
        }
        Ok(None)
    }

    async fn execute_for_unit(&self, write: &Write, request: UnitRequest) -> Result<Option<OperationView>> {
        let (sites, unit) = (self.node.sites(), unit::unit());
        let promotion = match request {
            UnitRequest::Up(version) => {
                let (project, change) = ((&unit.tenant, unit::PROJECT), unit::project_version(version));
                self.node.deployer().change_project(write, project, change, DEPLOY_TIMEOUT).await?;
                if version > 0 {
                    self.workload.records.lock().observer.count("unit-updated");
                }
                return Ok(None);
            }
            UnitRequest::Declare => {
                let call = ops::SetProtection::at(SHARED_TENANT, &unit.to_string()).body(&unit::declaration());
                return send_to_api(self.node, call).await.map(|_| None);
            }
            UnitRequest::MovePart(part) => {
                let phase = self.workload.records.lock().observer.group(part).view(self.site).phase();
                let site = if phase.is_some_and(Phase::is_owner) { self.site.peer().name() } else { LOCAL_SITE };
                let request = PromoteStandby { site: Some(site.to_owned()), ..PromoteStandby::default() };
                return sites.promote(write, (&unit.tenant, &name(part)), request).await.map(Some);
            }
            UnitRequest::MoveTo(site) => {
                let observer = &mut self.workload.records.lock().observer;
                if observer.unit.as_mut().and_then(|history| history.unfinished.replace(site)) == Some(site) {
                    observer.count("unit-move-repeated");
                }
                PromoteUnit { failback: site == unit::HOME, ..PromoteUnit::default() }
            }
            UnitRequest::Force => {
                let observer = &mut self.workload.records.lock().observer;
                unit::PARTS.into_iter().for_each(|part| observer.request_force(part, self.site));
                observer.unit.iter_mut().for_each(|history| history.owners.request_force(self.site));
                PromoteUnit { force: true, ..PromoteUnit::default() }
            }
        };
        sites.promote_unit(write, &unit, promotion).await.map(Some)
    }

    /// Writes to the site's own ledger for as long as all faults are between sites.
    pub(super) async fn write_locally(&self) {
        let is_writer = self.site.hosts(self.workload.host_count).last() == Some(&self.boot.host);
        while is_writer && !self.is_calm() && !self.workload.records.lock().observer.isolation.has_local_faults {
            sleep(LOCAL_WRITE_INTERVAL).await;
            let machine = self.ledger.read(|state| Some(setup::machine(state, PRIVATE_TENANT, UNLINKED_MACHINE)?.id));
            let Some(machine) = machine else { continue };
            let command =
                Command::SetDesired { machine, desired: Desired::Running, exited_run: None, expected_revision: None };
            let written =
                timeout(WRITE_TIME_MAX, self.ledger.write(Actor::system(self.ledger.node()), None, command)).await;
            let observer = &mut self.workload.records.lock().observer;
            observer.count("local-writes");
            let violation = observer.isolation.check_write(self.site.name(), matches!(written, Ok(Ok(_))));
            violation.iter().for_each(|violation| self.boot.recorder.violation(violation));
        }
    }
}
