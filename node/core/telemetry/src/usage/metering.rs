//! Samples this node's usage, saves it to disk, and reports closed records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Amounts, BilledKind, Desired, MachineState, Meter, RaftRole, UsageRecord};
use fabric::{Code, MachineId, NodeId, Refusal, wire};
use parking_lot::MutexGuard;
use raft_store::state::State;
use smartnode_cluster::decode_message;
use smartnode_runtime::Meters;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::checkpoints;
use super::intake::{Enqueue, Intake, REPORT_USAGE, UsageMessageV1};
use super::observer::{self, Listing, Observer, source_id};
use super::reporting::{Reporter, ReportingEnv};
use super::volumes::{Period, VolumeMeter};
use crate::duty::{LEADER_TIMEOUT, leaderless_for};
use crate::handle::Telemetry;
use crate::state::usage::coverage::{Ownership, UsageCheckpointV1};
use crate::state::usage::{Billable, FILE, RunningMachine, Sample, UsageBatchV1, UsageMeter};

/// How often open records are saved. A power failure loses the usage since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// A report reuses a sample up to this age, so that frequent reports cause little work.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);
/// A ledger replica that is older may lack a failover.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(2);
/// How long a node outside Raft waits for the leader to confirm its ledger.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Allows for large totals on a slow link, and for their replication.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a departing node waits for voters to store its last records, and how often it checks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The latest meter readings of the running machines.
pub(crate) type Readings = watch::Receiver<BTreeMap<MachineId, Meters>>;

/// Requests to close all records. The response is the last unreported batch, or 0.
pub(crate) type CloseRequests = mpsc::Receiver<oneshot::Sender<u64>>;

fn amounts_of(counted: &[(Meter, u64)]) -> Amounts {
    Meter::ALL.map(|meter| counted.iter().find(|(key, _)| *key == meter).map_or(0, |(_, amount)| *amount))
}

impl Telemetry {
    pub(super) fn meter(&self) -> MutexGuard<'_, UsageMeter> {
        self.usage.lock()
    }

    /// The machine time that this node has metered but no replica has received, for the simulator's invariants.
    pub fn unreported_machine_ms(&self) -> u64 {
        let meter = self.meter();
        let batches = meter.unsent().filter(|batch| batch.0 > meter.progress.counted);
        batches.flat_map(|batch| batch.1).map(|record| record.amounts[Meter::Machine as usize]).sum()
    }

    /// Takes a last sample, closes all records, and waits until a majority of voters has them.
    pub(crate) async fn close_usage(&self) -> Result<(), Refusal> {
        let close = async {
            let (respond, response) = oneshot::channel();
            self.usage_closer.get()?.send(respond).await.ok()?;
            let last = response.await.ok()?;
            while self.meter().closed.front().is_some_and(|batch| batch.0 <= last) {
                sleep(CLOSE_POLL_INTERVAL).await;
            }
            Some(())
        };
        timeout(CLOSE_TIMEOUT, close).await.ok().flatten().ok_or_else(|| {
            Refusal::new(Code::NotReady, "failed to store this node's last usage records on a majority of voters")
                .hint("check the voters and this node's disk: smartnode doctor")
        })
    }

    async fn sample_volumes(&self, meter: &mut VolumeMeter) -> Vec<Period> {
        let (cluster, ledger) = (&self.cluster, self.cluster.ledger());
        let is_leader = ledger.raft_role() == RaftRole::Leader && leaderless_for(cluster) <= LEADER_TIMEOUT;
        let has_kv = self.kv.replica().is_created();
        let state = ledger.read(|state| VolumeMeter::input(state, has_kv));
        let sample = meter.sample(cluster.merge_store(), state, is_leader, ledger.stamp_ms());
        let mut periods = cluster.shutdown().run_until_cancelled(sample).await.unwrap_or_default();
        for period in &mut periods {
            // The replica logs its own failures.
            period.kv_bytes = self.kv.bytes_by_tenant().unwrap_or_default();
        }
        periods
    }

    async fn is_ledger_current(&self, has_usage: bool) -> bool {
        let (cluster, ledger) = (&self.cluster, self.cluster.ledger());
        if ledger.state_age().is_some_and(|age| age <= CURRENT_AGE_MAX) {
            return true;
        }
        // Outside Raft, even a healthy ledger is up to 5 s old.
        if !has_usage || cluster.merge_store().is_replica() {
            return false;
        }
        let catch_up = timeout(CATCH_UP_TIMEOUT, ledger.linearizable());
        matches!(cluster.shutdown().run_until_cancelled(catch_up).await, Some(Ok(Ok(_))))
    }

    async fn ownership(&self, has_machines: bool) -> Ownership {
        let (cluster, ledger) = (&self.cluster, self.cluster.ledger());
        let has_usage = has_machines || !self.meter().is_idle();
        if !self.is_ledger_current(has_usage).await {
            return Ownership::Unknown;
        }
        ledger.read(|state| {
            let owned = state.machines_on(cluster.me()).filter(|it| it.desired != Desired::Deleted);
            Ownership::Known(owned.filter_map(|it| Some(source_id(it.id, it.placement?.epoch))).collect())
        })
    }

    /// Counts one sample. Returns whether records were closed.
    async fn count_usage(
        &self,
        listing: &Listing,
        running: Vec<RunningMachine>,
        volumes: &[Period],
        elapsed_ms: Option<u64>,
    ) -> bool {
        let (cluster, ownership) = (&self.cluster, self.ownership(!running.is_empty()).await);
        // Hashed because tenants receive these records and must not learn node ids.
        let node_tag = blake3::hash(&cluster.me().0).to_hex()[..10].to_owned();
        let mut sample = Sample {
            now_ms: cluster.ledger().now_ms(),
            stamp_ms: cluster.ledger().stamp_ms(),
            host: listing.time,
            elapsed_ms,
            running,
            supervised: listing.machines.iter().filter(|it| it.is_up()).map(|it| it.id).collect(),
            ownership,
            ..Sample::default()
        };
        let mut local: BTreeSet<String> = listing.machines.iter().map(|it| source_id(it.id, it.epoch)).collect();
        cluster.ledger().read(|state| {
            local.extend(state.machines_on(cluster.me()).filter_map(|it| Some(source_id(it.id, it.placement?.epoch))));
        });
        volumes.iter().for_each(|period| sample.other_usage.extend(period.usage(&node_tag)));
        for ((tenant, host), count) in self.ingress.metrics().take_requests() {
            let source = format!("{}-{node_tag}", &blake3::hash(format!("{tenant}/{host}").as_bytes()).to_hex()[..32]);
            let billable = Billable { source, tenant, kind: BilledKind::Domain, name: host };
            sample.other_usage.push((billable, amounts_of(&[(Meter::Requests, count)])));
        }
        let has_left = |it: &UsageRecord| {
            matches!(it.kind, BilledKind::Machine | BilledKind::Service) && !local.contains(&it.source)
        };
        self.meter().add_sample(sample, has_left)
    }

    /// Reports the closed batches up to `saved`.
    async fn send_usage(&self, reporter: &mut Reporter, saved: u64) {
        let (cluster, store) = (&self.cluster, self.cluster.merge_store());
        if self.meter().closed.front().is_none_or(|batch| batch.0 > saved) {
            return;
        }
        let (mut replicas, leader) = (store.live_peers(), cluster.ledger().status().leader);
        replicas.extend(store.is_replica().then(|| cluster.me()));
        // These two have seen every tenant that this node has seen.
        replicas.sort_by_key(|node| (*node != cluster.me(), Some(*node) != leader));
        for replica in replicas {
            // The totals hide the open records of all earlier checkpoints, so the replica needs a newer one first.
            if let Err(error) = self.send_checkpoint(replica).await
                && error.code != Code::Limit
                && error.code != Code::Invalid
            {
                tracing::debug!(%error, "failed to store a usage checkpoint; retrying");
                continue;
            }
            match reporter.report(self, replica, saved).await {
                Ok(()) => return,
                Err(error) if error.code == Code::Limit => tracing::warn!(%error, "failed to report usage"),
                Err(error) => tracing::debug!(%error, "failed to report usage; retrying"),
            }
        }
    }

    /// Serves [`REPORT_USAGE`].
    pub(super) async fn accept_usage(
        &self,
        sender: NodeId,
        request: UsageMessageV1,
    ) -> Result<UsageMessageV1, Refusal> {
        let (applied, state) = self.cluster.ledger().read_at(|index, state| (index, state.clone()));
        let enqueue = |previous: u64, batch: &UsageBatchV1| crate::sinks::enqueue_usage(self, sender, previous, batch);
        let intake = self.intake(&state, applied, sender, &enqueue);
        intake.serve(request).await
    }

    pub(super) fn accept_checkpoint(&self, sender: NodeId, checkpoint: &UsageCheckpointV1) -> Result<(), Refusal> {
        let (applied, state) = self.cluster.ledger().read_at(|index, state| (index, state.clone()));
        let enqueue = |_: u64, _: &UsageBatchV1| -> Result<(), Refusal> { Ok(()) };
        self.intake(&state, applied, sender, &enqueue).store_checkpoint(checkpoint)
    }

    fn intake<'a>(&'a self, state: &'a State, applied: u64, sender: NodeId, enqueue: Enqueue<'a>) -> Intake<'a> {
        let ledger = self.cluster.ledger();
        Intake {
            state,
            applied,
            store: self.cluster.merge_store(),
            sender,
            confirmed_ms: ledger.confirmed_time().as_millis() as u64,
            estimated_ms: ledger.now_ms(),
            enqueue,
        }
    }
}

#[async_trait]
impl ReportingEnv for Telemetry {
    fn locked_meter(&self) -> MutexGuard<'_, UsageMeter> {
        self.meter()
    }

    fn save_meter(&self) -> bool {
        let bytes = self.meter().encode();
        let written = self.cluster.seams().disk.write(FILE, &bytes);
        written.inspect_err(|error| tracing::debug!(%error, "failed to save usage; retrying")).is_ok()
    }

    fn ledger_index(&self) -> u64 {
        self.cluster.ledger().read(|state| state.settings.index)
    }

    async fn call_replica(&self, replica: NodeId, request: UsageMessageV1) -> Result<UsageMessageV1, Refusal> {
        if replica == self.cluster.me() {
            return self.accept_usage(replica, request).await;
        }
        let timeout = if matches!(request, UsageMessageV1::Store(_)) { STORE_TIMEOUT } else { OFFER_TIMEOUT };
        decode_message(&self.cluster.call(replica, REPORT_USAGE, wire::encode(&request), timeout).await?)
    }
}

/// Meters and reports usage until the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>, readings: Readings, requests: CloseRequests) {
    if let Ok(Some(bytes)) = telemetry.cluster.seams().disk.read(FILE) {
        match UsageMeter::decode(&bytes) {
            Some(meter) => *telemetry.meter() = meter,
            None => tracing::warn!(
                file = FILE,
                "the resource usage file is damaged; any usage that this node had not yet reported is lost"
            ),
        }
    }
    let (sender, mut saved) = watch::channel(0);
    let observer = Mutex::new(Observer::default());
    let report = async {
        let mut reporter = Reporter::default();
        while saved.changed().await.is_ok() {
            let last = *saved.borrow_and_update();
            telemetry.send_usage(&mut reporter, last).await;
        }
    };
    // One task runs them all, so that their writes to the meter's file cannot overlap.
    tokio::select! {
        biased;
        () = observer::run(&telemetry, &observer) => {}
        () = sample(&telemetry, &observer, readings, requests, sender) => {}
        () = report => {}
        () = checkpoints::run(&telemetry) => {}
    }
}

/// The reason for a pass of the sampler.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Reading,
    Report,
    Close,
    Shutdown,
}

/// The machines' usage since the last sample. Reads their meters unless `reading` has them.
async fn take_runs(
    telemetry: &Telemetry,
    observer: &Mutex<Observer>,
    reading: Option<BTreeMap<MachineId, Meters>>,
) -> Option<(Listing, Vec<RunningMachine>)> {
    let meters = match reading {
        Some(meters) => meters,
        None => telemetry.runtime.meters().await.into_iter().collect(),
    };
    let mut observer = observer.lock().await;
    let listing = observer.observe(telemetry).await?;
    Some((listing, observer.log.take(&meters)))
}

/// Counts each reading, and then announces the last closed batch that is on disk.
async fn sample(
    telemetry: &Telemetry,
    observer: &Mutex<Observer>,
    mut readings: Readings,
    mut requests: CloseRequests,
    saved: watch::Sender<u64>,
) {
    let (mut last, mut saved_at, mut is_unsaved) = (None::<Instant>, Instant::now(), false);
    let (mut volume_meter, mut has_closed, signals) = (VolumeMeter::default(), false, &telemetry.checkpoints);
    loop {
        let (trigger, request) = tokio::select! {
            biased;
            () = telemetry.cluster.shutdown().cancelled() => (Trigger::Shutdown, None),
            Some(request) = requests.recv() => (Trigger::Close, Some(request)),
            changed = readings.changed() => (if changed.is_ok() { Trigger::Reading } else { Trigger::Shutdown }, None),
            () = signals.wake_sampler.notified() => (Trigger::Report, None),
        };
        // Later records would be lost with the node. If it stays, its next sample covers the pause. Otherwise the next
        // leader bills the volumes.
        has_closed &= telemetry.cluster.data_stores().is_sealed();
        let may_sample = match trigger {
            Trigger::Close => true,
            Trigger::Reading => !has_closed,
            Trigger::Report => !has_closed && last.is_none_or(|at| at.elapsed() >= SAMPLE_AGE_MAX),
            Trigger::Shutdown => !has_closed && last.is_some(),
        };
        let reading = (trigger == Trigger::Reading).then(|| readings.borrow_and_update().clone());
        if may_sample && let Some((listing, running)) = take_runs(telemetry, observer, reading).await {
            let elapsed_ms = last.replace(Instant::now()).map(|last| last.elapsed().as_millis() as u64);
            let volumes = match trigger {
                Trigger::Close | Trigger::Reading => telemetry.sample_volumes(&mut volume_meter).await,
                Trigger::Report | Trigger::Shutdown => Vec::new(),
            };
            is_unsaved |= telemetry.count_usage(&listing, running, &volumes, elapsed_ms).await;
            // After a crash, the time since the last save counts as running time.
            is_unsaved |= listing.machines.iter().any(|it| it.status.state == MachineState::Frozen);
        }
        let is_running = trigger != Trigger::Shutdown;
        if let Some(respond) = request {
            let now_ms = telemetry.cluster.ledger().now_ms();
            is_unsaved |= telemetry.meter().close_early(now_ms);
            has_closed = true;
            let _ = respond.send(telemetry.meter().closed.back().map_or(0, |batch| batch.0));
        }
        let is_due = (!is_running || saved_at.elapsed() >= SAVE_INTERVAL) && !telemetry.meter().is_idle();
        if (is_unsaved || is_due) && telemetry.save_meter() {
            (saved_at, is_unsaved) = (Instant::now(), false);
        }
        if !is_running {
            return;
        }
        signals.sampled.send_modify(|count| *count += 1);
        signals.wake.notify_one();
        if let Some(batch) = telemetry.meter().closed.back().filter(|_| !is_unsaved) {
            saved.send_replace(batch.0);
        }
    }
}
