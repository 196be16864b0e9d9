//! Follows drains and leaves through the fault-free phase, for invariant I33.
//!
//! The administrator intervenes only where a dry run says that a drain waits for an operator: a replica that needs
//! `--force` gets a forced drain, and a replica that no node can take cancels the drain. An operation that fails with an
//! undocumented error is repeated once, since a fault may have caused the error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::OperationId;
use fabric::model::NodeRecord;
use parking_lot::{Mutex, MutexGuard};
use raft_store::state::State;
use smartnode_api_types::backend::{OperationState, OperationView, Write};
use smartnode_api_types::types::{DrainNode, MachineMove};
use smartnode_daemon::Node;
use tokio::time::sleep;

use crate::actor::{Boot, HostId};
use crate::invariants::drains::{Drain, RunningDrains, check_error};
use crate::invariants::services;
use crate::software::handles::root_write;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A dry run is meaningful once membership has recovered, this long after the faults.
const RECOVERY_US: u64 = 4_000_000;
/// Consecutive dry runs that must agree before the administrator intervenes.
const CONFIRMATIONS: u32 = 4;
/// A forced drain can fail, and is repeated after this many dry runs.
const RETRY_POLLS: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NeedsForce,
    NoDestination,
}

fn find_obstacle(state: &State, moves: &[MachineMove]) -> Option<Obstacle> {
    moves.iter().filter(|planned| planned.reason.is_some()).find_map(|planned| {
        let machine = state.machine_by_name(&planned.tenant.parse().ok()?, &planned.machine.parse().ok()?)?;
        state.service_of(machine.id)?;
        Some(if planned.to.is_some() { Obstacle::NeedsForce } else { Obstacle::NoDestination })
    })
}

/// Whether a node is a live member. A host that has lost its disk stays down after the faults.
fn is_alive(node: &Node, name: &str) -> bool {
    let cluster = node.cluster();
    let id = cluster.ledger().read(|state| state.nodes.values().find(|it| it.name.as_str() == name).map(|it| it.id));
    id.is_some_and(|id| id == cluster.me() || cluster.membership().active().contains_key(&id))
}

/// The failed drains and leaves of one daemon.
#[derive(Debug, Default)]
struct Failures {
    seen: BTreeSet<OperationId>,
    /// The nodes whose drain is to be repeated.
    due: BTreeSet<String>,
    repeats: BTreeSet<OperationId>,
}

impl Failures {
    fn record(&mut self, boot: &Boot, node: &Node, view: &OperationView) {
        let Some(error) = &view.error else { return };
        if view.state != OperationState::Failed || !self.seen.insert(view.id) {
            return;
        }
        boot.recorder
            .event(format_args!("{} of {} failed: {}: {}", view.kind, view.subject, error.code, error.message));
        let Some(violation) = check_error(&view.subject, error) else { return };
        if self.repeats.contains(&view.id) {
            if is_alive(node, &view.subject) {
                boot.recorder.violation(&violation);
            }
        } else if boot.recorder.world_us() >= boot.calm_us {
            self.due.insert(view.subject.clone());
        }
    }

    async fn repeat_due(&mut self, boot: &Boot, node: &Node) {
        for name in std::mem::take(&mut self.due).into_iter().filter(|name| is_alive(node, name)) {
            let started = node.migrator().drain(&root_write(node), &name, DrainNode::default()).await;
            let started = started.map(|view| view.id).map_err(|it| it.refusal.code);
            boot.recorder.event(format_args!("admin drain {name} again: {started:?}"));
            self.repeats.extend(started.ok());
        }
    }
}

/// The drains of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Drains(Arc<Mutex<RunningDrains>>);

impl Drains {
    pub fn running(&self) -> MutexGuard<'_, RunningDrains> {
        self.0.lock()
    }

    pub fn on_exit(&self, host: HostId) {
        self.running().forget(host);
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        tokio::join!(self.watch(boot, node), self.assist(boot, node));
    }

    async fn watch(&self, boot: &Boot, node: &Node) {
        let mut failures = Failures::default();
        loop {
            let mut views = node.requests().operations().list();
            views.retain(|it| matches!(it.kind.as_str(), "drain" | "leave"));
            for view in &views {
                failures.record(boot, node, view);
            }
            views.retain(|it| it.state == OperationState::Running);
            let running = views.into_iter().map(|view| Drain { node: view.subject, phase: view.phase });
            let due = failures.due.iter().map(|name| Drain { node: name.clone(), phase: "failed".to_owned() });
            let drains: Vec<Drain> = running.chain(due).collect();
            self.running().record(boot.host, drains, boot.recorder.world_us());
            if boot.recorder.world_us() >= boot.calm_us + RECOVERY_US {
                failures.repeat_due(boot, node).await;
            }
            if node.cluster().ledger().read(services::awaits_drain) {
                self.running().postpone_end(boot.recorder.world_us());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// On the leader, removes obstacles, and uncordons each node whose drains have finished.
    async fn assist(&self, boot: &Boot, node: &Node) {
        let ledger = node.cluster().ledger();
        let (write, mut streaks) = (root_write(node), BTreeMap::new());
        let dry_run = Write { dry_run: true, ..write.clone() };
        loop {
            sleep(POLL_INTERVAL).await;
            if boot.recorder.world_us() < boot.calm_us + RECOVERY_US || ledger.status().leader != Some(ledger.node()) {
                continue;
            }
            let cordoned: Vec<NodeRecord> =
                ledger.read(|state| state.nodes.values().filter(|it| it.cordoned).cloned().collect());
            for record in cordoned {
                let name = record.name.as_str();
                if record.draining && self.running().contains(name) {
                    let plan = node.migrator().drain(&dry_run, name, DrainNode::default()).await;
                    let obstacle = plan.ok().and_then(|plan| ledger.read(|state| find_obstacle(state, &plan.moves)));
                    let streak = streaks.entry(record.id).or_insert((obstacle, 0));
                    *streak = (obstacle, if streak.0 == obstacle { streak.1 + 1 } else { 1 });
                    let Some(obstacle) = obstacle.filter(|_| streak.1 % RETRY_POLLS == CONFIRMATIONS) else { continue };
                    boot.recorder.event(format_args!("admin found the drain of {name} blocked: {obstacle:?}"));
                    if obstacle == Obstacle::NeedsForce {
                        let forced = DrainNode { force: true, ..DrainNode::default() };
                        let _ = node.migrator().drain(&write, name, forced).await;
                        continue;
                    }
                }
                let result = node.requests().cordon(&write, name, false).await.map(drop).map_err(|it| it.refusal.code);
                boot.recorder.event(format_args!("admin uncordon {name}: {result:?}"));
            }
        }
    }
}
