//! Standbys, promotions and moves between sites.

use std::time::Duration;

use fabric::model::{CHECKPOINT_INTERVAL_RANGE_MS, Name, OnLoss, Restart, STANDBY_CHECKPOINTS_MAX, StandbyOptions};
use fabric::{Code, MoveId, human, random_bytes};
use raft_store::command::{GroupAlert, Phase, SiteAction};
use raft_store::policies::sites::group_key;
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{OperationView, Result, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{PromoteStandby, PutStandby, SiteState, Standby, parse_max_outage};
use smartnode_cluster::{IdempotentRequest, Progress, wait_for_topics};

use super::deployments::check_target;
use crate::access::{is_local_name, local_name};
use crate::grant::check_mutual;
use crate::groups::parts::omission_note;
use crate::groups::record::{Group, START_POLL_INTERVAL, START_TIMEOUT, is_running, is_unschedulable};
use crate::handle::Sites;
use crate::jobs::JobKind;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Event, GroupRef, GroupRequest, Report};
use crate::remote::{found, is_transient};

const INTERVAL_DEFAULT_MS: u64 = 10_000;
const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;
/// How long a forced promotion waits for the other site, which is usually gone.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for the volumes of a machine that has just started or moved.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Includes reading all volumes once, to verify them.
const FORCED_START_TIMEOUT: Duration = Duration::from_secs(3_600);
const FORCE_DELETE_HINT: &str = "to change only this site, add --force";

/// Whether a workload uses a volume that its node has not confirmed yet, which it does just after the machine's start.
fn has_unsettled_volume(state: &State, tenant: &Name, workload: &Name) -> bool {
    let mut unsettled =
        state.volumes_of(tenant).filter(|volume| volume.primary.is_some_and(|it| !it.settled && !it.lost));
    unsettled
        .any(|volume| state.users_of(volume).iter().any(|user| state.workload_name(tenant, &user.name) == workload))
}

/// Refuses a planned transfer of a standalone machine whose data is on its disk, since only volumes are copied.
fn check_disks_are_disposable(state: &State, tenant: &Name, workloads: &[Name]) -> Result<()> {
    if !state.has_safe_defaults() {
        return Ok(());
    }
    for machine in workloads.iter().filter_map(|name| state.machine_by_name(tenant, name)) {
        let options = &machine.spec.options;
        // A one-off task on a volume waits only so that it never runs twice.
        let is_task = machine.spec.restart == Restart::Never && !options.volumes.is_empty();
        if options.on_loss == OnLoss::Wait && options.root_disk().is_none() && !is_task {
            let name = &machine.name;
            return Err(Failure::new(Code::Conflict, format!("{name} would start on an empty disk at the other site"))
                .hint(format!(
                    "only volumes move between sites; if its disk holds nothing of value: smartnode machine update \
                     {name} --on-loss restart"
                )));
        }
    }
    Ok(())
}

/// The work of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    Sync,
    /// Hand the group to the other site.
    Give {
        max_outage_ms: Option<u64>,
    },
    /// Ask the other site for the group.
    Take {
        max_outage_ms: Option<u64>,
    },
    Force,
    /// A forced promotion whose machines cannot start yet.
    ForceWithoutStart,
}

/// The options of a standby after a request.
fn requested_options(current: StandbyOptions, request: &PutStandby) -> Result<StandbyOptions> {
    if let Some(count) = request.checkpoints.filter(|count| *count > STANDBY_CHECKPOINTS_MAX) {
        return Err(Failure::invalid("checkpoints", count, format!("at most {STANDBY_CHECKPOINTS_MAX}")));
    }
    if let Some(ms) = request.checkpoint_every_ms.filter(|ms| !CHECKPOINT_INTERVAL_RANGE_MS.contains(ms)) {
        return Err(Failure::invalid("checkpoint_every_ms", ms, "one second to seven days"));
    }
    Ok(StandbyOptions {
        waits_for_peer: request.wait_for_peer.unwrap_or(current.waits_for_peer),
        checkpoints: request.checkpoints.or(current.checkpoints),
        checkpoint_interval_ms: request.checkpoint_every_ms.or(current.checkpoint_interval_ms),
    })
}

fn conflict(message: String) -> Failure {
    Failure::new(Code::Conflict, message).hint("smartnode standby list")
}

/// Shows a job's events as the progress of an operation.
async fn follow(mut events: Pipe, progress: &Progress) -> Result<()> {
    let mut may_cancel = true;
    loop {
        let event = tokio::select! {
            biased;
            () = progress.cancelled.cancelled(), if may_cancel => return Err(Failure::new(Code::Cancelled, "the operation was cancelled")),
            event = pipe::receive_result(&mut events) => event,
        };
        match event {
            Ok(Event::Phase { name, permille }) => progress.set_phase(&pipe::truncate(&name), permille.min(1_000)),
            Ok(Event::Note(note)) => progress.add_note(pipe::truncate(&note)),
            Ok(Event::Stopped) => may_cancel = false,
            Ok(Event::Done { outage_ms }) => {
                outage_ms.into_iter().for_each(|ms| progress.set_outage(ms));
                return Ok(());
            }
            Err(failure) if !may_cancel && is_transient(&failure) => {
                return Err(
                    failure.hint("the move completes or is undone by itself; check with: smartnode standby list")
                );
            }
            Err(failure) => return Err(failure),
        }
    }
}

impl Sites {
    pub(crate) fn find_group(&self, tenant: &Name, name: &Name) -> Result<Group> {
        self.read(|state| {
            let key = state.site_group_containing(tenant, name).map_or(group_key(tenant, name), |it| it.key.clone());
            Group::read(state, &key)
        })
    }

    /// The groups of a tenant, as this site knows them.
    pub async fn standbys(&self, tenant: &Name) -> Vec<Standby> {
        let groups: Vec<Group> = self.read(|state| {
            let records = state.site_groups().filter(|it| it.key.tenant.as_ref() == Some(tenant));
            records.filter_map(|record| Group::read(state, record.key).ok()).collect()
        });
        let mut views = Vec::new();
        for group in &groups {
            views.push(self.standby_view(group).await);
        }
        views
    }

    /// The group that includes a machine or service.
    pub async fn standby(&self, tenant: &Name, workload: &Name) -> Option<Standby> {
        Some(self.standby_view(&self.find_group(tenant, workload).ok()?).await)
    }

    pub(crate) async fn standby_view(&self, group: &Group) -> Standby {
        let options = self.options_of(group);
        let keeps_checkpoints = group.record.interval_ms > 0 && !group.record.volumes.is_empty();
        let names = |names: &[Name]| names.iter().map(Name::to_string).collect();
        Standby {
            name: group.key.name.clone(),
            site: group.site().to_owned(),
            role: crate::remote::to_json(&group.phase()).as_str().unwrap_or_default().to_owned(),
            generation: group.record.ownership.generation,
            machines: names(&group.record.machines),
            volumes: names(&group.record.volumes),
            every_ms: group.record.interval_ms,
            wait_for_peer: options.waits_for_peer,
            checkpoints: if keeps_checkpoints { options.checkpoint_count() } else { 0 },
            checkpoint_every_ms: options.checkpoint_period_ms(),
            age_ms: self.standby_age(group).await.map(|age| age.as_millis() as u64),
            lost_volume: self.lost_volume(group).map(|name| name.to_string()),
            problem: self.read(|state| Some(state.site_status(&group.key)?.problem?.0.clone())),
        }
    }

    async fn require_connected(&self, site: &str) -> Result<()> {
        self.check_not_paused(site)?;
        match self.link_statuses().await.get(site).is_some_and(|link| link.state == SiteState::Connected) {
            true => Ok(()),
            false => Err(Failure::unreachable(format!("site {site} is unreachable")).hint("smartnode site list")),
        }
    }

    /// Starts an operation, unless the request repeats one that has. `prepare` returns the group and whether it is new.
    async fn start_task(
        &self,
        write: &Write,
        (kind, tenant, name, detail): (&str, &Name, &Name, &str),
        prepare: impl Future<Output = Result<(Task, Option<Group>, bool)>>,
    ) -> Result<OperationView> {
        let params = [kind, tenant.as_str(), name.as_str(), detail];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &params));
        if let Some(repeated) = self.parts.requests.operations().find_by_request(request)? {
            return Ok(repeated);
        }
        self.cluster.ledger().linearizable().await?;
        let ((task, group, is_new), sites, own_write) = (prepare.await?, self.to_arc(), write.clone());
        self.parts.requests.spawn_operation(
            (write, request),
            (kind, Some(tenant), name.as_str()),
            move |progress| async move {
                let Some(group) = group else { return progress.succeed() };
                let result = sites.run_task(task, &group, &own_write, &progress).await;
                // Leave nothing behind if the other site has rejected a new group, unless another request is using it.
                if let Some(now) = sites.group(&group.key).ok().filter(|now| is_new && now.phase() == Phase::Primary)
                    && result
                        .as_ref()
                        .is_err_and(|failure| !is_transient(failure) && failure.refusal.code != Code::Moving)
                {
                    let _ = sites.remove_standby(&Write { idempotency: None, ..own_write }, &now, false).await;
                }
                progress.finish(result.map_err(|failure| *failure.refusal));
            },
        )
    }

    async fn run_task(&self, task: Task, group: &Group, write: &Write, progress: &Progress) -> Result<()> {
        let (name, site) = (&group.key.name, group.site());
        match task {
            Task::Sync => follow(self.start_job(group, JobKind::SYNC).await?, progress).await?,
            Task::Give { max_outage_ms } => {
                follow(self.start_job(group, JobKind::transfer(max_outage_ms)).await?, progress).await?
            }
            Task::Take { max_outage_ms } => {
                let limited = max_outage_ms.map(|max_outage_ms| GroupRequest::LimitedHandover { max_outage_ms });
                let request = group.request(limited.unwrap_or(GroupRequest::Handover));
                follow(self.open::<()>(site, &request).await?.1, progress).await?
            }
            Task::Force => self.wait_until_running(group, write, progress).await?,
            Task::ForceWithoutStart => drop(self.wait_until_promoted(group, progress).await?),
        }
        let promoted = self.group(&group.key).ok().filter(|_| matches!(task, Task::Force | Task::ForceWithoutStart));
        let record = promoted.as_ref().map_or(&group.record, |now| &now.record);
        omission_note(&group.record, record).into_iter().for_each(|note| progress.add_note(note));
        let machines = record.machines.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
        let own_site = self.read(local_name);
        let has_layers = self.read(|state| {
            state.site_machines(group.tenant(), &group.record).iter().any(|it| it.spec.options.root_disk().is_none())
        });
        match task {
            Task::Sync => progress.add_note(format!("site {site} has a standby of {machines}")),
            Task::Give { .. } => progress.add_note(format!("moved {machines} to site {site}")),
            Task::Take { .. } | Task::Force => {
                progress.add_note(format!("site {own_site} is now the primary of {machines}"))
            }
            Task::ForceWithoutStart => progress.add_note(format!(
                "warning: site {own_site} is now the primary of {machines}, but nothing starts until it fits; free \
                 capacity, or update the spec here"
            )),
        }
        if !matches!(task, Task::Sync) {
            let is_here = !matches!(task, Task::Give { .. });
            let warnings = self.mode_warnings(promoted.as_ref().unwrap_or(group), is_here).await;
            warnings.into_iter().for_each(|warning| progress.add_note(warning));
        }
        if matches!(task, Task::Give { .. } | Task::Take { .. }) {
            let notes = self.read(|state| crate::units::notes::after_move(state, group));
            notes.into_iter().for_each(|note| progress.add_note(note));
        }
        if matches!(task, Task::Give { .. }) && group.record.interval_ms == 0 {
            progress.add_note(format!(
                "site {own_site} keeps a stopped copy for a quick move back; to delete it: smartnode standby delete \
                 {name}"
            ));
        }
        if has_layers
            && group.record.ownership.generation == 1
            && !matches!(task, Task::Force | Task::ForceWithoutStart)
        {
            progress.add_note("files outside volumes were not copied".to_owned());
        }
        Ok(())
    }

    async fn wait_until_promoted(&self, group: &Group, progress: &Progress) -> Result<Group> {
        progress.set_phase("verifying volumes", 100);
        let problem = |state: &State| Some(state.site_status(&group.key)?.problem?.0.clone());
        let has_ended = |state: &State| {
            problem(state).is_some() || Group::read(state, &group.key).map_or(true, |it| it.phase() != Phase::Starting)
        };
        let activated = async {
            wait_for_topics(&self.cluster, &[Topic::Policies], has_ended).await;
            self.group(&group.key)
        };
        let now = within(FORCED_START_TIMEOUT, "the volumes", activated).await?;
        if now.phase() != Phase::Primary {
            return Err(conflict(
                self.read(problem).unwrap_or_else(|| format!("site {} has taken over again", group.site())),
            ));
        }
        Ok(now)
    }

    async fn wait_until_running(&self, group: &Group, write: &Write, progress: &Progress) -> Result<()> {
        let now = self.wait_until_promoted(group, progress).await?;
        progress.set_phase("starting", 900);
        for machine in &now.record.running {
            let call = self.read(|state| now.running_call(state, machine));
            let started = async {
                while !is_running(&self.call_api(&write.caller, call.clone()).await?) {
                    tokio::time::sleep(START_POLL_INTERVAL).await;
                }
                Ok(())
            };
            within(START_TIMEOUT, "the machines", started).await?;
        }
        Ok(())
    }

    /// The group that includes a workload, or else the one whose volumes it shares.
    fn group_to_join(&self, tenant: &Name, name: &Name) -> Option<Group> {
        let sharing = |state: &State| {
            let anchor = state.site_group_sharing(tenant, state.workload_name(tenant, name))?.parse().ok()?;
            Group::read(state, &group_key(tenant, &anchor)).ok()
        };
        self.find_group(tenant, name).ok().or_else(|| self.read(sharing))
    }

    /// Creates the group around a machine, or changes its interval. Returns no group in a dry run.
    async fn begin(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        site: &str,
        interval_ms: Option<u64>,
    ) -> Result<(Option<Group>, bool)> {
        let name = &self.read(|state| state.workload_name(tenant, name).clone());
        let existing = self.group_to_join(tenant, name);
        let site = self.read(|state| {
            let (site, link) = (check_target(state, &write.caller, tenant, site)?, state.require_site(site)?);
            let template = state.service(tenant, name).map(|service| &service.spec.machine);
            let spec = template.or(state.machine_by_name(tenant, name).map(|machine| &machine.spec));
            if !spec.ok_or_else(|| Failure::not_found("machine", name))?.options.volumes.is_empty()
                && !link.peer_grant.allows_volumes
            {
                return Err(Failure::denied(format!("site {site} does not accept volumes from this site")).hint(
                    format!("an operator of {site} can run: smartnode site update {} --allow volumes", link.own_name),
                ));
            }
            check_mutual(state, site.as_str(), tenant)?;
            Ok(site)
        })?;
        let key = existing.as_ref().map_or(group_key(tenant, name), |group| group.key.clone());
        let interval_ms = interval_ms.or(existing.as_ref().map(|group| group.record.interval_ms)).unwrap_or(0);
        self.require_connected(site.as_str()).await?;
        // The ledger rejects the group if this times out.
        let is_ready = |state: &State| !has_unsettled_volume(state, tenant, name);
        let _ = tokio::time::timeout(SETTLE_TIMEOUT, wait_for_topics(&self.cluster, &[Topic::Volumes], is_ready)).await;
        let id = MoveId(random_bytes(&*self.cluster.seams().entropy));
        let action = SiteAction::Begin { id, site, machine: name.clone(), interval_ms };
        self.write(&Write { idempotency: None, ..write.clone() }, &key, action).await?;
        let group = (!write.dry_run).then(|| self.group(&key)).transpose()?;
        // A concurrent request may have created the group first.
        let is_new = group.as_ref().is_some_and(|group| group.reference.id == id);
        Ok((group, is_new))
    }

    pub async fn create_standby(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        request: PutStandby,
    ) -> Result<OperationView> {
        let existing = self.group_to_join(tenant, name);
        let current = existing.as_ref().map(|group| self.options_of(group)).unwrap_or_default();
        let options = requested_options(current, &request)?;
        let current_ms = existing.map(|group| group.record.interval_ms).filter(|ms| *ms > 0);
        let interval_ms = request.every_ms.or(current_ms).unwrap_or(INTERVAL_DEFAULT_MS);
        if !INTERVAL_RANGE_MS.contains(&interval_ms) {
            return Err(Failure::invalid("every_ms", interval_ms, "one second to one day"));
        }
        if self.read(|state| is_local_name(state, &request.site)) {
            return Err(Failure::invalid("site", &request.site, "another site")
                .hint("for a copy within this site, use: smartnode volume copies NAME 1"));
        }
        let prepare = async {
            let (group, is_new) = self.begin(write, (tenant, name), &request.site, Some(interval_ms)).await?;
            if let Some(group) = &group {
                self.set_options(&Write { idempotency: None, ..write.clone() }, group, options).await?;
            }
            Ok((Task::Sync, group, is_new))
        };
        self.start_task(write, ("standby", tenant, name, &request.site), prepare).await
    }

    fn check_has_primary(&self, group: &Group) -> Result<()> {
        let status = self.read(|state| state.site_status(&group.key).map(|it| (it.watermark, it.problem.cloned())));
        let Some((watermark, problem)) = status else { return Ok(()) };
        match (GroupAlert::from_watermark(watermark), problem) {
            (alert @ (GroupAlert::PromoteHere | GroupAlert::PromotePeer), Some((problem, _))) => {
                Err(conflict(problem).hint(group.promotion_hint(alert == GroupAlert::PromotePeer)))
            }
            _ => Ok(()),
        }
    }

    /// In a dry run, checks the standby's capacity. A real transfer does that after it has sent the current specs.
    async fn rehearse_transfer(&self, write: &Write, group: &Group) -> Result<()> {
        let obstacle = match group.phase() {
            _ if !write.dry_run => None,
            Phase::Primary => self.call::<()>(group.site(), &group.request(GroupRequest::CheckCapacity)).await.err(),
            _ => self.read(|state| group.start_obstacle(state)),
        };
        obstacle.filter(is_unschedulable).map_or(Ok(()), Err)
    }

    /// Checks that the other site has a node for machines that it has no standby of.
    async fn rehearse_first_move(&self, tenant: &Name, name: &Name, site: &str) -> Result<()> {
        let request = self.read(|state| {
            let name = state.workload_name(tenant, name);
            let record = state.preview_site_group(tenant, name, &site.parse().ok()?).ok()?;
            let reference = GroupRef { tenant: tenant.clone(), name: name.clone(), id: record.id };
            let group = Group { key: group_key(tenant, name), reference, record };
            let offer = Some(group.offer(state)).filter(|offer| !offer.running.is_empty())?;
            Some(group.request(GroupRequest::CheckOffer(offer)))
        });
        let Some(request) = request else { return Ok(()) };
        self.call::<()>(site, &request).await.err().filter(is_unschedulable).map_or(Ok(()), Err)
    }

    /// A planned transfer to `site`, or to whichever site is the standby.
    async fn plan_transfer(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        site: Option<&str>,
        max_outage: Option<Duration>,
    ) -> Result<(Task, Option<Group>, bool)> {
        let max_outage_ms = max_outage.map(|limit| limit.as_millis() as u64);
        let (give, take) = (Task::Give { max_outage_ms }, Task::Take { max_outage_ms });
        let existing = self.find_group(tenant, name);
        existing.iter().try_for_each(|group| self.check_has_primary(group))?;
        let is_local = site.map(|site| self.read(|state| is_local_name(state, site)));
        match (existing, is_local, site) {
            (Err(_), Some(false), Some(site)) => {
                self.read(|state| check_target(state, &write.caller, tenant, site))?;
                self.read(|state| check_disks_are_disposable(state, tenant, std::slice::from_ref(name)))?;
                let (group, is_new) = self.begin(write, (tenant, name), site, None).await?;
                if write.dry_run {
                    self.rehearse_first_move(tenant, name, site).await?;
                }
                Ok((give, group, is_new))
            }
            (Err(_), Some(true), _) => Err(self
                .parts
                .requests
                .machine_record(tenant, name)
                .map_or_else(|missing| missing, |_| conflict(format!("{name} is already at this site")))),
            (Err(failure), ..) => Err(failure),
            (Ok(group), ..) if group.phase().is_transferring() => {
                Err(Failure::new(Code::Moving, format!("{name} is already moving between sites"))
                    .hint("smartnode standby list"))
            }
            (Ok(group), None | Some(true), _) if group.phase() == Phase::Standby => {
                self.read(|state| check_target(state, &write.caller, tenant, group.site()))?;
                let hint = format!(
                    "if {} is lost, promote the last copy: smartnode standby promote {name} --force",
                    group.site()
                );
                self.check_not_paused(group.site())?;
                self.require_connected(group.site()).await.map_err(|failure| failure.hint(hint))?;
                self.read(|state| check_disks_are_disposable(state, tenant, &group.record.machines))?;
                self.rehearse_transfer(write, &group).await?;
                Ok((take, Some(group), false))
            }
            (Ok(group), None | Some(false), _) if group.phase() == Phase::Primary => {
                self.read(|state| check_disks_are_disposable(state, tenant, &group.record.machines))?;
                let (saved, _) = self.begin(write, (tenant, name), site.unwrap_or(group.site()), None).await?;
                self.rehearse_transfer(write, &group).await?;
                Ok((give, saved, false))
            }
            (Ok(group), ..) if group.phase() == Phase::Primary => {
                Err(conflict(format!("{name} is already at this site")))
            }
            (Ok(group), ..) if group.phase() == Phase::Standby => {
                Err(conflict(format!("{name} is at site {}, and this site has its standby", group.site())))
            }
            (Ok(_), ..) => Err(conflict(format!("{name} has no confirmed primary"))),
        }
    }

    pub(super) async fn move_group(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        site: &str,
        max_outage: Option<Duration>,
    ) -> Result<OperationView> {
        let prepare = self.plan_transfer(write, (tenant, name), Some(site), max_outage);
        self.start_task(write, ("site-move", tenant, name, site), prepare).await
    }

    pub async fn promote(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        request: PromoteStandby,
    ) -> Result<OperationView> {
        let max_outage = parse_max_outage(request.max_outage_ms)?;
        if let Some(ms) = request.max_outage_ms.filter(|_| request.force) {
            return Err(Failure::invalid("max_outage_ms", ms, "no limit, since a forced promotion stops nothing"));
        }
        if request.ignore_capacity && !request.force {
            return Err(Failure::invalid("ignore_capacity", true, "false, unless the promotion is forced"));
        }
        let prepare = async {
            let group = self.find_group(tenant, name)?;
            match (request.force, request.site.as_deref()) {
                (false, site) => self.plan_transfer(write, (tenant, name), site, max_outage).await,
                (true, Some(site)) if !self.read(|state| is_local_name(state, site)) => {
                    Err(Failure::invalid("site", site, "this site, since a forced promotion runs at the standby"))
                }
                (true, _) => {
                    self.force(write, &group, request.ignore_capacity).await.map(|task| (task, Some(group), false))
                }
            }
        };
        self.start_task(write, ("promote", tenant, name, if request.force { "force" } else { "" }), prepare).await
    }

    async fn force(&self, write: &Write, group: &Group, ignores_capacity: bool) -> Result<Task> {
        let name = &group.key.name;
        if matches!(group.phase(), Phase::Primary | Phase::Stopping | Phase::Starting) {
            return Err(conflict(format!("this site is already the primary of {name}")));
        }
        // Retention empties the volumes, so a promotion that overlaps it would be left without data.
        let retaining = || conflict(format!("this site is still retaining the diverged data of {name}"));
        if group.record.has_diverged {
            return Err(retaining());
        }
        self.check_not_lost(group)?;
        let part = match group.phase() {
            Phase::Unconfirmed => Some(group.clone()),
            _ => self.promotable_part(group).await?,
        };
        let Some(part) = part else {
            let since = self.standby_age(group).await.map(|age| format!(" (last sync {} ago)", human::duration(age)));
            return Err(conflict(format!(
                "this site has no complete copy of the volumes of {name}{}",
                since.unwrap_or_default()
            )));
        };
        // The promotion would stop the primary, and start nothing here.
        let task = match self.read(|state| part.start_obstacle(state)).filter(|_| !group.phase().is_owner()) {
            None => Task::Force,
            Some(obstacle) if !is_unschedulable(&obstacle) => return Err(obstacle),
            Some(_) if ignores_capacity => Task::ForceWithoutStart,
            Some(obstacle) => {
                return Err(obstacle.hint("remove the cause, or add --ignore-capacity to take over the volumes first"));
            }
        };
        let peer = within(PEER_QUERY_TIMEOUT, "the other site", self.query_peer(group)).await;
        if let Some(failure) = peer.as_ref().err().filter(|_| !group.phase().is_owner()) {
            self.check_peer_would_stop(group, failure)?;
        }
        if group.phase().is_owner() && !self.group(&group.key)?.phase().is_owner() {
            return Err(retaining());
        }
        let write = &Write { idempotency: None, ..write.clone() };
        match write.dry_run {
            // The ledger would check the members that are left out.
            true if part.record.machines != group.record.machines => return Ok(task),
            true => {}
            false => self.reduce_standby(write, group, &part).await?,
        }
        self.write(write, &group.key, SiteAction::Force { above: peer.map_or(0, |peer| peer.ownership.generation) })
            .await
            .map(|()| task)
    }

    /// A site keeps its role against one that it has not granted the tenant. If it is unreachable, its last known grant
    /// decides. `failure` is that of a query to it.
    fn check_peer_would_stop(&self, group: &Group, failure: &Failure) -> Result<()> {
        let (name, site, tenant) = (&group.key.name, group.site(), group.tenant());
        let is_revoked = |state: &State| {
            state
                .site_link(site)
                .is_some_and(|link| !link.peer_grant.tenants.iter().any(|it| state.is_within(tenant, it)))
        };
        let cause = match failure.class {
            Class::Denied => failure.refusal.message.clone(),
            _ if self.read(is_revoked) => format!("site {site}: the link does not grant access to tenant {tenant}"),
            _ => return Ok(()),
        };
        Err(Failure::denied(format!("{name} would keep running at {cause}")).hint(format!(
            "ask an operator of {site} for the grant; if that site is lost, first run `smartnode site unlink {site} --force`"
        )))
    }

    async fn query_peer(&self, group: &Group) -> Result<Report> {
        let query = GroupRequest::Exchange { ownership: group.record.ownership, age_ms: None, spec_error: None };
        self.call(group.site(), &group.request(query)).await
    }

    /// Fails if the standby has data that the other site has lost.
    async fn check_not_last_copy(&self, group: &Group) -> Result<()> {
        let (is_primary, is_lost_here) = (group.phase() == Phase::Primary, self.lost_volume(group).is_some());
        if is_primary != is_lost_here || group.phase() == Phase::Deleting {
            return Ok(());
        }
        let peer = found(self.query_peer(group).await).map_err(|failure| failure.hint(FORCE_DELETE_HINT))?;
        // A restored site does not know the groups that were created after its backup.
        let is_forgotten = !is_primary && self.claims(group.site()).peer_ms > 0;
        if peer.map_or(!is_forgotten, |peer| peer.has_lost_volume == is_lost_here) {
            return Ok(());
        }
        Err(conflict(format!("the standby of {} has the last copy of a lost volume", group.key.name))
            .hint(format!("{}; or add --force to delete it", group.promotion_hint(is_primary))))
    }

    pub(super) async fn remove_standby(&self, write: &Write, group: &Group, force: bool) -> Result<()> {
        let remove = SiteAction::Remove { id: group.reference.id };
        self.write(&Write { dry_run: true, idempotency: None, ..write.clone() }, &group.key, remove.clone()).await?;
        if !force {
            self.check_not_last_copy(group).await?;
            // The deletion would overtake the retention of the writes that the new primary lacks.
            if group.record.has_diverged && group.phase() == Phase::Standby {
                return Err(conflict(format!("this site is still retaining the diverged data of {}", group.key.name))
                    .hint("try again shortly, or add --force to delete that data"));
            }
        }
        if write.dry_run {
            return Ok(());
        }
        let request = group.request(GroupRequest::Remove { is_from_primary: group.phase() == Phase::Primary });
        match found(self.call::<()>(group.site(), &request).await) {
            Err(failure) if !force && group.phase() != Phase::Deleting => Err(failure.hint(FORCE_DELETE_HINT)),
            _ => self.write(write, &group.key, remove).await,
        }
    }
}
