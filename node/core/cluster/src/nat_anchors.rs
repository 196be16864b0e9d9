//! A node behind NAT keeps connections open to a few publicly reachable nodes, its anchors. Every node also passes the
//! set of nodes behind NAT to its transport; see `fabric/src/transport/nat.rs` for how they are dialled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::{ANCHORS_MAX, RELAYED_REPORTED_MAX};
use fabric::model::NatInfo;
use fabric::{DataPath, MemberState, NodeId, QuietNode, QuietNodes};

use crate::cluster::{Cluster, sleep_or_shutdown};
use crate::host::Host;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A quiet node keeps its connection to the leader open with one packet per this many polls.
const POLLS_PER_KEEPALIVE: u64 = 5;

/// Tries to connect to one more anchor. `attempt` selects the candidate. Voters are preferred, and the order differs
/// per node to spread the load.
async fn add_anchor(
    cluster: &Cluster,
    anchors: &mut Vec<DataPath>,
    behind_nat: &BTreeMap<NodeId, NatInfo>,
    attempt: usize,
) {
    let is_free = |node: &NodeId| !behind_nat.contains_key(node) && !anchors.iter().any(|it| it.peer() == *node);
    let mut candidates: Vec<NodeId> =
        cluster.membership().active().into_keys().filter(|node| *node != cluster.me() && is_free(node)).collect();
    let voters = cluster.ledger().status().voters;
    candidates.sort_by_key(|node| (!voters.contains(node), node.0[0] ^ cluster.me().0[0]));
    let Some(node) = candidates.get(attempt % candidates.len().max(1)) else { return };
    anchors.extend(
        cluster.transport().data_path(*node, CONNECT_TIMEOUT).await.ok().filter(|path| path.state().relay.is_none()),
    );
}

/// Peers that are only reachable through a relay, each with its relay.
fn relayed_peers(cluster: &Cluster) -> Vec<(NodeId, NodeId)> {
    let open = cluster.transport().peers();
    let mut relays: BTreeMap<NodeId, NodeId> = open.iter().filter_map(|it| Some((it.peer.id, it.relay?))).collect();
    open.iter().filter(|it| it.relay.is_none()).for_each(|direct| _ = relays.remove(&direct.peer.id));
    relays.into_iter().take(RELAYED_REPORTED_MAX).collect()
}

/// Selects the nodes that probe and gossip at a lower rate. They need a voting anchor, since only such a node can
/// confirm their public address.
fn quiet_nodes(cluster: &Cluster, behind_nat: &BTreeMap<NodeId, NatInfo>) -> QuietNodes {
    if behind_nat.is_empty() {
        return QuietNodes::default();
    }
    let (status, members) = (cluster.ledger().status(), cluster.membership().members().borrow().clone());
    let votes = |node: &NodeId| status.voters.contains(node) || status.witnesses.contains(node);
    let is_alive =
        |node: &NodeId| *node == cluster.me() || members.get(node).is_some_and(|it| it.state == MemberState::Alive);
    let nodes = behind_nat
        .iter()
        .filter(|(node, _)| !votes(node))
        .map(|(node, nat)| QuietNode { node: *node, anchors: nat.anchors.iter().copied().filter(is_alive).collect() });
    QuietNodes::new(cluster.me(), nodes.filter(|it| it.anchors.iter().any(votes)).collect())
}

async fn set_quiet_nodes(cluster: &Cluster, nodes: QuietNodes) {
    let old = cluster.gossip().quiet_nodes();
    if nodes == old {
        return;
    }
    if let (None, Some(anchor)) = (old.own_anchor(), nodes.own_anchor()) {
        tracing::info!(anchor = %anchor.short(), "reduced probes and gossip behind NAT");
    }
    cluster.gossip().set_quiet_nodes(nodes.clone());
    cluster.membership().set_quiet_nodes(nodes).await;
}

/// Runs until the node stops.
pub(crate) async fn run(cluster: Cluster, host: Arc<dyn Host>) {
    let (mut anchors, mut attempt) = (Vec::<DataPath>::new(), 0);
    for poll in 0_u64.. {
        let supplements = cluster.gossip().supplements();
        let others = supplements.behind_nat().filter(|(node, _)| *node != cluster.me());
        let mut behind_nat: BTreeMap<NodeId, NatInfo> = others.map(|(node, it)| (node, it.clone())).collect();
        // This node is behind NAT if peers observe an address that is not its own. Check all local addresses, since a
        // host may send from one that it does not advertise.
        let is_own = |ip| ip == cluster.advertise().current().ip() || host.addresses().contains(&ip);
        let public = cluster.transport().observed_address().filter(|observed| !is_own(observed.ip()));
        anchors.retain(|path| public.is_some() && path.is_live() && !behind_nat.contains_key(&path.peer()));
        if public.is_some() && anchors.len() < ANCHORS_MAX {
            let before = anchors.len();
            add_anchor(&cluster, &mut anchors, &behind_nat, attempt).await;
            attempt = if anchors.len() > before { 0 } else { attempt + 1 };
        }
        let anchors = anchors.iter().map(DataPath::peer).collect();
        let own = public.map(|address| NatInfo { address, anchors, relayed: relayed_peers(&cluster) });
        behind_nat.extend(own.clone().map(|own| (cluster.me(), own)));
        let quiet = quiet_nodes(&cluster, &behind_nat);
        // Clock synchronization calls the leader too rarely to keep the connection open.
        if quiet.own_anchor().is_some() && poll.is_multiple_of(POLLS_PER_KEEPALIVE) {
            cluster.ledger().status().leader.into_iter().for_each(|leader| cluster.transport().keep_open(leader));
        }
        set_quiet_nodes(&cluster, quiet).await;
        cluster.transport().set_nat_nodes(behind_nat, &cluster.ledger().status().witnesses);
        if cluster.advertise().set_nat(own) {
            tracing::info!(?public, "NAT status changed");
        }
        if !sleep_or_shutdown(&cluster, POLL_INTERVAL).await {
            return;
        }
    }
}
