//! Syncs tombstones (signed records of removed nodes) from the ledger and from peers into the trust store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::{NodeId, Rpc, wire};
use raft_store::state::Topic;

use crate::identity::Identity;
use crate::rpc::{TOMBSTONES_RPC, TombstonesV1};

/// Time-out for a request for tombstones.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes queried for tombstones per pass.
const PEERS_PER_PASS_MAX: usize = 3;

/// Merges tombstones from the ledger and from peers whose set differs, so that a removed node is disconnected as soon
/// as either source reports it.
pub(crate) async fn sync_tombstones(identity: Arc<Identity>) {
    let cluster = &identity.cluster;
    let topics = [Topic::Tombstones, Topic::Cas, Topic::Settings];
    let (mut ledger, mut gossip) = (cluster.ledger().watch(&topics), cluster.gossip().changed());
    let (mut applied, mut last_peer) = (u64::MAX, None);
    loop {
        let revision = cluster.ledger().revision(&topics);
        if applied != revision {
            applied = revision;
            merge_from_ledger(&identity);
            crate::role_change::enforce_demotions(cluster);
        }
        merge_from_peers(&identity, &mut last_peer).await;
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = ledger.changed() => if changed.is_err() { return },
            changed = gossip.changed() => if changed.is_err() { return },
        }
    }
}

fn merge_from_ledger(identity: &Identity) {
    let cluster = &identity.cluster;
    let recorded = cluster.ledger().read(|state| state.tombstones.clone());
    let missing = {
        let trust = cluster.trust().read();
        recorded
            .values()
            .filter(|tombstone| trust.has_ca(tombstone.ca) && !trust.is_removed(tombstone.node))
            .cloned()
            .collect()
    };
    apply_tombstones(identity, missing);
}

async fn merge_from_peers(identity: &Identity, last_peer: &mut Option<NodeId>) {
    let cluster = &identity.cluster;
    let own = cluster.trust().read().tombstones_digest();
    // Dead nodes stay in gossip for a while, but do not respond.
    let alive = cluster.membership().active();
    let differing: BTreeSet<NodeId> = cluster
        .gossip_states()
        .values()
        .filter(|state| state.tombstones_digest != own)
        .map(|state| state.node)
        .collect();
    let differing = differing.into_iter().filter(|node| *node != cluster.me() && alive.contains_key(node)).collect();
    // One response per pass is enough: if it was incomplete, another pass follows.
    for node in round_robin(differing, last_peer).into_iter().take(PEERS_PER_PASS_MAX) {
        *last_peer = Some(node);
        let Ok(response) = cluster.transport().call(node, TOMBSTONES_RPC, Vec::new(), FETCH_TIMEOUT).await else {
            continue;
        };
        let Ok(response) = wire::decode::<TombstonesV1>(&response) else { continue };
        return apply_tombstones(identity, response.tombstones);
    }
}

/// Orders `nodes` to start after the last one queried, so that all of them are queried eventually.
fn round_robin(mut nodes: BTreeSet<NodeId>, last: &Option<NodeId>) -> Vec<NodeId> {
    let Some(last) = last else { return nodes.into_iter().collect() };
    let mut later = nodes.split_off(last);
    if later.remove(last) {
        nodes.insert(*last);
    }
    later.into_iter().chain(nodes).collect()
}

fn apply_tombstones(identity: &Identity, mut tombstones: Vec<fabric::model::Tombstone>) {
    let cluster = &identity.cluster;
    let removed: Vec<NodeId> = {
        let mut trust = cluster.trust().write();
        // During a rotation, peers may have tombstones of a CA that this node has retired or not installed yet.
        tombstones.retain(|tombstone| trust.has_ca(tombstone.ca) && !trust.is_removed(tombstone.node));
        let nodes: Vec<NodeId> = tombstones.iter().map(|tombstone| tombstone.node).collect();
        if let Err(error) = trust.merge_tombstones(tombstones) {
            tracing::warn!(%error, "failed to update the list of removed nodes");
        }
        nodes.into_iter().filter(|node| trust.is_removed(*node)).collect()
    };
    if !removed.is_empty()
        && let Err(error) = identity.save_trust()
    {
        tracing::warn!(%error, "failed to save the trust store; using the copy in memory");
    }
    for node in removed {
        tracing::info!(name: "removed", node = %node.short(), "disconnected a node that was removed from the cluster");
        cluster.transport().block_peer(node);
        let membership = cluster.membership().clone();
        tokio::spawn(async move { membership.remove(node).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_queried_node_comes_last() {
        let [a, b, c] = [1, 2, 3].map(|n| NodeId([n; 32]));
        let all = BTreeSet::from([a, b, c]);
        assert_eq!(round_robin(all.clone(), &None), [a, b, c]);
        assert_eq!(round_robin(all.clone(), &Some(a)), [b, c, a]);
        assert_eq!(round_robin(all, &Some(c)), [a, b, c]);
        assert_eq!(round_robin(BTreeSet::from([a, c]), &Some(b)), [c, a]);
        assert_eq!(round_robin(BTreeSet::new(), &Some(b)), []);
    }
}
