//! Follows the feature level while the node runs.

use raft_store::limits::MIN_LEVEL;
use raft_store::state::Topic;
use smartnode_cluster::Cluster;

use crate::snapshot::save_snapshot;

/// Saves a snapshot after each level change, until the node stops.
///
/// A new node starts before it has received the cluster's level. If that is below the floor, this stops the node.
pub async fn watch_level(cluster: Cluster) {
    cluster.unless_shutdown(follow_changes(&cluster)).await;
}

async fn follow_changes(cluster: &Cluster) {
    let ledger = cluster.ledger();
    let level = || ledger.read(|state| state.settings.feature_level);
    let is_below_floor = || (1..MIN_LEVEL).contains(&level());
    let mut settings = ledger.watch(&[Topic::Settings]);
    let mut previous = level();
    loop {
        // A replica also shows an old level while it catches up.
        if is_below_floor() && ledger.linearizable().await.is_ok() && is_below_floor() {
            tracing::error!(
                level = level(),
                required = MIN_LEVEL,
                "stopping because the cluster's feature level is too low; upgrade its other nodes first"
            );
            cluster.shutdown().cancel();
            return;
        }
        let current = level();
        if previous != 0 && current > previous {
            save_snapshot(cluster).await;
        }
        previous = current;
        if settings.changed().await.is_err() {
            return;
        }
    }
}
