//! The leader's task for one group: syncs it on schedule, runs clients' jobs, and completes whatever a crash or a
//! partition has interrupted.

use std::sync::Arc;
use std::time::Duration;

use fabric::Code;
use fabric::model::Desired;
use raft_store::command::{
    Command, GroupAlert, Ownership, Phase, PolicyKey, ServiceCommand, SiteAction, VolumeCommand,
};
use raft_store::policies::sites::group_key;
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::wait_for_topics;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::record::{Group, is_unschedulable};
use super::status::{Facts, diagnose};
use super::sync::SentSpecs;
use crate::grant::require_member;
use crate::handle::Sites;
use crate::jobs::{Job, JobKind};
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Event, GroupRef, GroupRequest, NodeRequest, Report};
use crate::remote::is_transient;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the sites compare their states if no sync does.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a job waits for a new leader or group to start its task.
const TASK_START_TIMEOUT: Duration = Duration::from_secs(3);

/// The task's state between passes. A new leader starts without it.
#[derive(Default)]
struct Memory {
    sent: Option<SentSpecs>,
    /// The state that the last pass sent, with the other site's response.
    exchanged: Option<(Ownership, Report)>,
    last_sync: Option<Instant>,
    last_error: Option<Failure>,
    last_check: Option<Instant>,
    /// Why the other site could not start the machines at the last check.
    obstacle: Option<Failure>,
}

impl Sites {
    pub(crate) async fn run_group(self: Arc<Self>, key: PolicyKey) {
        let (mut jobs, mut memory) = (self.mailboxes.open(&key), Memory::default());
        while let Ok(group) = self.group(&key) {
            // A pass that takes long has reached the other site.
            let (error, obstacle) = (memory.last_error.clone().filter(|it| !is_transient(it)), memory.obstacle.clone());
            let exchanged = memory.exchanged.take();
            let step = async {
                let mut result = self.reconcile(&group, &mut memory).await;
                if result.as_ref().is_err_and(|failure| failure.class == Class::NotFound) {
                    result = self.check_single_primary(&group).await.and(result);
                }
                memory.last_error = result.as_ref().err().cloned();
                self.report_problem(&key, memory.last_error.as_ref(), memory.obstacle.as_ref(), memory.exchanged).await;
                result.unwrap_or_else(|_| Instant::now() + RETRY_DELAY)
            };
            // A slow sync must raise the alert too.
            let monitor = async {
                loop {
                    sleep(EXCHANGE_INTERVAL).await;
                    self.report_problem(&key, error.as_ref(), obstacle.as_ref(), exchanged).await;
                }
            };
            let pass = async {
                let due = tokio::select! {
                    biased;
                    due = step => due,
                    never = monitor => never,
                };
                sleep_until(due).await;
            };
            let has_changed = |state: &State| Group::read(state, &key).map_or(true, |now| now.record != group.record);
            let job = tokio::select! {
                biased;
                () = wait_for_topics(&self.cluster, &[Topic::Policies], has_changed) => None,
                job = jobs.recv(), if group.phase() != Phase::Stopping => job,
                () = pass => None,
            };
            if let Some(job) = job {
                let result = tokio::select! {
                    biased;
                    result = self.run_job(&group, &job, &mut memory) => result,
                    failure = self.wait_until_superseded(&group) => {
                        memory = Memory::default();
                        Err(failure)
                    }
                };
                let _ = job.events.send(result);
            }
        }
    }

    /// Returns once another promotion needs the task. A job could otherwise keep it waiting for minutes, for machines
    /// that will not start at the other site.
    async fn wait_until_superseded(&self, group: &Group) -> Failure {
        let needs_task =
            |now: Group| now.record.has_diverged || matches!(now.phase(), Phase::Prepared | Phase::Starting);
        wait_for_topics(&self.cluster, &[Topic::Policies], |state| {
            Group::read(state, &group.key).is_ok_and(needs_task)
        })
        .await;
        Failure::new(Code::Conflict, format!("another promotion of {} has taken over", group.key.name))
            .hint("smartnode standby list")
    }

    async fn report_problem(
        &self,
        key: &PolicyKey,
        error: Option<&Failure>,
        peer_obstacle: Option<&Failure>,
        exchanged: Option<(Ownership, Report)>,
    ) {
        let Ok(group) = self.group(key) else { return };
        if let Some(error) = error.filter(|error| error.refusal.code == Code::TwoPrimaries) {
            return self.set_status(key, Some(error.refusal.message.clone()), GroupAlert::TwoPrimaries as u64).await;
        }
        let obstacle = match group.phase() {
            Phase::Primary => peer_obstacle.cloned(),
            Phase::Standby => self.read(|state| group.start_obstacle(state)),
            _ => None,
        };
        let facts = Facts {
            obstacle: obstacle.as_ref(),
            sync: self.sync_status(&group).await,
            has_lost_volume: self.lost_volume(&group).is_some(),
            peer: exchanged.filter(|(sent, _)| *sent == group.record.ownership).map(|(_, report)| report),
            error,
            now_ms: self.cluster.ledger().now_ms(),
        };
        let (alert, problem) = diagnose(&group.record, &facts).or_else(|| self.missing_grant(&group)).unzip();
        self.set_status(key, problem, alert.map_or(0, |alert| alert as u64)).await;
    }

    /// A primary keeps syncing after its site has withdrawn the grant, so the standby would appear usable.
    fn missing_grant(&self, group: &Group) -> Option<(GroupAlert, String)> {
        let (site, tenant) = (group.site(), group.tenant());
        let is_syncing = group.phase() == Phase::Primary && group.record.interval_ms > 0;
        (is_syncing && self.read(|state| require_member(state, site, tenant).is_err())).then(|| {
            let cause = format!("site {site} is not a member of tenant {tenant} here");
            (GroupAlert::Behind, format!("the standby's promotion would be refused, because {cause}"))
        })
    }

    /// Takes the next step, and returns when the following one is due.
    async fn reconcile(&self, group: &Group, memory: &mut Memory) -> Result<Instant> {
        let (own, start) = (group.record.ownership, Instant::now());
        let interval = Duration::from_millis(group.record.interval_ms);
        let is_sync_due = memory.last_sync.is_none_or(|last| last + interval <= start)
            || memory.sent.as_ref().is_some_and(SentSpecs::is_retry_due);
        match own.phase {
            Phase::Primary if self.has_joining_volumes(group) => {
                // The changed record ends this pass, and the next one sends the volumes.
                memory.last_sync = None;
                self.submit(&group.key, SiteAction::Extend).await?;
            }
            Phase::Primary if !interval.is_zero() && is_sync_due => {
                if memory.last_sync.is_none() || memory.last_error.is_some() {
                    memory.exchanged = Some((own, self.exchange(group, None).await?));
                }
                memory.last_sync = None;
                self.sync_group(group, &mut memory.sent, None).await.inspect_err(|_| memory.sent = None)?;
                // The sync has outdated the other site's report.
                (memory.last_sync, memory.exchanged) = (Some(start), None);
            }
            // No transfer is running in this task, so it was interrupted.
            Phase::Stopping => drop(self.submit(&group.key, SiteAction::Abort { attempt: own.attempt }).await?),
            Phase::Starting => {
                if let Err(failure) = self.activate(group).await {
                    // The way out is a forced promotion at the other site, which this site must learn of.
                    let _ = self.exchange(group, None).await;
                    return Err(failure);
                }
            }
            Phase::Deleting => self.delete_standby_resources(group).await?,
            Phase::Standby if group.record.has_diverged => self.retain_diverged(group).await?,
            _ => {
                let report = self.exchange(group, None).await?;
                memory.exchanged = Some((own, report));
                if report.has_lost_volume && own.phase == Phase::Primary && !interval.is_zero() {
                    // Rebuild the standby now.
                    (memory.sent, memory.last_sync) = (None, None);
                    return Ok(start + RETRY_DELAY);
                }
            }
        }
        let is_check_due = memory.last_check.is_none_or(|last| last + EXCHANGE_INTERVAL <= start);
        if own.phase == Phase::Primary && !interval.is_zero() && is_check_due {
            self.check_standby(group, memory).await?;
            memory.last_check = Some(start);
        }
        Ok(match (own.phase, memory.last_sync) {
            (Phase::Primary, None) if !interval.is_zero() => start + RETRY_DELAY,
            (Phase::Primary, Some(last)) if !interval.is_zero() => (last + interval).min(start + EXCHANGE_INTERVAL),
            (Phase::Primary | Phase::Standby, _) => start + EXCHANGE_INTERVAL,
            _ => start + RETRY_DELAY / 4,
        })
    }

    pub(super) fn has_joining_volumes(&self, group: &Group) -> bool {
        self.read(|state| !state.joining_site_volumes(group.tenant(), &group.record).is_empty())
    }

    /// Checks whether the standby could take over. Requests a sync if its specs were changed or deleted at its site.
    async fn check_standby(&self, group: &Group, memory: &mut Memory) -> Result<()> {
        let report = self.exchange(group, None).await?;
        memory.obstacle = None;
        if report.ownership.phase != Phase::Standby {
            return Ok(());
        }
        if memory.sent.as_ref().is_some_and(|sent| sent.at_standby != report.specs) {
            (memory.sent, memory.last_sync) = (None, None);
            return Ok(());
        }
        match self.call::<()>(group.site(), &group.request(GroupRequest::CheckCapacity)).await {
            Err(failure) if is_transient(&failure) => return Err(failure),
            checked => memory.obstacle = checked.err().filter(is_unschedulable),
        }
        Ok(())
    }

    async fn activate(&self, group: &Group) -> Result<()> {
        let (node, local) = self.read(|state| (group.storage_node(state), group.local(state)));
        // A planned transfer has verified the volumes before it stopped the machines.
        let request = NodeRequest::Activate { local, should_verify: group.record.is_forced };
        let epochs = match node {
            Some(node) => self.call_node(node, &request).await?,
            None => Vec::new(),
        };
        self.submit(&group.key, SiteAction::Activate { generation: group.record.ownership.generation, node, epochs })
            .await
            .map(drop)
    }

    /// Deletes the machines, then the volumes once the machines are gone, then the group.
    async fn delete_standby_resources(&self, group: &Group) -> Result<()> {
        let local = self.read(|state| group.local(state));
        for name in
            group.record.machines.iter().filter(|name| self.read(|state| state.service(group.tenant(), name).is_some()))
        {
            let command = Box::new(ServiceCommand::Delete { expected_revision: None });
            self.cluster
                .submit(Command::Service { tenant: group.tenant().clone(), name: name.clone(), command })
                .await?;
        }
        for machine in self.read(|state| group.local(state)).machines {
            self.cluster
                .submit(Command::SetDesired {
                    machine,
                    desired: Desired::Deleted,
                    exited_run: None,
                    expected_revision: None,
                })
                .await?;
        }
        for (_, name) in local.volumes {
            let delete = VolumeCommand::Delete { tenant: group.tenant().clone(), name, expected_revision: None };
            self.cluster.submit(Command::Volume(Box::new(delete))).await?;
        }
        crate::remote::found(self.submit(&group.key, SiteAction::Remove { id: group.reference.id }).await).map(drop)
    }

    async fn run_job(&self, group: &Group, job: &Job, memory: &mut Memory) -> Result<Event> {
        if group.phase() != Phase::Primary {
            let message = format!("this site is not the primary of {}", group.key.name);
            return Err(Failure::new(Code::StaleEpoch, message).hint("smartnode standby list"));
        }
        if self.has_joining_volumes(group) {
            self.submit(&group.key, SiteAction::Extend).await?;
        }
        let group = &self.group(&group.key)?;
        if !job.kind.is_transfer {
            tokio::select! {
                biased;
                () = job.events.closed() => return Err(Failure::new(Code::Cancelled, "the sync was cancelled")),
                synced = self.sync_group(group, &mut memory.sent, Some(job)) => synced?,
            }
            memory.last_sync = Some(Instant::now());
            return Ok(Event::Done { outage_ms: None });
        }
        let result = self.transfer(group, job).await;
        *memory = Memory::default();
        // Restart the machines before the client learns of the failure.
        if let Some(now) = self.group(&group.key).ok().filter(|now| now.phase() == Phase::Stopping) {
            let _ = self.submit(&now.key, SiteAction::Abort { attempt: now.record.ownership.attempt }).await;
        }
        Ok(Event::Done { outage_ms: result? })
    }

    /// Starts a job on the leader, and returns the stream of its events.
    pub(crate) async fn start_job(&self, group: &Group, kind: JobKind) -> Result<Pipe> {
        let leader = self
            .cluster
            .ledger()
            .status()
            .leader
            .ok_or_else(|| Failure::new(Code::NoLeader, "the cluster has no leader"))?;
        self.open_node(leader, &NodeRequest::Job { group: group.reference.clone(), kind }).await.map(|((), pipe)| pipe)
    }

    /// Serves [`NodeRequest::Job`].
    pub(crate) async fn serve_job(&self, group: &GroupRef, kind: JobKind, mut pipe: Pipe) {
        let (key, (events, mut received)) = (group_key(&group.tenant, &group.name), mpsc::unbounded_channel());
        let queue = async {
            let mailbox = loop {
                match self.mailboxes.find(&key) {
                    Some(mailbox) => break mailbox,
                    None => sleep(Duration::from_millis(10)).await,
                }
            };
            let busy = |_| Failure::new(Code::Moving, format!("{} is already being moved or synced", group.name));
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
