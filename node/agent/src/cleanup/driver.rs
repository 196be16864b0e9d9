//! Runs garbage collection in bounded passes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{Digest, MoveId};
use fabric::model::Role;
use fabric::rpc::Refusal;
use fabric::wire;
use raft_store::state::State;
use smartnode_member::cluster::Cluster;
use smartnode_member::rpc::{self, IMAGE_REFS, IMAGE_REFS_MAX, ImageRefsRequestV1, ImageRefsResponseV1};
use smartnode_runtime::DualTimestamp;

use super::is_needed;
use crate::context::{Context, Starting, started};
use crate::hosting::Hosting;
use crate::migration::marker::{MarkerV1, MoveMarkers};

/// A starting daemon has more urgent work.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of staged layers removed per pass.
const LAYERS_MAX: usize = 8;
/// How long disks and volume contents stay quarantined. They may hold data that exists nowhere else.
pub const QUARANTINE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The current time by the host and ledger clocks.
pub fn quarantine_time(cluster: &Cluster) -> DualTimestamp {
    DualTimestamp { host: cluster.clock.wall(), ledger: cluster.ledger.confirmed_stamp() }
}

/// Collects garbage until the node stops.
pub async fn run(context: Arc<Context>) {
    let mut pause = INITIAL_DELAY;
    loop {
        tokio::select! {
            biased;
            () = context.cluster.shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = GC_INTERVAL;
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        collect_layers(cluster, hosting, &context.markers).await;
        collect_images(cluster, hosting).await;
        if let Err(error) = hosting.runtime.sweep(quarantine_time(cluster), QUARANTINE).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "what no machine needs could not all be removed");
        }
    }
}

/// Removes the staged layers and markers of aborted moves.
async fn collect_layers(cluster: &Cluster, hosting: &Hosting, markers: &MoveMarkers) {
    // List the layers before reading the markers. A marker is written before its layer is staged, so every listed layer
    // of an open move has one.
    let staged = match hosting.layers.staged() {
        Ok(staged) => staged,
        Err(error) => return tracing::warn!(error = &error as &dyn std::error::Error, "cannot list staged layers"),
    };
    let Some((incoming, stale)) = load_markers(cluster, markers) else { return };
    let is_orphan = |id: &MoveId, incoming: &[MarkerV1], stale: &[MarkerV1]| {
        !incoming.iter().any(|marker| marker.id == *id) || stale.iter().any(|marker| marker.id == *id)
    };
    if stale.is_empty() && !staged.iter().any(|id| is_orphan(id, &incoming, &stale)) {
        return;
    }
    // This node's ledger replica may be older than the moves in question.
    if cluster.ledger.linearizable().await.is_err() {
        return;
    }
    let Some((incoming, stale)) = self::load_markers(cluster, markers) else { return };
    let orphans: Vec<MoveId> =
        staged.into_iter().filter(|id| is_orphan(id, &incoming, &stale)).take(LAYERS_MAX).collect();
    for id in orphans {
        match hosting.layers.abort(id).await {
            Ok(()) => tracing::info!(%id, "removed the layer of a move that did not come about"),
            Err(error) => tracing::warn!(%id, %error, "a staged layer was not removed"),
        }
    }
    for marker in stale {
        if let Err(error) = markers.incoming.remove(marker) {
            tracing::warn!(%error, "the note of a move that did not come about stays");
        }
    }
}

/// All markers of incoming moves, and those that are stale according to the local ledger replica.
fn load_markers(cluster: &Cluster, markers: &MoveMarkers) -> Option<(Vec<MarkerV1>, Vec<MarkerV1>)> {
    let markers = markers
        .incoming
        .load()
        .inspect_err(|error| tracing::warn!(%error, "the notes of moves cannot be read"))
        .ok()?;
    let stale = cluster.ledger.read(|state| {
        let needed = |marker: &MarkerV1| is_needed(marker, state.machines.get(&marker.machine), cluster.me);
        markers.iter().filter(|marker| !needed(marker)).copied().collect()
    });
    Some((markers, stale))
}

/// Removes images that neither the ledger nor a local machine references.
async fn collect_images(cluster: &Cluster, hosting: &Hosting) {
    let Some(mut needed) = needed_images(cluster, hosting).await else { return };
    let stored = hosting.images.held();
    let unneeded: Vec<Digest> = stored.iter().filter(|digest| !needed.contains(digest)).copied().collect();
    if !unneeded.is_empty() {
        // A stale ledger replica may lack the records that reference them.
        let Ok(named) = referenced(cluster, unneeded).await else { return };
        let Some(now_needed) = needed_images(cluster, hosting).await else { return };
        needed = now_needed;
        needed.extend(named);
    }
    match hosting.images.collect(needed, cluster.clock.boottime()).await {
        Ok(None) => {}
        Ok(Some(damaged)) => {
            let fetched = hosting.images.fetch(damaged, cluster.image_sources(damaged)).await;
            let fetched = fetched.map_or_else(|failure| failure.to_string(), |_| "done".to_owned());
            tracing::warn!(image = %damaged, %fetched, "an image is damaged on this disk and is fetched anew");
        }
        Err(failure) => tracing::warn!(reason = %failure, "images that nobody needs were not removed"),
    }
}

/// The images that must stay. None when this node's machines cannot be listed: they may use any image.
async fn needed_images(cluster: &Cluster, hosting: &Hosting) -> Option<BTreeSet<Digest>> {
    let observed = hosting.runtime.list().await.ok()?;
    let mut needed: BTreeSet<Digest> =
        observed.into_iter().flat_map(|machine| [machine.image, machine.engine]).flatten().collect();
    needed.extend(hosting.engine.digests());
    needed.extend(cluster.ledger.read(referenced_images));
    Some(needed)
}

/// Images that the ledger references, including untagged ones that a machine uses or a service may roll back to.
pub fn referenced_images(state: &State) -> BTreeSet<Digest> {
    let images = state.images.values().map(|image| image.digest);
    let services = state.services.values().flat_map(|service| service.images());
    images.chain(state.machines.values().map(|machine| machine.image)).chain(services).collect()
}

/// Filters `images` to those that the ledger references, by a linearizable read. A worker's replica only covers its own
/// machines, so it queries a voter: its copy of an image may be the last one.
async fn referenced(cluster: &Cluster, images: Vec<Digest>) -> Result<Vec<Digest>, Refusal> {
    if cluster.role == Role::Voter {
        cluster.ledger.linearizable().await?;
        let referenced = cluster.ledger.read(referenced_images);
        return Ok(images.into_iter().filter(|image| referenced.contains(image)).collect());
    }
    let (batch, rest) = images.split_at(images.len().min(IMAGE_REFS_MAX));
    let request = wire::encode(&ImageRefsRequestV1 { images: batch.to_vec() });
    let mut referenced = cluster.call_voters::<ImageRefsResponseV1>(IMAGE_REFS, request).await?.images;
    // Images that did not fit into the request stay until a later pass.
    referenced.extend(rest);
    Ok(referenced)
}

/// Serves [`IMAGE_REFS`].
///
/// # Errors
/// `not-ready` when this node cannot read the ledger linearizably now, or is a worker itself.
pub async fn serve_image_refs(starting: Starting, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let request: ImageRefsRequestV1 = rpc::read(&body)?;
    let not_ready = |_| Refusal::new("not-ready", "this node cannot read the ledger now");
    if context.cluster.role != Role::Voter {
        return Err(not_ready(()));
    }
    let images = request.images.into_iter().take(IMAGE_REFS_MAX).collect();
    let images = referenced(&context.cluster, images).await.map_err(|_| not_ready(()))?;
    Ok(wire::encode(&ImageRefsResponseV1 { images }))
}
