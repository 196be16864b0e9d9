//! Saves peers for this node's next start, and contacts admitted nodes that are missing from membership.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Disk, NodeId};
use raft_store::ledger::Ledger;
use smartnode_settings::cluster_file::{ClusterFile, PEERS_MAX};

use crate::cluster::{Cluster, sleep_or_shutdown};

const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The other nodes that the ledger has admitted, with their recorded addresses: voters first, at most `PEERS_MAX`.
fn admitted_peers(me: NodeId, ledger: &Ledger) -> Vec<(NodeId, SocketAddr)> {
    let voters: BTreeSet<NodeId> = ledger.status().voters.into_iter().collect();
    let mut admitted: Vec<(NodeId, SocketAddr)> = ledger.read(|state| {
        let others = state.nodes.values().filter(|record| record.id != me);
        others.filter_map(|record| Some((record.id, record.address.parse().ok()?))).collect()
    });
    admitted.sort_by_key(|(node, _)| (!voters.contains(node), *node));
    admitted.truncate(PEERS_MAX);
    admitted
}

/// The peers to save, with their last seen addresses: admitted nodes first, then other active ones, at most
/// `PEERS_MAX`.
///
/// Admitted nodes stay on the list even if inactive. Otherwise a node that is killed before it has seen them all would
/// never find them again.
fn peers_to_save(admitted: &[(NodeId, SocketAddr)], mut active: BTreeMap<NodeId, SocketAddr>) -> Vec<(NodeId, String)> {
    let mut peers: Vec<_> =
        admitted.iter().map(|(node, address)| (*node, active.remove(node).unwrap_or(*address))).collect();
    peers.extend(active);
    peers.truncate(PEERS_MAX);
    peers.into_iter().map(|(node, address)| (node, address.to_string())).collect()
}

/// Contacts admitted nodes that are missing from membership and saves the peer list, until shutdown.
pub(crate) async fn persist_peers(cluster: Cluster, disk: Arc<dyn Disk>, mut file: ClusterFile) {
    let mut dirty = false;
    loop {
        let advertise = cluster.advertise().to_string();
        if file.advertise != advertise {
            (file.advertise, dirty) = (advertise, true);
        }
        let admitted = admitted_peers(cluster.me(), cluster.ledger());
        let mut active = cluster.membership().active();
        active.remove(&cluster.me());
        for (node, address) in admitted.iter().filter(|(node, _)| !active.contains_key(node)) {
            // The transport's address is newer than the ledger's.
            let address = cluster.transport().address_of(*node).unwrap_or(*address);
            cluster.transport().set_peer_address(*node, address);
            cluster.membership().add_peer(*node, address);
        }
        let peers = peers_to_save(&admitted, active);
        // Never overwrite the list with an empty one: an isolated node needs the old addresses to reconnect.
        if !peers.is_empty() && peers != file.peers {
            file.peers = peers;
            dirty = true;
        }
        if dirty {
            match file.save(&*disk) {
                Ok(()) => dirty = false,
                Err(error) => tracing::warn!(%error, "failed to save the peer list"),
            }
        }
        if !sleep_or_shutdown(&cluster, SAVE_INTERVAL).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admitted_peers_are_saved_even_if_inactive() {
        let (online, offline, unadmitted) = (NodeId([1; 32]), NodeId([2; 32]), NodeId([3; 32]));
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let active = BTreeMap::from([(online, at(11)), (unadmitted, at(3))]);
        let peers = peers_to_save(&[(offline, at(2)), (online, at(1))], active);
        let expected = [(offline, at(2)), (online, at(11)), (unadmitted, at(3))];
        assert_eq!(peers, expected.map(|(node, address)| (node, address.to_string())));

        let many: Vec<_> = (0..=PEERS_MAX).map(|n| (NodeId([n as u8; 32]), at(n as u16))).collect();
        assert_eq!(peers_to_save(&many, BTreeMap::new()).len(), PEERS_MAX);
    }
}
