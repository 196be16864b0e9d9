//! The leader's task for one group: syncs it on schedule, runs clients' jobs, and completes whatever a crash or a
//! partition has interrupted.

use std::sync::Arc;
use std::time::Duration;

use fabric::ids::Digest;
use fabric::model::Desired;
use fabric::{codes, human};
use raft_store::command::{
    Command, Phase, PolicyKey, ServiceCommand, SiteAction, SiteGroup, TWO_PRIMARIES_WATERMARK, VolumeCommand,
};
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::wait_for_topics;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::record::{Group, group_key};
use super::sync::TWO_PRIMARIES;
use crate::handle::Sites;
use crate::jobs::Job;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Event, GroupRef, NodeRequest};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the sites compare their states if no sync does.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// A standby lags once its data is this much older than its interval explains.
const LAG_MARGIN: Duration = Duration::from_secs(30);
/// A transfer or recovery that takes longer is an alert.
const STUCK_AFTER_MS: u64 = 30_000;
/// How long a job waits for a new leader or group to start its task.
const TASK_START_TIMEOUT: Duration = Duration::from_secs(3);

/// The task's state between passes. A new leader starts without it.
#[derive(Default)]
struct Memory {
    /// The version of the specs that the standby has.
    sent: Option<Digest>,
    last_sync: Option<Instant>,
    last_error: Option<Failure>,
}

/// Why a group needs attention. Pure.
fn problem(group: &SiteGroup, age: Option<Duration>, error: Option<&Failure>, now_ms: u64) -> Option<String> {
    let (site, unchanged_ms) = (&group.site, now_ms.saturating_sub(group.changed_ms));
    let limit = Duration::from_millis(group.interval_ms).saturating_mul(2) + LAG_MARGIN;
    let is_lagging = group.interval_ms > 0 && age.unwrap_or(Duration::from_millis(unchanged_ms)) > limit;
    let summary = match group.ownership.phase {
        Phase::Standby if error.is_some_and(|error| error.class == Class::NotFound) => {
            return Some(format!(
                "the primary at {site} is deleted or unlinked; delete the standby, or force its promotion"
            ));
        }
        Phase::Primary | Phase::Standby if is_lagging => {
            format!("the standby is more than {} behind", human::duration(limit))
        }
        Phase::Primary | Phase::Standby | Phase::Stopping => return None,
        _ if unchanged_ms < STUCK_AFTER_MS => return None,
        Phase::Released | Phase::Prepared => format!("stopped at both sites until the move is confirmed with {site}"),
        Phase::Unconfirmed => format!("stopped until {site} confirms that this site is still the primary"),
        Phase::Starting => "the volumes could not be activated".to_owned(),
        Phase::Deleting => "the standby could not be deleted".to_owned(),
    };
    Some(error.map_or(summary.clone(), |error| format!("{summary}: {}", error.refusal.message)))
}

impl Sites {
    pub(crate) async fn run_group(self: Arc<Self>, key: PolicyKey) {
        let (mut jobs, mut memory) = (self.mailboxes.open(&key), Memory::default());
        while let Ok(group) = self.group(&key) {
            let error = memory.last_error.clone();
            let pass = async {
                let mut result = self.reconcile(&group, &mut memory).await;
                if result.as_ref().is_err_and(|failure| failure.class == Class::NotFound) {
                    result = self.check_single_primary(&group).await.and(result);
                }
                memory.last_error = result.as_ref().err().cloned();
                self.report_problem(&key, memory.last_error.as_ref()).await;
                sleep_until(result.unwrap_or_else(|_| Instant::now() + RETRY_DELAY)).await;
            };
            // A slow sync must raise the alert too.
            let monitor = async {
                loop {
                    sleep(EXCHANGE_INTERVAL).await;
                    self.report_problem(&key, error.as_ref()).await;
                }
            };
            let has_changed = |state: &State| Group::read(state, &key).map_or(true, |now| now.record != group.record);
            let job = tokio::select! {
                biased;
                () = wait_for_topics(&self.cluster, &[Topic::Policies], has_changed) => None,
                job = jobs.recv(), if group.phase() != Phase::Stopping => job,
                () = pass => None,
                () = monitor => None,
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
        Failure::new("conflict", format!("another promotion of {} has taken over", group.key.name))
            .hint("smartnode standby list")
    }

    async fn report_problem(&self, key: &PolicyKey, error: Option<&Failure>) {
        let Ok(group) = self.group(key) else { return };
        if let Some(error) = error.filter(|error| error.refusal.code == TWO_PRIMARIES) {
            return self.set_status(key, Some(error.refusal.message.clone()), TWO_PRIMARIES_WATERMARK).await;
        }
        let (age, now_ms) = (self.standby_age(&group).await, self.cluster.ledger().now_ms());
        self.set_problem(key, problem(&group.record, age, error, now_ms)).await;
    }

    /// Takes the next step, and returns when the following one is due.
    async fn reconcile(&self, group: &Group, memory: &mut Memory) -> Result<Instant> {
        let (own, start) = (group.record.ownership, Instant::now());
        let interval = Duration::from_millis(group.record.interval_ms);
        match own.phase {
            Phase::Primary if !interval.is_zero() && memory.last_sync.is_none_or(|last| last + interval <= start) => {
                if memory.last_sync.is_none() || memory.last_error.is_some() {
                    self.exchange(group, None).await?;
                }
                self.sync_group(group, &mut memory.sent, None).await.inspect_err(|_| memory.sent = None)?;
                memory.last_sync = Some(start);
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
            _ => drop(self.exchange(group, None).await?),
        }
        Ok(match (own.phase, memory.last_sync) {
            (Phase::Primary, Some(last)) if !interval.is_zero() => (last + interval).min(start + EXCHANGE_INTERVAL),
            (Phase::Primary | Phase::Standby, _) => start + EXCHANGE_INTERVAL,
            _ => start + RETRY_DELAY / 4,
        })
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

    async fn retain_diverged(&self, group: &Group) -> Result<()> {
        let (node, local) = self
            .read(|state| (group.storage_node(state).filter(|it| state.nodes.contains_key(it)), group.local(state)));
        if let Some(node) = node {
            self.call_node::<()>(node, &NodeRequest::Retain(local)).await?;
        }
        self.submit(&group.key, SiteAction::Retained { generation: group.record.ownership.generation }).await.map(drop)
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
            return Err(Failure::new(codes::STALE_EPOCH, message).hint("smartnode standby list"));
        }
        if !job.is_transfer {
            tokio::select! {
                biased;
                () = job.events.closed() => return Err(Failure::new(codes::CANCELLED, "the sync was cancelled")),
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
    pub(crate) async fn start_job(&self, group: &Group, is_transfer: bool) -> Result<Pipe> {
        let leader = self
            .cluster
            .ledger()
            .status()
            .leader
            .ok_or_else(|| Failure::new("no-leader", "the cluster has no leader"))?;
        self.open_node(leader, &NodeRequest::Job { group: group.reference.clone(), is_transfer })
            .await
            .map(|((), pipe)| pipe)
    }

    /// Serves [`NodeRequest::Job`].
    pub(crate) async fn serve_job(&self, group: &GroupRef, is_transfer: bool, mut pipe: Pipe) {
        let (key, (events, mut received)) = (group_key(&group.tenant, &group.name), mpsc::unbounded_channel());
        let queue = async {
            let mailbox = loop {
                match self.mailboxes.find(&key) {
                    Some(mailbox) => break mailbox,
                    None => sleep(Duration::from_millis(10)).await,
                }
            };
            let busy = |_| Failure::new(codes::MOVING, format!("{} is already being moved or synced", group.name));
            mailbox.try_send(Job { is_transfer, events }).map_err(busy)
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

#[cfg(test)]
mod tests {
    use raft_store::command::Ownership;

    use super::*;

    fn group(phase: Phase, interval_ms: u64) -> SiteGroup {
        SiteGroup {
            id: fabric::ids::MoveId([1; 16]),
            site: "ams".parse().unwrap(),
            ownership: Ownership { generation: 1, phase, attempt: 0 },
            machines: Vec::new(),
            running: Vec::new(),
            volumes: Vec::new(),
            stopped_epochs: Vec::new(),
            interval_ms,
            has_diverged: false,
            is_forced: false,
            changed_ms: 0,
        }
    }

    #[test]
    fn lag_is_a_problem_after_two_intervals_and_a_margin() {
        let at_age =
            |interval_ms, secs| problem(&group(Phase::Primary, interval_ms), Some(Duration::from_secs(secs)), None, 0);
        assert_eq!(at_age(10_000, 50), None);
        assert_eq!(at_age(10_000, 51).as_deref(), Some("the standby is more than 50s behind"));
        assert_eq!(at_age(0, 1_000_000), None);
    }

    #[test]
    fn a_standby_without_a_primary_is_a_problem() {
        let with = |error| problem(&group(Phase::Standby, 0), None, Some(&error), 0);
        assert!(with(Failure::not_found("standby", "db")).unwrap().contains("deleted or unlinked"));
        assert_eq!(with(Failure::unreachable("site ams is unreachable")), None);
    }

    #[test]
    fn a_stalled_transfer_is_a_problem() {
        let after = |now_ms| problem(&group(Phase::Released, 0), None, None, now_ms);
        assert_eq!(after(STUCK_AFTER_MS - 1), None);
        assert!(after(STUCK_AFTER_MS).unwrap().starts_with("stopped at both sites"));
    }
}
