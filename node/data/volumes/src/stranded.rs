//! Moves stranded machines to the nodes that have their volumes. A machine is stranded if this node lost its volumes'
//! content, or if the volumes moved away with another machine. A stranded machine is not running, and its disk moves
//! with it.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Backoff, Refusal};
use raft_store::state::Topic;

use crate::manager::VolumeManager;

/// Initial retry delay after a failed move. Short, because the destination is often only briefly unavailable.
const RETRY_DELAY_INITIAL: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// A worker's view has no other nodes, so only a retry shows that one has become eligible.
const WORKER_RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Runs until shutdown.
pub(crate) async fn run(manager: &Arc<VolumeManager>) {
    let mut ledger = manager.cluster.ledger().watch(&[
        Topic::Node(manager.cluster.me()),
        Topic::Nodes,
        Topic::Tenants,
        Topic::Settings,
    ]);
    let mut backoff = Backoff::new(RETRY_DELAY_INITIAL, RETRY_DELAY_MAX);
    loop {
        if let Err(refusal) = move_to_volumes(manager).await {
            tracing::warn!(reason = %refusal, "failed to move machines to the nodes that store their volumes");
            back_off(manager, backoff.advance()).await;
        } else if ledger.changed().await.is_ok() {
            backoff.reset();
        } else {
            return;
        }
    }
}

/// Waits for `pause`, or until a node may have become eligible, for example by an uncordon or an accepted loss.
async fn back_off(manager: &VolumeManager, pause: Duration) {
    let nodes = || -> Vec<_> {
        manager.cluster.ledger().read(|state| {
            state.nodes.values().map(|node| (node.revision, state.dedicated_to(node.id).cloned())).collect()
        })
    };
    let blocked = || {
        let me = manager.cluster.me();
        manager.cluster.ledger().read(|state| state.volumes_on(me).filter(|it| it.blocked_failover().is_some()).count())
    };
    let pause = if manager.cluster.role() == Role::Worker { pause.min(WORKER_RETRY_DELAY_MAX) } else { pause };
    let (before, deadline) = ((nodes(), blocked()), tokio::time::Instant::now() + pause);
    while tokio::time::Instant::now() < deadline && (nodes(), blocked()) == before {
        tokio::time::sleep(RETRY_DELAY_INITIAL).await;
    }
}

async fn move_to_volumes(manager: &Arc<VolumeManager>) -> Result<(), Refusal> {
    manager.mover()?.move_stranded().await
}
