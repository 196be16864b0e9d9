//! Runs the actions from [`super::decide`]: one task owns the state, and each action gets a short-lived task.
//!
//! A machine has at most one action at a time. A failed action is not retried directly: after a delay, the next pass
//! decides again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fabric::events::NewEvent;
use fabric::ids::{IdempotencyKey, MachineId, MoveId};
use fabric::model::{Desired, MachineRecord, MachineSpec};
use fabric::rpc::Refusal;
use fabric::seams::random_bytes;
use raft_store::command::{Actor, Command};
use smartnode_member::cluster::{Cluster, LEDGER_RETRY_DELAY};
use smartnode_runtime::{INCOMING_EPOCH, Launch, Observed, RuntimeError, SecretFiles};
use smartnode_vm::protocol;
use tokio::io::BufReader;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::locks::{MachineGuard, WriteOutcome, classify};
use super::{Action, Freshness, Inputs, LocalMachine, Phase, backoff, decide, limits, lost, next_retry_in};
use crate::cleanup::driver::quarantine_time;
use crate::context::Context;
use crate::guests;
use crate::logs::ship::flush_machine;
use crate::migration::incoming;
use crate::migration::marker::MarkerV1;
use crate::sessions::logs;
use crate::volumes::{self, prepare};

/// How long a starting daemon waits for a linearizable read. Then it uses its local ledger replica, so that machines
/// that need no lease run on an isolated node.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time between passes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a failed action.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Wakeups within this time share one pass.
const DEBOUNCE: Duration = Duration::from_millis(2);
/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(10);
/// First back-off of a placement that failed; it doubles at each failure.
const BACKOFF: Duration = Duration::from_secs(1);
/// Longest back-off.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Failure code when this node has no lease that covers the decision: the machine is not at fault.
const UNLEASED: &str = "unleased";

enum ActionResult {
    Succeeded(MachineId),
    /// With the revision of the record on which the action was decided.
    Failed(MachineId, Option<u64>),
    Absent(MachineId),
}

struct Reconciler {
    context: Arc<Context>,
    busy: BTreeSet<MachineId>,
    /// Machines whose last action failed. They are skipped until this time, or until their record's revision changes.
    cooldowns: BTreeMap<MachineId, (Instant, Option<u64>)>,
    absent: BTreeSet<MachineId>,
    view: Freshness,
    /// Machines whose damaged launch record was reported.
    damaged: BTreeSet<MachineId>,
    /// Delay before the next pass.
    next_delay: Duration,
    done: mpsc::UnboundedSender<ActionResult>,
}

/// Reconciles until shutdown.
pub async fn run(context: Arc<Context>) {
    // One message per action under way, and actions are bounded by the machines of this node.
    let (done, mut finished) = mpsc::unbounded_channel();
    let (mut ledger, mut runtime) = (context.cluster.ledger.changed(), context.hosting.runtime.watch());
    let (mut renewed, mut space) = (context.lease.subscribe(), context.hosting.disk_space.subscribe());
    let mut released = context.locks.released();
    let mut reconciler = Reconciler {
        context: context.clone(),
        busy: BTreeSet::new(),
        cooldowns: BTreeMap::new(),
        absent: BTreeSet::new(),
        view: Freshness::Unknown,
        damaged: BTreeSet::new(),
        next_delay: RECONCILE_INTERVAL,
        done,
    };
    // A task of its own, so that this loop does not interrupt it.
    let mut first_read = JoinSet::from_iter([wait_current(context.cluster.clone())]);
    let mut isolated = pin!(tokio::time::sleep(ISOLATION_TIMEOUT));
    loop {
        reconciler.reconcile().await;
        tokio::select! {
            biased;
            () = context.cluster.shutdown.cancelled() => return,
            Some(_) = first_read.join_next() => reconciler.view = Freshness::Current,
            () = &mut isolated, if reconciler.view == Freshness::Unknown => {
                reconciler.view = Freshness::Isolated;
                tracing::warn!("nobody tells this node how its machines are to be: it goes by its own copy");
            }
            Some(outcome) = finished.recv() => reconciler.on_finished(outcome),
            _ = changed(&mut runtime) => {}
            _ = changed(&mut renewed) => {}
            _ = changed(&mut space) => {}
            _ = changed(&mut released) => {}
            _ = changed(&mut ledger) => {}
            () = tokio::time::sleep(reconciler.next_delay) => {}
        }
        while let Ok(outcome) = finished.try_recv() {
            reconciler.on_finished(outcome);
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// Returns once a linearizable read has succeeded.
async fn wait_current(cluster: Cluster) {
    while cluster.ledger.linearizable().await.is_err() {
        tokio::time::sleep(LEDGER_RETRY_DELAY).await;
    }
}

/// Waits for a change. If the sender is gone, the node is stopping, and this never returns.
async fn changed<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The part of an observed machine that the decision needs.
pub fn local(observed: &Observed) -> LocalMachine {
    use fabric::model::MachineState::{Exited, Failed, Frozen};
    let phase = match observed.status.state {
        _ if observed.image.is_none() && observed.is_up() => Phase::Unrecorded,
        Frozen => Phase::Frozen,
        _ if observed.image.is_none() => Phase::Damaged,
        Failed if observed.lost => Phase::Lost,
        Exited => Phase::Exited(observed.status.exit_code.unwrap_or_default()),
        Failed => Phase::Failed,
        _ if observed.is_up() => Phase::Up,
        _ => Phase::Down,
    };
    LocalMachine { epoch: observed.epoch, restarts: observed.requested_restarts, limits: observed.limits, phase }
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
        let context = self.context.clone();
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        let observed = match hosting.runtime.list().await {
            Ok(observed) => observed,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot list this node's machines");
                return;
            }
        };
        let Some((index, records)) = cluster.local_machines(observed.iter().map(|machine| machine.id)) else { return };
        let locals: BTreeMap<_, _> = observed.iter().map(|machine| (machine.id, local(machine))).collect();
        let now = Instant::now();
        let revision = |machine: &MachineId| records.get(machine).map(|record| record.revision);
        self.cooldowns.retain(|machine, (until, failed_at)| *until > now && revision(machine) == *failed_at);
        let mut busy = self.context.locks.busy(index);
        busy.extend(self.busy.iter().chain(self.cooldowns.keys()));
        self.absent.retain(|machine| locals.contains_key(machine) && !records.contains_key(machine));
        let (boottime, now_ms) = (cluster.clock.boottime(), cluster.ledger.now_ms());
        let none = BTreeSet::new();
        self.report_damaged(&locals, &records);
        let (moved, space) = (self.moved(), hosting.disk_space.borrow().clone());
        let filling: BTreeSet<MachineId> = cluster.ledger.read(|state| {
            let filling = records.values().filter(|record| volumes::filling_reason(state, record).is_some());
            filling.map(|record| record.id).collect()
        });
        let mut facts = Inputs {
            me: cluster.me,
            records: &records,
            locals: &locals,
            busy: &busy,
            known_absent: &self.absent,
            waiting: &none,
            filling: &filling,
            moved: &moved,
            disk_space: &space,
            offered: hosting.offered,
            leased: self.context.lease.covers(boottime, index),
            view: self.view,
            now_ms,
        };
        let mut lost = lost(&facts);
        let starting = |id: &MachineId| self.busy.contains(id);
        let mut retries = hosting.retries.borrow().clone();
        // A machine that is being started looks lost until its new supervisor is there.
        lost.retain(|id| !starting(id));
        let in_progress: Vec<_> =
            retries.iter().filter(|(id, _)| starting(id)).map(|(id, retry)| (*id, *retry)).collect();
        backoff::update(&mut retries, boottime, &locals, &lost);
        retries.extend(in_progress);
        let (waiting, first) = backoff::waiting(&retries, boottime);
        let failed = next_retry_in(&records, cluster.me, now_ms);
        let cooldowns = self.cooldowns.values().map(|(until, _)| until.saturating_duration_since(now));
        self.next_delay = first.into_iter().chain(failed).chain(cooldowns).fold(RECONCILE_INTERVAL, Duration::min);
        facts.waiting = &waiting;
        let actions = decide(&facts);
        for action in &actions {
            if let Action::Start { machine, .. } = action {
                backoff::mark_started(&mut retries, *machine, boottime);
            }
        }
        hosting.retries.send_if_modified(|published| {
            let changed = *published != retries;
            *published = retries;
            changed
        });
        for action in actions {
            self.spawn_action(action, index, &records);
        }
    }

    /// Machines that this node moved away, with the epochs of their local disks. Empty if the markers cannot be read,
    /// so that the disks get quarantined.
    fn moved(&self) -> BTreeSet<(MachineId, u64)> {
        match self.context.markers.done.load() {
            Ok(markers) => markers.into_iter().map(|marker| (marker.machine, marker.epoch)).collect(),
            Err(error) => {
                tracing::warn!(%error, "the notes of moves that are done cannot be read");
                BTreeSet::new()
            }
        }
    }

    /// Reports disks of unknown epoch: an operator has to decide about them.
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
                "the launch record of {name} on {} is missing or damaged: it is not started here, and its disk is kept",
                self.context.cluster.name
            );
            tracing::error!(machine = %name, "its launch record is missing or damaged: its disk is kept and not used");
            self.context.cluster.events.record(NewEvent {
                kind: "machine-damaged",
                subject: name,
                message,
                data: vec![],
            });
        }
    }

    fn spawn_action(&mut self, action: Action, view: u64, records: &BTreeMap<MachineId, MachineRecord>) {
        let machine = action.machine();
        // A move may have locked the machine since the decision; the next pass decides again.
        let Some(lock) = self.context.locks.lock_for_action(machine, view) else { return };
        let (context, done, record) = (self.context.clone(), self.done.clone(), records.get(&machine).cloned());
        let revision = record.as_ref().map(|record| record.revision);
        self.busy.insert(machine);
        tokio::spawn(async move {
            tracing::debug!(machine = %machine.short(), ?action, "reconcile");
            let outcome = match perform(&context, &lock, &action, record).await {
                Ok(false) => ActionResult::Succeeded(machine),
                Ok(true) => ActionResult::Absent(machine),
                Err(failure) => {
                    // A cap below current memory use is reported in the machine's status, so no warning is needed.
                    if !matches!(action, Action::Resize(_)) || failure.code != "state" {
                        tracing::warn!(machine = %machine.short(), ?action, reason = %failure, "will be tried again");
                    }
                    ActionResult::Failed(machine, revision)
                }
            };
            drop(lock);
            let _ = done.send(outcome);
        });
    }
}

impl Action {
    fn machine(&self) -> MachineId {
        match self {
            Action::Start { machine, .. }
            | Action::RecordExit { machine, .. }
            | Action::Confirm(machine, _)
            | Action::Restart(machine)
            | Action::Resize(machine)
            | Action::Stop(machine)
            | Action::Destroy(machine, _)
            | Action::Forget(machine, _)
            | Action::Quarantine(machine)
            | Action::Discard(machine)
            | Action::VerifyAbsent(machine)
            | Action::Thaw(machine) => *machine,
        }
    }
}

/// Proposes a command about a locked machine. The next decision about it waits until the local replica includes the
/// command.
async fn submit(cluster: &Cluster, lock: &MachineGuard, command: Command) -> Result<(), Refusal> {
    let applied = cluster.propose(command).await?;
    lock.require_index(applied.index);
    Ok(())
}

/// Reports to the ledger that this node gives the machine up. The machine stays locked while the outcome is unknown,
/// because the local replica still names this node as owner although another may have started it. There is no timeout:
/// after a shutdown, `marker` makes the next daemon continue. `in_doubt` means that an earlier daemon may have proposed
/// the same command.
async fn give_up(
    context: &Context,
    lock: &MachineGuard,
    command: Command,
    (marker, mut in_doubt): (Option<MarkerV1>, bool),
) -> Result<(), Refusal> {
    // Use one key for all attempts, so that a retry gets the first attempt's outcome.
    let key = IdempotencyKey(random_bytes(&*context.seams.entropy));
    loop {
        let result = context.cluster.ledger.write(Actor::fabric(context.cluster.me), Some(key), command.clone()).await;
        let index = match classify(&result, in_doubt) {
            WriteOutcome::Committed(index) => Some(index),
            WriteOutcome::NotCommitted => None,
            WriteOutcome::NeedsRead if context.cluster.ledger.linearizable().await.is_ok() => {
                Some(context.cluster.ledger.read_at(|index, _| index))
            }
            WriteOutcome::NeedsRead | WriteOutcome::Unknown => {
                in_doubt = true;
                tokio::select! {
                    biased;
                    () = context.cluster.shutdown.cancelled() => {
                        lock.require_index(u64::MAX);
                        return result.map(drop).map_err(Refusal::from);
                    }
                    () = tokio::time::sleep(LEDGER_RETRY_DELAY) => continue,
                }
            }
        };
        index.into_iter().for_each(|index| lock.require_index(index));
        if let Ok(applied) = &result {
            context.cluster.catch_up(applied.index).await;
        }
        if let Some(marker) = marker
            && context.cluster.wait_for_index(index.unwrap_or(0)).await
            && let Err(error) = context.markers.given_up.remove(marker)
        {
            tracing::warn!(%error, "the note of a machine that was given up stays until the next start");
        }
        return result.map(drop).map_err(Refusal::from);
    }
}

/// Whether the machine was confirmed here in the epoch in which it was being given up. It was then started, which
/// happens only once this node has verified that it is still the owner. `None` on shutdown.
async fn is_confirmed_here(cluster: &Cluster, marker: MarkerV1) -> Option<bool> {
    tokio::select! {
        biased;
        () = cluster.shutdown.cancelled() => return None,
        () = wait_current(cluster.clone()) => {}
    }
    let placement =
        cluster.ledger.read(|state| state.machines.get(&marker.machine).and_then(|record| record.placement));
    Some(placement.is_some_and(|now| now.node == cluster.me && now.epoch == marker.epoch && now.confirmed))
}

/// At daemon startup, finishes giving up the machines that an earlier daemon was giving up, since its commands may
/// still commit. None of them starts here before the outcome is known.
///
/// # Errors
/// Fails if the markers cannot be read. No machine may be started then.
pub fn resume(context: &Arc<Context>) -> std::io::Result<()> {
    for marker in context.markers.given_up.load()? {
        let Some(lock) = context.locks.lock_for_move(marker.machine) else { continue };
        let context = context.clone();
        tokio::spawn(async move {
            let (machine, epoch) = (marker.machine, marker.epoch);
            match is_confirmed_here(&context.cluster, marker).await {
                None => return lock.leak(),
                Some(false) => {}
                Some(true) => {
                    // The machine was not given up; only the marker's removal had failed.
                    let removed = context.markers.given_up.remove(marker);
                    return tracing::info!(machine = %machine.short(), ?removed, "it was not given up after all");
                }
            }
            let reason = "its node's daemon ended while it gave the machine up".to_owned();
            let back_off_ms = BACKOFF.as_millis() as u64;
            let failed = Command::Failed { machine, epoch, reason, back_off_ms, keep_on_node: false };
            let result = give_up(&context, &lock, failed, (Some(marker), true)).await;
            tracing::info!(machine = %machine.short(), ?result, "what a former daemon was giving up is settled");
        });
    }
    Ok(())
}

/// Runs one action; true when it found that the ledger has no record of the machine for this node.
async fn perform(
    context: &Context,
    lock: &MachineGuard,
    action: &Action,
    record: Option<MachineRecord>,
) -> Result<bool, Refusal> {
    let runtime = &context.hosting.runtime;
    match *action {
        Action::Start { machine, epoch, clean } => {
            let Some(record) = record else { return Ok(false) };
            if clean {
                runtime.quarantine(machine, quarantine_time(&context.cluster)).await?;
            }
            start(context, lock, &record, epoch).await?;
        }
        Action::Restart(machine) => {
            let Some(record) = record else { return Ok(false) };
            let epoch = record.placement.map_or(record.epoch, |placement| placement.epoch);
            runtime.stop(machine, GRACE).await?;
            start(context, lock, &record, epoch).await?;
        }
        Action::Resize(machine) => {
            let Some(record) = record else { return Ok(false) };
            runtime.resize(machine, limits(&record.spec, context.hosting.offered)).await?;
        }
        Action::Confirm(machine, epoch) => {
            // A machine that was moved while it was stopped gets its disk now: after the confirmation, the source
            // destroys its own.
            if let Some(record) = record.filter(|record| record.desired == Desired::Stopped) {
                match prepare(context, &record, epoch).await {
                    Ok(_) => logs::import(context, &record).await,
                    Err(failure) if is_premature(&failure) => return Err(failure),
                    Err(failure) => return Err(report_failure(context, lock, (&record, epoch), failure, false).await),
                }
            }
            // After the confirmation, the source of a move destroys its disk: the one here must be durable before.
            runtime.persist(machine).await?;
            submit(&context.cluster, lock, Command::Confirm { machine, epoch }).await?;
            incoming::clear_markers(context, machine, epoch)?;
        }
        Action::RecordExit { machine, epoch, restarts, code } => {
            submit(&context.cluster, lock, Command::Ended { machine, epoch, restarts, code }).await?;
        }
        Action::Stop(machine) => runtime.stop(machine, GRACE).await?,
        Action::Destroy(machine, epoch) => {
            runtime.stop(machine, GRACE).await?;
            flush_machine(context, machine).await;
            runtime.destroy(machine).await?;
            submit(&context.cluster, lock, Command::Forget { machine, epoch }).await?;
        }
        Action::Forget(machine, epoch) => submit(&context.cluster, lock, Command::Forget { machine, epoch }).await?,
        Action::Quarantine(machine) => runtime.quarantine(machine, quarantine_time(&context.cluster)).await?,
        Action::Discard(machine) => {
            flush_machine(context, machine).await;
            runtime.destroy(machine).await?;
        }
        Action::VerifyAbsent(machine) => return context.cluster.is_absent(machine).await,
        Action::Thaw(machine) => context.lease.thaw(machine).await?,
    }
    Ok(false)
}

async fn start(context: &Context, lock: &MachineGuard, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let has_data = has_disk(context, record, epoch).await;
    match launch(context, record, epoch).await {
        Ok(()) => Ok(()),
        Err(failure) if is_premature(&failure) => Err(failure),
        Err(failure) => {
            // Without this, a machine that only starts slowly would run here and elsewhere.
            if !has_data
                && let Err(error) = context.hosting.runtime.stop(record.id, Duration::ZERO).await
                && !matches!(error, RuntimeError::NotFound(_))
            {
                return Err(error.into());
            }
            Err(report_failure(context, lock, (record, epoch), failure, has_data).await)
        }
    }
}

/// Whether the local disk is the machine's own: this node prepared it in this epoch, so the machine may have run on it,
/// or confirmed the placement. A disk that is still waiting for a move's data does not count.
async fn has_disk(context: &Context, record: &MachineRecord, epoch: u64) -> bool {
    let confirmed = record.placement.is_some_and(|placement| placement.epoch == epoch && placement.confirmed);
    match context.hosting.runtime.status(record.id).await {
        Ok(status) => confirmed || (status.epoch == epoch && !awaits_disk(context, record.id)),
        Err(RuntimeError::NotFound(_)) => false,
        Err(_) => confirmed,
    }
}

/// Whether a move has staged a disk that is not adopted yet. Also true if unknown.
fn awaits_disk(context: &Context, machine: MachineId) -> bool {
    let is_staged = |marker: &MarkerV1| context.hosting.layers.is_prepared(marker.id).unwrap_or(true);
    let markers = context.markers.incoming.load();
    markers.map_or(true, |markers| markers.iter().any(|marker| marker.machine == machine && is_staged(marker)))
}

/// Whether the start only has to wait for a lease or for volume content, so the machine is not at fault.
fn is_premature(failure: &Refusal) -> bool {
    [UNLEASED, prepare::FILLING].contains(&failure.code.as_str())
}

fn unleased() -> Refusal {
    Refusal::new(UNLEASED, "the lease of this node lapsed before the machine could start")
}

/// Reports a failed start to the ledger. The machine is retried with exponential backoff, on another node unless its
/// disk is `here`.
async fn report_failure(
    context: &Context,
    lock: &MachineGuard,
    (record, epoch): (&MachineRecord, u64),
    failure: Refusal,
    here: bool,
) -> Refusal {
    // The source of this move has no usable volume either, so the machine fails over from here to another copy.
    let has_moved = record.placement.is_some_and(|placement| raft_store::state::unsettled_move(&placement).is_some());
    let moves_on = has_moved && failure.code == volumes::damage::LOST;
    let here = here || (moves_on && context.hosting.runtime.persist(record.id).await.is_ok());
    let doubled = BACKOFF * 2u32.saturating_pow(record.failures.min(16));
    let back_off_ms = doubled.min(BACKOFF_MAX).as_millis() as u64;
    // Readers of the reason cannot tell which node "this node" is.
    let me = context.cluster.name.as_str();
    let reason = failure.message.replace("this node", me).replace("this host", me);
    let failed = Command::Failed { machine: record.id, epoch, reason, back_off_ms, keep_on_node: here };
    // A machine that stays here needs no marker, since starting it again is always safe.
    let marker = (!here).then_some(MarkerV1 { machine: record.id, id: MoveId([0; 16]), epoch });
    if let Some(Err(error)) = marker.map(|marker| context.markers.given_up.add(marker)) {
        return Refusal::internal(format!("it cannot be noted that {} is given up: {error}", record.name));
    }
    give_up(context, lock, failed, (marker, false)).await.err().unwrap_or(failure)
}

async fn launch(context: &Context, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let space = context.hosting.disk_space.borrow().clone();
    if space.full && context.hosting.runtime.status(record.id).await.is_err() {
        // It has no disk here yet, so it can start elsewhere.
        return Err(space.full_error(&context.cluster.name));
    }
    if !record.interfaces.is_empty() && record.placement.is_some_and(|placement| placement.confirmed) {
        // Its networks may have changed since its last run.
        context.networks.wait_synced(record.revision).await;
    }
    if let Some(guest) = resumable_guest(context, record).await? {
        return resume_guest(context, record, epoch, guest).await;
    }
    let mut launch = prepare(context, record, epoch).await?;
    launch.secrets = crate::secrets::for_machine(&context.cluster, record).await?;
    // Kept until the machine has mounted them.
    let volumes = prepare::attach(context, record, &mut launch.spec).await?;
    guests::adapt_launch(context, record, &mut launch).await?;
    // Recompute the deadline, since the image and volumes may have taken a long time.
    launch.lease_deadline = lease_deadline(context, record, epoch)?;
    let (started, ()) = tokio::join!(context.hosting.runtime.start(&launch), logs::import(context, record));
    drop(volumes);
    match started {
        Err(RuntimeError::LeaseExpired(_)) => {
            context.hosting.runtime.stop(record.id, Duration::ZERO).await?;
            Err(unleased())
        }
        started => Ok(started?),
    }
}

/// A guest in this node's memory that can resume instead of booting.
async fn resumable_guest(context: &Context, record: &MachineRecord) -> Result<Option<LocalMachine>, Refusal> {
    let Some(placement) = record.placement.filter(|_| record.spec.options.is_vm()) else { return Ok(None) };
    let guest = context.hosting.runtime.list().await?.iter().find(|machine| machine.id == record.id).map(local);
    // A frozen guest that never left was stopped before this action.
    Ok(guest.filter(|guest| super::can_resume(record, &placement, *guest, true)))
}

/// Resumes a guest. On failure, an incoming guest returns to its source, which still has it, and a returning guest
/// reboots.
async fn resume_guest(
    context: &Context,
    record: &MachineRecord,
    epoch: u64,
    guest: LocalMachine,
) -> Result<(), Refusal> {
    let (runtime, old_epoch) = (&context.hosting.runtime, guest.epoch);
    let resuming = async {
        let space = context.hosting.disk_space.borrow().clone();
        if old_epoch == INCOMING_EPOCH && space.full {
            return Err(space.full_error(&context.cluster.name));
        }
        let mut used = volumes::used_by(&context.cluster, record).into_iter();
        if old_epoch != INCOMING_EPOCH
            && used.any(|(mount, volume)| !mount.read_only && volume.options.outside.is_some())
        {
            return Err(Refusal::new("volume", "its guest may have written to a server's disk from the other node"));
        }
        let (launch, prepared) = tokio::join!(build_launch(context, record, epoch), prepare::activate(context, record));
        let mut launch = prepared.and(launch)?;
        // Restarts and limit changes requested meanwhile are applied afterwards.
        launch.requested_restarts = guest.restarts;
        launch.spec.resources = guest.limits.map_or(launch.spec.resources, |limits| limits.resources);
        let _volumes = prepare::attach(context, record, &mut launch.spec).await?;
        guests::adapt_launch(context, record, &mut launch).await?;
        let command = (old_epoch == INCOMING_EPOCH).then(|| incoming::run_command(context, record.id)).transpose()?;
        let Some(monitor) = runtime.resume(&launch, command.as_deref()).await? else { return Ok(()) };
        let resumed = protocol::expect(&mut BufReader::new(monitor), protocol::DONE, GRACE).await;
        resumed.map_err(|error| Refusal::new("start", format!("its guest did not go on: {error}")))
    };
    match tokio::join!(biased; resuming, logs::import(context, record)).0 {
        Err(failure) if !is_premature(&failure) && old_epoch == INCOMING_EPOCH => {
            runtime.destroy(record.id).await?;
            Err(failure)
        }
        Err(failure) if !is_premature(&failure) => {
            runtime.stop(record.id, Duration::ZERO).await?;
            Err(Refusal::new(UNLEASED, failure.message))
        }
        result => result,
    }
}

/// Until when an exclusive machine may run here. This is determined when the machine starts, not when that was decided:
/// fetching its image may have taken long, and it may have another owner by now.
fn lease_deadline(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Option<Duration>, Refusal> {
    let deadline = || context.lease.deadline(record.id, epoch).ok_or_else(unleased);
    record.spec.exclusive.then(deadline).transpose()
}

/// The gateways of the machine's first network, which resolve names in all its networks.
fn resolvers(cluster: &Cluster, record: &MachineRecord) -> Vec<IpAddr> {
    let Some(first) = record.interfaces.first() else { return Vec::new() };
    cluster.ledger.read(|state| {
        let subnets = state.networks.get(&first.vni).into_iter().flat_map(|network| &network.subnets);
        subnets.filter_map(|subnet| subnet.gateway()).collect()
    })
}

/// Prepares everything that the machine needs here: its image, its volumes, and the disk that a move has brought.
async fn prepare(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Launch, Refusal> {
    let launch = build_launch(context, record, epoch).await?;
    // Both wait for the disk, so they run at the same time.
    let (prepared, adopted) =
        tokio::join!(prepare::activate(context, record), incoming::adopt(context, record, &launch));
    adopted.and(prepared)?;
    Ok(launch)
}

/// The parameters with which a machine starts here. Fetches its image.
///
/// # Errors
/// When no node delivers the image, or an exclusive machine has no lease.
pub(crate) async fn build_launch(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Launch, Refusal> {
    let image = context.hosting.ensure_image(record.image, &context.cluster).await?;
    let resources = limits(&record.spec, context.hosting.offered).resources;
    let mut spec = MachineSpec { resources, ..record.spec.clone() };
    let restricted = context.cluster.ledger.bounds_of(&record.tenant).filter(|bounds| bounds.is_restricted);
    (spec.options.guarded, spec.options.share_of) = (restricted.is_some(), restricted.map(|bounds| bounds.root));
    if spec.options.is_vm() {
        guests::hypervisor(context, record).await?;
    }
    context.hosting.engine.apply(&*context.hosting.images, &*context.hosting.host, &mut spec.options).await?;
    Ok(Launch {
        id: record.id,
        epoch,
        requested_restarts: record.restarts,
        tenant: record.tenant.clone(),
        name: record.name.clone(),
        spec,
        image: record.image,
        rootfs: image.rootfs,
        config: super::image::to_runtime_config(image.config),
        resolvers: resolvers(&context.cluster, record),
        lease_deadline: lease_deadline(context, record, epoch)?,
        secrets: SecretFiles::default(),
    })
}
