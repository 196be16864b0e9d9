//! Saves the ledger's state, so that later starts do not replay the entries of earlier feature levels.

use fabric::model::Role;
use smartnode_cluster::Cluster;

/// Needs no quorum. Returns false after a failure, which loses nothing: the log still has the entries.
pub(crate) async fn save_snapshot(cluster: &Cluster) -> bool {
    if cluster.role() != Role::Voter {
        return true;
    }
    let applied = cluster.ledger().status().applied;
    let saved = cluster.ledger().checkpoint(applied, None).await;
    saved.inspect_err(|error| tracing::warn!(%error, "failed to save a snapshot of the ledger")).is_ok()
}
