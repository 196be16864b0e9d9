//! Moves the bill lines that a cluster has from release 0.4 out of the ledger.
//!
//! From feature level 5 on, the ledger accepts no usage. The leader copies its lines to the merge store under a random
//! export id. Once a majority has them, one ledger entry deletes the lines and records that id, so every line counts
//! exactly once whenever a leader fails.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{RaftRole, Role};
use fabric::random_bytes;
use raft_store::policies::billing;
use raft_store::state::State;
use smartnode_cluster::sleep_or_shutdown;

use super::stored;
use crate::handle::Telemetry;

const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Returns when the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let (cluster, mut exported) = (&telemetry.cluster, None);
    let (ledger, store) = (cluster.ledger(), cluster.merge_store());
    let needed_level = billing::release_usage(0).needs_level();
    while cluster.role() == Role::Voter && sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        // A replica that is still replaying the log of an older release may not have all lines yet.
        if ledger.read(|state| state.settings.feature_level) < needed_level {
            continue;
        }
        // A partial view of the ledger has no audit entries, and never any lines.
        if ledger.read(|state| state.metering.lines.is_empty() && !state.audit.is_empty()) {
            break;
        }
        if ledger.raft_role() != RaftRole::Leader {
            continue;
        }
        if exported.is_none() {
            let id = u64::from_le_bytes(random_bytes(&*cluster.seams().entropy));
            exported = store.put(&stored::export(&ledger.read(State::clone), id)).ok().map(|()| id);
        }
        if let Some(export) = exported
            && store.flush().await
            && cluster.submit(billing::release_usage(export)).await.is_ok()
        {
            tracing::info!("moved usage totals from the ledger to {}", smartnode_cluster::STORE_FILE);
        }
    }
    cluster.shutdown().cancelled().await;
}
