//! Updates the copies of the volumes that are still on a node at its forced removal.

use std::time::Duration;

use fabric::{NodeId, VolumeId};
use smartnode_cluster::{Departure, Handover};
use tokio::time::{Instant, sleep};

use crate::manager::VolumeManager;

/// Shorter than the time that a forced removal gives each store.
const SYNC_TIMEOUT: Duration = Duration::from_millis(4500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a live node has a copy of a local volume from before `since_ms`.
fn has_stale_copy(manager: &VolumeManager, since_ms: u64) -> bool {
    let (me, alive) = (manager.cluster.me(), manager.cluster.membership().active());
    let copies: Vec<(VolumeId, NodeId)> = manager.cluster.ledger().read(|state| {
        let local = state.volumes_on(me).filter(|it| !it.deleted && it.primary.is_some_and(|at| at.node == me));
        local.flat_map(|volume| volume.copies.iter().map(move |copy| (volume.id, copy.node))).collect()
    });
    copies.into_iter().filter(|(_, node)| alive.contains_key(node)).any(|(volume, node)| {
        !manager.replication.copies_of(volume).all.iter().any(|it| it.node == node && it.at_ms >= Some(since_ms))
    })
}

/// Machines keep writing, so the caller reports a possible loss even if the sync completes.
pub(super) async fn run(manager: &VolumeManager, handover: &Handover) {
    if !handover.is_final || handover.departure != Departure::Removal {
        return;
    }
    let (since_ms, deadline) = (manager.cluster.ledger().stamp_ms(), Instant::now() + SYNC_TIMEOUT);
    manager.replication.sync_signal().notify_waiters();
    while has_stale_copy(manager, since_ms) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
