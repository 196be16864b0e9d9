//! A machine and a service that need no lease, and an operator who makes them movable while their node is cut off or
//! reboots: by unpinning, repinning, adding a copy, restoring a snapshot, swapping the volume or replacing the replica.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{
    Desired, MachineRecord, MachineSpec, Name, Quota, Resources, ServiceChange, ServiceSpec, ServiceSpecUpdate,
    UpdatePolicy,
};
use fabric::{Digest, MachineId, NodeId, VolumeId};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, MachineUpdate, ServiceCommand, VolumeCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::actor::{Boot, FaultTrigger, HostId, TargetedFault, TargetedFaultKind};
use crate::invariants::lease_waivers::{self, Waivers};
use crate::kernel::{FakeRuntime, RunningMachine};
use crate::random;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;

/// The name of the tenant, its image and its standalone machine.
const TENANT: &str = "stationary";
const SERVICE: &str = "single";
const VOLUMES: [&str; 2] = ["first", "second"];
const SNAPSHOT: &str = "saved";
const SYNC_INTERVAL_MS: u64 = 2_000;
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The longer outages let a rebooted node start machines from its stale ledger.
const OUTAGE_US: std::ops::Range<u64> = 8_000_000..22_000_000;
const REBOOT_US: u64 = 300_000;
/// No episode starts this shortly before the fault-free phase.
const WIND_DOWN_US: u64 = 8_000_000;

#[derive(Debug, Clone, Copy)]
enum Step {
    Isolate,
    Reboot,
    Pin,
    Unpin,
    Copies(u32),
    SwapVolume,
    Snapshot,
    Stop,
    Restore,
    /// Pins the service to a random node, which replaces its machine.
    Repin,
    /// Waits until the machine has a waiver.
    Waived,
    /// Waits until the volume has a copy.
    Copied,
}

const EPISODES: [&[Step]; 8] = {
    use Step::*;
    [
        &[Pin, Copies(1), Copied, Waived, Isolate, Unpin],
        &[Pin, Copies(1), Copied, Waived, Isolate, Reboot, Unpin],
        &[Pin, Copies(1), Copied, Waived, Unpin, Isolate, Reboot],
        &[Pin, Copies(1), Copied, Waived, Unpin, Pin, Isolate, SwapVolume, Unpin],
        &[Unpin, Copies(0), Waived, Copies(1), Isolate, Reboot],
        &[Pin, Copies(1), Snapshot, Copied, Waived, Isolate, Stop, Restore, Unpin],
        &[Waived, Isolate, Repin],
        &[Waived, Isolate, Reboot, Repin],
    ]
};

pub fn owns(tenant: &Name) -> bool {
    tenant.as_str() == TENANT
}

/// Whether a machine of this workload is tied to a node that cannot run it, so that it need not run at the end.
pub fn is_blocked(state: &State, is_alive: &dyn Fn(NodeId) -> bool) -> bool {
    let is_unusable = |node: NodeId| !is_alive(node) || state.nodes.get(&node).is_none_or(|it| it.cordoned);
    let service = state.service(&name(TENANT), &name(SERVICE));
    service.is_some_and(|it| {
        it.spec.machine.pinned.is_some_and(is_unusable) || !state.blocked_replacements(it, &|_| None).is_empty()
    }) || state.machines_of(&name(TENANT)).any(|it| it.spec.pinned.is_some_and(is_unusable))
}

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

fn service_command(command: ServiceCommand) -> Command {
    Command::Service { tenant: name(TENANT), name: name(SERVICE), command: Box::new(command) }
}

/// A pin reserves no capacity, so other machines may fill the node before the replica is scheduled.
fn unpin_from_full_node(state: &State) -> Option<Command> {
    let service = state.service(&name(TENANT), &name(SERVICE))?;
    let node = service.spec.machine.pinned.filter(|node| state.nodes.contains_key(node))?;
    let is_waiting = service.members.keys().filter_map(|id| state.machines.get(id)).any(|it| it.placement.is_none());
    let spec = ServiceSpec { machine: base_spec(None), ..service.spec.clone() };
    let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }));
    (is_waiting && state.free_capacity(node).cpu_millis == 0)
        .then(|| service_command(ServiceCommand::Change { change, expected_revision: None }))
}

fn base_spec(pinned: Option<NodeId>) -> MachineSpec {
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    MachineSpec { resources, exclusive: true, pinned, ..MachineSpec::new(name(TENANT)) }
}

fn set_desired(machine: &MachineRecord, desired: Desired) -> Option<Command> {
    let command = Command::SetDesired { machine: machine.id, desired, exited_run: None, expected_revision: None };
    (machine.desired != desired).then_some(command)
}

fn update(machine: &MachineRecord, edit: &dyn Fn(&mut MachineSpec)) -> Command {
    let mut spec = machine.spec.clone();
    edit(&mut spec);
    let restart = spec.options.volumes != machine.spec.options.volumes;
    let update = Box::new(MachineUpdate { spec, restart, pull: false, keep_disk: false });
    Command::UpdateMachine { machine: machine.id, update, revision: machine.revision }
}

#[derive(Debug)]
struct Workload {
    rng: StdRng,
    budget: Budget,
    steps: VecDeque<Step>,
    next_episode_us: u64,
    hosts: BTreeMap<NodeId, (FaultTrigger, Arc<FakeRuntime>)>,
    waivers: Waivers,
    replicas: BTreeSet<MachineId>,
    /// The highest ledger index that any node has applied.
    max_applied: u64,
}

impl Workload {
    fn service_spec(&mut self, state: &State) -> Box<ServiceSpecUpdate> {
        let node = state.nodes.values().filter(|node| !node.cordoned).choose(&mut self.rng).map(|node| node.id);
        let update = UpdatePolicy { monitor_ms: 500, drain_ms: 0, ..UpdatePolicy::default() };
        let spec = ServiceSpec { replicas: 1, update, ..ServiceSpec::new(base_spec(node)) };
        Box::new(ServiceSpecUpdate { spec, pull: false })
    }

    /// The command that creates the next missing resource.
    fn deploy(&mut self, state: &State) -> Option<Command> {
        let (tenant, name) = (name(TENANT), name(TENANT));
        if !state.tenants.contains_key(&tenant) {
            return Some(Command::CreateTenant { name, parent: None, quota: Quota::default() });
        }
        if !state.images.contains_key(&(tenant.clone(), name.clone())) {
            let digest = Digest::of(TENANT.as_bytes());
            return Some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None });
        }
        if state.machine_by_name(&tenant, &name).is_none() {
            let (id, mut spec) = (MachineId(self.rng.random()), Box::new(base_spec(None)));
            spec.options.volumes = vec![format!("{}:/data", VOLUMES[0])];
            return Some(Command::CreateMachine { id, tenant, name, spec, desired: Desired::Running });
        }
        let is_missing = state.service(&tenant, &self::name(SERVICE)).is_none();
        is_missing.then(|| service_command(ServiceCommand::Create(self.service_spec(state))))
    }

    fn next_command(&mut self, boot: &Boot, state: &State) -> Option<Command> {
        let now_us = boot.recorder.world_us();
        if now_us >= boot.calm_us {
            return unpin_from_full_node(state);
        }
        if state.nodes.len() < 2 {
            return None;
        }
        if let Some(command) = self.deploy(state) {
            return self.budget.try_spend().then_some(command);
        }
        let machine = state.machine_by_name(&name(TENANT), &name(TENANT))?;
        if let Some(step) = self.steps.pop_front() {
            return self.perform(step, state, machine, now_us);
        }
        if now_us >= self.next_episode_us && now_us + WIND_DOWN_US < boot.calm_us && self.budget.try_spend() {
            self.steps.extend(*EPISODES.choose(&mut self.rng)?);
            boot.recorder.event(format_args!("stationary episode {:?}", self.steps));
        }
        set_desired(machine, Desired::Running)
    }

    fn perform(&mut self, step: Step, state: &State, machine: &MachineRecord, now_us: u64) -> Option<Command> {
        let target = match self.steps.back() {
            Some(Step::Repin) => state.machines_of(&machine.tenant).find(|other| other.id != machine.id)?,
            _ => machine,
        };
        let (node, (_, volume)) = (target.placement.map(|at| at.node), state.mounts_of(machine).next()?);
        let (tenant, volume_name, expected_revision) = (name(TENANT), volume.name.clone(), None);
        let volume_command = |command| Some(Command::Volume(Box::new(command)));
        let (kind, situation, length_us) = match step {
            Step::Isolate => (TargetedFaultKind::Isolate, "unleased-isolated", self.rng.random_range(OUTAGE_US)),
            Step::Reboot => (TargetedFaultKind::PowerCut, "unleased-rebooted", REBOOT_US),
            Step::Pin => return Some(update(machine, &|spec| spec.pinned = node)),
            Step::Unpin => return Some(update(machine, &|spec| spec.pinned = None)),
            Step::SwapVolume => {
                let other = VOLUMES.iter().find(|other| **other != volume_name.as_str())?;
                return Some(update(machine, &|spec| spec.options.volumes = vec![format!("{other}:/data")]));
            }
            Step::Stop => return set_desired(machine, Desired::Stopped),
            Step::Copies(copies) => {
                return volume_command(VolumeCommand::Change {
                    tenant,
                    name: volume_name,
                    size_bytes: None,
                    copies: Some(copies),
                    sync_interval_ms: Some(SYNC_INTERVAL_MS),
                    expected_revision,
                });
            }
            Step::Snapshot => {
                return volume_command(VolumeCommand::Create {
                    id: VolumeId(self.rng.random()),
                    tenant,
                    name: name(SNAPSHOT),
                    size_bytes: volume.size_bytes,
                    copies: 0,
                    sync_interval_ms: SYNC_INTERVAL_MS,
                    source: Some(volume_name),
                    snapshot: true,
                });
            }
            Step::Restore => {
                let from = name(SNAPSHOT);
                return volume_command(VolumeCommand::Restore { tenant, name: volume_name, from, expected_revision });
            }
            Step::Repin => {
                let change = ServiceChange::Spec(self.service_spec(state));
                return Some(service_command(ServiceCommand::Change { change, expected_revision }));
            }
            Step::Waived if state.is_lease_waived(target) => return None,
            Step::Copied if !volume.copies.is_empty() => return None,
            Step::Waived | Step::Copied => {
                self.steps.push_front(step);
                return None;
            }
        };
        self.next_episode_us = self.next_episode_us.max(now_us + length_us);
        self.hosts.get(&node?)?.0.request(TargetedFault { kind, situation, length_us });
        None
    }
}

/// The workload. Clones share state.
#[derive(Debug, Clone)]
pub struct Stationary(Arc<Mutex<Workload>>);

impl Stationary {
    pub fn new(seed: u64, budget: Budget) -> Self {
        let rng = random::stream(seed, TENANT, &[]);
        let (steps, hosts, waivers, replicas) = Default::default();
        let workload = Workload { rng, budget, steps, next_episode_us: 0, hosts, waivers, replicas, max_applied: 0 };
        Stationary(Arc::new(Mutex::new(workload)))
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, ledger: &Ledger, roster: &Roster) {
        self.0.lock().hosts.insert(ledger.node(), (boot.fault_trigger.clone(), boot.machines.clone()));
        tokio::join!(self.follow_ledger(ledger), self.run_operator(boot, ledger, roster));
    }

    async fn follow_ledger(&self, ledger: &Ledger) {
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            let (mut workload, is_complete) = (self.0.lock(), is_full_replica(ledger));
            ledger.read(|state| {
                if is_complete && state.settings.index > workload.max_applied {
                    workload.max_applied = state.settings.index;
                    workload.waivers.update(state);
                    let service = state.service(&name(TENANT), &name(SERVICE));
                    workload.replicas.extend(service.into_iter().flat_map(|service| service.members.keys()));
                }
            });
        }
    }

    async fn run_operator(&self, boot: &Boot, ledger: &Ledger, roster: &Roster) {
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            // A leader that has just been cut off must leave the remaining steps to its successor.
            if ledger.status().leader != Some(ledger.node()) || ledger.linearizable().await.is_err() {
                continue;
            }
            let Some(command) = ledger.read(|state| self.0.lock().next_command(boot, state)) else { continue };
            let verb = command.verb();
            let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index);
            boot.recorder.event(format_args!("stationary {verb}: {result:?}"));
            if result.is_ok() {
                roster.record_coverage(&format!("stationary-{verb}"));
            }
        }
    }

    /// Describes the first violation by the machines that run now.
    pub fn check(&self, running: &[(HostId, RunningMachine)], roster: &Roster) -> Option<String> {
        let workload = self.0.lock();
        let runs_unleased = |node, id| {
            running.iter().any(|(host, machine)| machine.id == id && roster.node(*host) == Some(node))
                && workload.hosts.get(&node).is_some_and(|(_, runtime)| runtime.is_unleased(id))
        };
        workload
            .waivers
            .check(&runs_unleased)
            .or_else(|| lease_waivers::check_replacements(&workload.replicas, running))
    }
}
