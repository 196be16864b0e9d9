//! Updates the copies of local volumes ahead of their interval, before this node or part of a placement group departs.

use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{NodeId, VolumeId};
use smartnode_cluster::{Departure, Handover};
use tokio::time::{Instant, sleep};

use crate::manager::VolumeManager;
use crate::sync_times::detached::DetachedV1;

/// Shorter than the time that a forced removal gives each store.
const SYNC_TIMEOUT: Duration = Duration::from_millis(4500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a live node has a copy of a selected local volume from before `since_ms`.
fn has_stale_copy(manager: &VolumeManager, is_selected: impl Fn(VolumeId) -> bool, since_ms: u64) -> bool {
    let (me, alive) = (manager.cluster.me(), manager.cluster.membership().active());
    let mut copies: Vec<(VolumeId, NodeId)> = manager.cluster.ledger().read(|state| {
        let local = state.volumes_on(me).filter(|it| !it.deleted && it.primary.is_some_and(|at| at.node == me));
        local.flat_map(|volume| volume.copies.iter().map(move |copy| (volume.id, copy.node))).collect()
    });
    copies.retain(|(volume, node)| is_selected(*volume) && alive.contains_key(node));
    copies.into_iter().any(|(volume, node)| {
        !manager.replication.copies_of(volume).all.iter().any(|it| it.node == node && it.at_ms >= Some(since_ms))
    })
}

/// Starts a sync, and waits up to [`SYNC_TIMEOUT`] for the selected volumes. Returns whether they were synced.
async fn sync_now(manager: &VolumeManager, is_selected: impl Fn(VolumeId) -> bool + Copy) -> bool {
    let (since_ms, deadline) = (manager.cluster.ledger().stamp_ms(), Instant::now() + SYNC_TIMEOUT);
    manager.replication.sync_signal().notify_waiters();
    while has_stale_copy(manager, is_selected, since_ms) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    Instant::now() < deadline
}

/// Machines keep writing, so the caller reports a possible loss even if the sync completes.
pub(crate) async fn before_removal(manager: &VolumeManager, handover: &Handover) {
    if handover.is_final && handover.departure == Departure::Removal {
        sync_now(manager, |_| true).await;
    }
}

/// Sends the last writes of an unused volume's siblings to their copies. If this node is lost before the siblings have
/// moved too, they can then resume from the same instant. A copy that stays behind blocks their failover instead.
pub(crate) async fn before_move(manager: &VolumeManager, volume: &VolumeRecord) {
    let unsynced: Vec<VolumeId> = manager.cluster.ledger().read(|state| {
        let may_have_writes = |sibling: &&VolumeRecord| {
            let idle = DetachedV1::current(state, sibling.id);
            let mut synced = sibling.copies.iter().map(|it| manager.sync_times.detached(sibling.id, it.node, it.epoch));
            synced.any(|period| period.is_none() || period != idle)
        };
        state.sibling_volumes(volume).into_iter().filter(may_have_writes).map(|sibling| sibling.id).collect()
    });
    // A damaged group does not sync.
    if unsynced.is_empty() || manager.store.damage(volume.id).await.is_some() {
        return;
    }
    let is_selected = |id| unsynced.contains(&id);
    if sync_now(manager, is_selected).await {
        // Only a sync that starts from a checkpoint confirms that the copies stay current.
        sync_now(manager, is_selected).await;
    }
}
