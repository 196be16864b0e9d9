//! Runs garbage collection in bounded passes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, MoveId};
use raft_store::state::ImageUse;
use smartnode_cluster::Cluster;
use smartnode_images::{active_images, filter_referenced, used_images};
use smartnode_runtime::DualTimestamp;

use super::is_layer_needed;
use crate::agent::Agent;
use crate::move_markers::{MarkerV1, MoveMarkers};

/// Delays the first pass, so that it does not compete with daemon startup.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of staged layers removed per pass.
const LAYERS_MAX: usize = 8;
/// How long disks and volume contents stay quarantined. They may hold data that exists nowhere else.
pub const QUARANTINE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The current time by the host and ledger clocks.
pub fn quarantine_time(cluster: &Cluster) -> DualTimestamp {
    DualTimestamp { host: cluster.clock().wall(), ledger: cluster.ledger().confirmed_stamp() }
}

/// Collects garbage until the node stops.
pub(crate) async fn run(agent: Arc<Agent>) {
    let mut pause = INITIAL_DELAY;
    loop {
        if agent.cluster.unless_shutdown(tokio::time::sleep(pause)).await.is_none() {
            return;
        }
        pause = GC_INTERVAL;
        collect_layers(&agent, &agent.markers).await;
        collect_images(&agent).await;
        if let Err(error) = agent.runtime.sweep(quarantine_time(&agent.cluster), QUARANTINE).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove unused machine data");
        }
    }
}

/// Removes the staged layers and markers of aborted moves.
async fn collect_layers(agent: &Agent, markers: &MoveMarkers) {
    let cluster = &agent.cluster;
    // List the layers before reading the markers. A move writes its marker before staging its layer, so this order
    // never mistakes a new move's layer for an orphan.
    let staged = match agent.layers.staged_moves() {
        Ok(staged) => staged,
        Err(error) => {
            return tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to list disk data received from machine moves"
            );
        }
    };
    let Some((incoming, stale)) = load_markers(cluster, markers) else { return };
    let is_orphan = |id: &MoveId, incoming: &[MarkerV1], stale: &[MarkerV1]| {
        !incoming.iter().any(|marker| marker.id == *id) || stale.iter().any(|marker| marker.id == *id)
    };
    if stale.is_empty() && !staged.iter().any(|id| is_orphan(id, &incoming, &stale)) {
        return;
    }
    // The local ledger replica may not yet include these moves, so catch up before deleting.
    if cluster.ledger().linearizable().await.is_err() {
        return;
    }
    let Some((incoming, stale)) = self::load_markers(cluster, markers) else { return };
    let orphans: Vec<MoveId> =
        staged.into_iter().filter(|id| is_orphan(id, &incoming, &stale)).take(LAYERS_MAX).collect();
    for id in orphans {
        match agent.layers.abort(id).await {
            Ok(()) => tracing::info!(name: "layer-swept", %id, "removed disk data left by an aborted move"),
            Err(error) => tracing::warn!(%id, %error, "failed to remove disk data left by an aborted move"),
        }
    }
    for marker in stale {
        if let Err(error) = markers.incoming.remove(marker) {
            tracing::warn!(%error, "failed to remove the local record of an aborted move");
        }
    }
}

/// All markers of incoming moves, and those that are stale according to the local ledger replica.
fn load_markers(cluster: &Cluster, markers: &MoveMarkers) -> Option<(Vec<MarkerV1>, Vec<MarkerV1>)> {
    let markers = markers
        .incoming
        .load()
        .inspect_err(|error| tracing::warn!(%error, "failed to read the records of machine moves in progress"))
        .ok()?;
    let stale = cluster.ledger().read(|state| {
        let needed = |marker: &MarkerV1| is_layer_needed(marker, state.machines.get(&marker.machine), cluster.me());
        markers.iter().filter(|marker| !needed(marker)).copied().collect()
    });
    Some((markers, stale))
}

/// Removes images that neither the ledger nor a local machine references.
async fn collect_images(agent: &Agent) {
    let cluster = &agent.cluster;
    let Some(mut needed) = needed_images(agent, used_images).await else { return };
    let stored = agent.images.store().local_images();
    let unneeded: Vec<Digest> = stored.iter().filter(|digest| !needed.contains(digest)).copied().collect();
    if !unneeded.is_empty() {
        // The local ledger replica may be stale, so check against the current ledger that these images are
        // unreferenced.
        let Ok(referenced) = filter_referenced(cluster, unneeded).await else { return };
        let Some(now_needed) = needed_images(agent, used_images).await else { return };
        needed = now_needed;
        needed.extend(referenced);
    }
    match agent.images.store().collect_garbage(needed, cluster.clock().boottime()).await {
        Ok(None) => {}
        Ok(Some(damaged)) => {
            let fetched = agent.images.store().fetch(damaged, cluster.image_sources(damaged)).await;
            let fetched = fetched.map_or_else(|failure| failure.to_string(), |_| "done".to_owned());
            tracing::warn!(image = %damaged, %fetched, "found a damaged image and tried to fetch it again");
        }
        Err(failure) => tracing::warn!(reason = %failure, "failed to remove unused images"),
    }
    if let Some(active) = needed_images(agent, active_images).await
        && let Err(failure) = agent.images.store().trim_unpacked(active, cluster.clock().boottime()).await
    {
        tracing::warn!(reason = %failure, "failed to remove the unpacked files of unused images");
    }
}

/// The images that must stay. None when this node's machines cannot be listed: they may use any image.
async fn needed_images(agent: &Agent, in_ledger: fn(&[ImageUse]) -> BTreeSet<Digest>) -> Option<BTreeSet<Digest>> {
    let observed = agent.runtime.list().await.ok()?;
    let mut needed: BTreeSet<Digest> =
        observed.iter().flat_map(|machine| [machine.image, machine.engine]).flatten().collect();
    needed.extend(observed.into_iter().flat_map(|machine| machine.folders));
    needed.extend(agent.engine.digests());
    needed.extend(in_ledger(&agent.cluster.ledger().image_uses()));
    Some(needed)
}
