//! Serves image content to peers, and decides which images a worker may fetch.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Digest, Peer, StreamRequest};
use smartnode_cluster::{Cluster, Starting, require_started, require_voter};

use crate::service::ImageService;

/// How long to wait for current placements before denying a worker an image.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The images that `peer` may not fetch. A worker is denied images used only by restricted tenants, unless a machine on
/// that worker needs them. Voters may fetch any image.
async fn denied_images(cluster: &Cluster, peer: Peer) -> BTreeSet<Digest> {
    if require_voter(peer).is_ok() {
        return BTreeSet::new();
    }
    let compute_denied = || {
        let (owned, needed): (BTreeSet<(Name, Digest)>, BTreeSet<Digest>) = cluster.ledger().read(|state| {
            let tagged = state.images.values().map(|image| (image.tenant.clone(), image.digest));
            let needed = state
                .machines_on(peer.id)
                .chain(state.machines_reserved_on(peer.id))
                .flat_map(|machine| machine.image_digests());
            let variants = state
                .image_variants
                .values()
                .flat_map(|it| it.others.iter().map(|other| (it.tenant.clone(), other.digest)));
            (tagged.chain(variants).chain(state.machine_images().cloned()).collect(), needed.collect())
        });
        let is_restricted =
            |(tenant, _): &(Name, Digest)| cluster.ledger().bounds_of(tenant).is_some_and(|it| it.is_restricted);
        let (restricted, open): (Vec<_>, Vec<_>) = owned.into_iter().partition(is_restricted);
        let allowed: BTreeSet<Digest> = open.into_iter().map(|(_, digest)| digest).chain(needed).collect();
        restricted
            .into_iter()
            .map(|(_, digest)| digest)
            .filter(|digest| !allowed.contains(digest))
            .collect::<BTreeSet<_>>()
    };
    if compute_denied().is_empty() {
        return BTreeSet::new();
    }
    // Catch up before denying: the worker may have seen a new placement that has not reached this node yet.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, cluster.ledger().linearizable()).await;
    compute_denied()
}

/// Serves `IMAGE_STREAM`.
pub(crate) async fn serve_image(starting: Starting<ImageService>, request: StreamRequest) {
    match require_started(&starting) {
        Ok(service) => {
            let peer = request.peer;
            if let Ok(stream) = request.accept().await {
                service.store.serve(stream, denied_images(&service.cluster, peer).await).await;
            }
        }
        Err(refusal) => request.refuse(refusal).await,
    }
}
