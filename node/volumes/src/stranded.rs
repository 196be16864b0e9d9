//! Moves machines to their volumes when those exist only on other nodes, because this node lost the content or another
//! machine took the volumes along. Such a machine is not running, and its disk moves with it.

use std::sync::Arc;
use std::time::Duration;

use fabric::rpc::Refusal;

use crate::context::Context;
use crate::migration::batch::{self, Eviction};

/// Initial and maximum retry delay for machines that found no node, which is often only briefly unavailable.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Runs until shutdown.
pub async fn run(context: &Arc<Context>) {
    let (mut ledger, mut pause) = (context.cluster.ledger.changed(), RETRY_FIRST);
    loop {
        if let Err(refusal) = move_to_volumes(context).await {
            tracing::warn!(reason = %refusal, "machines wait for volumes that are on other nodes");
            back_off(context, pause).await;
            pause = RETRY_MAX.min(2 * pause);
        } else if ledger.changed().await.is_ok() {
            pause = RETRY_FIRST;
        } else {
            return;
        }
    }
}

/// Waits for `pause`, or until a node may have become eligible, for example by an uncordon.
async fn back_off(context: &Context, pause: Duration) {
    let nodes = || -> Vec<_> {
        context.cluster.ledger.read(|state| {
            state.nodes.values().map(|node| (node.revision, state.dedicated_to(node.id).cloned())).collect()
        })
    };
    let (before, deadline) = (nodes(), tokio::time::Instant::now() + pause);
    while tokio::time::Instant::now() < deadline && nodes() == before {
        tokio::time::sleep(RETRY_FIRST).await;
    }
}

async fn move_to_volumes(context: &Arc<Context>) -> Result<(), Refusal> {
    let cluster = &context.cluster;
    let evictions = cluster.ledger.read(|state| {
        let groups = batch::move_groups(state, state.stranded_machines(cluster.me)).into_iter();
        let first = groups.filter_map(|group| group.into_iter().next());
        first.map(|record| Eviction { record, from: cluster.me, to: None }).collect::<Vec<_>>()
    });
    if evictions.is_empty() {
        return Ok(());
    }
    let progress = context.operations.begin("follow", None, cluster.name.as_str())?;
    let moved = batch::move_all(context, evictions, &progress).await;
    match &moved {
        Ok(()) => progress.done(),
        Err(refusal) => progress.failed(refusal.clone()),
    }
    moved
}
