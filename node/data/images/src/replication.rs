//! Replicates images, so that machines can start elsewhere when a node is lost.
//!
//! Each node computes from the ledger which images it should store, so no coordination is needed. Nodes that built or
//! run an image hold extra copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{NodeRecord, Role};
use fabric::{Digest, NodeId};
use raft_store::state::Topic;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, liveness};

use crate::references::{active_images, used_images};
use crate::service::ImageService;

/// Number of nodes that store each image, so that it survives the loss of two.
const COPIES: usize = 3;
/// Pause before an image that could not be fetched is requested again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The copies of a node that has been down for this long are replaced. A reboot takes less.
const REPLACE_AFTER: Duration = Duration::from_secs(300);

/// Drops the nodes that have been down for too long. Returns the time until that applies to the next one.
fn drop_lost_nodes(nodes: &mut BTreeSet<NodeId>, downtime: impl Fn(NodeId) -> Option<Duration>) -> Option<Duration> {
    nodes.retain(|node| downtime(*node).is_none_or(|down| down < REPLACE_AFTER));
    nodes.iter().filter_map(|node| downtime(*node)).max().map(|down| REPLACE_AFTER.saturating_sub(down))
}

fn downtime(cluster: &Cluster, node: NodeId) -> Option<Duration> {
    let (state, since_ms) = liveness(cluster, node);
    let is_down = matches!(state, Liveness::Down | Liveness::Unknown);
    is_down.then(|| Duration::from_millis(cluster.now_ms().saturating_sub(since_ms)))
}

/// The nodes that may store replicas: voters that can run machines and are not draining. Workers are excluded because
/// they do not receive image records.
fn eligible_nodes<'a>(nodes: impl Iterator<Item = &'a NodeRecord>) -> BTreeSet<NodeId> {
    let is_eligible = |node: &&NodeRecord| node.role == Role::Voter && node.capacity.memory_bytes > 0 && !node.draining;
    nodes.filter(is_eligible).map(|node| node.id).collect()
}

/// The nodes that store replicas now, including those that have been down only briefly.
pub(crate) fn replica_nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    let mut nodes = cluster.ledger().read(|state| eligible_nodes(state.nodes.values()));
    drop_lost_nodes(&mut nodes, |node| downtime(cluster, node));
    nodes
}

/// The nodes with the lowest ranks store an image.
pub(crate) fn rank(image: Digest, node: NodeId) -> ([u8; 32], NodeId) {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&image.0).update(&node.0);
    (*hasher.finalize().as_bytes(), node)
}

/// Whether `me` should store a copy. Rendezvous hashing spreads the copies evenly and moves few of them when a node is
/// lost.
fn should_store(nodes: &BTreeSet<NodeId>, me: NodeId, image: Digest) -> bool {
    let own_rank = rank(image, me);
    nodes.contains(&me) && nodes.iter().filter(|node| rank(image, **node) < own_rank).take(COPIES).count() < COPIES
}

/// Fetches the images assigned to this node, one at a time.
pub(crate) async fn run(service: Arc<ImageService>) {
    let cluster = &service.cluster;
    let mut ledger = cluster.ledger().watch(&[Topic::ImageUse, Topic::Nodes]);
    let (mut stored, mut was_active) = <(BTreeSet<Digest>, BTreeSet<Digest>)>::default();
    let (mut last_inputs, mut wanted) = <(_, BTreeSet<Digest>)>::default();
    let mut members = cluster.membership().members();
    loop {
        ledger.mark_unchanged();
        members.mark_unchanged();
        let uses = cluster.ledger().image_uses();
        let mut nodes = cluster.ledger().read(|state| eligible_nodes(state.nodes.values()));
        let next_loss = drop_lost_nodes(&mut nodes, |node| downtime(cluster, node));
        let (active, inputs) = (active_images(&uses), (used_images(&uses), nodes));
        // Hashing every image with every node is slow, so skip it unless the images or nodes changed.
        if inputs != last_inputs {
            wanted = inputs.0.iter().copied().filter(|digest| should_store(&inputs.1, cluster.me(), *digest)).collect();
            last_inputs = inputs;
        }
        // An image that has become active still has to be unpacked.
        stored.retain(|digest| wanted.contains(digest) && (was_active.contains(digest) || !active.contains(digest)));
        was_active.clone_from(&active);
        let mut failed = false;
        for digest in wanted.difference(&stored.clone()) {
            if service.disk_space().full {
                failed = true;
                break;
            }
            let fetch = async {
                match active.contains(digest) {
                    true => service.ensure_image(*digest).await.map(drop),
                    false => service.store.download(*digest, cluster.image_sources(*digest)).await,
                }
            };
            let Some(fetched) = cluster.unless_shutdown(fetch).await else { return };
            match fetched {
                Ok(()) => drop(stored.insert(*digest)),
                Err(failure) => {
                    failed = true;
                    tracing::debug!(image = %digest, reason = %failure.message, "failed to replicate an image");
                }
            }
        }
        // After a failure, wait instead of retrying on every ledger change: searching for a missing image costs one
        // request per node.
        let changed = async {
            match failed {
                true => tokio::time::sleep(RETRY_DELAY).await,
                false => drop(ledger.changed().await),
            }
        };
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            () = changed => {}
            Ok(()) = members.changed(), if !failed => {}
            () = tokio::time::sleep(next_loss.unwrap_or_default()), if next_loss.is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::model::Capacity;

    fn node(number: u8) -> NodeRecord {
        let id = NodeId([number; 32]);
        let base = NodeRecord::new((id, [0; 32]), format!("n{number}").parse().unwrap(), Role::Voter);
        let capacity = Capacity { cpu_millis: 1000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 };
        NodeRecord { capacity, ..base }
    }

    #[test]
    fn a_node_loses_its_replicas_only_after_a_long_outage() {
        let mut nodes = BTreeSet::from([0, 2, 9].map(|minutes| NodeId([minutes; 32])));
        let downtime = |node: NodeId| (node.0[0] > 0).then(|| Duration::from_secs(60 * u64::from(node.0[0])));
        assert_eq!(drop_lost_nodes(&mut nodes, downtime), Some(Duration::from_secs(180)));
        assert_eq!(nodes, BTreeSet::from([NodeId([0; 32]), NodeId([2; 32])]));
    }

    #[test]
    fn images_are_replicated_across_eligible_nodes() {
        let mut nodes: Vec<_> = (1..=9).map(node).collect();
        nodes[0].capacity.memory_bytes = 0;
        nodes[1].draining = true;
        nodes[8].role = Role::Worker;
        let holders = |nodes: &[NodeRecord], image: Digest| -> Vec<NodeId> {
            nodes
                .iter()
                .map(|node| node.id)
                .filter(|id| should_store(&eligible_nodes(nodes.iter()), *id, image))
                .collect()
        };
        let mut all = BTreeSet::new();
        for image in (0..32).map(|number| Digest([number; 32])) {
            let chosen = holders(&nodes, image);
            assert_eq!(chosen.len(), COPIES);
            assert!([0, 1, 8].iter().all(|at| !chosen.contains(&nodes[*at].id)));
            assert_eq!(holders(&nodes[2..4], image).len(), 2);
            all.extend(chosen);
        }
        assert_eq!(all.len(), 6, "copies are spread over all that can keep them");
    }
}
