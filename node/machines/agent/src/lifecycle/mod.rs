//! Runs the actions from [`decide`]. One task owns the state, and each action gets a short-lived task.
//!
//! A machine has at most one action at a time. A failed action is not retried directly: after a delay, the next pass
//! decides again.
//!
//! After daemon startup, the reconciler waits for the local ledger replica to catch up. After 15 s without a quorum, it
//! uses the possibly stale replica, but only for machines that need no lease and have their disk here.

pub(crate) mod actions;
mod folders;
mod image;
mod launch;
mod stop;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{Code, MachineId, NewEvent, NodeId};
use raft_store::state::{State, Topic};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::actions::{perform, wait_until_caught_up};
use crate::agent::Agent;
use crate::mounts::{awaits_restore, volume_wait_reason};
use crate::reconcile::{
    Action, Freshness, Inputs, LocalMachine, Phase, backoff, decide, local_machine, lost_machines, next_retry_in,
    waivers,
};

/// How long a starting daemon waits for a linearizable read. Then it uses its local ledger replica, so that machines
/// that need no lease run on an isolated node.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time between passes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failed action.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Average pause between passes under constant changes.
const DEBOUNCE: Duration = Duration::from_millis(2);
/// Idle time that counts towards later pauses, so that the passes of a single start follow each other at once.
const IDLE_CREDIT_MAX: Duration = Duration::from_millis(20);

enum ActionResult {
    Succeeded(MachineId),
    /// Holds the revision of the machine record that the action was based on.
    Failed(MachineId, Option<u64>),
    Absent(MachineId),
}

struct Reconciler {
    agent: Arc<Agent>,
    busy: BTreeSet<MachineId>,
    /// Machines whose last action failed. They are skipped until this time, or until their record's revision changes.
    cooldowns: BTreeMap<MachineId, (Instant, Option<u64>)>,
    absent: BTreeSet<MachineId>,
    freshness: Freshness,
    /// Machines whose damaged launch record was reported.
    damaged: BTreeSet<MachineId>,
    /// Delay before the next pass.
    next_delay: Duration,
    /// The topics that the last pass read. `None` if it waits for a log index, which any entry may reach.
    topics: Option<Vec<Topic>>,
    result_sender: mpsc::UnboundedSender<ActionResult>,
}

/// Reconciles until shutdown.
pub(crate) async fn run(agent: Arc<Agent>) {
    // The channel holds at most one message per local machine.
    let (done, mut finished) = mpsc::unbounded_channel();
    let (mut ledger, mut runtime) = (agent.cluster.ledger().watch(&[Topic::Any]), agent.runtime.watch());
    let (mut renewed, mut space) = (agent.lease.subscribe(), agent.disk_space.subscribe());
    let mut released = agent.locks.watch_releases();
    let mut reconciler = Reconciler {
        agent: agent.clone(),
        busy: BTreeSet::new(),
        cooldowns: BTreeMap::new(),
        absent: BTreeSet::new(),
        freshness: Freshness::Unknown,
        damaged: BTreeSet::new(),
        next_delay: RECONCILE_INTERVAL,
        topics: None,
        result_sender: done,
    };
    // Runs as a separate task, so that `select!` does not cancel the read.
    let mut first_read = JoinSet::from_iter([wait_until_caught_up(agent.cluster.clone())]);
    let mut isolated = pin!(tokio::time::sleep(ISOLATION_TIMEOUT));
    let mut idle_credit = Duration::ZERO;
    loop {
        ledger.mark_unchanged();
        reconciler.reconcile().await;
        ledger.set_topics(reconciler.topics.take().as_deref().unwrap_or(&[Topic::Any]));
        let idle_since = Instant::now();
        tokio::select! {
            biased;
            () = agent.cluster.shutdown().cancelled() => return,
            Some(_) = first_read.join_next() => reconciler.freshness = Freshness::Current,
            () = &mut isolated, if reconciler.freshness == Freshness::Unknown => {
                reconciler.freshness = Freshness::Isolated;
                tracing::warn!("cluster is unreachable; reconciling machines from the local ledger replica");
            }
            Some(outcome) = finished.recv() => reconciler.on_finished(outcome),
            _ = wait_for_change(&mut runtime) => {}
            _ = wait_for_change(&mut renewed) => {}
            _ = wait_for_change(&mut space) => {}
            _ = wait_for_change(&mut released) => {}
            Ok(()) = ledger.changed() => {}
            () = tokio::time::sleep(reconciler.next_delay) => {}
        }
        while let Ok(outcome) = finished.try_recv() {
            reconciler.on_finished(outcome);
        }
        idle_credit = IDLE_CREDIT_MAX.min(idle_credit + idle_since.elapsed());
        match idle_credit.checked_sub(DEBOUNCE) {
            Some(rest) => idle_credit = rest,
            None => tokio::time::sleep(DEBOUNCE).await,
        }
    }
}

/// Waits for a change. If the sender is gone, the node is stopping, and this never returns.
async fn wait_for_change<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn select(records: &BTreeMap<MachineId, MachineRecord>, keep: &dyn Fn(&MachineRecord) -> bool) -> BTreeSet<MachineId> {
    records.values().filter(|record| keep(record)).map(|record| record.id).collect()
}

/// The machines that wait for a volume to be filled, that wait for a restore, and that qualify for a lease waiver.
fn classify(state: &State, records: &BTreeMap<MachineId, MachineRecord>) -> [BTreeSet<MachineId>; 3] {
    [
        select(records, &|record| volume_wait_reason(state, record).is_some()),
        select(records, &|record| awaits_restore(state, record)),
        select(records, &|record| state.qualifies_for_waiver(record)),
    ]
}

/// The node's own topic does not cover machines that only have a disk here.
fn topics(me: NodeId, records: &BTreeMap<MachineId, MachineRecord>) -> Vec<Topic> {
    let others = records.values().filter(|record| record.placement.is_none_or(|placement| placement.node != me));
    others.map(|record| Topic::Machine(record.id)).chain([Topic::Node(me), Topic::Settings]).collect()
}

impl Reconciler {
    fn on_finished(&mut self, outcome: ActionResult) {
        let (ActionResult::Succeeded(machine) | ActionResult::Failed(machine, _) | ActionResult::Absent(machine)) =
            outcome;
        self.busy.remove(&machine);
        match outcome {
            ActionResult::Succeeded(_) => drop(self.cooldowns.remove(&machine)),
            ActionResult::Failed(_, revision) => {
                self.cooldowns.insert(machine, (Instant::now() + RETRY_DELAY, revision));
            }
            ActionResult::Absent(_) => drop(self.absent.insert(machine)),
        }
    }

    async fn reconcile(&mut self) {
        let agent = self.agent.clone();
        let cluster = &agent.cluster;
        let observed = match agent.runtime.list().await {
            Ok(observed) => observed,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to list local machines");
                return;
            }
        };
        let Some((index, records)) = cluster.local_machines(observed.iter().map(|machine| machine.id)) else { return };
        let locals: BTreeMap<_, _> = observed.iter().map(|machine| (machine.id, local_machine(machine))).collect();
        let now = Instant::now();
        let revision = |machine: &MachineId| records.get(machine).map(|record| record.revision);
        self.cooldowns.retain(|machine, (until, failed_at)| *until > now && revision(machine) == *failed_at);
        let mut busy = self.agent.locks.busy_machines(index);
        self.topics = (!agent.locks.awaits_index(index)).then(|| topics(cluster.me(), &records));
        busy.extend(self.busy.iter().chain(self.cooldowns.keys()));
        self.absent.retain(|machine| locals.contains_key(machine) && !records.contains_key(machine));
        let (boottime, now_ms) = (cluster.clock().boottime(), cluster.ledger().now_ms());
        self.report_damaged(&locals, &records);
        let (moved, space) = (self.moved_away(), agent.disk_space.borrow().clone());
        let [filling, restoring, qualified] = cluster.ledger().read(|state| classify(state, &records));
        let mut inputs = Inputs {
            me: cluster.me(),
            records: &records,
            locals: &locals,
            busy: &busy,
            known_absent: &self.absent,
            backing_off: &BTreeSet::new(),
            filling: &filling,
            restoring: &restoring,
            moved_away: &moved,
            disk_space: &space,
            offered: agent.offered_capacity,
            has_lease: self.agent.lease.covers(boottime, index),
            waived: &select(&records, &|record| agent.lease.waivers.covers(record)),
            freshness: self.freshness,
            now_ms,
        };
        let mut lost = lost_machines(&inputs);
        let starting = |id: &MachineId| self.busy.contains(id);
        let mut retries = agent.restart_backoffs.borrow().clone();
        // A starting machine appears lost until its new supervisor is running.
        lost.retain(|id| !starting(id));
        let in_progress: Vec<_> =
            retries.iter().filter(|(id, _)| starting(id)).map(|(id, retry)| (*id, *retry)).collect();
        backoff::update(&mut retries, boottime, &locals, &lost);
        retries.extend(in_progress);
        let (waiting, next_restart) = backoff::waiting_machines(&retries, boottime);
        let next_retry = next_retry_in(&records, cluster.me(), now_ms);
        let cooldowns = self.cooldowns.values().map(|(until, _)| until.saturating_duration_since(now));
        self.next_delay =
            next_restart.into_iter().chain(next_retry).chain(cooldowns).fold(RECONCILE_INTERVAL, Duration::min);
        inputs.backing_off = &waiting;
        let mut actions = decide(&inputs);
        waivers::add_steps(&mut actions, &inputs, &observed, &qualified);
        for action in &actions {
            if let Action::Start { machine, .. } = action {
                if !inputs.has_lease && inputs.waived.contains(machine) {
                    tracing::info!(name: "unleased-start", machine = %machine.short(), "starting a machine that needs no lease");
                }
                backoff::mark_started(&mut retries, *machine, boottime);
            }
        }
        agent.restart_backoffs.send_if_modified(|published| std::mem::replace(published, retries) != *published);
        actions.into_iter().for_each(|action| self.spawn_action(action, index, &records));
    }

    /// Returns the machines that moved off this node, with the epochs of the disks they left behind. Empty if the
    /// markers cannot be read, so that those disks are quarantined instead of deleted.
    fn moved_away(&self) -> BTreeSet<(MachineId, u64)> {
        match self.agent.markers.done.load() {
            Ok(markers) => markers.into_iter().map(|marker| (marker.machine, marker.epoch)).collect(),
            Err(error) => {
                tracing::warn!(%error, "failed to read the records of completed machine moves");
                BTreeSet::new()
            }
        }
    }

    /// Reports each machine with a missing or damaged launch record once. Its disk's epoch is unknown, so an operator
    /// must decide what to do with the disk.
    fn report_damaged(
        &mut self,
        locals: &BTreeMap<MachineId, LocalMachine>,
        records: &BTreeMap<MachineId, MachineRecord>,
    ) {
        self.damaged.retain(|id| locals.contains_key(id));
        for id in locals.iter().filter(|(_, local)| local.phase == Phase::Damaged).map(|(id, _)| *id) {
            if !self.damaged.insert(id) {
                continue;
            }
            let name = records.get(&id).map_or_else(|| id.short(), |record| record.name.to_string());
            let message = format!(
                "machine {name} cannot start on {}: the launch record is missing or damaged; the disk is preserved",
                self.agent.cluster.name()
            );
            tracing::error!(machine = %name, "the machine's saved configuration (launch record) is missing or damaged; the disk is preserved but \
             not used");
            self.agent.cluster.events().record(NewEvent {
                kind: "machine-damaged",
                subject: name,
                message,
                data: vec![],
            });
        }
    }

    fn spawn_action(&mut self, action: Action, ledger_index: u64, records: &BTreeMap<MachineId, MachineRecord>) {
        let machine = action.machine();
        // A move may have locked the machine since the decision; the next pass decides again.
        let Some(lock) = self.agent.locks.lock_for_action(machine, ledger_index) else { return };
        let (agent, done, record) = (self.agent.clone(), self.result_sender.clone(), records.get(&machine).cloned());
        let revision = record.as_ref().map(|record| record.revision);
        self.busy.insert(machine);
        tokio::spawn(async move {
            tracing::debug!(machine = %machine.short(), ?action, "reconcile");
            let outcome = match perform(&agent, &lock, &action, record).await {
                Ok(false) => ActionResult::Succeeded(machine),
                Ok(true) => ActionResult::Absent(machine),
                Err(failure) => {
                    // A resize fails if the new cap is below current memory use. The machine's status already shows
                    // that, so skip the warning.
                    if !matches!(action, Action::Resize(_)) || failure.code != Code::State {
                        tracing::warn!(machine = %machine.short(), ?action, reason = %failure, "failed to reconcile a machine; retrying");
                    }
                    ActionResult::Failed(machine, revision)
                }
            };
            drop(lock);
            let _ = done.send(outcome);
        });
    }
}
