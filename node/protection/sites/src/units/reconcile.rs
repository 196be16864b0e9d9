//! The leader's task for one unit: keeps its standby current, runs clients' jobs, and completes or undoes a transfer
//! that was interrupted.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Code, Digest};
use raft_store::command::{GroupAlert, Phase};
use raft_store::policies::protection::StandbyRule;
use raft_store::policies::sites::unit_key;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::wait_for_topics;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::definition::{Definition, is_deploying};
use super::plan::{Step, command_for, is_split, next_step, standby_problem};
use super::record::{SharedUnit, conflict, describe};
use super::stores::unit_stores;
use crate::grant::check_mutual;
use crate::groups::record::is_unschedulable;
use crate::handle::Sites;
use crate::jobs::{Job, JobKind};
use crate::pipe::{self, Pipe, within};
use crate::protocol::units::{SyncReport, UnitRef, UnitReport, UnitRequest};
use crate::protocol::{Event, NodeRequest};
use crate::remote::{found, is_transient};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest time between two exchanges, and between two attempts to send a refused definition.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// An unreachable site is a problem only after this time, since links reconnect after each change of leader.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(30);
/// The parts of a unit move a moment apart.
const SPLIT_GRACE: Duration = Duration::from_secs(10);
/// After this time, an interrupted promotion whose remaining parts are refused is left to the user.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);
const TASK_START_TIMEOUT: Duration = Duration::from_secs(3);

/// The last attempt to send the definition.
struct Sent {
    digest: Digest,
    at_standby: Digest,
    at: Instant,
    refusal: Option<Failure>,
}

/// The task's state between passes. A new leader starts without it.
#[derive(Default)]
struct Memory {
    sent: Option<Sent>,
    last_sync: Option<Instant>,
    /// The last capacity check, and why the standby could not start then.
    checked: Option<(Instant, Option<Failure>)>,
    unreachable_since: Option<Instant>,
    split_since: Option<Instant>,
    /// The task that sends a project's earlier images, with the digest of its definition.
    earlier_images: Option<(Digest, AbortOnDropHandle<()>)>,
}

fn split_error(shared: &SharedUnit) -> Failure {
    let (name, is_arriving) = (shared.unit.to_string(), !shared.phase().is_owner());
    let command = command_for(&name, shared.record.is_home, is_arriving);
    conflict(format!("{name} is split between this site and {}", shared.site())).hint(match shared.phase() {
        Phase::Stopping => "the rest follows by itself".to_owned(),
        Phase::Primary => format!("to move the rest: {command}"),
        _ => format!("an interrupted promotion resumes by itself; otherwise, run: {command}"),
    })
}

impl Sites {
    pub(crate) async fn run_unit(self: Arc<Self>, unit: Unit) {
        let (mut jobs, mut memory) = (self.mailboxes.open(&unit_key(&unit)), Memory::default());
        while let Ok(shared) = self.shared_unit(&unit) {
            let pass = async {
                let start = Instant::now();
                let result = self.reconcile_unit(&shared, &mut memory).await;
                let is_unreachable = result.as_ref().is_err_and(is_transient);
                let since = *memory.unreachable_since.get_or_insert(start);
                memory.unreachable_since = is_unreachable.then_some(since);
                let is_apart = self.read(|state| is_split(shared.phase(), &shared.part_phases(state)));
                memory.split_since = is_apart.then(|| memory.split_since.unwrap_or(start));
                if memory.split_since.is_some_and(|since| since.elapsed() >= SPLIT_GRACE) {
                    self.report_split(&shared, result.err().filter(|failure| !is_transient(failure))).await;
                } else if !is_unreachable || since.elapsed() >= UNREACHABLE_GRACE {
                    self.set_problem(&shared.key, result.as_ref().err().map(describe)).await;
                }
                sleep_until(start + self.pass_interval(&shared, is_unreachable)).await;
            };
            let ownership = shared.record.ownership;
            let has_changed = |state: &State| state.site_unit(&unit).is_none_or(|it| it.value.ownership != ownership);
            let job = tokio::select! {
                biased;
                () = wait_for_topics(&self.cluster, &[Topic::Policies], has_changed) => None,
                job = jobs.recv() => job,
                () = pass => continue,
            };
            memory = Memory::default();
            if let Some(job) = job {
                let _ = job.events.send(self.run_unit_job(&unit, &job).await);
            }
        }
    }

    async fn report_split(&self, shared: &SharedUnit, cause: Option<Failure>) {
        let problem = describe(&cause.unwrap_or_else(|| split_error(shared)));
        self.set_status(&shared.key, Some(problem), GroupAlert::PromoteHere as u64).await;
    }

    async fn finish_transfer(&self, shared: &SharedUnit, split_since: Option<Instant>) -> Result<()> {
        // The move can take minutes.
        if self.read(|state| state.site_status(&shared.key).is_some_and(|it| it.watermark == 0)) {
            self.report_split(shared, None).await;
        }
        let Err(mut failure) = self.move_remaining_parts(shared).await else { return Ok(()) };
        if !is_transient(&failure) && split_since.is_some_and(|since| since.elapsed() >= FINISH_TIMEOUT) {
            self.abort_unit_transfer(shared).await?;
        }
        failure.refusal.message.insert_str(0, &format!("{} is split, and the rest failed to move: ", shared.unit));
        Err(failure)
    }

    fn pass_interval(&self, shared: &SharedUnit, is_unreachable: bool) -> Duration {
        let (rule, parts) = self.read(|state| (shared.rule(state), shared.part_phases(state)));
        let is_settled = matches!(shared.phase(), Phase::Primary | Phase::Standby)
            && parts.iter().all(|part| *part == shared.phase());
        match rule.filter(|_| is_settled && !is_unreachable) {
            Some(_) if shared.phase() == Phase::Standby => CHECK_INTERVAL,
            Some(rule) => Duration::from_millis(rule.every_ms).clamp(RETRY_DELAY, CHECK_INTERVAL),
            None => RETRY_DELAY,
        }
    }

    /// Takes the next step. An error is the unit's problem.
    async fn reconcile_unit(&self, shared: &SharedUnit, memory: &mut Memory) -> Result<()> {
        let peer = self.exchange_unit(shared, None).await;
        let (shared, name) = (&self.shared_unit(&shared.unit)?, shared.unit.to_string());
        let (rule, parts) = self.read(|state| (shared.rule(state), shared.part_phases(state)));
        if !shared.phase().is_owner() {
            if rule.is_none() && peer.as_ref().is_err_and(|failure| failure.class == Class::NotFound) {
                let caller = Caller::new("sites", Rights::Tenant(shared.tenant().clone()));
                let write = Write { caller, idempotency: None, if_revision: None, dry_run: false };
                return self.remove_unit_standby(&write, shared).await;
            }
            return match (standby_problem((&name, shared.site()), &parts, peer.as_ref()), peer) {
                (_, Err(failure)) if is_transient(&failure) && !parts.contains(&Phase::Primary) => Err(failure),
                (Some(problem), _) if shared.phase() == Phase::Standby => Err(Failure::new(Code::Conflict, problem)),
                (_, peer) => peer.map(drop),
            };
        }
        let peer = found(peer);
        if shared.phase() == Phase::Unconfirmed {
            return self.resume_if_never_synced(shared, matches!(peer, Ok(None))).await;
        }
        if peer.is_err() {
            self.check_idle_primary(shared).await;
        }
        match (next_step(shared.phase(), &parts, peer.as_ref().ok().and_then(Option::as_ref)), rule) {
            (Step::Wait, _) => peer.map(drop),
            (Step::Abort, _) => self.abort_unit_transfer(shared).await,
            (Step::HandOver, _) => self.release_unit(shared).await,
            (Step::Finish, _) => {
                peer?;
                self.finish_transfer(shared, memory.split_since).await
            }
            (Step::Split, _) => Err(split_error(shared)),
            (Step::Sync, None) => {
                peer?;
                self.end_unit(shared).await
            }
            (Step::Sync, Some(rule)) => self.keep_synced((shared, &rule), peer?, memory).await,
        }
    }

    /// Runs the parts of a sync that are due, and reports the result to the standby's site.
    async fn keep_synced(
        &self,
        (shared, rule): (&SharedUnit, &StandbyRule),
        peer: Option<UnitReport>,
        memory: &mut Memory,
    ) -> Result<()> {
        let start = Instant::now();
        let result = self.sync_unit((shared, rule), peer, memory).await;
        if !result.as_ref().is_err_and(is_transient) {
            let age_ms = memory.last_sync.filter(|at| *at >= start).map(|at| at.elapsed().as_millis() as u64);
            let report = SyncReport { age_ms, problem: result.as_ref().err().map(describe) };
            self.record_unit_sync(shared, &SyncReport { problem: None, ..report.clone() }).await;
            // The next pass reports a failure of the link.
            let _ = self.exchange_unit(shared, Some(report)).await;
        }
        result
    }

    /// Keeps the stores of a complete standby current while a new version's image is being sent.
    async fn mirror_meanwhile(&self, shared: &SharedUnit, rule: &StandbyRule) -> Infallible {
        let is_complete = self.unit_sync_status(shared).await.synced_ms.is_some();
        if !is_complete || self.read(|state| unit_stores(state, shared).is_empty()) {
            std::future::pending::<()>().await;
        }
        loop {
            sleep(Duration::from_millis(rule.every_ms)).await;
            let start = Instant::now();
            if self.mirror_unit_stores(shared).await.is_ok() {
                let report = SyncReport { age_ms: Some(start.elapsed().as_millis() as u64), problem: None };
                self.record_unit_sync(shared, &report).await;
                let problem = self.read(|state| Some(state.site_status(&shared.key)?.problem?.0.clone()));
                // The transfer itself reports a failure of the link.
                let _ = self.exchange_unit(shared, Some(SyncReport { problem, ..report })).await;
            }
        }
    }

    async fn sync_unit(
        &self,
        (shared, rule): (&SharedUnit, &StandbyRule),
        peer: Option<UnitReport>,
        memory: &mut Memory,
    ) -> Result<()> {
        self.read(|state| check_mutual(state, shared.site(), shared.tenant()))?;
        self.read(|state| shared.check_not_from_backup(state))?;
        let (definition, is_changing) =
            self.read(|state| (Definition::read(state, shared), is_deploying(state, &shared.unit)));
        let is_current = memory.sent.as_ref().is_some_and(|sent| {
            (sent.digest, Some(sent.at_standby)) == (definition.digest, peer.map(|peer| peer.digest))
                && (sent.refusal.is_none() || sent.at.elapsed() < CHECK_INTERVAL)
        });
        if !is_current && !is_changing && !definition.is_empty() {
            (memory.sent, memory.checked) = (None, None);
            let (refusal, at_standby) = tokio::select! {
                biased;
                sent = self.send_definition((shared, rule), &definition) => sent?,
                never = self.mirror_meanwhile(shared, rule) => match never {},
            };
            memory.sent = Some(Sent { digest: definition.digest, at_standby, at: Instant::now(), refusal });
            let is_new = memory.earlier_images.as_ref().is_none_or(|(digest, _)| *digest != definition.digest);
            if is_new && shared.unit.kind == UnitKind::Project {
                // Large images must not delay the next version.
                let (sites, shared) = (self.to_arc(), shared.clone());
                let task = tokio::spawn(async move { sites.send_earlier_images(&shared).await });
                memory.earlier_images = Some((definition.digest, AbortOnDropHandle::new(task)));
            }
        }
        let (shared, start) = (&self.shared_unit(&shared.unit)?, Instant::now());
        let has_definition = memory.sent.is_some() || self.unit_sync_status(shared).await.synced_ms.is_some();
        if !has_definition || peer.is_none() && memory.sent.is_none() {
            return Ok(());
        }
        let refusal = memory.sent.as_ref().and_then(|sent| sent.refusal.clone());
        // Passes come at the rule's interval, so a stricter test would skip every second one.
        let interval = Duration::from_millis(rule.every_ms).saturating_sub(CHECK_INTERVAL);
        if memory.last_sync.is_none_or(|last| last + interval <= start) {
            self.mirror_unit_stores(shared).await.map_err(|failure| refusal.clone().unwrap_or(failure))?;
            memory.last_sync = Some(start);
        }
        if memory.checked.as_ref().is_none_or(|(at, _)| at.elapsed() >= CHECK_INTERVAL) {
            let request = shared.request(UnitRequest::CheckCapacity { others: Vec::new() });
            let obstacle = self.call::<()>(shared.site(), &request).await.err().filter(is_unschedulable);
            let explain = |mut failure: Failure| {
                failure.refusal.message.insert_str(0, "the standby could not start: ");
                failure
            };
            memory.checked = Some((start, obstacle.map(explain)));
        }
        refusal.or_else(|| memory.checked.as_ref()?.1.clone()).map_or(Ok(()), Err)
    }

    /// Starts a job on the leader, and returns the stream of its events.
    pub(super) async fn start_unit_job(&self, shared: &SharedUnit, kind: JobKind) -> Result<Pipe> {
        let leader = self.cluster.ledger().status().leader;
        let leader = leader.ok_or_else(|| Failure::new(Code::NoLeader, "the cluster has no leader"))?;
        self.open_node(leader, &NodeRequest::UnitJob { unit: shared.reference(), kind }).await.map(|((), pipe)| pipe)
    }

    /// Serves [`NodeRequest::UnitJob`].
    pub(crate) async fn serve_unit_job(&self, reference: &UnitRef, kind: JobKind, mut pipe: Pipe) {
        let (events, mut received) = mpsc::unbounded_channel();
        let queue = async {
            let unit = Unit::parse(&reference.tenant, &reference.unit);
            let key = unit_key(&unit.ok_or_else(|| Failure::not_found("standby", &reference.unit))?);
            let mailbox = loop {
                match self.mailboxes.find(&key) {
                    Some(mailbox) => break mailbox,
                    None => sleep(Duration::from_millis(10)).await,
                }
            };
            let busy = |_| Failure::new(Code::Moving, format!("{} is already moving between sites", reference.unit));
            mailbox.try_send(Job { kind, events }).map_err(busy)
        };
        let queued = within(TASK_START_TIMEOUT, "the leader", queue).await;
        if queued.is_err() {
            return pipe::finish(pipe, queued).await;
        }
        let _ = pipe::reply(&mut pipe, Ok(())).await;
        loop {
            let event = tokio::select! {
                biased;
                event = received.recv() => event.unwrap_or_else(|| Err(Failure::unreachable("the leader has changed"))),
                // The client sends nothing, so this is the end of the stream.
                _ = pipe::receive::<()>(&mut pipe) => return,
            };
            if matches!(event, Err(_) | Ok(Event::Done { .. })) {
                return pipe::finish(pipe, event).await;
            }
            let _ = pipe::reply(&mut pipe, event).await;
        }
    }
}
