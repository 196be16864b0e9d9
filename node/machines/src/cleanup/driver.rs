//! Runs the garbage collection, a bounded part of it in each round.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::{Digest, MoveId};
use fabric::model::Role;
use fabric::rpc::Refusal;
use fabric::wire;
use raft_store::state::State;
use smartnode_member::asks::{self, NAMED, NAMED_IMAGES_MAX, NamedAnswerV1, NamedAskV1};
use smartnode_member::cluster::Cluster;
use smartnode_runtime::Moment;

use super::is_needed;
use crate::context::{Context, Starting, started};
use crate::hosting::Hosting;
use crate::moving::marker::{MarkerV1, Notes};

/// Pause before the first round: a starting daemon has more urgent work.
const FIRST: Duration = Duration::from_secs(5);
/// Pause between two rounds.
const ROUND: Duration = Duration::from_secs(10);
/// Most staged layers that one round removes.
const LAYERS_MAX: usize = 8;
/// How long disks and volume contents are kept aside: they may hold data that exists nowhere else.
pub const QUARANTINE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The present time, for disks that are kept aside.
pub fn moment(cluster: &Cluster) -> Moment {
    Moment { host: cluster.clock.wall(), ledger: cluster.ledger.confirmed_stamp() }
}

/// Collects garbage until the node stops.
pub async fn run(context: Arc<Context>) {
    let mut pause = FIRST;
    loop {
        tokio::select! {
            biased;
            () = context.cluster.shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = ROUND;
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        layers(cluster, hosting, &context.notes).await;
        images(cluster, hosting).await;
        if let Err(error) = hosting.runtime.sweep(moment(cluster), QUARANTINE).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "what no machine needs could not all be removed");
        }
    }
}

/// Removes layers that were staged for moves that did not come about, and the notes about these moves.
async fn layers(cluster: &Cluster, hosting: &Hosting, notes: &Notes) {
    // The layers are listed before the notes are read. A move is noted before its layer is staged, so no layer of an
    // open move lacks its note.
    let staged = match hosting.layers.staged() {
        Ok(staged) => staged,
        Err(error) => return tracing::warn!(error = &error as &dyn std::error::Error, "cannot list staged layers"),
    };
    let Some((coming, stale)) = coming(cluster, notes) else { return };
    let is_loose = |id: &MoveId, coming: &[MarkerV1], stale: &[MarkerV1]| {
        !coming.iter().any(|note| note.id == *id) || stale.iter().any(|note| note.id == *id)
    };
    if stale.is_empty() && !staged.iter().any(|id| is_loose(id, &coming, &stale)) {
        return;
    }
    // This node's ledger replica may be older than the moves in question.
    if cluster.ledger.linearizable().await.is_err() {
        return;
    }
    let Some((coming, stale)) = self::coming(cluster, notes) else { return };
    let gone: Vec<MoveId> = staged.into_iter().filter(|id| is_loose(id, &coming, &stale)).take(LAYERS_MAX).collect();
    for id in gone {
        match hosting.layers.abort(id).await {
            Ok(()) => tracing::info!(%id, "removed the layer of a move that did not come about"),
            Err(error) => tracing::warn!(%id, %error, "a staged layer was not removed"),
        }
    }
    for note in stale {
        if let Err(error) = notes.coming.remove(note) {
            tracing::warn!(%error, "the note of a move that did not come about stays");
        }
    }
}

/// All notes of this node as a destination, and those that are not needed any more according to its ledger replica.
fn coming(cluster: &Cluster, notes: &Notes) -> Option<(Vec<MarkerV1>, Vec<MarkerV1>)> {
    let notes =
        notes.coming.load().inspect_err(|error| tracing::warn!(%error, "the notes of moves cannot be read")).ok()?;
    let stale = cluster.ledger.read(|state| {
        let needed = |note: &MarkerV1| is_needed(note, state.machines.get(&note.machine), cluster.me);
        notes.iter().filter(|note| !needed(note)).copied().collect()
    });
    Some((notes, stale))
}

/// Removes images that neither the ledger names nor a machine of this node uses.
async fn images(cluster: &Cluster, hosting: &Hosting) {
    let Some(mut needed) = needed_images(cluster, hosting).await else { return };
    let held = hosting.images.held();
    let unneeded: Vec<Digest> = held.iter().filter(|digest| !needed.contains(digest)).copied().collect();
    if !unneeded.is_empty() {
        // An outdated ledger replica may lack the records that name them.
        let Ok(named) = named(cluster, unneeded).await else { return };
        let Some(now_needed) = needed_images(cluster, hosting).await else { return };
        needed = now_needed;
        needed.extend(named);
    }
    match hosting.images.collect(needed, cluster.clock.boottime()).await {
        Ok(None) => {}
        Ok(Some(damaged)) => {
            let fetched = hosting.images.fetch(damaged, cluster.holders(damaged)).await;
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
    needed.extend(cluster.ledger.read(named_by));
    Some(needed)
}

/// Images that the ledger names: also those without a name of their own any more, as long as a machine uses them or a
/// service may roll back to them.
pub fn named_by(state: &State) -> BTreeSet<Digest> {
    let images = state.images.values().map(|image| image.digest);
    let services = state.services.values().flat_map(|service| service.images());
    images.chain(state.machines.values().map(|machine| machine.image)).chain(services).collect()
}

/// Gives those of some images that the ledger names, by a linearizable read. A worker's replica names only the images
/// of its own machines, so it asks a voter: the image that it removes may be the last copy.
async fn named(cluster: &Cluster, images: Vec<Digest>) -> Result<Vec<Digest>, Refusal> {
    if cluster.role == Role::Voter {
        cluster.ledger.linearizable().await?;
        let named = cluster.ledger.read(named_by);
        return Ok(images.into_iter().filter(|image| named.contains(image)).collect());
    }
    let (asked, rest) = images.split_at(images.len().min(NAMED_IMAGES_MAX));
    let question = wire::encode(&NamedAskV1 { images: asked.to_vec() });
    let mut named = cluster.ask_voters::<NamedAnswerV1>(NAMED, question).await?.images;
    // Images that did not fit into the request stay until a later round.
    named.extend(rest);
    Ok(named)
}

/// Serves [`NAMED`].
///
/// # Errors
/// `not-ready` when this node cannot read the ledger linearizably now, or is a worker itself.
pub async fn serve_named(starting: Starting, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let ask: NamedAskV1 = asks::read(&body)?;
    let not_ready = |_| Refusal::new("not-ready", "this node cannot read the ledger now");
    if context.cluster.role != Role::Voter {
        return Err(not_ready(()));
    }
    let images = ask.images.into_iter().take(NAMED_IMAGES_MAX).collect();
    let images = named(&context.cluster, images).await.map_err(|_| not_ready(()))?;
    Ok(wire::encode(&NamedAnswerV1 { images }))
}
