//! The operations that move one unit, or everything at a site. All checks come before the first stop.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, human};
use futures_util::future::join_all;
use raft_store::command::Phase;
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_api_types::backend::{OperationView, Result, Write};
use smartnode_api_types::failure::{Class, Failure, wait_reason};
use smartnode_api_types::ops;
use smartnode_api_types::types::{LOCAL_SITE, PromoteStandby, PromoteUnit, PromoteUnits, parse_max_outage, parse_name};
use smartnode_cluster::{IdempotentRequest, Progress};
use tokio::sync::watch;
use tokio::time::Instant;

use super::force::rehearsal;
use super::plan::{command_for, failback_direction, is_destination, is_split};
use super::record::{SharedUnit, conflict, describe};
use super::transfer::wait_for_job;
use super::view::{can_access, lone_groups};
use crate::access::{is_local_name, local_name};
use crate::groups::record::{Group, is_unschedulable};
use crate::handle::Sites;
use crate::jobs::JobKind;
use crate::pipe;
use crate::protocol::Event;
use crate::protocol::units::UnitRequest;
use crate::remote::{found, is_transient};

const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// The services may depend on a part that is missing.
const INCOMPLETE_READY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a promotion tries to resume after it has lost a leader or the link.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const RESUME_DELAY: Duration = Duration::from_secs(2);
const CONCURRENT_MOVES_MAX: usize = 4;

#[derive(Clone)]
enum Subject {
    Unit(SharedUnit),
    Group(Group),
}

#[derive(Clone)]
struct Move {
    subject: Subject,
    to_here: bool,
}

#[derive(Clone, Copy)]
struct Options {
    force: bool,
    ignore_capacity: bool,
    max_outage_ms: Option<u64>,
}

impl Options {
    fn check(self) -> Result<Self> {
        parse_max_outage(self.max_outage_ms)?;
        match self.max_outage_ms.filter(|_| self.force) {
            Some(ms) => Err(Failure::invalid("max_outage_ms", ms, "no limit, since a forced promotion stops nothing")),
            None if self.ignore_capacity && !self.force => Err(Failure::invalid("ignore_capacity", true, "force too")),
            None => Ok(self),
        }
    }

    fn for_group(self, group: &Group, to_here: bool) -> PromoteStandby {
        let Options { force, ignore_capacity, max_outage_ms } = self;
        let site = Some(if to_here { LOCAL_SITE } else { group.site() }.to_owned());
        PromoteStandby { site, force, max_outage_ms, ignore_capacity }
    }
}

impl Move {
    fn name(&self) -> String {
        match &self.subject {
            Subject::Unit(shared) => shared.unit.to_string(),
            Subject::Group(group) => format!("standby/{}", group.key.name),
        }
    }

    fn unit(&self) -> Option<&SharedUnit> {
        if let Subject::Unit(shared) = &self.subject { Some(shared) } else { None }
    }
}

/// The moves of a request for all units. Units that are at their destination are included if a part is not.
fn select_moves(state: &State, write: &Write, request: &PromoteUnits) -> Result<Vec<Move>> {
    let only = request.tenant.as_deref().map(|tenant| parse_name("tenant", tenant)).transpose()?;
    let is_selected = |tenant: &Name| {
        can_access(state, &write.caller, tenant) && only.as_ref().is_none_or(|only| state.is_within(tenant, only))
    };
    let (from, from_here) = (request.from_site.as_deref(), request.from_site.iter().any(|it| is_local_name(state, it)));
    let is_from = |site: &str| from_here || from.is_none_or(|from| from == site);
    let mut moves = Vec::new();
    for unit in state.site_units().filter(|unit| is_selected(&unit.tenant)) {
        let shared = SharedUnit::read(state, &unit)?;
        let to_here = if request.failback { shared.record.is_home } else { !from_here };
        let is_away = |phase: Phase| phase != if to_here { Phase::Primary } else { Phase::Standby };
        if is_from(shared.site()) && (is_away(shared.phase()) || shared.part_phases(state).into_iter().any(is_away)) {
            moves.push(Move { subject: Subject::Unit(shared), to_here });
        }
    }
    for group in lone_groups(state).into_iter().filter(|it| is_selected(it.tenant()) && is_from(it.site())) {
        let to_here = match request.failback {
            true => failback_direction(state.is_group_home(&group.key), group.phase()),
            false => (group.phase().is_owner() == from_here).then_some(!from_here),
        };
        moves.extend(to_here.map(|to_here| Move { subject: Subject::Group(group), to_here }));
    }
    let is_known = |site: &str| from_here || !moves.is_empty() || state.site_link(site).is_some();
    match from.filter(|site| !is_known(site)) {
        Some(site) => Err(Failure::not_found("site", site).hint("smartnode site list")),
        None => Ok(moves),
    }
}

impl Sites {
    pub async fn promote_unit(&self, write: &Write, unit: &Unit, request: PromoteUnit) -> Result<OperationView> {
        let PromoteUnit { failback, force, ignore_capacity, max_outage_ms } = request;
        let options = Options { force, ignore_capacity, max_outage_ms }.check()?;
        let select = |state: &State| {
            let shared = SharedUnit::read(state, unit)?;
            let to_here = is_destination(shared.record.is_home, failback);
            if force && failback && !to_here {
                return Err(conflict(format!("a forced failback runs at site {}, the home of {unit}", shared.site())));
            }
            Ok(vec![Move { subject: Subject::Unit(shared), to_here: to_here || force }])
        };
        let kind = if failback { "failback" } else { "promote" };
        self.start_moves(write, (kind, Some(&unit.tenant), &unit.to_string()), options, select).await
    }

    pub async fn promote_units(&self, write: &Write, request: PromoteUnits) -> Result<OperationView> {
        let PromoteUnits { failback, force, ignore_capacity, max_outage_ms, .. } = request;
        let (options, from) =
            (Options { force, ignore_capacity, max_outage_ms }.check()?, request.from_site.as_deref());
        if from.is_some() == failback {
            return Err(Failure::invalid("from_site", from.unwrap_or_default(), "either a site or failback"));
        }
        if force && from.is_none_or(|site| self.read(|state| is_local_name(state, site))) {
            let rule = "the lost site, since a forced promotion runs at the standby";
            return Err(Failure::invalid("from_site", from.unwrap_or_default(), rule));
        }
        let (kind, tenant) =
            (if failback { "failback" } else { "promote" }, self.parts.requests.actor(&write.caller)?.tenant);
        let subject = pipe::truncate(from.unwrap_or("all"));
        self.start_moves(write, (kind, tenant.as_ref(), &subject), options, |state| {
            select_moves(state, write, &request)
        })
        .await
    }

    async fn start_moves(
        &self,
        write: &Write,
        (kind, tenant, subject): (&str, Option<&Name>, &str),
        options: Options,
        select: impl Fn(&State) -> Result<Vec<Move>>,
    ) -> Result<OperationView> {
        let params = [kind, tenant.map_or("", Name::as_str), subject, if options.force { "force" } else { "" }];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &params));
        if let Some(repeated) = self.parts.requests.operations().find_by_request(request)? {
            return Ok(repeated);
        }
        self.cluster.ledger().linearizable().await?;
        let moves = self.read(&select)?;
        // In a disaster, one unit that cannot start must not keep the others down.
        if !options.force || moves.len() == 1 || write.dry_run {
            self.check_moves(write, &moves, options).await?;
        }
        let (sites, own_write) = (self.to_arc(), Write { idempotency: None, ..write.clone() });
        self.parts.requests.spawn_operation((write, request), (kind, tenant, subject), move |progress| async move {
            let result = sites.run_moves(&own_write, &moves, options, &progress).await;
            progress.finish(result.map_err(|failure| *failure.refusal));
        })
    }

    /// The checks that change nothing at either site.
    async fn check_moves(&self, write: &Write, moves: &[Move], options: Options) -> Result<()> {
        for one in moves {
            match &one.subject {
                Subject::Group(group) => {
                    self.promote_group(&rehearsal(write), group, options.for_group(group, one.to_here)).await?;
                }
                Subject::Unit(shared) if options.force => {
                    self.check_force(write, shared, options.ignore_capacity).await?
                }
                Subject::Unit(shared) => self.check_planned(write, (shared, one.to_here), moves).await?,
            }
        }
        let arriving = moves.iter().filter(|one| one.to_here && !options.force).filter_map(Move::unit);
        let arriving: Vec<Unit> = arriving.map(|shared| shared.unit.clone()).collect();
        let checked = self.read(State::clone).check_unit_capacity(&arriving).map_err(Failure::from);
        // The sync at the start of the move completes a standby that lacks a service.
        checked.err().filter(is_unschedulable).map_or(Ok(()), Err)
    }

    async fn check_planned(&self, write: &Write, (shared, to_here): (&SharedUnit, bool), all: &[Move]) -> Result<()> {
        let site = shared.site();
        let unit = if all.len() > 1 { format!("--all --from-site {site}") } else { shared.unit.to_string() };
        self.check_target(&write.caller, shared.tenant(), site)?;
        found(self.exchange_unit(shared, None).await).map_err(|failure| match is_transient(&failure) && to_here {
            true => failure
                .hint(format!("if {site} is lost, promote the last copy: smartnode protect promote {unit} --force")),
            false => failure,
        })?;
        if to_here {
            return Ok(());
        }
        let is_leaving = |one: &&Move| !one.to_here && one.unit().is_some_and(|it| it.tenant() == shared.tenant());
        let others = all.iter().filter(is_leaving).map(Move::name).collect();
        let checked = self.call::<()>(site, &shared.request(UnitRequest::CheckCapacity { others })).await;
        checked.err().filter(is_unschedulable).map_or(Ok(()), Err)
    }

    async fn run_moves(&self, write: &Write, moves: &[Move], options: Options, progress: &Progress) -> Result<()> {
        if moves.is_empty() {
            progress.add_note("nothing to move".to_owned());
        }
        if moves.len() > 1 && !options.force {
            for one in moves {
                let Some(shared) = one.unit() else { continue };
                self.run_primary_job(&self.shared_unit(&shared.unit)?, one.to_here, JobKind::SYNC, progress).await?;
            }
        }
        let (mut moved, mut failures) = (Vec::new(), Vec::new());
        // A forecast cannot include the units that would share the link.
        for batch in moves.chunks(if options.max_outage_ms.is_some() { 1 } else { CONCURRENT_MOVES_MAX }) {
            let checks = moves.len() > 1 && options.force;
            let results =
                join_all(batch.iter().map(|one| self.run_move(write, one, (options, checks), progress))).await;
            for (one, result) in batch.iter().zip(results) {
                match result {
                    Ok(()) => moved.push(one.name()),
                    Err(failure) => failures.push((one.name(), failure)),
                }
            }
        }
        if moves.len() == 1 || failures.is_empty() {
            return failures.pop().map_or(Ok(()), |(_, failure)| Err(failure));
        }
        let causes: Vec<String> =
            failures.iter().map(|(name, failure)| format!("{name}: {}", describe(failure))).collect();
        let mut message = format!("failed to move {} of {}: {}", failures.len(), moves.len(), causes.join("; "));
        if !moved.is_empty() {
            message = format!("moved {}, but {message}", moved.join(", "));
        }
        Err(Failure::new(Code::Failed, message).hint("remove the cause, and repeat the command"))
    }

    async fn run_move(
        &self,
        write: &Write,
        one: &Move,
        (options, checks): (Options, bool),
        progress: &Progress,
    ) -> Result<()> {
        let shared = match &one.subject {
            Subject::Unit(shared) => self.shared_unit(&shared.unit)?,
            Subject::Group(group) => {
                self.promote_group(write, group, options.for_group(group, one.to_here)).await?;
                progress.add_note(format!(
                    "site {} is now the primary of {}",
                    self.destination(group.site(), one.to_here),
                    one.name()
                ));
                self.warn_of_modes(std::slice::from_ref(group), one.to_here, progress).await;
                return Ok(());
            }
        };
        let was_there = shared.phase().is_owner() == one.to_here;
        let shortfall = self.standby_shortfall(&shared).await.filter(|_| options.force);
        if options.force {
            if checks {
                self.check_force(write, &shared, options.ignore_capacity).await?;
            }
            progress.set_phase("verifying volumes", 100);
            self.force_unit(write, &shared, options.ignore_capacity).await?;
        } else {
            self.transfer_with_resume((&shared.unit, one.to_here), options, progress).await?;
            self.gather_parts(write, (&shared.unit, one.to_here), options).await?;
        }
        progress.set_phase(&format!("{}: starting", shared.unit), 950);
        let (name, site) = (one.name(), self.destination(shared.site(), one.to_here));
        let back = command_for(&name, shared.record.is_home, !one.to_here);
        let timeout = if shortfall.is_some() { INCOMPLETE_READY_TIMEOUT } else { READY_TIMEOUT };
        self.wait_until_ready(write, (&shared.unit, one.to_here), timeout).await.map_err(|failure| {
            let message = format!(
                "{name} now belongs to site {site}, but is not ready: {}",
                wait_reason(&failure.refusal.message)
            );
            match &shortfall {
                Some(cause) => Failure::new(Code::Failed, format!("{message}; its standby was incomplete: {cause}"))
                    .hint(format!(
                        "deploy the missing parts here, or run: smartnode protect restore {name} --key FILE"
                    )),
                None => Failure::new(Code::Failed, message).hint(format!("to move it back: {back}")),
            }
        })?;
        if let Some(cause) = shortfall {
            progress.add_note(format!("warning: the standby of {name} was incomplete: {cause}"));
        }
        progress.add_note(match was_there {
            true => format!("{name} already runs at site {site}; to move it: {back}"),
            false => format!("site {site} is now the primary of {name}"),
        });
        if !was_there {
            self.warn_of_modes(&self.read(|state| shared.parts(state)), one.to_here, progress).await;
        }
        for store in self.unit_view(&self.shared_unit(&shared.unit)?).await.retained_stores {
            if self.mark_retained_reported(shared.tenant(), &store).await {
                progress.add_note(format!(
                    "values of {name} that the other site lacked are retained: smartnode app kv list {store}"
                ));
            }
        }
        Ok(())
    }

    async fn warn_of_modes(&self, groups: &[Group], is_here: bool, progress: &Progress) {
        for group in groups {
            self.mode_warnings(group, is_here).await.into_iter().for_each(|warning| progress.add_note(warning));
        }
    }

    fn destination(&self, other: &str, to_here: bool) -> String {
        if to_here { self.read(local_name) } else { other.to_owned() }
    }

    /// A change of leader at either site ends the job, and may leave the unit split until it is repeated.
    async fn transfer_with_resume(
        &self,
        (unit, to_here): (&Unit, bool),
        options: Options,
        progress: &Progress,
    ) -> Result<()> {
        let (kind, mut deadline) = (JobKind::transfer(options.max_outage_ms), None);
        loop {
            let result = self.run_primary_job(&self.shared_unit(unit)?, to_here, kind, progress).await;
            let is_interrupted = result.as_ref().is_err_and(|it| is_transient(it) && it.class != Class::Timeout);
            if !is_interrupted || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + RESUME_TIMEOUT) {
                return result;
            }
            progress.set_phase("resuming", 0);
            tokio::time::sleep(RESUME_DELAY).await;
        }
    }

    /// Runs a job at the site that the unit must leave, unless it has left.
    async fn run_primary_job(
        &self,
        shared: &SharedUnit,
        to_here: bool,
        kind: JobKind,
        progress: &Progress,
    ) -> Result<()> {
        let events = match (to_here, shared.phase()) {
            (true, Phase::Primary) => return Ok(()),
            // The caller then moves the other parts back.
            (true, Phase::Stopping) if self.read(|state| is_split(shared.phase(), &shared.part_phases(state))) => {
                return self.abort_unit_transfer(shared).await;
            }
            (true, Phase::Stopping) => {
                return Err(conflict(format!("{} is moving to site {}", shared.unit, shared.site())));
            }
            (true, _) => self.open::<()>(shared.site(), &shared.request(UnitRequest::Job(kind))).await?.1,
            (false, _) => self.start_unit_job(shared, kind).await?,
        };
        let has_stopped = watch::Sender::new(false);
        let show = |event: Event| match event {
            Event::Phase { name, permille } => {
                progress.set_phase(&format!("{}: {}", shared.unit, pipe::truncate(&name)), permille)
            }
            Event::Note(note) => progress.add_note(pipe::truncate(&note)),
            Event::Stopped | Event::Done { .. } => _ = has_stopped.send_replace(true),
        };
        let cancelled = async {
            progress.cancelled.cancelled().await;
            if *has_stopped.borrow() {
                std::future::pending::<()>().await;
            }
        };
        let outage_ms = tokio::select! {
            biased;
            () = cancelled => return Err(Failure::new(Code::Cancelled, "the operation was cancelled")),
            done = wait_for_job(events, &show) => done,
        };
        let outage_ms = outage_ms.map_err(|failure| match is_transient(&failure) {
            true => failure.hint("repeat the command to resume"),
            false => failure,
        })?;
        if let Some(ms) = outage_ms {
            progress.add_note(format!("{} moved in {}", shared.unit, human::duration(Duration::from_millis(ms))));
        }
        self.cluster.ledger().linearizable().await.map(drop).map_err(Failure::from)
    }

    /// Moves the parts that are not at the unit's site, as after a promotion that failed halfway.
    async fn gather_parts(&self, write: &Write, (unit, to_here): (&Unit, bool), options: Options) -> Result<()> {
        let (shared, wrong) = (self.shared_unit(unit)?, if to_here { Phase::Standby } else { Phase::Primary });
        let mut parts = self.read(|state| shared.parts(state));
        parts.retain(|part| part.phase() == wrong);
        for part in &parts {
            self.promote_group(write, part, options.for_group(part, to_here)).await?;
        }
        Ok(())
    }

    /// Waits until the services that the promotion has started pass their health checks.
    async fn wait_until_ready(&self, write: &Write, (unit, is_here): (&Unit, bool), timeout: Duration) -> Result<()> {
        let (shared, deadline) = (self.shared_unit(unit)?, Instant::now() + timeout);
        let names: Vec<Name> = self.read(|state| {
            let grouped = shared.parts(state).into_iter().flat_map(|part| part.record.running);
            let is_awaited = |name: &Name| {
                state
                    .service(&unit.tenant, name)
                    .is_some_and(|it| it.spec.job.is_none() && !(is_here && it.options.stopped))
            };
            grouped.chain(shared.record.running.clone()).filter(is_awaited).collect()
        });
        for name in &names {
            let get = ops::GetService::at(unit.tenant.as_str(), name.as_str()).wait("ready");
            let get = get.with(ops::WaitOptions::TIMEOUT_MS, 20_000).linearizable();
            loop {
                let result = match is_here {
                    true => self.call_api(&write.caller, get.clone()).await,
                    false => shared.remote(self).call(get.clone()).await,
                };
                match result {
                    Err(failure) if is_transient(&failure) && Instant::now() < deadline => {}
                    Err(failure) if failure.class != Class::NotFound => return Err(failure),
                    _ => break,
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }
}
