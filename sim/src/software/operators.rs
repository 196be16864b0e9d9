//! On every node, a simulated operator creates, updates, restarts, labels, moves, stops, starts and deletes machines,
//! including exclusive ones. Faults kill the nodes that own these machines, which exercises leases, takeovers and the
//! reconciler.
//!
//! `invariants::machines_once` checks the final state. The simulator checks at every step that no exclusive machine has
//! two instances.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{
    Attachment, Desired, Labels, MachineOptions, MachineRecord, MachineSpec, Name, OnLoss, Publish, Quota, Resources,
    SERVICE_LABEL, VolumeRecord,
};
use fabric::{Code, Digest, MachineId, NodeId};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, VolumeCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::{MachineView, NewMachine, OperationState, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::MachineChange;
use smartnode_cluster::{DEFAULT_TENANT, Progress};
use smartnode_daemon::Node;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::actor::{Boot, FaultTrigger, HostId, Recorder, TargetedFault, TargetedFaultKind};
use crate::invariants::machine_commands::{Outcome, Value, WriteHandle, WriteHistory};
use crate::invariants::migrated_disks::{DestroyedCopy, DiskEvent, MoveChecker};
use crate::invariants::own_disk::OwnDisks;
use crate::invariants::takeovers::Takeover;
use crate::invariants::writers::Writers;
use crate::invariants::{applied_spec, capacity, lease_waivers, machines_once, services};
use crate::kernel::{FakeRuntime, RunningMachine};
use crate::scenario::MoveKill;
use crate::software::budget::Budget;
use crate::software::handles::NodeHandles;
use crate::software::history::{is_full_replica, is_up_to_date};
use crate::software::machine_options::{has_requested_options, options_for};
use crate::software::{database, external_volumes, guests, lan, move_kills, service, sharing, stationary};
use crate::trace_events::MachineCreated;

/// Maximum machines in the cluster at once.
const MACHINES_MAX: usize = 8;
/// Number of machines whose CPU guarantees fit on one host. Three hosts, the minimum, can hold all machines.
const MACHINES_PER_HOST: u64 = 3;
/// CPU guarantee of each machine. A host has eight cores.
const CPU_MILLIS: u32 = 2_500;
/// Delay between an operator's operations.
const PAUSE_MS: std::ops::Range<u64> = 300..2_000;
/// Probability that an operator's next operation is a move.
const MOVE_CHANCE: f64 = 0.3;
/// Probability that a move's source is isolated during the switch phase, in which ownership changes.
const ISOLATE_CHANCE: f64 = 0.1;
const ISOLATED_COUNTER: &str = "cut-off-in-switch";
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Probability that an operator reads and checks all machines before its next request.
const READ_CHANCE: f64 = 0.15;
/// Probability that an operator changes the service instead of a machine.
const SERVICE_CHANCE: f64 = 0.1;
/// The label that operators change.
const LABEL_KEY: &str = "turn";
/// Delay from the start of the switch phase to the isolation. It varies so that the switch request and its response are
/// each lost in some runs.
const ISOLATE_AFTER_MS: std::ops::Range<u64> = 0..16;
/// Duration of the isolation. The range spans the ledger's ten-second write timeout.
const ISOLATION_US: std::ops::Range<u64> = 1_000_000..25_000_000;
/// Probability of moving a newly placed machine, if there is one.
const MOVE_NEW_CHANCE: f64 = 0.5;
/// The kind of a move in the list of operations.
const MOVE_KIND: &str = "move";
/// Host ports that machines publish.
const PORTS: std::ops::Range<u16> = 8_000..8_004;
const MACHINES_PER_PORT_MAX: usize = 2;
/// Probability that a new machine publishes a port.
const PUBLISH_CHANCE: f64 = 0.5;
const SERVICE_LABEL_CHANCE: f64 = 0.5;
/// Name of each tenant's network.
const NETWORK: &str = "lan";
const SUBNETS: [&str; 2] = ["172.30.0.0/24", "fd05::/64"];
const NETWORK_CHANCE: f64 = 0.7;
/// The image of every machine.
const IMAGE: &str = "simulated";
/// A child of the default tenant. The parent's quota covers both tenants' machines.
const CHILD_TENANT: &str = "lower";

#[derive(Default)]
struct OperatorsState {
    /// The runtime of each host that has booted.
    runtimes: BTreeMap<HostId, Arc<FakeRuntime>>,
    nodes: BTreeMap<NodeId, HostId>,
    daemons: BTreeMap<HostId, NodeHandles>,
    triggers: BTreeMap<HostId, FaultTrigger>,
    move_checker: MoveChecker,
    disks: OwnDisks,
    writers: Writers,
    /// The ledger index at which each host's machines were last read.
    scanned_index: BTreeMap<HostId, u64>,
    writes: WriteHistory,
    /// All machines that the service has ever had. The service may delete them at any time.
    service_machines: BTreeSet<MachineId>,
    /// The last label value written. Values are never reused.
    last_label: u64,
    /// Names of machines whose creation was refused. None of them may ever exist.
    refused_names: BTreeSet<Name>,
    /// How often each situation in [`crate::coverage`] occurred.
    coverage: BTreeMap<String, u64>,
    /// Queue of scripted kills.
    scripted_kills: VecDeque<MoveKill>,
    acknowledged: u64,
    /// Highest epoch of any machine.
    max_epoch: u64,
}

/// The operator workload. Clones share state.
#[derive(Clone)]
pub struct Operators {
    inner: Arc<Mutex<OperatorsState>>,
    budget: Budget,
    pub(super) has_lan: bool,
}

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

/// A fault injected during a move.
enum MoveFault {
    /// Isolates the source. Holds the delay after the switch phase starts, in milliseconds, and the duration in
    /// microseconds.
    Isolate(u64, u64),
    /// A daemon is killed.
    Kill(MoveKill),
}

enum Request {
    /// A raw ledger command, which bypasses the machine API.
    Ledger(Command),
    Create(Name, Box<NewMachine>),
    SetDesired(Box<MachineRecord>, Desired),
    Restart(Box<MachineRecord>),
    Label(Box<MachineRecord>, u64),
    Change(Box<MachineRecord>, Box<MachineChange>),
}

impl Request {
    /// The value that this request writes to an existing machine.
    fn value(&self) -> Option<(MachineId, Value)> {
        match self {
            Request::Ledger(_) | Request::Create(..) | Request::Restart(_) | Request::Change(..) => None,
            Request::SetDesired(record, desired) => Some((record.id, Value::Desired(*desired))),
            Request::Label(record, label) => Some((record.id, Value::Label(*label))),
        }
    }
}

/// Describes a request and its result. Includes both name and id of a new machine, so that a timeline can follow
/// either.
fn describe(request: &Request, result: &Result<Option<MachineView>, Failure>) -> String {
    let action = match request {
        Request::Ledger(command) => format!("{} {}", command.verb(), command.audit_target()),
        Request::Create(tenant, new) => match result {
            Ok(Some(created)) => MachineCreated::format(&tenant, &new.name, created.record.id),
            _ => format!("create-machine {tenant}/{}", new.name),
        },
        Request::SetDesired(record, desired) => format!("{desired:?} {}", record.id),
        Request::Restart(record) => format!("restart-machine {}", record.id),
        Request::Label(record, label) => format!("label {label} {}", record.id),
        Request::Change(record, change) => format!("update-machine {} restart: {}", record.id, change.needs_restart),
    };
    let revision = result.as_ref().map(|view| view.as_ref().map_or(0, |view| view.record.revision));
    format!("operator {action}: {:?}", revision.map_err(|failure| &failure.refusal.code))
}

fn outcome<T>(result: &Result<T, Failure>) -> Outcome {
    match result {
        Ok(_) => Outcome::Done,
        Err(failure) if failure.refusal.code == Code::Timeout => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    }
}

impl OperatorsState {
    /// Checks the machines in the ledger against the write history. `read` is the start and end time of the read.
    fn check_read(&mut self, ledger: &Ledger, read: (u64, u64)) -> Vec<String> {
        let observe = |id: MachineId| {
            let record = ledger
                .read(|state| state.machines.get(&id).map(|it| (it.desired, it.spec.labels.get(LABEL_KEY).cloned())));
            let (desired, label) = record.unzip();
            let label = label.map(|label| label.and_then(|label| label.parse().ok()).unwrap_or(0));
            (id, desired.unwrap_or(Desired::Deleted), label)
        };
        let find_refused = |state: &State| {
            let refused = state.machines.values().find(|record| self.refused_names.contains(&record.name));
            refused.map(|record| format!("I2: machine {} exists although its creation was rejected", record.name))
        };
        let refused = ledger.read(find_refused);
        let altered = ledger.read(|state| {
            let mut machines = state.machines.values().filter(|record| is_operator_owned(record));
            machines.find(|record| !has_requested_options(record)).map(|record| record.name.clone())
        });
        let altered = altered.map(|name| format!("I2: the options of machine {name} changed unexpectedly"));
        let observed: Vec<_> = self.writes.machines().into_iter().map(observe).collect();
        let check = |(id, desired, label): (MachineId, Desired, Option<u64>)| {
            let values = [Some(Value::Desired(desired)), label.map(Value::Label)].into_iter().flatten();
            values.filter_map(|value| self.writes.check_read(id, value, read)).collect::<Vec<_>>()
        };
        observed.into_iter().flat_map(check).chain(refused).chain(altered).collect()
    }
}

/// Whether operators may change a machine. Machines of other workloads are only moved.
fn is_operator_owned(record: &MachineRecord) -> bool {
    !service::owns(record)
        && !database::owns(&record.tenant)
        && !stationary::owns(&record.tenant)
        && !super::constraints::owns(&record.tenant)
        && !super::SEPARATE_TENANTS.contains(&record.tenant.as_str())
        && !super::domains::owns(&record.tenant)
        && !super::protection::owns(&record.tenant)
}

fn has_volume(record: &MachineRecord) -> bool {
    !record.spec.options.volumes.is_empty()
}

/// Picks a machine to move and its destination.
fn next_move(ledger: &Ledger, needs_volume: bool, rng: &mut StdRng) -> Option<(MachineRecord, NodeId)> {
    let (movable, nodes) = ledger.read(|state| {
        let placed = state.machines.values().filter(|record| record.placement.is_some());
        // Only planned moves take these replicas, so that I17 applies to all of their moves.
        let movable = placed.filter(|record| record.desired != Desired::Deleted && !service::owns(record));
        let movable: Vec<_> = movable.filter(|record| !needs_volume || has_volume(record)).cloned().collect();
        (movable, state.nodes.keys().copied().collect::<Vec<_>>())
    });
    // A newly placed machine may not have started yet, so its move transfers whatever state exists.
    let new: Vec<_> = movable
        .iter()
        .filter(|record| record.placement.is_some_and(|at| !at.confirmed && at.active_move.is_none()))
        .collect();
    let record = match new.choose(rng) {
        Some(record) if rng.random_bool(MOVE_NEW_CHANCE) => (*record).clone(),
        _ => movable.choose(rng)?.clone(),
    };
    let owner = record.placement.map(|placement| placement.node);
    let others: Vec<_> = nodes.into_iter().filter(|node| Some(*node) != owner).collect();
    Some((record, *others.choose(rng)?))
}

/// Randomly picks a port to publish, unless too many machines use it.
fn next_port(ledger: &Ledger, rng: &mut StdRng) -> Option<Publish> {
    let host_port = rng.random_range(PORTS);
    let uses_port = |record: &MachineRecord| record.spec.publish.iter().any(|port| port.host_port == host_port);
    let others = ledger.read(|state| state.machines.values().filter(|record| uses_port(record)).count());
    let publishes = others < MACHINES_PER_PORT_MAX && rng.random_bool(PUBLISH_CHANCE);
    publishes.then_some(Publish { ip: None, host_port, machine_port: 80 })
}

/// Volume sync interval, short enough for all copies to be complete by the end of the fault-free phase.
const SYNC_INTERVAL_MS: u64 = 2_000;

/// Requests a host-path volume if none exists, and otherwise a copy of an unreplicated volume.
fn next_volume_request(ledger: &Ledger) -> Option<Request> {
    if let Some(command) = ledger.read(external_volumes::create_command) {
        return Some(Request::Ledger(command));
    }
    let is_unreplicated = |it: &VolumeRecord| {
        it.desired_copies == 0 && !it.deleted && it.options.outside.is_none() && !stationary::owns(&it.tenant)
    };
    let volume = ledger
        .read(|state| state.volumes.values().find(|it| is_unreplicated(it) && it.snapshot_of.is_none()).cloned())?;
    let change = VolumeCommand::Change {
        tenant: volume.tenant,
        name: volume.name,
        size_bytes: None,
        copies: Some(1),
        sync_interval_ms: Some(SYNC_INTERVAL_MS),
        expected_revision: None,
    };
    Some(Request::Ledger(Command::Volume(Box::new(change))))
}

/// Changes a machine's limits, and sometimes its environment, which requires a restart.
fn random_change(record: Box<MachineRecord>, rng: &mut StdRng) -> Request {
    let mut spec = record.spec.clone();
    spec.options.set_on_loss(options_for(&record.name).stated_on_loss());
    spec.resources.memory_bytes = rng.random_range(1..5_u64) * (64 << 20);
    let restart = rng.random_bool(0.3);
    if restart && !spec.options.is_vm() {
        spec.env = vec![(LABEL_KEY.to_owned(), rng.random::<u32>().to_string())];
    }
    Request::Change(record, Box::new(MachineChange { spec, needs_restart: restart, pull: false, keep_disk: false }))
}

fn waiting_reasons(state: &State) -> Vec<String> {
    let reason =
        |it: &MachineRecord| Some(format!("machine {:?} ({}) is waiting: {}", it.id, it.name, it.wait_message()?));
    state.machines.values().filter_map(reason).collect()
}

fn waits_for_disk(record: &MachineRecord) -> bool {
    record.spec.options.on_loss == OnLoss::Wait && record.placement.is_some() && record.wait_reason.is_some()
}

fn machine_spec(
    exclusive: bool,
    publish: Option<Publish>,
    service: Option<String>,
    network: Option<Name>,
) -> MachineSpec {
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
    /// `budget` limits the total number of operations.
    pub fn new(budget: Budget) -> Self {
        Operators { inner: Arc::default(), budget, has_lan: false }
    }

    /// Includes a daemon in the checks until it exits.
    pub fn register(&self, boot: &Boot, node: &Node) {
        let mut inner = self.inner.lock();
        inner.runtimes.insert(boot.host, boot.machines.clone());
        inner.daemons.insert(boot.host, NodeHandles::of(node));
        inner.nodes.insert(node.cluster().me(), boot.host);
        inner.triggers.insert(boot.host, boot.fault_trigger.clone());
    }

    /// Runs on one node until the fault-free phase.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        let daemon = NodeHandles::of(node);
        let ledger = daemon.cluster.ledger();
        let mut rng = StdRng::seed_from_u64(boot.seed);
        let mut kill_rng = StdRng::seed_from_u64(!boot.seed);
        // Run one move at a time, since a move can block for the length of a partition.
        let mut moves = JoinSet::new();
        while boot.recorder.world_us() < boot.calm_us {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            let ended = moves.try_join_next().is_some();
            if (moves.is_empty() || ended) && rng.random_bool(MOVE_CHANCE) {
                let scripted = self.inner.lock().scripted_kills.front().copied();
                let next = next_move(ledger, scripted.is_some(), &mut rng);
                if let Some((record, to)) = next.filter(|_| self.budget.try_spend()) {
                    let is_cut = rng.random_bool(ISOLATE_CHANCE);
                    let cut = is_cut.then(|| (rng.random_range(ISOLATE_AFTER_MS), rng.random_range(ISOLATION_US)));
                    let kill =
                        scripted.or_else(|| move_kills::random_kill(&mut kill_rng).filter(|_| has_volume(&record)));
                    let fault =
                        kill.map(MoveFault::Kill).or(cut.map(|(after, length)| MoveFault::Isolate(after, length)));
                    moves.spawn(self.clone().move_machine(boot.recorder.clone(), daemon.clone(), (record, to), fault));
                }
                continue;
            }
            if !is_full_replica(ledger) {
                continue;
            }
            if rng.random_bool(READ_CHANCE) {
                self.read_and_check(boot, ledger).await;
            }
            let request = match rng.random_bool(SERVICE_CHANCE) {
                true => Some(Request::Ledger(service::next_command(ledger, &mut rng))),
                false => self.next_request(boot, ledger, &mut rng),
            };
            let Some(request) = request else { continue };
            if !self.budget.try_spend() {
                return;
            }
            self.send_request(boot, ledger, node, request).await;
        }
    }

    /// Sends a request and records the result.
    async fn send_request(&self, boot: &Boot, ledger: &Ledger, node: &Node, request: Request) {
        let started_us = boot.recorder.world_us();
        // Record the write before sending it, so that it counts as unknown if this host crashes.
        let ticket = request.value().map(|(id, value)| {
            let mut inner = self.inner.lock();
            inner.writes.record_existing(id);
            inner.writes.begin(id, value, started_us)
        });
        let write =
            Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run: false };
        let result = match &request {
            Request::Ledger(command) => {
                let done = ledger.write(Actor::system(ledger.node()), None, command.clone()).await;
                done.map(|_| None).map_err(Failure::from)
            }
            Request::Create(tenant, new) => {
                node.agent().create_machine(&write, tenant, NewMachine::clone(new)).await.map(Some)
            }
            Request::SetDesired(record, desired) => {
                node.agent().set_desired(&write, &record.tenant, &record.name, *desired).await.map(Some)
            }
            Request::Restart(record) => node.agent().restart(&write, &record.tenant, &record.name).await.map(Some),
            Request::Label(record, label) => {
                let labels = Labels::from([(LABEL_KEY.to_owned(), label.to_string())]);
                node.agent().update_labels(&write, &record.tenant, &record.name, labels).await.map(Some)
            }
            Request::Change(record, change) => {
                let write = Write { if_revision: Some(record.revision), ..write };
                let change = MachineChange::clone(change);
                node.agent().update_machine(&write, &record.tenant, &record.name, change).await.map(Some)
            }
        };
        boot.recorder.event(format_args!("{}", describe(&request, &result)));
        let mut inner = self.inner.lock();
        inner.acknowledged += u64::from(result.is_ok());
        let (outcome, now_us) = (outcome(&result), boot.recorder.world_us());
        match (&request, &result) {
            (Request::Create(..), Ok(Some(created))) => {
                inner.writes.record_created(created.record.id, started_us, now_us);
            }
            (Request::Create(_, new), Err(_)) if outcome == Outcome::Refused => {
                inner.refused_names.insert(new.name.clone());
            }
            _ => {}
        }
        let end = |ticket: WriteHandle| inner.writes.end(ticket, outcome, now_us);
        ticket.and_then(end).into_iter().for_each(|violation| boot.recorder.violation(&violation));
        if let (Request::Create(_, new), true) = (&request, result.is_ok())
            && new.spec.options != MachineOptions::default()
        {
            *inner.coverage.entry("options".to_owned()).or_default() += 1;
        }
        if matches!((&request, &result), (Request::Change(..), Ok(_))) {
            *inner.coverage.entry("updated".to_owned()).or_default() += 1;
        }
        if matches!(&result, Err(failure) if failure.refusal.code == Code::Quota) {
            *inner.coverage.entry("quota-refused".to_owned()).or_default() += 1;
        }
    }

    /// Reads all machines linearizably and checks the result.
    async fn read_and_check(&self, boot: &Boot, ledger: &Ledger) {
        let started_us = boot.recorder.world_us();
        if is_up_to_date(ledger).await {
            let violation = self.inner.lock().check_read(ledger, (started_us, boot.recorder.world_us()));
            violation.into_iter().for_each(|violation| boot.recorder.violation(&violation));
        }
    }

    /// Checks the machines at the end of the run, when all ledger replicas are equal.
    pub fn check_final(&self, ledger: &Ledger) -> Vec<String> {
        self.inner.lock().check_read(ledger, (u64::MAX, u64::MAX))
    }

    /// Moves a machine, as the admin port does.
    async fn move_machine(
        self,
        recorder: Recorder,
        daemon: NodeHandles,
        (record, to): (MachineRecord, NodeId),
        fault: Option<MoveFault>,
    ) {
        let started = daemon.operations.begin(MOVE_KIND, Some(record.tenant.clone()), record.name.as_str());
        let Ok(progress) = started else { return };
        recorder.event(format_args!("operator started moving {} to {}", record.id, to.short()));
        let migration = daemon.migrator.migrate(&record, to, &progress);
        let inject = async {
            match fault {
                Some(MoveFault::Isolate(after_ms, length_us)) => {
                    self.isolate_source(&record, &progress, (after_ms, length_us)).await;
                }
                Some(MoveFault::Kill(kill)) => self.kill_in_phase(&daemon, (&record, to), &progress, kill).await,
                None => {}
            }
            std::future::pending::<()>().await;
        };
        let result = tokio::select! {
            biased;
            result = migration => result,
            () = inject => return,
        };
        let summary = result.as_ref().map_err(|refusal| refusal.code.clone());
        recorder.event(format_args!("operator's move of {}: {summary:?}", record.id));
        self.inner.lock().acknowledged += u64::from(result.is_ok());
        if result.is_ok() && progress.view().moves.len() > 1 {
            *self.inner.lock().coverage.entry("moved-together".to_owned()).or_default() += 1;
        }
        match result {
            Ok(()) => progress.succeed(),
            Err(refusal) => progress.fail(refusal),
        }
    }

    /// Isolates the source of a move shortly after the switch phase starts.
    async fn isolate_source(&self, record: &MachineRecord, progress: &Progress, (after_ms, length_us): (u64, u64)) {
        while progress.view().phase != "switch" {
            sleep(POLL_INTERVAL).await;
        }
        sleep(Duration::from_millis(after_ms)).await;
        let inner = self.inner.lock();
        let source = record.placement.and_then(|placement| inner.nodes.get(&placement.node));
        let fault = TargetedFault { kind: TargetedFaultKind::Isolate, situation: ISOLATED_COUNTER, length_us };
        source.and_then(|host| inner.triggers.get(host)).into_iter().for_each(|trigger| trigger.request(fault));
    }

    /// Kills a daemon in a phase of a move.
    async fn kill_in_phase(
        &self,
        daemon: &NodeHandles,
        (record, to): (&MachineRecord, NodeId),
        progress: &Progress,
        kill: MoveKill,
    ) {
        while guests::kill_phase(&progress.view().phase) != kill.phase {
            sleep(POLL_INTERVAL).await;
        }
        let Some(victim) = move_kills::victim_node(daemon.cluster.ledger(), record, to, kill.victim) else { return };
        let mut inner = self.inner.lock();
        let host = inner.nodes.get(&victim).filter(|host| inner.daemons.contains_key(host));
        let Some(trigger) = host.and_then(|host| inner.triggers.get(host)).cloned() else { return };
        // Two moves may have waited for the same scripted kill.
        if kill.scripted && inner.scripted_kills.pop_front_if(|next| *next == kill).is_none() {
            return;
        }
        let (kind, situation) = (TargetedFaultKind::Kill(kill.scripted), kill.counter_name());
        trigger.request(TargetedFault { kind, situation, length_us: kill.down_us });
    }

    /// Adds a kill for the next move of a machine with a volume.
    pub fn queue_kill(&self, kill: MoveKill) {
        self.inner.lock().scripted_kills.push_back(kill);
    }

    /// Describes a scripted kill that has not fired yet.
    pub fn pending_kill(&self) -> Option<String> {
        let inner = self.inner.lock();
        inner
            .scripted_kills
            .front()
            .map(|kill| format!("no migration has triggered the scripted kill {} yet", kill.counter_name()))
    }

    /// Describes the first violation by the machines that run now.
    pub fn check_step(
        &self,
        running: &[(HostId, RunningMachine)],
        destroyed: &[DestroyedCopy],
        (takeovers, events): (&[Takeover], &[DiskEvent]),
    ) -> Option<String> {
        let mut inner = self.inner.lock();
        let OperatorsState {
            move_checker: moved,
            disks,
            writers,
            daemons,
            writes,
            service_machines,
            scanned_index: scanned,
            ..
        } = &mut *inner;
        for (host, daemon) in &*daemons {
            daemon.cluster.ledger().read_at(|index, state| {
                if scanned.insert(*host, index) != Some(index) {
                    service_machines.extend(service::machines(state));
                    writers.update(state);
                }
            });
        }
        takeovers.iter().for_each(|takeover| moved.record_takeover(*takeover));
        events.iter().for_each(|events| moved.record(*events));
        let mut destroyed = destroyed.iter();
        let lost = destroyed.find_map(|copy| {
            let may_be_deleted = writes.may_be_deleted(copy.machine) || service_machines.contains(&copy.machine);
            moved.check_destroyed(copy, may_be_deleted)
        });
        let placed = |host, id| {
            daemons
                .get(&host)
                .and_then(|daemon| daemon.cluster.ledger().read(|state| state.machines.get(&id)?.placement))
        };
        let waits = |host, id| {
            let on_loss = |state: &State| state.machines.get(&id).map(|record| record.spec.options.on_loss);
            daemons.get(&host).and_then(|daemon| daemon.cluster.ledger().read(on_loss)) == Some(OnLoss::Wait)
        };
        let violation = lost.or_else(|| moved.check(running, placed)).or_else(|| disks.check(running, waits));
        violation.or_else(|| writers.check(running))
    }

    /// Forgets the exited daemon of `host`, and updates the coverage counters for moves in which it was the source or
    /// destination.
    pub fn on_exit(&self, host: HostId) {
        let mut inner = self.inner.lock();
        let mut coverage = Vec::new();
        for (source, daemon) in &inner.daemons {
            let moves = daemon.operations.list().into_iter();
            for view in moves.filter(|view| view.kind == MOVE_KIND && view.state == OperationState::Running) {
                let placement = daemon.cluster.ledger().read(|state| {
                    let mut machines = state.machines.values();
                    machines.find(|record| record.name.as_str() == view.subject)?.placement
                });
                let Some(placement) = placement.filter(|placement| placement.node == daemon.cluster.me()) else {
                    continue;
                };
                let phase = view.phase.replace(' ', "-");
                if *source == host {
                    coverage.push(format!("source-ends-in-{phase}"));
                } else if placement.active_move.is_some_and(|moving| inner.nodes.get(&moving.to) == Some(&host)) {
                    coverage.push(format!("destination-ends-in-{phase}"));
                }
            }
        }
        for situation in coverage {
            *inner.coverage.entry(situation).or_default() += 1;
        }
        let removed = inner.daemons.remove(&host);
        drop(inner);
        drop(removed);
    }

    /// Picks the next request: first any missing setup, then a random machine operation.
    fn next_request(&self, boot: &Boot, ledger: &Ledger, rng: &mut StdRng) -> Option<Request> {
        let (parent, child) = (name(DEFAULT_TENANT), name(CHILD_TENANT));
        let tenant = if rng.random_bool(0.5) { parent.clone() } else { child.clone() };
        let (has_tenant, has_image, has_network, has_quota, machines) = ledger.read(|state| {
            let has_tenant = state.tenants.contains_key(&child);
            let has_image = state.images.contains_key(&(tenant.clone(), name(IMAGE)));
            let has_quota = state.tenants.get(&parent).is_some_and(|record| record.quota.machines.is_some());
            let has_network = state.network_by_name(&tenant, &name(NETWORK)).is_some();
            let machines = state.machines.values().filter(|record| is_operator_owned(record)).cloned();
            (has_tenant, has_image, has_network, has_quota, machines.collect::<Vec<_>>())
        });
        if !has_tenant {
            let command = Command::CreateTenant { name: child, parent: Some(parent), quota: Quota::default() };
            return Some(Request::Ledger(command));
        }
        if !has_image {
            let digest = Digest::of(IMAGE.as_bytes());
            return Some(Request::Ledger(Command::PutImage {
                tenant,
                name: name(IMAGE),
                digest,
                size_bytes: 1,
                expected_revision: None,
            }));
        }
        if !has_network {
            // Both tenants use the same addresses.
            let subnets = SUBNETS.iter().filter_map(|subnet| subnet.parse().ok()).collect();
            let (name, mtu, firewall) = (name(NETWORK), None, vec![]);
            return Some(Request::Ledger(Command::CreateNetwork { tenant, name, subnets, mtu, firewall }));
        }
        let max = (MACHINES_MAX as u64).min(MACHINES_PER_HOST * boot.host_count);
        if !has_quota {
            let quota = Quota { machines: Some(max as u32), ..Quota::default() };
            return Some(Request::Ledger(Command::SetQuota { name: parent, quota, expected_revision: None }));
        }
        // Operators ask for one machine more than the quota allows, which must be refused.
        let create = machines.len() as u64 <= max && rng.random_bool(0.5);
        if create || machines.is_empty() {
            return Some(self.next_creation(ledger, tenant, rng));
        }
        let record = Box::new(machines[rng.random_range(0..machines.len())].clone());
        match (rng.random_range(0..6), record.desired) {
            (_, Desired::Deleted) => None,
            (0, _) => Some(Request::SetDesired(record, Desired::Deleted)),
            (1, Desired::Running) => Some(Request::SetDesired(record, Desired::Stopped)),
            (_, Desired::Stopped) => Some(Request::SetDesired(record, Desired::Running)),
            (2, _) => Some(Request::Restart(record)),
            (3, _) => {
                let mut inner = self.inner.lock();
                inner.last_label += 1;
                Some(Request::Label(record, inner.last_label))
            }
            (4, _) if waits_for_disk(&record) => {
                self.inner.lock().disks.abandon(record.id);
                Some(Request::Ledger(Command::UseDisk { machine: record.id, restore: false, expected_revision: None }))
            }
            (5, _) => Some(random_change(record, rng)),
            _ => next_volume_request(ledger),
        }
    }

    fn next_creation(&self, ledger: &Ledger, tenant: Name, rng: &mut StdRng) -> Request {
        if let Some(command) = ledger.read(|state| lan::create_command(state, &tenant)).filter(|_| self.has_lan) {
            return Request::Ledger(command);
        }
        let machine_name = name(&lan::machine_name(rng.random(), self.has_lan, |it| options_for(&name(it)).is_vm()));
        let publish = next_port(ledger, rng);
        let service =
            publish.filter(|_| rng.random_bool(SERVICE_LABEL_CHANCE)).map(|port| format!("s{}", port.host_port));
        let network = rng.random_bool(NETWORK_CHANCE).then(|| name(NETWORK));
        let spec = machine_spec(rng.random_bool(0.6), publish, service, network);
        let spec =
            guests::adjust_spec(sharing::adjust_spec(MachineSpec { options: options_for(&machine_name), ..spec }));
        let spec = ledger.read(|state| lan::adjust_spec(state, &tenant, spec));
        let new = NewMachine { name: machine_name, spec, desired: Desired::Running };
        Request::Create(tenant, Box::new(new))
    }

    /// Returns all machine violations at the end of the run, based on a live host's ledger. `must_run` selects the
    /// tenants whose machines and services have to be running.
    pub fn final_violations(&self, up: &[HostId], ledger: &Ledger, must_run: &dyn Fn(&Name) -> bool) -> Vec<String> {
        let mut inner = self.inner.lock();
        let nodes = inner.nodes.clone();
        let alive = inner.daemons.iter().filter(|(host, _)| up.contains(host)).map(|(_, daemon)| daemon.cluster.me());
        let alive: BTreeSet<NodeId> = alive.collect();
        let (expected, max_epoch, undeleted) = ledger.read(|state| {
            let machines = || state.machines.values().filter(|it| !lease_waivers::is_stranded(state, it, &alive));
            let undeleted = machines().filter(|record| record.desired == Desired::Deleted);
            let undeleted: Vec<_> =
                undeleted.map(|record| format!("I9: deleted machine {:?} still exists", record.id)).collect();
            // A machine whose node is lost with its disk waits until an operator abandons the disk.
            let stuck = |record: &MachineRecord| {
                waits_for_disk(record) && record.placement.is_some_and(|placement| !alive.contains(&placement.node))
            };
            let running = machines().filter(|record| record.desired == Desired::Running);
            let running = running.filter(|record| must_run(&record.tenant));
            let running = running.filter(|record| !stuck(record) && !sharing::lacks_volumes(state, record, &alive));
            let running =
                running.filter(|record| record.placement.is_some() || capacity::fits_somewhere(state, record));
            let owner = |record: &fabric::model::MachineRecord| {
                record.placement.and_then(|placement| Some((*nodes.get(&placement.node)?, placement.epoch)))
            };
            let expected: BTreeMap<_, _> = running.map(|record| (record.id, owner(record))).collect();
            (expected, state.machines.values().map(|record| record.epoch).max().unwrap_or(0), undeleted)
        });
        inner.max_epoch = max_epoch;
        let kernels = up.iter().filter_map(|host| inner.runtimes.get(host).map(|kernel| (*host, kernel)));
        let running: Vec<(HostId, RunningMachine)> = kernels
            .flat_map(|(host, kernel)| kernel.running().into_iter().map(move |machine| (host, machine)))
            .filter(|(_, it)| ledger.read(|state| state.machines.get(&it.id).is_none_or(|it| must_run(&it.tenant))))
            .collect();
        let mut violations = machines_once::check(&expected, &running);
        let actual_spec = |(host, machine): &(HostId, RunningMachine)| {
            Some((*host, machine.id, inner.runtimes.get(host)?.spec(machine.id)?))
        };
        let recorded = ledger.read(|state| state.machines.iter().map(|(id, it)| (*id, it.spec.clone())).collect());
        violations.extend(applied_spec::check(&recorded, &running.iter().filter_map(actual_spec).collect::<Vec<_>>()));
        violations.extend(undeleted);
        violations.extend(ledger.read(|state| services::check(state, must_run)));
        violations.extend(ledger.read(external_volumes::check));
        if ledger.read(service::has_completed_update) {
            inner.coverage.insert("service-replaced".to_owned(), 1);
        }
        let port_violations = inner.daemons.iter().filter(|(host, _)| up.contains(host)).flat_map(|(host, daemon)| {
            let unpublished = daemon.network.port_errors();
            unpublished.values().map(|why| format!("I3: {host}: {why}")).collect::<Vec<_>>()
        });
        violations.extend(port_violations);
        if !violations.is_empty() {
            violations.extend(ledger.read(waiting_reasons));
            let owned = expected.iter().filter_map(|(id, owner)| Some((id, inner.runtimes.get(&owner.as_ref()?.0)?)));
            violations.extend(
                owned.map(|(id, kernel)| format!("state of machine {id:?} on its node: {}", kernel.describe(*id))),
            );
        }
        violations
    }

    /// Counts of operations and situations.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let inner = self.inner.lock();
        let mut counts = inner.coverage.clone();
        counts.insert("orders".to_owned(), inner.acknowledged);
        counts.insert("epochs".to_owned(), inner.max_epoch);
        counts.insert("moved".to_owned(), inner.move_checker.arrivals());
        counts
    }
}
