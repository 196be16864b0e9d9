//! Makes a drain wait until the node's synchronous copies are replaced. Stopping the node any earlier would leave their
//! volumes unprotected, or block their writes.

use std::time::Duration;

use fabric::NodeId;
use fabric::model::VolumeRecord;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, Progress, liveness};
use smartnode_volumes::can_replace_copy;
use tokio::time::{Instant, sleep};

/// How long to wait for a node that can take a copy. Covers one that has only missed a ping.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a primary may take to add the copy on such a node.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The volumes with a live primary that need their in-sync copy on `node`.
fn dependent_volumes(cluster: &Cluster, node: NodeId) -> Vec<VolumeRecord> {
    let is_dependent = |volume: &&VolumeRecord| {
        volume.current_sync().is_some_and(|sync| {
            !volume.deleted && sync.is_in_sync(node) && sync.set.in_sync().count() <= volume.desired_copies as usize
        })
    };
    let mut volumes: Vec<VolumeRecord> =
        cluster.ledger().read(|state| state.volumes_on(node).filter(is_dependent).cloned().collect());
    volumes.retain(|volume| volume.primary.is_some_and(|primary| is_up(cluster, primary.node)));
    volumes
}

/// A suspect node counts, or one late ping would end the wait.
fn is_up(cluster: &Cluster, node: NodeId) -> bool {
    matches!(liveness(cluster, node).0, Liveness::Alive | Liveness::Suspect)
}

async fn has_candidate(cluster: &Cluster, volumes: &[VolumeRecord], node: NodeId) -> bool {
    for volume in volumes {
        if can_replace_copy(cluster, volume, node).await {
            return true;
        }
    }
    false
}

fn has_joining_copy(cluster: &Cluster, volume: &VolumeRecord) -> bool {
    let mut copies = volume.current_sync().into_iter().flat_map(|sync| &sync.set.copies);
    copies.any(|(node, state)| !state.is_in_sync() && is_up(cluster, *node))
}

fn unreplaced_note(volume: &VolumeRecord) -> String {
    let VolumeRecord { tenant, name, desired_copies, .. } = volume;
    let note = format!("no other node can take the synchronous copy of volume {tenant}/{name}");
    if !volume.current_sync().is_some_and(|sync| sync.set.is_strict && sync.set.in_sync().count() == 1) {
        return note;
    }
    format!(
        "warning: {note}, so its writes block while this node is down; to allow them, run `smartnode volume copies \
         {name} {desired_copies} --replication sync --tenant {tenant}`"
    )
}

/// Waits while a replacement is being filled. Adds a note for each copy that has none.
pub(crate) async fn wait_for_replacements(cluster: &Cluster, node: NodeId, progress: &Progress) {
    let (mut filled_at, mut candidate_at) = (Instant::now(), Instant::now());
    while !progress.cancelled.is_cancelled() {
        let volumes = dependent_volumes(cluster, node);
        if volumes.iter().any(|volume| has_joining_copy(cluster, volume)) {
            (filled_at, candidate_at) = (Instant::now(), Instant::now());
        } else if candidate_at.elapsed() >= CANDIDATE_TIMEOUT / 4 && has_candidate(cluster, &volumes, node).await {
            candidate_at = Instant::now();
        }
        if volumes.is_empty() || candidate_at.elapsed() >= CANDIDATE_TIMEOUT || filled_at.elapsed() >= PLACEMENT_TIMEOUT
        {
            volumes.iter().for_each(|volume| progress.add_note(unreplaced_note(volume)));
            return;
        }
        progress.set_phase("replacing synchronous copies", 900);
        sleep(POLL_INTERVAL).await;
    }
}
