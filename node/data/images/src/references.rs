//! Finds the images that the ledger references.

use std::collections::BTreeSet;

use fabric::model::{Name, Role};
use fabric::{Code, Digest, Refusal, wire};
use raft_store::state::{ImageUse, ImageUser, ImageUses, State};
use smartnode_cluster::{
    Cluster, IMAGE_REFS_MAX, IMAGE_REFS_RPC, ImageRefsRequestV1, ImageRefsResponseV1, Starting, decode_message,
    require_started,
};

use crate::service::ImageService;

/// The registry reference of a tenant's image, if it was pulled or imported.
pub fn image_reference(state: &State, tenant: &Name, image: &Name) -> Option<String> {
    let image = state.images.get(&(tenant.clone(), image.clone()))?;
    Some(image.source.reference.clone()).filter(|reference| !reference.is_empty())
}

/// Images that a state references. Scans all machines, unlike `Ledger::image_uses`.
pub fn referenced_images(state: &State) -> BTreeSet<Digest> {
    used_images(&ImageUses::of(state).list())
}

/// Includes untagged images that a machine uses or a service may roll back to.
pub fn used_images(uses: &[ImageUse]) -> BTreeSet<Digest> {
    uses.iter().map(|it| it.digest).collect()
}

/// Images that nodes keep unpacked, so that machines start at once. An unpacked image shares no files with others, so
/// an unused one is included only if it counts in full towards its tenant's limit.
pub fn active_images(uses: &[ImageUse]) -> BTreeSet<Digest> {
    let is_active = |it: &&ImageUse| {
        !matches!(it.user, ImageUser::Tag { has_layers: true } | ImageUser::Rollback | ImageUser::Variant)
    };
    uses.iter().filter(is_active).map(|it| it.digest).collect()
}

/// Returns those `images` that the ledger still references, using a linearizable read. A worker sees only its own
/// machines, so it queries a voter. Otherwise it could delete the last copy of an image that is needed elsewhere.
pub async fn filter_referenced(cluster: &Cluster, images: Vec<Digest>) -> Result<Vec<Digest>, Refusal> {
    if cluster.role() == Role::Voter {
        cluster.ledger().linearizable().await?;
        let referenced = used_images(&cluster.ledger().image_uses());
        return Ok(images.into_iter().filter(|image| referenced.contains(image)).collect());
    }
    let (batch, rest) = images.split_at(images.len().min(IMAGE_REFS_MAX));
    let request = wire::encode(&ImageRefsRequestV1 { images: batch.to_vec() });
    let mut referenced = cluster.call_voters::<ImageRefsResponseV1>(IMAGE_REFS_RPC, request).await?.images;
    // Treat images that did not fit into the request as referenced. A later pass checks them.
    referenced.extend(rest);
    Ok(referenced)
}

/// Serves [`IMAGE_REFS_RPC`].
///
/// # Errors
/// `not-ready` when this node cannot read the ledger linearizably now, or is a worker itself.
pub(crate) async fn serve_image_refs(starting: Starting<ImageService>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let service = require_started(&starting)?;
    let request: ImageRefsRequestV1 = decode_message(&body)?;
    let not_ready = |_| Refusal::new(Code::NotReady, "the ledger is temporarily unavailable on this node");
    if service.cluster.role() != Role::Voter {
        return Err(not_ready(()));
    }
    let images = request.images.into_iter().take(IMAGE_REFS_MAX).collect();
    let images = filter_referenced(&service.cluster, images).await.map_err(|_| not_ready(()))?;
    Ok(wire::encode(&ImageRefsResponseV1 { images }))
}
