//! Carries out what [`super::decide`] decides: one task that owns the state, one short-lived task per action.
//!
//! A machine has at most one action at a time. A failed action is not repeated as such: after a pause, the next run
//! decides anew.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fabric::events::Happening;
use fabric::ids::{IdempotencyKey, MachineId, MoveId};
use fabric::model::{Desired, MachineRecord, MachineSpec};
use fabric::rpc::Refusal;
use fabric::seams::draw;
use raft_store::command::{Actor, Command};
use smartnode_member::cluster::{Cluster, DOUBT};
use smartnode_runtime::{AWAITING, Launch, Observed, RuntimeError, SecretFiles};
use smartnode_vm::talk;
use tokio::io::BufReader;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::held::{Answer, HeldGuard, answer};
use super::{Action, Facts, Local, Phase, View, backed_off, backoff, decide, limits, lost};
use crate::cleanup::driver::moment;
use crate::context::Context;
use crate::guests;
use crate::logs::ship::last_words;
use crate::moving::incoming;
use crate::moving::marker::MarkerV1;
use crate::sessions::logs;
use crate::volumes::{self, ready};

/// How long a starting daemon waits for a linearizable read. Then it uses its local ledger replica, so that machines
/// that need no lease run on an isolated node.
const ALONE: Duration = Duration::from_secs(15);
/// Longest pause between two runs.
const LOOK: Duration = Duration::from_secs(2);
/// Pause after a failed action.
const PAUSE: Duration = Duration::from_secs(1);
/// Wake-ups within this time are served by one run.
const GATHER: Duration = Duration::from_millis(2);
/// SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(10);
/// First back-off of a placement that failed; it doubles at each failure.
const BACKOFF: Duration = Duration::from_secs(1);
/// Longest back-off.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Failure code when this node has no lease that covers the decision: the machine is not at fault.
const UNLEASED: &str = "unleased";

enum Done {
    Well(MachineId),
    /// With the revision of the record on which the action was decided.
    Badly(MachineId, Option<u64>),
    Absent(MachineId),
}

struct Reconciler {
    context: Arc<Context>,
    busy: BTreeSet<MachineId>,
    /// Machines whose last action failed: they are left alone until this time, or until their record has another
    /// revision.
    resting: BTreeMap<MachineId, (Instant, Option<u64>)>,
    absent: BTreeSet<MachineId>,
    view: View,
    /// Machines whose damaged launch record was reported.
    damaged: BTreeSet<MachineId>,
    /// Pause before the next run.
    next: Duration,
    done: mpsc::UnboundedSender<Done>,
}

/// Reconciles until the node stops. Does not return before.
pub async fn run(context: Arc<Context>) {
    // One message per action under way, and actions are bounded by the machines of this node.
    let (done, mut finished) = mpsc::unbounded_channel();
    let (mut ledger, mut runtime) = (context.cluster.ledger.changed(), context.hosting.runtime.watch());
    let (mut renewed, mut room) = (context.lease.renewed(), context.hosting.room.subscribe());
    let mut freed = context.held.freed();
    let mut reconciler = Reconciler {
        context: context.clone(),
        busy: BTreeSet::new(),
        resting: BTreeMap::new(),
        absent: BTreeSet::new(),
        view: View::Unknown,
        damaged: BTreeSet::new(),
        next: LOOK,
        done,
    };
    // A task of its own, so that this loop does not interrupt it.
    let mut asking = JoinSet::from_iter([current(context.cluster.clone())]);
    let mut alone = pin!(tokio::time::sleep(ALONE));
    loop {
        reconciler.look().await;
        tokio::select! {
            biased;
            () = context.cluster.shutdown.cancelled() => return,
            Some(_) = asking.join_next() => reconciler.view = View::Current,
            () = &mut alone, if reconciler.view == View::Unknown => {
                reconciler.view = View::Own;
                tracing::warn!("nobody tells this node how its machines are to be: it goes by its own copy");
            }
            Some(outcome) = finished.recv() => reconciler.finished(outcome),
            _ = changed(&mut runtime) => {}
            _ = changed(&mut renewed) => {}
            _ = changed(&mut room) => {}
            _ = changed(&mut freed) => {}
            _ = changed(&mut ledger) => {}
            () = tokio::time::sleep(reconciler.next) => {}
        }
        while let Ok(outcome) = finished.try_recv() {
            reconciler.finished(outcome);
        }
        tokio::time::sleep(GATHER).await;
    }
}

/// Returns once a linearizable read has succeeded.
async fn current(cluster: Cluster) {
    while cluster.ledger.linearizable().await.is_err() {
        tokio::time::sleep(DOUBT).await;
    }
}

/// Waits for a change. If the sender is gone, the node is stopping, and this never returns.
async fn changed<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The part of an observed machine that the decision needs.
pub fn local(observed: &Observed) -> Local {
    use fabric::model::MachineState::{Exited, Failed, Frozen};
    let phase = match observed.status.state {
        _ if observed.image.is_none() && observed.is_up() => Phase::Unrecorded,
        Frozen => Phase::Frozen,
        _ if observed.image.is_none() => Phase::Damaged,
        Failed if observed.lost => Phase::Lost,
        Exited => Phase::Exited(observed.status.exit_code.unwrap_or_default()),
        Failed => Phase::Ended,
        _ if observed.is_up() => Phase::Up,
        _ => Phase::Down,
    };
    Local { epoch: observed.epoch, restarts: observed.requested_restarts, limits: observed.limits, phase }
}

impl Reconciler {
    fn finished(&mut self, outcome: Done) {
        let (Done::Well(machine) | Done::Badly(machine, _) | Done::Absent(machine)) = outcome;
        self.busy.remove(&machine);
        match outcome {
            Done::Well(_) => drop(self.resting.remove(&machine)),
            Done::Badly(_, revision) => drop(self.resting.insert(machine, (Instant::now() + PAUSE, revision))),
            Done::Absent(_) => drop(self.absent.insert(machine)),
        }
    }

    async fn look(&mut self) {
        let context = self.context.clone();
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        let observed = match hosting.runtime.list().await {
            Ok(observed) => observed,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot list this node's machines");
                return;
            }
        };
        let Some((index, records)) = cluster.mine(observed.iter().map(|machine| machine.id)) else { return };
        let locals: BTreeMap<_, _> = observed.iter().map(|machine| (machine.id, local(machine))).collect();
        let now = Instant::now();
        let revision = |machine: &MachineId| records.get(machine).map(|record| record.revision);
        self.resting.retain(|machine, (until, seen)| *until > now && revision(machine) == *seen);
        let mut busy = self.context.held.busy(index);
        busy.extend(self.busy.iter().chain(self.resting.keys()));
        self.absent.retain(|machine| locals.contains_key(machine) && !records.contains_key(machine));
        let (boottime, now_ms) = (cluster.clock.boottime(), cluster.ledger.now_ms());
        let none = BTreeSet::new();
        self.tell_damaged(&locals, &records);
        let (moved, room) = (self.moved(), hosting.room.borrow().clone());
        let filling: BTreeSet<MachineId> = cluster.ledger.read(|state| {
            let filling = records.values().filter(|record| volumes::filling(state, record).is_some());
            filling.map(|record| record.id).collect()
        });
        let mut facts = Facts {
            me: cluster.me,
            records: &records,
            locals: &locals,
            busy: &busy,
            known_absent: &self.absent,
            waiting: &none,
            filling: &filling,
            moved: &moved,
            room: &room,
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
        let kept: Vec<_> = retries.iter().filter(|(id, _)| starting(id)).map(|(id, retry)| (*id, *retry)).collect();
        backoff::look(&mut retries, boottime, &locals, &lost);
        retries.extend(kept);
        let (waiting, first) = backoff::waiting(&retries, boottime);
        let failed = backed_off(&records, cluster.me, now_ms);
        let rests = self.resting.values().map(|(until, _)| until.saturating_duration_since(now));
        self.next = first.into_iter().chain(failed).chain(rests).fold(LOOK, Duration::min);
        facts.waiting = &waiting;
        let actions = decide(&facts);
        for action in &actions {
            if let Action::Start { machine, .. } = action {
                backoff::started(&mut retries, *machine, boottime);
            }
        }
        hosting.retries.send_if_modified(|told| {
            let changed = *told != retries;
            *told = retries;
            changed
        });
        for action in actions {
            self.begin(action, index, &records);
        }
    }

    /// Machines that this node has moved away, with the epochs of their disks here. None are known if the notes cannot
    /// be read: the disks are kept aside then.
    fn moved(&self) -> BTreeSet<(MachineId, u64)> {
        match self.context.notes.done.load() {
            Ok(notes) => notes.into_iter().map(|note| (note.machine, note.epoch)).collect(),
            Err(error) => {
                tracing::warn!(%error, "the notes of moves that are done cannot be read");
                BTreeSet::new()
            }
        }
    }

    /// Reports disks of unknown epoch: an operator has to decide about them.
    fn tell_damaged(&mut self, locals: &BTreeMap<MachineId, Local>, records: &BTreeMap<MachineId, MachineRecord>) {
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
            self.context.cluster.events.record(Happening {
                kind: "machine-damaged",
                subject: name,
                message,
                data: vec![],
            });
        }
    }

    fn begin(&mut self, action: Action, view: u64, records: &BTreeMap<MachineId, MachineRecord>) {
        let machine = action.machine();
        // A move may have taken the machine since the decision; the next run decides anew.
        let Some(held) = self.context.held.take_for_action(machine, view) else { return };
        let (context, done, record) = (self.context.clone(), self.done.clone(), records.get(&machine).cloned());
        let revision = record.as_ref().map(|record| record.revision);
        self.busy.insert(machine);
        tokio::spawn(async move {
            tracing::debug!(machine = %machine.short(), ?action, "reconcile");
            let outcome = match perform(&context, &held, &action, record).await {
                Ok(false) => Done::Well(machine),
                Ok(true) => Done::Absent(machine),
                Err(failure) => {
                    // Memory in use is not taken away. The machine's status says so, and no warning is needed.
                    if !matches!(action, Action::Resize(_)) || failure.code != "state" {
                        tracing::warn!(machine = %machine.short(), ?action, reason = %failure, "will be tried again");
                    }
                    Done::Badly(machine, revision)
                }
            };
            drop(held);
            let _ = done.send(outcome);
        });
    }
}

impl Action {
    fn machine(&self) -> MachineId {
        match self {
            Action::Start { machine, .. }
            | Action::Ended { machine, .. }
            | Action::Confirm(machine, _)
            | Action::Restart(machine)
            | Action::Resize(machine)
            | Action::Stop(machine)
            | Action::Destroy(machine, _)
            | Action::Forget(machine, _)
            | Action::Quarantine(machine)
            | Action::Discard(machine)
            | Action::Ask(machine)
            | Action::Thaw(machine) => *machine,
        }
    }
}

/// Proposes a command about a machine that is held. The next decision about it waits until this node's ledger replica
/// includes the command.
async fn submit(cluster: &Cluster, held: &HeldGuard, command: Command) -> Result<(), Refusal> {
    let applied = cluster.propose(command).await?;
    held.until_seen(applied.index);
    Ok(())
}

/// Tells the ledger that this node gives the machine up. As long as the outcome is unknown, the machine stays held:
/// this node's ledger replica still names this node as the owner, while another one may have started the machine. There
/// is no time-out for that: it lasts until the node stops, and the `note` makes the next daemon continue. `doubted`: an
/// earlier daemon may have proposed the same.
async fn give_up(
    context: &Context,
    held: &HeldGuard,
    command: Command,
    (note, mut doubted): (Option<MarkerV1>, bool),
) -> Result<(), Refusal> {
    // One key for all attempts: a repeated command gets the answer of the first one.
    let key = IdempotencyKey(draw(&*context.seams.entropy));
    loop {
        let said = context.cluster.ledger.write(Actor::fabric(context.cluster.me), Some(key), command.clone()).await;
        let index = match answer(&said, doubted) {
            Answer::Known(index) => Some(index),
            Answer::NotDone => None,
            Answer::Read if context.cluster.ledger.linearizable().await.is_ok() => {
                Some(context.cluster.ledger.read_at(|index, _| index))
            }
            Answer::Read | Answer::Unknown => {
                doubted = true;
                tokio::select! {
                    biased;
                    () = context.cluster.shutdown.cancelled() => {
                        held.until_seen(u64::MAX);
                        return said.map(drop).map_err(Refusal::from);
                    }
                    () = tokio::time::sleep(DOUBT) => continue,
                }
            }
        };
        index.into_iter().for_each(|index| held.until_seen(index));
        if let Ok(applied) = &said {
            context.cluster.caught_up(applied.index).await;
        }
        if let Some(note) = note
            && context.cluster.reached(index.unwrap_or(0)).await
            && let Err(error) = context.notes.given.remove(note)
        {
            tracing::warn!(%error, "the note of a machine that was given up stays until the next start");
        }
        return said.map(drop).map_err(Refusal::from);
    }
}

/// Whether the machine was confirmed here at the epoch at which it was being given up. It was started then, which
/// happens only after this node knows that it is still the owner. None when the node stops before that is known.
async fn runs_since(cluster: &Cluster, note: MarkerV1) -> Option<bool> {
    tokio::select! {
        biased;
        () = cluster.shutdown.cancelled() => return None,
        () = current(cluster.clone()) => {}
    }
    let placement = cluster.ledger.read(|state| state.machines.get(&note.machine).and_then(|record| record.placement));
    Some(placement.is_some_and(|now| now.node == cluster.me && now.epoch == note.epoch && now.confirmed))
}

/// After a start of the daemon: gives up again the machines that an earlier daemon was giving up, since its commands
/// may still be committed at any time. None of these machines is started here before the outcome is known.
///
/// # Errors
/// When the notes cannot be read: nothing may be started then.
pub fn resume(context: &Arc<Context>) -> std::io::Result<()> {
    for note in context.notes.given.load()? {
        let Some(held) = context.held.take_for_move(note.machine) else { continue };
        let context = context.clone();
        tokio::spawn(async move {
            let (machine, epoch) = (note.machine, note.epoch);
            match runs_since(&context.cluster, note).await {
                None => return held.keep(),
                Some(false) => {}
                Some(true) => {
                    // It had not been given up: only its note could not be removed.
                    let removed = context.notes.given.remove(note);
                    return tracing::info!(machine = %machine.short(), ?removed, "it was not given up after all");
                }
            }
            let reason = "its node's daemon ended while it gave the machine up".to_owned();
            let back_off_ms = BACKOFF.as_millis() as u64;
            let failed = Command::Failed { machine, epoch, reason, back_off_ms, here: false };
            let given = give_up(&context, &held, failed, (Some(note), true)).await;
            tracing::info!(machine = %machine.short(), ?given, "what a former daemon was giving up is settled");
        });
    }
    Ok(())
}

/// Runs one action; true when it found that the ledger has no record of the machine for this node.
async fn perform(
    context: &Context,
    held: &HeldGuard,
    action: &Action,
    record: Option<MachineRecord>,
) -> Result<bool, Refusal> {
    let runtime = &context.hosting.runtime;
    match *action {
        Action::Start { machine, epoch, clean } => {
            let Some(record) = record else { return Ok(false) };
            if clean {
                runtime.quarantine(machine, moment(&context.cluster)).await?;
            }
            start(context, held, &record, epoch).await?;
        }
        Action::Restart(machine) => {
            let Some(record) = record else { return Ok(false) };
            let epoch = record.placement.map_or(record.epoch, |placement| placement.epoch);
            runtime.stop(machine, GRACE).await?;
            start(context, held, &record, epoch).await?;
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
                    Ok(_) => logs::bring(context, &record).await,
                    Err(failure) if is_early(&failure) => return Err(failure),
                    Err(failure) => return Err(give_back(context, held, (&record, epoch), failure, false).await),
                }
            }
            // After the confirmation, the source of a move destroys its disk: the one here must be durable before.
            runtime.persist(machine).await?;
            submit(&context.cluster, held, Command::Confirm { machine, epoch }).await?;
            incoming::settled(context, machine, epoch)?;
        }
        Action::Ended { machine, epoch, restarts, code } => {
            submit(&context.cluster, held, Command::Ended { machine, epoch, restarts, code }).await?;
        }
        Action::Stop(machine) => runtime.stop(machine, GRACE).await?,
        Action::Destroy(machine, epoch) => {
            runtime.stop(machine, GRACE).await?;
            last_words(context, machine).await;
            runtime.destroy(machine).await?;
            submit(&context.cluster, held, Command::Forget { machine, epoch }).await?;
        }
        Action::Forget(machine, epoch) => submit(&context.cluster, held, Command::Forget { machine, epoch }).await?,
        Action::Quarantine(machine) => runtime.quarantine(machine, moment(&context.cluster)).await?,
        Action::Discard(machine) => {
            last_words(context, machine).await;
            runtime.destroy(machine).await?;
        }
        Action::Ask(machine) => return context.cluster.is_absent(machine).await,
        Action::Thaw(machine) => context.lease.thaw(machine).await?,
    }
    Ok(false)
}

async fn start(context: &Context, held: &HeldGuard, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let here = has_disk(context, record, epoch).await;
    match launch(context, record, epoch).await {
        Ok(()) => Ok(()),
        Err(failure) if is_early(&failure) => Err(failure),
        Err(failure) => {
            // Without this, a machine that only starts slowly would run here and elsewhere.
            if !here
                && let Err(error) = context.hosting.runtime.stop(record.id, Duration::ZERO).await
                && !matches!(error, RuntimeError::NotFound(_))
            {
                return Err(error.into());
            }
            Err(give_back(context, held, (record, epoch), failure, here).await)
        }
    }
}

/// Whether the disk here is the machine's own: this node has prepared it in this epoch before, so that the machine may
/// have run on it, or has confirmed the placement. A disk that was prepared for a move's data does not count until it
/// has the data: it is still empty.
async fn has_disk(context: &Context, record: &MachineRecord, epoch: u64) -> bool {
    let told = record.placement.is_some_and(|placement| placement.epoch == epoch && placement.confirmed);
    match context.hosting.runtime.status(record.id).await {
        Ok(status) => told || (status.epoch == epoch && !awaits_disk(context, record.id)),
        Err(RuntimeError::NotFound(_)) => false,
        Err(_) => told,
    }
}

/// Whether a move has brought the machine's disk, and the machine has not got it yet; also true if that is unknown.
fn awaits_disk(context: &Context, machine: MachineId) -> bool {
    let is_staged = |note: &MarkerV1| context.hosting.layers.is_prepared(note.id).unwrap_or(true);
    let notes = context.notes.coming.load();
    notes.map_or(true, |notes| notes.iter().any(|note| note.machine == machine && is_staged(note)))
}

/// Whether the machine is not at fault: its start is decided anew once there is a lease, or its volumes have their
/// content.
fn is_early(failure: &Refusal) -> bool {
    [UNLEASED, ready::FILLING].contains(&failure.code.as_str())
}

fn unleased() -> Refusal {
    Refusal::new(UNLEASED, "the lease of this node lapsed before the machine could start")
}

/// Tells the ledger that this node could not start the machine. It is tried again after a back-off that doubles; on
/// another node, unless its disk is `here`.
async fn give_back(
    context: &Context,
    held: &HeldGuard,
    (record, epoch): (&MachineRecord, u64),
    failure: Refusal,
    here: bool,
) -> Refusal {
    // The source of this move has no usable volume either, so the machine moves on from here to another copy.
    let has_moved = record.placement.is_some_and(|placement| raft_store::state::unsettled(&placement).is_some());
    let moves_on = has_moved && failure.code == volumes::damage::LOST;
    let here = here || (moves_on && context.hosting.runtime.persist(record.id).await.is_ok());
    let doubled = BACKOFF * 2u32.saturating_pow(record.failures.min(16));
    let back_off_ms = doubled.min(BACKOFF_MAX).as_millis() as u64;
    // It is read by people who do not know which node that was.
    let me = context.cluster.name.as_str();
    let reason = failure.message.replace("this node", me).replace("this host", me);
    let failed = Command::Failed { machine: record.id, epoch, reason, back_off_ms, here };
    // One that stays here may be started whenever that is done.
    let note = (!here).then_some(MarkerV1 { machine: record.id, id: MoveId([0; 16]), epoch });
    if let Some(Err(error)) = note.map(|note| context.notes.given.add(note)) {
        return Refusal::internal(format!("it cannot be noted that {} is given up: {error}", record.name));
    }
    give_up(context, held, failed, (note, false)).await.err().unwrap_or(failure)
}

async fn launch(context: &Context, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let room = context.hosting.room.borrow().clone();
    if room.full && context.hosting.runtime.status(record.id).await.is_err() {
        // It has no disk here yet, so it can start elsewhere.
        return Err(room.refusal(&context.cluster.name));
    }
    if !record.interfaces.is_empty() && record.placement.is_some_and(|placement| placement.confirmed) {
        // It may be in other networks than in its last run.
        context.networks.knows(record.revision).await;
    }
    if let Some(here) = waiting_guest(context, record).await? {
        return go_on(context, record, epoch, here).await;
    }
    let mut launch = prepare(context, record, epoch).await?;
    launch.secrets = crate::secrets::of_machine(&context.cluster, record).await?;
    // Kept until the machine has mounted them.
    let volumes = ready::attach(context, record, &mut launch.spec).await?;
    guests::dress(context, record, &mut launch).await?;
    // Determined again, since image and volumes may have taken long.
    launch.lease_deadline = lease_deadline(context, record, epoch)?;
    let (started, ()) = tokio::join!(context.hosting.runtime.start(&launch), logs::bring(context, record));
    drop(volumes);
    match started {
        Err(RuntimeError::LeaseOver(_)) => {
            context.hosting.runtime.stop(record.id, Duration::ZERO).await?;
            Err(unleased())
        }
        started => Ok(started?),
    }
}

/// A guest in this node's memory that goes on instead of booting.
async fn waiting_guest(context: &Context, record: &MachineRecord) -> Result<Option<Local>, Refusal> {
    let Some(placement) = record.placement.filter(|_| record.spec.options.is_vm()) else { return Ok(None) };
    let here = context.hosting.runtime.list().await?.iter().find(|machine| machine.id == record.id).map(local);
    // A frozen one that has not left was stopped before this action.
    Ok(here.filter(|here| super::goes_on(record, &placement, *here, true)))
}

/// Lets a guest go on that is `here`. If one that has arrived cannot, it goes back to its source, which still has
/// it. One that has come back boots then.
async fn go_on(context: &Context, record: &MachineRecord, epoch: u64, here: Local) -> Result<(), Refusal> {
    let (runtime, from) = (&context.hosting.runtime, here.epoch);
    let going = async {
        let room = context.hosting.room.borrow().clone();
        if from == AWAITING && room.full {
            return Err(room.refusal(&context.cluster.name));
        }
        let mut used = volumes::used(&context.cluster, record).into_iter();
        if from != AWAITING && used.any(|(mount, volume)| !mount.read_only && volume.options.outside.is_some()) {
            return Err(Refusal::new("volume", "its guest may have written to a server's disk from the other node"));
        }
        let (launch, begun) = tokio::join!(launch_of(context, record, epoch), ready::begin(context, record));
        let mut launch = begun.and(launch)?;
        // Restarts and limits that were asked for meanwhile follow.
        launch.requested_restarts = here.restarts;
        launch.spec.resources = here.limits.map_or(launch.spec.resources, |limits| limits.resources);
        let _volumes = ready::attach(context, record, &mut launch.spec).await?;
        guests::dress(context, record, &mut launch).await?;
        let order = (from == AWAITING).then(|| incoming::order_to_run(context, record.id)).transpose()?;
        let Some(monitor) = runtime.go_on(&launch, order.as_deref()).await? else { return Ok(()) };
        let ran = talk::expect(&mut BufReader::new(monitor), talk::DONE, GRACE).await;
        ran.map_err(|error| Refusal::new("start", format!("its guest did not go on: {error}")))
    };
    match tokio::join!(biased; going, logs::bring(context, record)).0 {
        Err(failure) if !is_early(&failure) && from == AWAITING => {
            runtime.destroy(record.id).await?;
            Err(failure)
        }
        Err(failure) if !is_early(&failure) => {
            runtime.stop(record.id, Duration::ZERO).await?;
            Err(Refusal::new(UNLEASED, failure.message))
        }
        ended => ended,
    }
}

/// Until when an exclusive machine may run here. This is determined when the machine starts, not when that was decided:
/// fetching its image may have taken long, and it may have another owner by now.
fn lease_deadline(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Option<Duration>, Refusal> {
    let deadline = || context.lease.deadline(record.id, epoch).ok_or_else(unleased);
    record.spec.exclusive.then(deadline).transpose()
}

/// The gateways of its first network: they resolve names in all of its networks.
fn resolvers(cluster: &Cluster, record: &MachineRecord) -> Vec<IpAddr> {
    let Some(first) = record.interfaces.first() else { return Vec::new() };
    cluster.ledger.read(|state| {
        let subnets = state.networks.get(&first.vni).into_iter().flat_map(|network| &network.subnets);
        subnets.filter_map(|subnet| subnet.gateway()).collect()
    })
}

/// Prepares everything that the machine needs here: its image, its volumes, and the disk that a move has brought.
async fn prepare(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Launch, Refusal> {
    let launch = launch_of(context, record, epoch).await?;
    // Both wait for the disk, so they run at the same time.
    let (begun, adopted) = tokio::join!(ready::begin(context, record), incoming::adopt(context, record, &launch));
    adopted.and(begun)?;
    Ok(launch)
}

/// The parameters with which a machine starts here. Fetches its image.
///
/// # Errors
/// When no node delivers the image, or an exclusive machine has no lease.
pub(crate) async fn launch_of(context: &Context, record: &MachineRecord, epoch: u64) -> Result<Launch, Refusal> {
    let image = context.hosting.image(record.image, &context.cluster).await?;
    let resources = limits(&record.spec, context.hosting.offered).resources;
    let mut spec = MachineSpec { resources, ..record.spec.clone() };
    let guarded = context.cluster.ledger.bounds_of(&record.tenant).filter(|bounds| bounds.is_guarded);
    (spec.options.guarded, spec.options.share_of) = (guarded.is_some(), guarded.map(|bounds| bounds.top));
    if spec.options.is_vm() {
        guests::hypervisor(context, record).await?;
    }
    context.hosting.engine.give(&*context.hosting.images, &*context.hosting.host, &mut spec.options).await?;
    Ok(Launch {
        id: record.id,
        epoch,
        requested_restarts: record.restarts,
        tenant: record.tenant.clone(),
        name: record.name.clone(),
        spec,
        image: record.image,
        rootfs: image.rootfs,
        config: super::image::told_by(image.config),
        resolvers: resolvers(&context.cluster, record),
        lease_deadline: lease_deadline(context, record, epoch)?,
        secrets: SecretFiles::default(),
    })
}
