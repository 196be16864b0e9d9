//! Images under the last-copy rule.

use std::collections::BTreeSet;

use async_trait::async_trait;
use fabric::limits::CALL_TIMEOUT;
use fabric::model::Role;
use fabric::{Code, Digest, NodeId, Refusal, wire};
use futures_util::future::join_all;
use raft_store::state::State;
use smartnode_cluster::{
    DataStore, GOSSIPED_IMAGES_MAX, Handover, IMAGE_REFS_MAX, ImageRefsRequestV1, ImageRefsResponseV1, LastCopy,
    decode_message,
};

use crate::distribution::STORED_IMAGES_RPC;
use crate::references::{filter_referenced, used_images};
use crate::service::ImageService;

/// Maximum number of nodes tried per image, since a disk may be full.
const ATTEMPTS_MAX: usize = 3;

/// All names of an image, or its digest if it has none.
fn describe(state: &State, digest: Digest) -> Vec<String> {
    let tags =
        state.images.values().filter(|image| state.variant_digests(&image.tenant, image.digest).contains(&digest));
    let names: Vec<String> = tags.map(|image| format!("image {}/{}", image.tenant, image.name)).collect();
    if names.is_empty() { vec![format!("image {}", digest.short())] } else { names }
}

impl ImageService {
    /// Those of `images` that a node stores. `None` if it does not respond.
    async fn stored_on(&self, node: NodeId, images: &[Digest]) -> Option<Vec<Digest>> {
        if node == self.cluster.me() {
            return Some(self.store.local_images().into_iter().filter(|image| images.contains(image)).collect());
        }
        self.cluster.membership().active().get(&node)?;
        let mut stored = Vec::new();
        for batch in images.chunks(IMAGE_REFS_MAX) {
            let request = wire::encode(&ImageRefsRequestV1 { images: batch.to_vec() });
            let response = self.cluster.call(node, STORED_IMAGES_RPC, request, CALL_TIMEOUT).await.ok()?;
            stored.extend(decode_message::<ImageRefsResponseV1>(&response).ok()?.images);
        }
        Some(stored)
    }

    /// Those of `images` for which none of `nodes` confirms a copy.
    async fn missing_on(&self, nodes: Vec<NodeId>, mut images: Vec<Digest>) -> Vec<Digest> {
        let responses = join_all(nodes.into_iter().map(|node| self.stored_on(node, &images))).await;
        let stored: BTreeSet<Digest> = responses.into_iter().flatten().flatten().collect();
        images.retain(|image| !stored.contains(image));
        images
    }

    /// The live nodes outside `excluded`.
    fn other_nodes(&self, excluded: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let alive = self.cluster.membership().active().into_keys().chain([self.cluster.me()]);
        alive.filter(|node| !excluded.contains(node) && !self.cluster.is_removed(*node)).collect()
    }

    async fn copy_to_any(&self, successors: &[NodeId], digest: Digest) -> Result<(), Refusal> {
        let mut cause = "no other voter has a copy".to_owned();
        // A worker cannot start a download, so it waits for the voters to replicate the image.
        let attempts = if self.cluster.role() == Role::Voter { ATTEMPTS_MAX } else { 0 };
        for node in successors.iter().take(attempts) {
            match self.prefetch_on(*node, digest).await {
                Ok(()) => return Ok(()),
                Err(refusal) => cause = refusal.message,
            }
        }
        let names = self.cluster.ledger().read(|state| describe(state, digest)).join(", ");
        Err(Refusal::new(Code::LastCopy, format!("{names}: {cause}")))
    }
}

#[async_trait]
impl DataStore for ImageService {
    fn name(&self) -> &'static str {
        "images"
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let used = match self.cluster.role() {
            Role::Voter => used_images(&self.cluster.ledger().image_uses()).into_iter().collect(),
            Role::Worker | Role::Witness => filter_referenced(&self.cluster, self.store.local_images()).await?,
        };
        let missing = self.missing_on(self.other_nodes(nodes), used).await;
        let (mut certain, mut is_unknown) = (BTreeSet::<Digest>::new(), false);
        for node in nodes {
            let stored = self.stored_on(*node, &missing).await;
            is_unknown |= stored.is_none();
            // The last gossip of a dead node tells its images from those that were lost before.
            let gossiped = self.cluster.gossip_states().get(node).map(|state| state.images.clone());
            let known = stored.or(gossiped.filter(|images| images.len() < GOSSIPED_IMAGES_MAX));
            certain.extend(known.unwrap_or_else(|| missing.clone()));
        }
        let mut found = Vec::new();
        for digest in missing.into_iter().filter(|digest| is_unknown || certain.contains(digest)) {
            let (names, is_certain) =
                (self.cluster.ledger().read(|it| describe(it, digest)), certain.contains(&digest));
            found.extend(names.into_iter().map(|description| LastCopy { description, is_certain }));
        }
        Ok(found)
    }

    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let (local, is_voter) = (self.store.local_images(), self.cluster.role() == Role::Voter);
        if local.is_empty() {
            return Ok(());
        }
        let mut holders = handover.successors.clone();
        if !is_voter {
            // A worker's successors are only the Raft group, but replicas are spread over all nodes with the voter role.
            holders = self.other_nodes(&BTreeSet::from([self.cluster.me()]));
        }
        let used = filter_referenced(&self.cluster, local).await?;
        let mut result = Ok(());
        for digest in self.missing_on(holders, used).await {
            result = result.and(self.copy_to_any(&handover.successors, digest).await);
        }
        result
    }
}
