//! Wraps a planned move in the waits that its services and jobs need. `budget` makes the decisions.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{Backoff, Code, MachineId, NodeId, Refusal};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use smartnode_api_types::types::{DrainNode, MachineMove};
use smartnode_cluster::Progress;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use crate::budget::{EvictionRequestV1, EvictionStatusV1 as Status, StageV1};
use crate::budget_driver::advance;
use crate::migrator::Migrator;
use crate::{destination, group};

const CONCURRENT_MOVES: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a running move checks whether its eviction needs renewal.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after the first failed replacement, which doubles with each failure. The cause is often brief, such as a
/// surplus replica that is about to be deleted.
const REPLACEMENT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// A forced move with a wait limit stops waiting once the ledger has been unreachable for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);
const JOB_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);
/// Maximum number of causes in an operation's phase.
const CAUSES_MAX: usize = 4;

/// How an operation treats services, jobs and pinned machines.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Policy {
    pub options: DrainNode,
    /// After this time, a blocked move fails, and a forced move waits for nothing.
    pub wait_limit: Option<Duration>,
}

impl Policy {
    /// For moves that the cluster can do without.
    pub(crate) fn optional() -> Self {
        Policy { options: DrainNode::default(), wait_limit: Some(Duration::from_secs(600)) }
    }

    /// For moves that must happen even if a service becomes unavailable.
    pub(crate) fn forced(job_timeout_ms: Option<u64>, wait_limit: Option<Duration>) -> Self {
        Policy { options: DrainNode { force: true, job_timeout_ms, ..DrainNode::default() }, wait_limit }
    }
}

/// Paces the moves of one operation.
pub(crate) struct Pacer<'a> {
    migrator: &'a Migrator,
    progress: &'a Progress,
    policy: Policy,
    started: Instant,
    slots: Semaphore,
    causes: Mutex<BTreeMap<MachineId, String>>,
}

/// The polling state of one eviction.
struct Poll {
    request: EvictionRequestV1,
    settling_since: Option<Instant>,
    failing_since: Option<Instant>,
}

impl<'a> Pacer<'a> {
    pub(crate) fn new(migrator: &'a Migrator, progress: &'a Progress, policy: Policy) -> Self {
        let slots = Semaphore::new(CONCURRENT_MOVES);
        Pacer { migrator, progress, policy, started: Instant::now(), slots, causes: Mutex::default() }
    }

    /// Whether VMs are shut down instead of migrated live.
    pub(crate) fn is_cold(&self) -> bool {
        self.policy.options.cold
    }

    /// Runs `transfer` once the budget allows, and waits until the machine is ready again. Skips it if the machine is
    /// replaced or deleted instead. Without a transfer, waits only for the machine's jobs.
    pub(crate) fn run<'b>(
        &'b self,
        record: &'b MachineRecord,
        (from, to): (NodeId, Option<NodeId>),
        transfer: Option<BoxFuture<'b, Result<(), Refusal>>>,
    ) -> BoxFuture<'b, Result<(), Refusal>> {
        Box::pin(async move {
            // Use the spec, since workers have no service records.
            if group::members(&self.migrator.cluster, record).iter().all(|it| it.spec.service().is_none()) {
                let Some(transfer) = transfer else { return Ok(()) };
                let _slot = self.slots.acquire().await;
                return transfer.await;
            }
            let request = EvictionRequestV1 {
                machine: record.id,
                operation: self.progress.id(),
                from,
                to,
                stage: if transfer.is_some() { StageV1::Prepare } else { StageV1::Stay },
                max_unavailable: self.policy.options.max_unavailable,
                force: self.policy.options.force,
                ..EvictionRequestV1::default()
            };
            let result = self.evict(record, request, transfer).await;
            // After a timeout the move may still begin, so its eviction is left to expire.
            if result.as_ref().is_err_and(|refusal| refusal.code != Code::Timeout) || self.is_overdue() {
                self.abandon(request).await;
            }
            self.report(record.id, None);
            result
        })
    }

    async fn evict(
        &self,
        record: &MachineRecord,
        request: EvictionRequestV1,
        transfer: Option<BoxFuture<'_, Result<(), Refusal>>>,
    ) -> Result<(), Refusal> {
        let mut poll = Poll { request, settling_since: None, failing_since: None };
        let Some((slot, transfer)) = self.prepare(record, &mut poll).await?.zip(transfer) else { return Ok(()) };
        self.report(record.id, None);
        let renew = async {
            loop {
                sleep(RENEW_INTERVAL).await;
                let _ = advance(self.migrator, EvictionRequestV1 { stage: StageV1::Moving, ..request }).await;
            }
        };
        tokio::select! {
            biased;
            result = transfer => result?,
            () = renew => {}
        }
        drop(slot);
        poll.request.stage = StageV1::Moved;
        loop {
            match self.poll(&mut poll).await? {
                Status::Failed(cause) => return Err(Refusal::new(Code::Timeout, format!("moved, but {cause}"))),
                Status::Blocked(cause) | Status::Pending(cause) => self.report(record.id, Some(cause)),
                Status::Settling => {}
                Status::Proceed | Status::Gone | Status::Replaced { .. } => return Ok(()),
            }
            self.pause().await?;
        }
    }

    /// Waits until the machine may move, and returns its slot. `None` if nothing is left to move.
    async fn prepare(&self, record: &MachineRecord, poll: &mut Poll) -> Result<Option<SemaphorePermit<'_>>, Refusal> {
        let (mut slot, mut failure) = (None, None::<(Instant, String)>);
        let mut backoff = REPLACEMENT_BACKOFF;
        loop {
            if slot.is_none() {
                slot = self.slots.acquire().await.ok();
            }
            failure = failure.filter(|(retry_at, _)| poll.request.force || Instant::now() < *retry_at);
            poll.request.skip_replacement = failure.is_some();
            match self.poll(poll).await? {
                Status::Proceed => return Ok(slot),
                Status::Gone => return Ok(None),
                Status::Blocked(mut cause) => {
                    cause.extend(failure.iter().map(|(_, failure)| format!(": {failure}")));
                    if self.is_overdue() {
                        return Err(Refusal::new(Code::Timeout, cause));
                    }
                    // A blocked machine must not delay the others.
                    slot = None;
                    self.report(record.id, Some(cause));
                }
                Status::Failed(cause) => failure = Some((Instant::now() + backoff.advance(), cause)),
                Status::Pending(cause) => self.report(record.id, Some(cause)),
                Status::Settling => {}
                Status::Replaced { name, node } => {
                    let cluster = &self.migrator.cluster;
                    let entry = destination::describe_move(record, cluster.node_name(poll.request.from));
                    let to = Some(cluster.node_name(node).into());
                    self.progress.report_moves([MachineMove { to, replaced_by: Some(name), ..entry }]);
                }
            }
            self.pause().await?;
        }
    }

    async fn poll(&self, poll: &mut Poll) -> Result<Status, Refusal> {
        let is_unreachable = poll.failing_since.is_some_and(|since| since.elapsed() >= UNREACHABLE_TIMEOUT);
        if poll.request.force && self.policy.wait_limit.is_some() && (is_unreachable || self.is_overdue()) {
            return Ok(Status::Proceed);
        }
        let job_timeout = self.policy.options.job_timeout_ms.map_or(JOB_TIMEOUT_DEFAULT, Duration::from_millis);
        poll.request.interrupt_jobs = self.started.elapsed() >= job_timeout;
        poll.request.settled_ms = poll.settling_since.map_or(0, |since| since.elapsed().as_millis() as u64);
        match advance(self.migrator, poll.request).await {
            Ok(status) => {
                let since = poll.settling_since.unwrap_or_else(Instant::now);
                (poll.settling_since, poll.failing_since) = ((status == Status::Settling).then_some(since), None);
                Ok(status)
            }
            // Another eviction or the service's controller wrote first.
            Err(refusal) if refusal.code == Code::Revision => Ok(Status::Settling),
            Err(refusal) if refusal.code == Code::NoNode || self.is_overdue() => Err(refusal),
            Err(refusal) => {
                poll.failing_since.get_or_insert_with(Instant::now);
                Ok(Status::Pending(refusal.message))
            }
        }
    }

    /// Returns the eviction's share of the budget. If that fails, the eviction expires.
    async fn abandon(&self, request: EvictionRequestV1) {
        let request = EvictionRequestV1 { stage: StageV1::Abandon, ..request };
        while advance(self.migrator, request).await.is_err_and(|refusal| refusal.code == Code::Revision) {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_overdue(&self) -> bool {
        self.policy.wait_limit.is_some_and(|limit| self.started.elapsed() >= limit)
    }

    async fn pause(&self) -> Result<(), Refusal> {
        let is_cancelled = timeout(POLL_INTERVAL, self.progress.cancelled.cancelled()).await.is_ok();
        if is_cancelled || self.migrator.cluster.shutdown().is_cancelled() {
            return Err(Refusal::new(Code::Cancelled, "the move was cancelled"));
        }
        Ok(())
    }

    /// Sets or clears the reason why a machine waits, and shows the current reasons in the operation's phase.
    fn report(&self, machine: MachineId, cause: Option<String>) {
        let mut causes = self.causes.lock();
        match cause {
            Some(cause) => causes.insert(machine, cause),
            None => causes.remove(&machine),
        };
        let mut listed: Vec<&str> = Vec::new();
        for cause in causes.values() {
            if listed.len() < CAUSES_MAX && !listed.contains(&cause.as_str()) {
                listed.push(cause);
            }
        }
        let phase = if listed.is_empty() { "moving".to_owned() } else { format!("waiting: {}", listed.join("; ")) };
        self.progress.set_phase(&phase, self.progress.view().progress_permille);
    }
}
