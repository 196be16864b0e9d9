//! Gossips this node's version in the migration mode. The leader needs it to raise the feature level.

use std::convert::Infallible;
use std::time::Duration;

use fabric::Supplement;
use fabric::model::{HostFacts, NodeState};
use smartnode_cluster::{Cluster, Host, offered_capacity};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn gossip_presence(cluster: &Cluster, host: &dyn Host) -> Infallible {
    let mut published = None;
    loop {
        let state = node_state(cluster, host);
        if published.as_ref() != Some(&state) {
            cluster.gossip().publish(state.clone());
            published = Some(state);
        }
        let facts = HostFacts { nat: cluster.advertise().nat(), ..HostFacts::default() };
        cluster.gossip().publish_supplement(Supplement { host: facts, ..Supplement::default() });
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Omits machines, images and usage, since the components that report them have not started.
fn node_state(cluster: &Cluster, host: &dyn Host) -> NodeState {
    let ledger = cluster.ledger().status();
    let capacity = offered_capacity(host.total());
    let tombstones_digest = cluster.trust().read().tombstones_digest();
    NodeState {
        node: cluster.me(),
        sequence: 0,
        address: cluster.advertise().for_gossip(),
        host_addresses: host.addresses(),
        version: cluster.version().to_owned(),
        capacity,
        // Zero would report a full disk.
        free: capacity,
        memory_available_bytes: capacity.memory_bytes,
        load_millis: 0,
        machine_counts: [0; 4],
        images: Vec::new(),
        raft_role: ledger.role,
        leader: ledger.leader,
        applied: (ledger.epoch, ledger.applied),
        tombstones_digest,
    }
}
