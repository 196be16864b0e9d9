//! Follows drains and leaves through the fault-free phase, for invariant I33.
//!
//! The administrator intervenes only where a dry run says that a drain waits for an operator: a replica that needs
//! `--force` gets a forced drain, and a replica that no node can take cancels the drain.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::model::NodeRecord;
use raft_store::state::State;
use smartnode_api_types::backend::{OperationState, Write};
use smartnode_api_types::types::{DrainNode, MachineMove};
use smartnode_daemon::Node;
use tokio::time::sleep;

use crate::actor::{Boot, HostId};
use crate::invariants::drains::{Drain, RunningDrains};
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

/// The drains of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Drains(Arc<Mutex<RunningDrains>>);

impl Drains {
    pub fn running(&self) -> MutexGuard<'_, RunningDrains> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_exit(&self, host: HostId) {
        self.running().forget(host);
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        tokio::join!(self.watch(boot, node), self.assist(boot, node));
    }

    async fn watch(&self, boot: &Boot, node: &Node) {
        loop {
            let mut views = node.requests().operations().list();
            views.retain(|it| it.state == OperationState::Running && matches!(it.kind.as_str(), "drain" | "leave"));
            let drains = views.into_iter().map(|view| Drain { node: view.subject, phase: view.phase }).collect();
            self.running().record(boot.host, drains, boot.recorder.world_us());
            if node.cluster().ledger().read(services::awaits_drain) {
                self.running().postpone_end(boot.recorder.world_us());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// On the leader, removes obstacles, and uncordons each node whose drains have finished.
    async fn assist(&self, boot: &Boot, node: &Node) {
        let (ledger, backends) = (node.cluster().ledger(), node.backends());
        let (write, mut streaks) = (root_write(&backends), BTreeMap::new());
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
                    let plan = backends.migration.drain(&dry_run, name, DrainNode::default()).await;
                    let obstacle = plan.ok().and_then(|plan| ledger.read(|state| find_obstacle(state, &plan.moves)));
                    let streak = streaks.entry(record.id).or_insert((obstacle, 0));
                    *streak = (obstacle, if streak.0 == obstacle { streak.1 + 1 } else { 1 });
                    let Some(obstacle) = obstacle.filter(|_| streak.1 % RETRY_POLLS == CONFIRMATIONS) else { continue };
                    boot.recorder.event(format_args!("admin found the drain of {name} blocked: {obstacle:?}"));
                    if obstacle == Obstacle::NeedsForce {
                        let forced = DrainNode { force: true, ..DrainNode::default() };
                        let _ = backends.migration.drain(&write, name, forced).await;
                        continue;
                    }
                }
                let result = backends.cluster.cordon(&write, name, false).await.map(drop).map_err(|it| it.refusal.code);
                boot.recorder.event(format_args!("admin uncordon {name}: {result:?}"));
            }
        }
    }
}
