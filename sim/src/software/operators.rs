//! An operator at every node creates machines, exclusive ones too, changes, restarts, labels, moves, stops, starts and
//! deletes them. Faults end their owners, which gives work to leases, takeovers and the reconciler.
//!
//! `invariants::machines_once` judges the result after the calm. The world checks in every step that no exclusive
//! machine runs twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::{Digest, MachineId, NodeId};
use fabric::model::{
    Attachment, Desired, Labels, MachineHistory, MachineOptions, MachineRecord, MachineSpec, Name, OnLoss, Publish,
    Quota, Resources, SERVICE_LABEL, VolumeRecord,
};
use raft_store::codes;
use raft_store::command::{Actor, Command, VolumeCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use smartnode_api::backend::{Backend, MachineBackend, MachineView, NewMachine, OperationState, Write};
use smartnode_api::failure::Failure;
use smartnode_api::types::MachineChange;
use smartnode_backend::NodeBackend;
use smartnode_daemon::Node;
use smartnode_machines::context::Context;
use smartnode_machines::moving;
use smartnode_machines::operations::Progress;
use smartnode_member::founding::DEFAULT_TENANT;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::actor::{Blow, Boot, Harm, HostId, Recorder, Stroke};
use crate::invariants::moved::{Destroyed, DiskEvent, Moved};
use crate::invariants::orders::{Orders, Outcome, Ticket, Value};
use crate::invariants::own_disk::OwnDisks;
use crate::invariants::takeovers::Takeover;
use crate::invariants::writers::Writers;
use crate::invariants::{as_recorded, machines_once, promises, services};
use crate::kernel::{FakeRuntime, Running};
use crate::scenario::Strike;
use crate::software::budget::Budget;
use crate::software::history::{is_shown, is_whole};
use crate::software::{database, guests, outside, served, sharing, strikes};

/// Most machines in the cluster at once.
const MACHINES_MAX: usize = 8;
/// Machines that fit on a host, whose guarantees fill it. All machines fit on the smallest world of three hosts.
const MACHINES_PER_HOST: u64 = 3;
/// CPU guarantee of each machine, of a host's eight cores.
const CPU_MILLIS: u32 = 2_500;
/// Shortest and longest pause between two operations of one operator, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 300..2_000;
/// Probability that an operator's next operation is a move.
const MOVES: f64 = 0.3;
/// Probability that a move's source is cut off in SWITCH, and the interval at which the operator checks for that phase.
const BLOWS: f64 = 0.1;
const STRUCK: &str = "cut-off-in-switch";
const LOOK: Duration = Duration::from_millis(2);
/// Probability that an operator first reads all machines.
const LOOKS: f64 = 0.15;
/// Probability that an operator changes the service instead of a machine.
const CHANGES_SERVICE: f64 = 0.1;
/// The label that operators change.
const TURN: &str = "turn";
/// Delay of the cut after SWITCH has begun, so that the request, or its answer, may arrive or not.
const BLOW_AFTER_MS: std::ops::Range<u64> = 0..16;
/// Duration of the cut: a write times out after ten seconds.
const BLOW_US: std::ops::Range<u64> = 1_000_000..25_000_000;
/// Probability that a move takes a machine that was just placed, if there is one.
const MOVES_NEW: f64 = 0.5;
/// The kind of a move in the list of operations.
const MOVE: &str = "move";
/// Ports that machines publish, and how many machines may publish the same one.
const PORTS: std::ops::Range<u16> = 8_000..8_004;
const PORT_SHARED_BY: usize = 2;
/// Probability that a machine publishes a port, and that it does so as part of a service.
const PUBLISHES: f64 = 0.5;
const SERVES: f64 = 0.5;
/// The network of each tenant, its addresses, and the probability that a machine is in it.
const NETWORK: &str = "lan";
const SUBNETS: [&str; 2] = ["172.30.0.0/24", "fd05::/64"];
const JOINS: f64 = 0.7;
/// The image of every machine.
const IMAGE: &str = "simulated";
/// The code of a request whose outcome is unknown.
const TIMEOUT: &str = "timeout";
/// A tenant below the first one, whose quota covers the machines of both.
const LOWER: &str = "lower";

#[derive(Default)]
struct OperatorsState {
    /// The kernel of machines on each host that has booted.
    kernels: BTreeMap<HostId, Arc<FakeRuntime>>,
    nodes: BTreeMap<NodeId, HostId>,
    /// The running nodes.
    contexts: BTreeMap<HostId, Arc<Context>>,
    blows: BTreeMap<HostId, Blow>,
    moved: Moved,
    disks: OwnDisks,
    writers: Writers,
    /// The ledger index at which each host's machines were last read.
    scanned: BTreeMap<HostId, u64>,
    orders: Orders,
    /// Machines that the service has had. It deletes them when it needs to.
    served: BTreeSet<MachineId>,
    /// The last label that was ordered. No label is used twice.
    label: u64,
    /// Names of machines whose creation was refused. None of them may ever exist.
    refused: BTreeSet<Name>,
    /// How often each situation that depends on chance has occurred.
    reached: BTreeMap<String, u64>,
    /// Kills that a script asks for, the next one first.
    strikes: VecDeque<Strike>,
    acknowledged: u64,
    /// Highest epoch of any machine.
    epochs: u64,
}

/// The operators. Clones share their knowledge.
#[derive(Clone)]
pub struct Operators {
    known: Arc<Mutex<OperatorsState>>,
    budget: Budget,
}

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

/// Harm during a move.
enum Fate {
    /// Its source is cut off, so many milliseconds after SWITCH has begun, for so many microseconds.
    CutOff(u64, u64),
    /// A daemon is killed.
    Strike(Strike),
}

/// A request of an operator.
enum Order {
    /// A command that concerns no single machine.
    Ledger(Command),
    Make(Name, Box<NewMachine>),
    Want(Box<MachineRecord>, Desired),
    Restart(Box<MachineRecord>),
    Label(Box<MachineRecord>, u64),
    Change(Box<MachineRecord>, Box<MachineChange>),
}

impl Order {
    /// The value to which it sets an existing machine.
    fn value(&self) -> Option<(MachineId, Value)> {
        match self {
            Order::Ledger(_) | Order::Make(..) | Order::Restart(_) | Order::Change(..) => None,
            Order::Want(record, desired) => Some((record.id, Value::Desired(*desired))),
            Order::Label(record, label) => Some((record.id, Value::Label(*label))),
        }
    }
}

/// Describes a request and its answer. For a new machine the text has its name and id, so that a timeline can follow
/// both.
fn told(order: &Order, answer: &Result<Option<MachineView>, Failure>) -> String {
    let what = match order {
        Order::Ledger(command) => format!("{} {}", command.verb(), command.about()),
        Order::Make(tenant, new) => match answer {
            Ok(Some(made)) => format!("create-machine {tenant}/{} as {}", new.name, made.record.id),
            _ => format!("create-machine {tenant}/{}", new.name),
        },
        Order::Want(record, desired) => format!("{desired:?} {}", record.id),
        Order::Restart(record) => format!("restart-machine {}", record.id),
        Order::Label(record, label) => format!("label {label} {}", record.id),
        Order::Change(record, change) => format!("update-machine {} restart: {}", record.id, change.restart),
    };
    let revision = answer.as_ref().map(|view| view.as_ref().map_or(0, |view| view.record.revision));
    format!("operator {what}: {:?}", revision.map_err(|failure| &failure.refusal.code))
}

/// The outcome of a request, by its answer.
fn outcome<T>(answer: &Result<T, Failure>) -> Outcome {
    match answer {
        Ok(_) => Outcome::Done,
        Err(failure) if failure.refusal.code == TIMEOUT => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    }
}

impl OperatorsState {
    /// Describes all violations by the machines that a read between these times returned.
    fn shown(&mut self, ledger: &Ledger, read: (u64, u64)) -> Vec<String> {
        let see = |id: MachineId| {
            let record =
                ledger.read(|state| state.machines.get(&id).map(|it| (it.desired, it.spec.labels.get(TURN).cloned())));
            let (desired, label) = record.unzip();
            let label = label.map(|label| label.and_then(|label| label.parse().ok()).unwrap_or(0));
            (id, desired.unwrap_or(Desired::Deleted), label)
        };
        let there = |state: &State| {
            let refused = state.machines.values().find(|record| self.refused.contains(&record.name));
            refused.map(|record| format!("I2: machine {} is there, and was refused", record.name))
        };
        let refused = ledger.read(there);
        let cut = ledger.read(|state| {
            let mut machines = state.machines.values().filter(|record| is_operated(record));
            // The ledger itself writes the history.
            let asked = |record: &MachineRecord| MachineOptions {
                history: MachineHistory::default(),
                ..record.spec.options.clone()
            };
            machines.find(|record| asked(record) != options(&record.name)).map(|record| record.name.clone())
        });
        let cut = cut.map(|name| format!("I2: machine {name} has lost options, or got others"));
        let seen: Vec<_> = self.orders.machines().into_iter().map(see).collect();
        let judge = |(id, desired, label): (MachineId, Desired, Option<u64>)| {
            let values = [Some(Value::Desired(desired)), label.map(Value::Label)].into_iter().flatten();
            values.filter_map(|value| self.orders.shown(id, value, read)).collect::<Vec<_>>()
        };
        seen.into_iter().flat_map(judge).chain(refused).chain(cut).collect()
    }
}

/// Whether operators change a machine. They only move those of other workloads.
fn is_operated(record: &MachineRecord) -> bool {
    !served::is_served(record) && !database::owns(&record.tenant)
}

fn has_volume(record: &MachineRecord) -> bool {
    !record.spec.options.volumes.is_empty()
}

/// A machine to move and its destination, if there is any. With `wanted`, the machine has a volume.
fn next_move(ledger: &Ledger, wanted: bool, rng: &mut StdRng) -> Option<(MachineRecord, NodeId)> {
    let (movable, nodes) = ledger.read(|state| {
        let placed = state.machines.values().filter(|record| record.placement.is_some());
        let movable = placed.filter(|record| record.desired != Desired::Deleted);
        let movable: Vec<_> = movable.filter(|record| !wanted || has_volume(record)).cloned().collect();
        (movable, state.nodes.keys().copied().collect::<Vec<_>>())
    });
    // A machine that was just placed may not have started yet: its move then takes what exists of it.
    let new: Vec<_> = movable
        .iter()
        .filter(|record| record.placement.is_some_and(|at| !at.confirmed && at.moving.is_none()))
        .collect();
    let record = match new.choose(rng) {
        Some(record) if rng.random_bool(MOVES_NEW) => (*record).clone(),
        _ => movable.choose(rng)?.clone(),
    };
    let owner = record.placement.map(|placement| placement.node);
    let others: Vec<_> = nodes.into_iter().filter(|node| Some(*node) != owner).collect();
    Some((record, *others.choose(rng)?))
}

/// A port to publish, if one is chosen that few machines have.
fn next_port(ledger: &Ledger, rng: &mut StdRng) -> Option<Publish> {
    let host_port = rng.random_range(PORTS);
    let has = |record: &MachineRecord| record.spec.publish.iter().any(|port| port.host_port == host_port);
    let others = ledger.read(|state| state.machines.values().filter(|record| has(record)).count());
    let publishes = others < PORT_SHARED_BY && rng.random_bool(PUBLISHES);
    publishes.then_some(Publish { ip: None, host_port, machine_port: 80 })
}

/// Options that an earlier version of the program does not know. They follow from the machine's name, so that a reader
/// can check that none of them was lost.
fn options(machine: &Name) -> MachineOptions {
    let sum = machine.as_str().bytes().map(u64::from).sum::<u64>();
    let draw = sum % 4;
    let unknown = (draw == 0).then(|| ("later".to_owned(), machine.to_string().into()));
    let on_loss = if draw == 1 { OnLoss::Wait } else { OnLoss::Restart };
    let volumes = [(draw == 2).then(|| format!("{machine}:/data")), (sum % 8 == 6).then(|| format!("{machine}-b:/b"))];
    let volumes = volumes.into_iter().flatten().chain(sharing::mount(sum)).collect();
    let options = MachineOptions { on_loss, unknown: unknown.into_iter().collect(), volumes, ..Default::default() };
    guests::options(options, machine, sum)
}

/// Time between two rounds of copies: short enough for all copies to be complete at the end of the calm.
const COPIED_EVERY_MS: u64 = 2_000;

/// Orders a volume that is a folder of a host or, if there are enough, a copy of a volume that has none.
fn next_copies(ledger: &Ledger) -> Option<Order> {
    if let Some(command) = ledger.read(outside::next) {
        return Some(Order::Ledger(command));
    }
    let is_single = |it: &VolumeRecord| it.copies_wanted == 0 && !it.deleted && it.options.outside.is_none();
    let single =
        ledger.read(|state| state.volumes.values().find(|it| is_single(it) && it.snapshot_of.is_none()).cloned())?;
    let change = VolumeCommand::Change {
        tenant: single.tenant,
        name: single.name,
        size_bytes: None,
        copies: Some(1),
        every_ms: Some(COPIED_EVERY_MS),
        expected_revision: None,
    };
    Some(Order::Ledger(Command::Volume(Box::new(change))))
}

/// Gives a machine other limits, and sometimes another environment, which requires a restart.
fn changed(record: Box<MachineRecord>, rng: &mut StdRng) -> Order {
    let mut spec = record.spec.clone();
    spec.resources.memory_bytes = rng.random_range(1..5_u64) * (64 << 20);
    let restart = rng.random_bool(0.3);
    if restart && !spec.options.is_vm() {
        spec.env = vec![(TURN.to_owned(), rng.random::<u32>().to_string())];
    }
    Order::Change(record, Box::new(MachineChange { spec, restart, pull: false, keep_disk: false }))
}

fn waiting_reasons(state: &State) -> Vec<String> {
    let reason =
        |it: &MachineRecord| Some(format!("machine {:?} ({}) is waiting: {}", it.id, it.name, it.waiting.as_ref()?));
    state.machines.values().filter_map(reason).collect()
}

/// Whether a machine waits for its disk.
fn waits(record: &MachineRecord) -> bool {
    record.spec.options.on_loss == OnLoss::Wait && record.placement.is_some() && record.waiting.is_some()
}

fn spec(exclusive: bool, publish: Option<Publish>, service: Option<String>, network: Option<Name>) -> MachineSpec {
    MachineSpec {
        resources: Resources { cpu_millis: CPU_MILLIS, ..Resources::default() },
        publish: publish.into_iter().collect(),
        labels: service.map(|name| (SERVICE_LABEL.to_owned(), name)).into_iter().collect(),
        exclusive,
        networks: network.map(|network| Attachment { network, addresses: vec![] }).into_iter().collect(),
        ..MachineSpec::new(name(IMAGE))
    }
}

impl fmt::Debug for Operators {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operators").field("budget", &self.budget).finish_non_exhaustive()
    }
}

impl Operators {
    /// Operators that together may start as many operations as `budget` allows.
    pub fn new(budget: Budget) -> Self {
        Operators { known: Arc::default(), budget }
    }

    fn known(&self) -> MutexGuard<'_, OperatorsState> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Works at one node until the calm begins.
    pub async fn work(&self, boot: &Boot, node: &Node) {
        let (backend, context) = (node.backend(), node.context());
        let ledger = &context.cluster.ledger;
        {
            let mut known = self.known();
            known.kernels.insert(boot.host, boot.machines.clone());
            known.contexts.insert(boot.host, context.clone());
            known.nodes.insert(ledger.node(), boot.host);
            known.blows.insert(boot.host, boot.blow.clone());
        }
        let mut rng = StdRng::seed_from_u64(boot.seed);
        let mut chance = StdRng::seed_from_u64(!boot.seed);
        // One move at a time, since it may last as long as the partition that it waits for.
        let mut moving = JoinSet::new();
        while boot.recorder.world_us() < boot.calm_us {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            let ended = moving.try_join_next().is_some();
            if (moving.is_empty() || ended) && rng.random_bool(MOVES) {
                let wanted = self.known().strikes.front().copied();
                let next = next_move(ledger, wanted.is_some(), &mut rng);
                if let Some((record, to)) = next.filter(|_| self.budget.take()) {
                    let is_cut = rng.random_bool(BLOWS);
                    let cut = is_cut.then(|| (rng.random_range(BLOW_AFTER_MS), rng.random_range(BLOW_US)));
                    let strike = wanted.or_else(|| strikes::drawn(&mut chance).filter(|_| has_volume(&record)));
                    let fate = strike.map(Fate::Strike).or(cut.map(|(after, length)| Fate::CutOff(after, length)));
                    moving.spawn(self.clone().move_machine(boot.recorder.clone(), context.clone(), (record, to), fate));
                }
                continue;
            }
            if !is_whole(ledger) {
                continue;
            }
            if rng.random_bool(LOOKS) {
                self.look(boot, ledger).await;
            }
            let order = match rng.random_bool(CHANGES_SERVICE) {
                true => Some(Order::Ledger(served::next(ledger, &mut rng))),
                false => self.next(boot, ledger, &mut rng),
            };
            let Some(order) = order else { continue };
            if !self.budget.take() {
                return;
            }
            self.order(boot, ledger, &backend, order).await;
        }
    }

    /// Sends a request, and notes the result.
    async fn order(&self, boot: &Boot, ledger: &Ledger, backend: &NodeBackend, order: Order) {
        let begun_us = boot.recorder.world_us();
        // The order is noted before it is sent, so that it counts as unknown if this host crashes.
        let ticket = order.value().map(|(id, value)| {
            let mut known = self.known();
            known.orders.found(id);
            known.orders.begin(id, value, begun_us)
        });
        let write = Write { caller: backend.root(), idempotency: None, if_revision: None, dry_run: false };
        let answer = match &order {
            Order::Ledger(command) => {
                let done = ledger.write(Actor::fabric(ledger.node()), None, command.clone()).await;
                done.map(|_| None).map_err(Failure::from)
            }
            Order::Make(tenant, new) => backend.create_machine(&write, tenant, NewMachine::clone(new)).await.map(Some),
            Order::Want(record, desired) => {
                backend.set_desired(&write, &record.tenant, &record.name, *desired).await.map(Some)
            }
            Order::Restart(record) => backend.restart(&write, &record.tenant, &record.name).await.map(Some),
            Order::Label(record, label) => {
                let labels = Labels::from([(TURN.to_owned(), label.to_string())]);
                backend.update_labels(&write, &record.tenant, &record.name, labels).await.map(Some)
            }
            Order::Change(record, change) => {
                let write = Write { if_revision: Some(record.revision), ..write };
                let change = MachineChange::clone(change);
                backend.update_machine(&write, &record.tenant, &record.name, change).await.map(Some)
            }
        };
        boot.recorder.event(format_args!("{}", told(&order, &answer)));
        let mut known = self.known();
        known.acknowledged += u64::from(answer.is_ok());
        let (outcome, now_us) = (outcome(&answer), boot.recorder.world_us());
        match (&order, &answer) {
            (Order::Make(..), Ok(Some(made))) => {
                known.orders.made(made.record.id, begun_us, now_us);
            }
            (Order::Make(_, new), Err(_)) if outcome == Outcome::Refused => {
                known.refused.insert(new.name.clone());
            }
            _ => {}
        }
        let end = |ticket: Ticket| known.orders.end(ticket, outcome, now_us);
        ticket.and_then(end).into_iter().for_each(|found| boot.recorder.violation(&found));
        if let (Order::Make(_, new), true) = (&order, answer.is_ok())
            && new.spec.options != MachineOptions::default()
        {
            *known.reached.entry("options".to_owned()).or_default() += 1;
        }
        if matches!((&order, &answer), (Order::Change(..), Ok(_))) {
            *known.reached.entry("updated".to_owned()).or_default() += 1;
        }
        if matches!(&answer, Err(failure) if failure.refusal.code == codes::QUOTA) {
            *known.reached.entry("quota-refused".to_owned()).or_default() += 1;
        }
    }

    /// Reads all machines linearizably, and judges the result.
    async fn look(&self, boot: &Boot, ledger: &Ledger) {
        let begun_us = boot.recorder.world_us();
        if is_shown(ledger).await {
            let found = self.known().shown(ledger, (begun_us, boot.recorder.world_us()));
            found.into_iter().for_each(|found| boot.recorder.violation(&found));
        }
    }

    /// Describes all violations by the machines after the calm, when all ledger replicas are equal.
    pub fn settled(&self, ledger: &Ledger) -> Vec<String> {
        self.known().shown(ledger, (u64::MAX, u64::MAX))
    }

    /// Moves a machine, as the admin port does.
    async fn move_machine(
        self,
        recorder: Recorder,
        context: Arc<Context>,
        (record, to): (MachineRecord, NodeId),
        fate: Option<Fate>,
    ) {
        let begun = context.operations.begin(MOVE, Some(record.tenant.clone()), record.name.as_str());
        let Ok(progress) = begun else { return };
        recorder.event(format_args!("operator moves {} to {}", record.id, to.short()));
        let moved = moving::driver::move_machine(&context, &record, to, None, &progress);
        let struck = async {
            match fate {
                Some(Fate::CutOff(after_ms, length_us)) => {
                    self.cut_off(&record, &progress, (after_ms, length_us)).await;
                }
                Some(Fate::Strike(strike)) => self.strike(&context, (&record, to), &progress, strike).await,
                None => {}
            }
            std::future::pending::<()>().await;
        };
        let answer = tokio::select! {
            biased;
            answer = moved => answer,
            () = struck => return,
        };
        let told = answer.as_ref().map_err(|refusal| refusal.code.clone());
        recorder.event(format_args!("operator's move of {}: {told:?}", record.id));
        self.known().acknowledged += u64::from(answer.is_ok());
        if answer.is_ok() && progress.view().moves.len() > 1 {
            *self.known().reached.entry("moved-together".to_owned()).or_default() += 1;
        }
        match answer {
            Ok(()) => progress.done(),
            Err(refusal) => progress.failed(refusal),
        }
    }

    /// Cuts off the source of a move while SWITCH is proposed.
    async fn cut_off(&self, record: &MachineRecord, progress: &Progress, (after_ms, length_us): (u64, u64)) {
        while progress.view().phase != "switch" {
            sleep(LOOK).await;
        }
        sleep(Duration::from_millis(after_ms)).await;
        let known = self.known();
        let source = record.placement.and_then(|placement| known.nodes.get(&placement.node));
        let stroke = Stroke { harm: Harm::CutOff, situation: STRUCK, length_us };
        source.and_then(|host| known.blows.get(host)).into_iter().for_each(|blow| blow.fall(stroke));
    }

    /// Kills a daemon in a phase of a move.
    async fn strike(
        &self,
        context: &Context,
        (record, to): (&MachineRecord, NodeId),
        progress: &Progress,
        strike: Strike,
    ) {
        while guests::phase(&progress.view().phase) != strike.phase {
            sleep(LOOK).await;
        }
        let Some(victim) = strikes::victim(&context.cluster.ledger, record, to, strike.victim) else { return };
        let mut known = self.known();
        let host = known.nodes.get(&victim).filter(|host| known.contexts.contains_key(host));
        let Some(blow) = host.and_then(|host| known.blows.get(host)).cloned() else { return };
        // Two moves may have waited for the same scripted kill.
        if strike.scripted && known.strikes.pop_front_if(|next| *next == strike).is_none() {
            return;
        }
        let (harm, situation) = (Harm::Kill(strike.scripted), strike.situation());
        blow.fall(Stroke { harm, situation, length_us: strike.down_us });
    }

    /// Adds a kill for the next move of a machine with a volume.
    pub fn expect_strike(&self, strike: Strike) {
        self.known().strikes.push_back(strike);
    }

    /// Describes a scripted kill that no move has met yet.
    pub fn spared(&self) -> Option<String> {
        let known = self.known();
        known.strikes.front().map(|strike| format!("no move has met this yet: {}", strike.situation()))
    }

    /// Describes the first violation by the machines that run now.
    pub fn judge(
        &self,
        running: &[(HostId, Running)],
        destroyed: &[Destroyed],
        (takeovers, told): (&[Takeover], &[DiskEvent]),
    ) -> Option<String> {
        let mut known = self.known();
        let OperatorsState { moved, disks, writers, contexts, orders, served, scanned, .. } = &mut *known;
        for (host, at) in &*contexts {
            at.cluster.ledger.read_at(|index, state| {
                if scanned.insert(*host, index) != Some(index) {
                    served.extend(served::machines(state));
                    writers.learn(state);
                }
            });
        }
        takeovers.iter().for_each(|takeover| moved.taken_over(*takeover));
        told.iter().for_each(|told| moved.told(*told));
        let mut destroyed = destroyed.iter();
        let lost = destroyed.find_map(|copy| {
            let may_be_deleted = orders.may_be_deleted(copy.machine) || served.contains(&copy.machine);
            moved.destroyed(copy, may_be_deleted)
        });
        let placed = |host, id| {
            contexts.get(&host).and_then(|at| at.cluster.ledger.read(|state| state.machines.get(&id)?.placement))
        };
        let waits = |host, id| {
            let is_to = |state: &State| state.machines.get(&id).map(|record| record.spec.options.on_loss);
            contexts.get(&host).and_then(|at| at.cluster.ledger.read(is_to)) == Some(OnLoss::Wait)
        };
        let found = lost.or_else(|| moved.check(running, placed)).or_else(|| disks.check(running, waits));
        found.or_else(|| writers.check(running))
    }

    /// Drops a boot that has ended, and counts the moves whose source or destination it was.
    pub fn ended(&self, host: HostId) {
        let mut known = self.known();
        let mut reached = Vec::new();
        for (source, context) in &known.contexts {
            let moves = context.operations.list().into_iter();
            for view in moves.filter(|view| view.kind == MOVE && view.state == OperationState::Running) {
                let place = context.cluster.ledger.read(|state| {
                    let mut machines = state.machines.values();
                    machines.find(|record| record.name.as_str() == view.subject)?.placement
                });
                let Some(place) = place.filter(|place| place.node == context.cluster.me) else { continue };
                let phase = view.phase.replace(' ', "-");
                if *source == host {
                    reached.push(format!("source-ends-in-{phase}"));
                } else if place.moving.is_some_and(|moving| known.nodes.get(&moving.to) == Some(&host)) {
                    reached.push(format!("destination-ends-in-{phase}"));
                }
            }
        }
        for what in reached {
            *known.reached.entry(what).or_default() += 1;
        }
        let gone = known.contexts.remove(&host);
        drop(known);
        drop(gone);
    }

    /// The next request, if there is any.
    fn next(&self, boot: &Boot, ledger: &Ledger, rng: &mut StdRng) -> Option<Order> {
        let (first, lower) = (name(DEFAULT_TENANT), name(LOWER));
        let tenant = if rng.random_bool(0.5) { first.clone() } else { lower.clone() };
        let (made, image, joined, limited, machines) = ledger.read(|state| {
            let made = state.tenants.contains_key(&lower);
            let image = state.images.contains_key(&(tenant.clone(), name(IMAGE)));
            let limited = state.tenants.get(&first).is_some_and(|record| record.quota.machines.is_some());
            let joined = state.network_by_name(&tenant, &name(NETWORK)).is_some();
            let machines = state.machines.values().filter(|record| is_operated(record)).cloned();
            (made, image, joined, limited, machines.collect::<Vec<_>>())
        });
        if !made {
            let command = Command::CreateTenant { name: lower, parent: Some(first), quota: Quota::default() };
            return Some(Order::Ledger(command));
        }
        if !image {
            let digest = Digest::of(IMAGE.as_bytes());
            let image = name(IMAGE);
            return Some(Order::Ledger(Command::PutImage {
                tenant,
                name: image,
                digest,
                size_bytes: 1,
                expected_revision: None,
            }));
        }
        if !joined {
            // Both tenants use the same addresses.
            let subnets = SUBNETS.iter().filter_map(|subnet| subnet.parse().ok()).collect();
            let (name, mtu, firewall) = (name(NETWORK), None, vec![]);
            return Some(Order::Ledger(Command::CreateNetwork { tenant, name, subnets, mtu, firewall }));
        }
        let most = (MACHINES_MAX as u64).min(MACHINES_PER_HOST * boot.hosts);
        if !limited {
            let quota = Quota { machines: Some(most as u32), ..Quota::default() };
            return Some(Order::Ledger(Command::SetQuota { name: first, quota, expected_revision: None }));
        }
        // Operators ask for one machine more than the quota allows, which must be refused.
        let fresh = machines.len() as u64 <= most && rng.random_bool(0.5);
        if fresh || machines.is_empty() {
            let own = name(&format!("m{:08x}", rng.random::<u32>()));
            let publish = next_port(ledger, rng);
            let service = publish.filter(|_| rng.random_bool(SERVES)).map(|port| format!("s{}", port.host_port));
            let network = rng.random_bool(JOINS).then(|| name(NETWORK));
            let spec = spec(rng.random_bool(0.6), publish, service, network);
            let spec = guests::fitted(sharing::fitted(MachineSpec { options: options(&own), ..spec }));
            let new = NewMachine { name: own, spec, desired: Desired::Running };
            return Some(Order::Make(tenant, Box::new(new)));
        }
        let record = Box::new(machines[rng.random_range(0..machines.len())].clone());
        match (rng.random_range(0..6), record.desired) {
            (_, Desired::Deleted) => None,
            (0, _) => Some(Order::Want(record, Desired::Deleted)),
            (1, Desired::Running) => Some(Order::Want(record, Desired::Stopped)),
            (_, Desired::Stopped) => Some(Order::Want(record, Desired::Running)),
            (2, _) => Some(Order::Restart(record)),
            (3, _) => {
                let mut known = self.known();
                known.label += 1;
                Some(Order::Label(record, known.label))
            }
            (4, _) if waits(&record) => {
                self.known().disks.abandon(record.id);
                Some(Order::Ledger(Command::UseDisk { machine: record.id, own: false, expected_revision: None }))
            }
            (5, _) => Some(changed(record, rng)),
            _ => next_copies(ledger),
        }
    }

    /// Describes all violations by the machines after the calm, based on the ledger of a host that is up. `must_run`
    /// selects the tenants whose machines and services have to be running.
    pub fn verdict(&self, up: &[HostId], ledger: &Ledger, must_run: &dyn Fn(&Name) -> bool) -> Vec<String> {
        let mut known = self.known();
        let nodes = known.nodes.clone();
        let alive = known.contexts.iter().filter(|(host, _)| up.contains(host)).map(|(_, context)| context.cluster.me);
        let alive: BTreeSet<NodeId> = alive.collect();
        let (wanted, epochs, left) = ledger.read(|state| {
            let left = state.machines.values().filter(|record| record.desired == Desired::Deleted);
            let left: Vec<_> = left.map(|record| format!("I9: machine {:?} should be gone", record.id)).collect();
            // A machine whose node is lost with its disk waits until an operator abandons the disk.
            let stuck = |record: &MachineRecord| {
                waits(record) && record.placement.is_some_and(|placement| !alive.contains(&placement.node))
            };
            let running = state.machines.values().filter(|record| record.desired == Desired::Running);
            let running = running.filter(|record| must_run(&record.tenant));
            let running = running.filter(|record| !stuck(record) && !sharing::lacks_volumes(state, record, &alive));
            let running =
                running.filter(|record| record.placement.is_some() || promises::fits_somewhere(state, record));
            let place = |record: &fabric::model::MachineRecord| {
                record.placement.and_then(|placement| Some((*nodes.get(&placement.node)?, placement.epoch)))
            };
            let wanted: BTreeMap<_, _> = running.map(|record| (record.id, place(record))).collect();
            (wanted, state.machines.values().map(|record| record.epoch).max().unwrap_or(0), left)
        });
        known.epochs = epochs;
        let kernels = up.iter().filter_map(|host| known.kernels.get(host).map(|kernel| (*host, kernel)));
        let running: Vec<(HostId, Running)> = kernels
            .flat_map(|(host, kernel)| kernel.running().into_iter().map(move |machine| (host, machine)))
            .filter(|(_, it)| ledger.read(|state| state.machines.get(&it.id).is_none_or(|it| must_run(&it.tenant))))
            .collect();
        let mut failed = machines_once::check(&wanted, &running);
        let given = |(host, machine): &(HostId, Running)| {
            Some((*host, machine.id, known.kernels.get(host)?.given(machine.id)?))
        };
        let recorded = ledger.read(|state| state.machines.iter().map(|(id, it)| (*id, it.spec.clone())).collect());
        failed.extend(as_recorded::check(&recorded, &running.iter().filter_map(given).collect::<Vec<_>>()));
        failed.extend(left);
        failed.extend(ledger.read(|state| services::check(state, must_run)));
        failed.extend(ledger.read(outside::check));
        if ledger.read(served::is_replaced) {
            known.reached.insert("service-replaced".to_owned(), 1);
        }
        let closed = known.contexts.iter().filter(|(host, _)| up.contains(host)).flat_map(|(host, context)| {
            let unpublished = context.hosting.unpublished.borrow();
            unpublished.values().map(|why| format!("I3: {host}: {why}")).collect::<Vec<_>>()
        });
        failed.extend(closed);
        if !failed.is_empty() {
            failed.extend(ledger.read(waiting_reasons));
            let owned = wanted.iter().filter_map(|(id, place)| Some((id, known.kernels.get(&place.as_ref()?.0)?)));
            failed.extend(owned.map(|(id, kernel)| format!("machine {id:?} at its owner: {}", kernel.describe(*id))));
        }
        failed
    }

    /// Counts of operations and situations.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let known = self.known();
        let mut counts = known.reached.clone();
        counts.insert("orders".to_owned(), known.acknowledged);
        counts.insert("epochs".to_owned(), known.epochs);
        counts.insert("moved".to_owned(), known.moved.arrived());
        counts
    }
}
