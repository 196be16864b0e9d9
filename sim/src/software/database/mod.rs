//! A database that writes to two replicated volumes, and an operator who combines outages, data corruption, group
//! restores, dedicated nodes, cordons and updates.
//!
//! Random faults rarely produce these combinations, so the operator adds short scripted sequences (episodes). Commands
//! go straight to the leader's ledger, like requests that passed the API's checks just before a node failed.

mod commands;
mod max_loss;
mod script;
mod settings;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, Name};
use fabric::{MachineId, NodeId};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use self::commands::TENANT;
pub use self::script::ScriptedOperator;
use crate::actor::{Boot, FaultTrigger, HostId, TargetedFault, TargetedFaultKind};
use crate::kernel::RunningMachine;
use crate::random;
use crate::scenario::Layout;
use crate::software::budget::Budget;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;
use crate::volumes::{Deferral, VolumeStore};

const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The time between the starts of two episodes.
const EPISODE_INTERVAL_US: std::ops::Range<u64> = 5_000_000..10_000_000;
/// How long the primary is isolated. Most values exceed the lease duration, and so cause a failover.
const OUTAGE_US: std::ops::Range<u64> = 6_000_000..14_000_000;
/// This long before the fault-free phase, episodes stop and dedicated nodes are released, to leave time for repairs.
const WIND_DOWN_US: u64 = 8_000_000;
/// A tenant without machines, so that dedicating a node to it does not force any workload onto that node.
const OTHER_TENANT: &str = "register-0";

#[derive(Debug, Clone, Copy)]
enum Target {
    Primary,
    Copy,
    Any,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Isolate,
    Damage(Target),
    Cordon(Target),
    Dedicate(Target, &'static str),
    Update,
    Snapshot,
    Stop,
    Restore,
    Wait,
}

const EPISODES: [&[Step]; 10] = {
    use Step::*;
    use Target::{Any, Copy, Primary};
    [
        &[Wait, Isolate],
        &[Isolate, Damage(Copy)],
        &[Damage(Primary), Update],
        &[Damage(Primary), Wait, Isolate],
        &[Snapshot, Wait, Stop, Wait, Isolate, Restore],
        &[Snapshot, Damage(Any), Stop, Wait, Restore, Isolate],
        &[Cordon(Primary), Update],
        &[Cordon(Copy), Update, Isolate],
        &[Dedicate(Copy, OTHER_TENANT), Update, Wait, Isolate],
        &[Dedicate(Any, TENANT), Dedicate(Any, TENANT), Update],
    ]
};

/// Whether a tenant belongs to this workload.
pub fn owns(tenant: &Name) -> bool {
    tenant.as_str() == TENANT
}

#[derive(Debug)]
struct Workload {
    rng: StdRng,
    layout: Layout,
    has_tight_limit: bool,
    verifies_first: bool,
    volume_store: VolumeStore,
    budget: Budget,
    steps: VecDeque<Step>,
    episode_count: u32,
    next_episode_us: u64,
    triggers: BTreeMap<NodeId, FaultTrigger>,
    machines: BTreeSet<MachineId>,
    /// The host on which the database runs now.
    host: Option<HostId>,
    /// The highest ledger index that any node has applied.
    max_applied: u64,
}

/// Whether the volumes have copies, and no move, failover or restore is in progress.
fn is_steady(state: &State) -> bool {
    let is_moving =
        commands::machines(state).any(|machine| machine.placement.is_some_and(|at| at.active_move.is_some()));
    let mut volumes = commands::volumes(state).into_iter();
    !is_moving
        && volumes.all(|it| !it.copies.is_empty() && it.primary.is_some_and(|primary| primary.settled && !primary.lost))
}

impl Workload {
    fn next_command(&mut self, boot: &Boot, state: &State) -> Option<Command> {
        let now_us = boot.recorder.world_us();
        let recover = || {
            commands::set_desired(state, Desired::Running)
                .or_else(|| max_loss::accept(state))
                .or_else(|| commands::repair(state))
        };
        if !state.is_initialized() || state.settings.index < self.max_applied {
            return None;
        }
        if now_us + WIND_DOWN_US >= boot.calm_us {
            return commands::end_dedication(state).or_else(recover);
        }
        if let Some(command) = max_loss::tighten(state).filter(|_| self.has_tight_limit) {
            return Some(command);
        }
        if let Some(command) = settings::verify_new_volume_first(state).filter(|_| self.verifies_first) {
            return Some(command);
        }
        if let Some(command) = commands::deploy(state, self.layout) {
            return (state.nodes.len() > self.layout.copies as usize && self.budget.try_spend()).then_some(command);
        }
        if let Some(step) = self.steps.pop_front() {
            boot.recorder.event(format_args!("database step {step:?}"));
            return self.perform(step, state);
        }
        let is_due = now_us >= self.next_episode_us;
        let command = commands::end_dedication(state).filter(|_| is_due && !is_steady(state)).or_else(recover);
        if command.is_none() && is_due && is_steady(state) && self.budget.try_spend() {
            self.steps.extend(*EPISODES.choose(&mut self.rng)?);
            self.episode_count += 1;
            self.next_episode_us = now_us + self.rng.random_range(EPISODE_INTERVAL_US);
        }
        command
    }

    fn perform(&mut self, step: Step, state: &State) -> Option<Command> {
        let volume = *commands::volumes(state).choose(&mut self.rng)?;
        let mut choose = |target| match target {
            Target::Primary => volume.primary.map(|primary| primary.node),
            Target::Copy => volume.copies.choose(&mut self.rng).map(|copy| copy.node),
            Target::Any => state.nodes.keys().copied().choose(&mut self.rng),
        };
        match step {
            Step::Isolate => {
                let trigger = self.triggers.get(&choose(Target::Primary)?)?;
                let length_us = self.rng.random_range(OUTAGE_US);
                trigger.request(TargetedFault {
                    kind: TargetedFaultKind::Isolate,
                    situation: "primary-isolated",
                    length_us,
                });
                None
            }
            Step::Damage(target) => {
                // Inject damage only in a steady state. During a failover it could hit between the verification of a
                // copy and its first use, and would be undetectable.
                let node = choose(target)
                    .filter(|node| is_steady(state) && state.nodes_with_good_copy(volume).contains(node))?;
                let truncates = self.rng.random_bool(0.3);
                if self.volume_store.intact_nodes(state).iter().any(|other| *other != node) {
                    self.volume_store.inject_damage(volume, node, truncates);
                }
                None
            }
            Step::Cordon(target) => Some(commands::cordon(choose(target)?)),
            Step::Dedicate(target, tenant) => Some(commands::dedicate(choose(target)?, Some(tenant))),
            Step::Update => commands::update(state),
            Step::Snapshot => Some(commands::snapshot(self.episode_count)),
            Step::Stop => commands::set_desired(state, Desired::Stopped),
            Step::Restore => Some(commands::restore(self.episode_count)),
            Step::Wait => None,
        }
    }
}

/// The database workload. Clones share state.
#[derive(Debug, Clone)]
pub struct Database(Arc<Mutex<Workload>>);

impl Database {
    pub fn new(seed: u64, volume_store: VolumeStore, budget: Budget) -> Self {
        let mut rng = random::stream(seed, "database", &[]);
        let layout = Layout { is_service: rng.random(), copies: rng.random_range(1..=2) };
        // Scenarios pass the seed 0, and so keep small volumes.
        let has_large_volumes = seed % 5 >= 3;
        if has_large_volumes {
            volume_store.set_deferral(Deferral::IntactOnly);
        }
        let (steps, triggers, machines) = Default::default();
        let workload = Workload {
            rng,
            layout,
            has_tight_limit: seed.is_multiple_of(2),
            verifies_first: has_large_volumes && seed.is_multiple_of(3),
            volume_store,
            budget,
            steps,
            episode_count: 0,
            next_episode_us: 0,
            triggers,
            machines,
            host: None,
            max_applied: 0,
        };
        Database(Arc::new(Mutex::new(workload)))
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, ledger: &Ledger, roster: &Roster) {
        self.0.lock().triggers.insert(ledger.node(), boot.fault_trigger.clone());
        tokio::join!(self.check_new_states(boot, ledger), self.run_operator(boot, ledger, roster));
    }

    /// Checks each ledger state once, on the first node that applies it.
    pub async fn check_new_states(&self, boot: &Boot, ledger: &Ledger) {
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            let mut workload = self.0.lock();
            if ledger.read(|state| state.settings.index) <= workload.max_applied || !is_full_replica(ledger) {
                continue;
            }
            let violation = ledger.read(|state| {
                workload.max_applied = state.settings.index;
                workload.machines.extend(commands::machines(state).map(|machine| machine.id));
                let (store, volumes) = (&workload.volume_store, commands::volumes(state));
                store.check_good_copies(state, &volumes).or_else(|| store.check_snapshots(state, volumes.first()?))
            });
            violation.into_iter().for_each(|violation| boot.recorder.violation(&violation));
        }
    }

    async fn run_operator(&self, boot: &Boot, ledger: &Ledger, roster: &Roster) {
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            if ledger.status().leader != Some(ledger.node()) {
                continue;
            }
            let Some(command) = ledger.read(|state| self.0.lock().next_command(boot, state)) else { continue };
            let verb = command.verb();
            let result = ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index);
            boot.recorder.event(format_args!("database {verb}: {result:?}"));
            if result.is_ok() {
                roster.record_coverage(&format!("database-{verb}"));
            }
        }
    }

    /// Returns a violation if the database is running, and its volumes are out of step with each other.
    pub fn check(&self, running: &[(HostId, RunningMachine)], roster: &Roster) -> Option<String> {
        let mut workload = self.0.lock();
        workload.host = running.iter().find(|(_, it)| workload.machines.contains(&it.id)).map(|(host, _)| *host);
        workload.volume_store.check_database(roster.node(workload.host?)?)
    }

    /// Checks that the database runs on one of the `expected` hosts or, without any, nowhere.
    pub fn check_host(&self, expected: Option<&[HostId]>) -> Option<String> {
        match self.0.lock().host {
            Some(host) => (!expected.unwrap_or_default().contains(&host)).then(|| format!("it runs on {host}")),
            None => expected.map(|_| "it is not running".to_owned()),
        }
    }
}
