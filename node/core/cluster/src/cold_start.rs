//! Delays volume failover after a cold start of the whole cluster.
//!
//! Hosts boot at different speeds after a power cut, and a failover to a copy would lose writes that are safe on the
//! primary's disk. A node is therefore presumed to be booting if no voter has seen it since that voter started. This
//! lasts until [`COLD_START_GRACE`] after the quorum is restored.
//!
//! A voter that never went down reports no booting nodes, so restarting a single node does not delay failover. Wall
//! clocks are not used, because they are often wrong after a power cut.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::RaftRole;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use tokio::time::Instant;

use crate::cluster::{Cluster, sleep_or_shutdown};
use crate::rpc;
use crate::starting::{Starting, require_started};

/// Requests the nodes that a voter presumes to be booting.
pub(crate) const BOOTING_NODES: RpcKind = 392;
/// How long volume failover waits for a primary to boot after a cold start.
pub const COLD_START_GRACE: Duration = Duration::from_secs(90);
/// Poll interval and request timeout.
const INTERVAL: Duration = Duration::from_secs(2);

/// The response to `BOOTING_NODES`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BootingNodesV1 {
    /// Empty once the grace period has ended.
    pub nodes: Vec<NodeId>,
}

records!(BootingNodesV1 = (629, 1));

/// Whether a node may still be booting, so that its volumes must not fail over yet.
pub fn is_booting(cluster: &Cluster, node: NodeId) -> bool {
    let is_awaited = cluster.booting_nodes().borrow().as_ref().is_none_or(|nodes| nodes.contains(&node));
    is_awaited && node != cluster.me() && !cluster.membership().members().borrow().contains_key(&node)
}

/// Maintains [`Cluster::booting_nodes`]. Returns when the node stops.
pub(crate) async fn run(cluster: Cluster) {
    tokio::select! {
        biased;
        () = cluster.shutdown().cancelled() => {}
        () = track_booting_nodes(&cluster) => cluster.shutdown().cancelled().await,
    }
}

async fn track_booting_nodes(cluster: &Cluster) {
    // Wait for a quorum. Nodes outside Raft (spares) skip this, since a linearizable read would make each of them fetch
    // the whole ledger.
    while sleep_or_shutdown(cluster, INTERVAL).await
        && cluster.ledger().status().role != RaftRole::Spare
        && cluster.ledger().linearizable().await.is_err()
    {}
    let deadline = Instant::now() + COLD_START_GRACE;
    let mut booting: BTreeSet<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
    loop {
        booting.retain(|node| Instant::now() < deadline && is_booting(cluster, *node));
        cluster.booting_nodes().send_replace(Some(booting.clone()));
        if booting.is_empty() || !sleep_or_shutdown(cluster, INTERVAL).await {
            return;
        }
        for response in query_voters(cluster).await {
            booting.retain(|node| response.nodes.contains(node));
        }
    }
}

async fn query_voters(cluster: &Cluster) -> Vec<BootingNodesV1> {
    let active = cluster.membership().active();
    let mut voters = cluster.ledger().status().voters;
    voters.retain(|voter| active.contains_key(voter));
    let responses =
        join_all(voters.into_iter().map(|voter| cluster.call(voter, BOOTING_NODES, Vec::new(), INTERVAL))).await;
    responses.into_iter().filter_map(|response| rpc::decode_message(&response.ok()?).ok()).collect()
}

/// Serves [`BOOTING_NODES`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Cluster>) {
    router.on_with(BOOTING_NODES, starting, |starting, peer, _| serve(starting, peer));
}

async fn serve(starting: Starting<Cluster>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    rpc::require_voter(peer)?;
    let booting = require_started(&starting)?.booting_nodes().borrow().clone();
    let booting = booting
        .ok_or_else(|| Refusal::new(Code::NotReady, "this node has not been in contact with a quorum of voters yet"))?;
    Ok(wire::encode(&BootingNodesV1 { nodes: booting.into_iter().collect() }))
}
