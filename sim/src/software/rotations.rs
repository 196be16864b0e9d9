//! Rotates the cluster CA repeatedly, and samples trust stores for [`crate::invariants::trusted_cas`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::Write;
use smartnode_cluster::Cluster;
use smartnode_daemon::Node;

use crate::actor::Boot;
use crate::invariants::trusted_cas::TrustedCas;
use crate::software::budget::Budget;
use crate::software::roster::Roster;

const INTERVAL: Duration = Duration::from_millis(500);
/// Probability, per interval, that a node attempts the next rotation step.
const STEP_PROBABILITY: f64 = 0.06;

/// The CA workload. Clones share its state.
#[derive(Debug, Clone, Default)]
pub struct Rotations(Arc<Mutex<TrustedCas>>);

impl Rotations {
    /// Runs on one node. Returns only after a violation.
    pub async fn run(&self, boot: &Boot, node: &Node, budget: &Budget, roster: &Roster) {
        let mut rng = StdRng::seed_from_u64(boot.seed ^ 0xca);
        loop {
            if let Some(violation) = self.check(node.cluster()) {
                return boot.recorder.violation(&violation);
            }
            tokio::time::sleep(INTERVAL).await;
            let is_active = boot.recorder.world_us() < boot.calm_us && roster.has_initial_token();
            if is_active && rng.random_bool(STEP_PROBABILITY) && budget.try_spend() {
                let step = advance_rotation(node).await;
                boot.recorder.event(format_args!("CA rotation: {step:?}"));
                step.into_iter().for_each(|situation| roster.record_coverage(situation));
            }
        }
    }

    fn check(&self, cluster: &Cluster) -> Option<String> {
        let trust = cluster.trust().read();
        let mut checker = self.0.lock();
        cluster.ledger().read(|state| checker.check(state, cluster.me(), &trust))
    }
}

/// Starts a rotation or retires the old CA. Returns the coverage counter to increment.
async fn advance_rotation(node: &Node) -> Option<&'static str> {
    let write =
        |dry_run| Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run };
    let Some(old) = node.cluster().ledger().read(|state| state.previous_ca().map(|(ca, _)| *ca)) else {
        return node.requests().rotate_ca(&write(false)).await.ok().map(|_| "ca-rotated");
    };
    // Simulated hosts never replace their join tokens, so do not retire a CA that a token needs. This also tests the
    // preview: if it omits a token, a host later fails to join.
    let preview = node.requests().retire_ca(&write(true), Some(old), false).await.ok()?;
    if preview.impact.iter().any(|impact| impact.kind == "join-token") {
        return None;
    }
    node.requests().retire_ca(&write(false), Some(old), false).await.ok().map(|_| "ca-retired")
}
