//! Demotes and promotes nodes.

use std::time::Duration;

use fabric::model::Role;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::Write;
use smartnode_daemon::Node;

use crate::actor::Boot;
use crate::invariants::roles;
use crate::software::budget::Budget;
use crate::software::roster::Roster;

const INTERVAL: Duration = Duration::from_millis(500);
/// Probability, per interval, that a node requests a role change.
const CHANGE_PROBABILITY: f64 = 0.03;
/// A demotion leaves this many voters, so that the cluster survives the loss of a disk.
const VOTERS_MIN: usize = 3;

/// Runs on one node until the fault-free phase.
pub async fn run(boot: &Boot, node: &Node, budget: &Budget, roster: &Roster) {
    let mut rng = StdRng::seed_from_u64(boot.seed ^ 0x701e);
    let (cluster, ledger) = (node.cluster(), node.cluster().ledger());
    while boot.recorder.world_us() < boot.calm_us {
        if let Some(violation) = ledger.read(|state| roles::check_erased(state, cluster.me(), cluster.role())) {
            return boot.recorder.violation(&violation);
        }
        if rng.random_bool(CHANGE_PROBABILITY) && ledger.linearizable().await.is_ok() {
            let lost = roster.lost_nodes();
            let change = ledger.read(|state| {
                let nodes = state.nodes.values().filter(|it| !lost.contains(&it.id));
                let targets = nodes.map(|it| (it.id, state.pending_role(it.id).unwrap_or(it.role)));
                let (voters, workers): (Vec<_>, Vec<_>) = targets.partition(|(_, role)| *role == Role::Voter);
                let demotions = voters.iter().filter(|_| voters.len() > VOTERS_MIN).map(|(id, _)| (*id, Role::Worker));
                demotions.chain(workers.iter().map(|(id, _)| (*id, Role::Voter))).choose(&mut rng)
            });
            if let Some((target, role)) = change.filter(|_| budget.try_spend()) {
                let caller = node.requests().root_caller();
                let write = Write { caller, idempotency: None, if_revision: None, dry_run: false };
                let result = node.requests().set_role(&write, &target.to_string(), role).await;
                let result = result.map(drop).map_err(|failure| failure.refusal.code);
                boot.recorder.event(format_args!("admin set role of {} to {role:?}: {result:?}", target.short()));
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
