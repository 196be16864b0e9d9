//! Reports the nodes that may still accept revoked tokens.
//!
//! Each node checks tokens against its own ledger replica, and rejects all of them once that is older than
//! [`REPLICA_AGE_MAX`]. A node that lacks a revocation therefore accepts the token for at most that long.

use std::time::Duration;

use raft_store::command::{Command, Outcome};
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::freshness::{PendingRevocation, note_revocation};
use smartnode_cluster::{Cluster, Requests};

use crate::authentication::REPLICA_AGE_MAX;

/// A node closes open streams only after its next check of their tokens, which first tries to reach the leader.
const STREAM_CLOSE_DELAY: Duration = Duration::from_secs(10);

/// Requests confirmation of the committed entry `index` from every node that checks tokens.
pub(crate) async fn confirm(cluster: &Cluster, index: u64) -> Option<PendingRevocation> {
    let until_ms = cluster.ledger().now_ms() + (REPLICA_AGE_MAX + STREAM_CLOSE_DELAY).as_millis() as u64;
    PendingRevocation::new(cluster.unconfirmed_nodes(index).await, until_ms)
}

/// Writes a command that ends or reduces the access of tokens. The response names the nodes that lack it.
pub(crate) async fn write_and_confirm(requests: &Requests, write: &Write, command: Command) -> Result<Outcome> {
    let applied = requests.write_with_index(write, command).await?;
    if !write.dry_run {
        note_revocation(confirm(requests.cluster(), applied.index).await);
    }
    Ok(applied.outcome)
}
