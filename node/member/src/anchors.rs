//! A node behind NAT keeps connections open to a few nodes that everybody reaches, and every node tells its transport which ones are
//! behind NAT. `fabric/src/transport/nat.rs` says how they are dialled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::ids::NodeId;
use fabric::limits::{ANCHORS_MAX, RELAYED_TOLD_MAX};
use fabric::model::Hidden;
use fabric::transport::data::DataPath;

use crate::cluster::{Cluster, pause};
use crate::host::Host;

/// Pause between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Time-out of a connection to an anchor.
const CONNECT: Duration = Duration::from_secs(2);

/// Tries one more anchor, another one at each turn. Voters come first, and each node begins with others.
async fn add(cluster: &Cluster, anchors: &mut Vec<DataPath>, hidden: &BTreeMap<NodeId, Hidden>, turn: usize) {
    let is_free = |node: &NodeId| !hidden.contains_key(node) && !anchors.iter().any(|it| it.peer() == *node);
    let mut able: Vec<NodeId> =
        cluster.membership.active().into_keys().filter(|node| *node != cluster.me && is_free(node)).collect();
    let voters = cluster.ledger.status().voters;
    able.sort_by_key(|node| (!voters.contains(node), node.0[0] ^ cluster.me.0[0]));
    let Some(node) = able.get(turn % able.len().max(1)) else { return };
    anchors.extend(cluster.transport.data(*node, CONNECT).await.ok().filter(|path| path.state().relay.is_none()));
}

/// Peers that are reached through others alone, each with its relay.
fn relayed(cluster: &Cluster) -> Vec<(NodeId, NodeId)> {
    let open = cluster.transport.peers();
    let mut relays: BTreeMap<NodeId, NodeId> = open.iter().filter_map(|it| Some((it.peer.id, it.relay?))).collect();
    open.iter().filter(|it| it.relay.is_none()).for_each(|direct| _ = relays.remove(&direct.peer.id));
    relays.into_iter().take(RELAYED_TOLD_MAX).collect()
}

/// Runs until the node stops.
pub async fn keep(cluster: Cluster, host: Arc<dyn Host>) {
    let (mut anchors, mut turn) = (Vec::<DataPath>::new(), 0);
    loop {
        let supplements = cluster.gossip.supplements();
        let others = supplements.hidden().filter(|(node, _)| *node != cluster.me);
        let mut hidden: BTreeMap<NodeId, Hidden> = others.map(|(node, it)| (node, it.clone())).collect();
        // A host with several addresses may send from another one than it advertises.
        let is_own = |ip| ip == cluster.advertise.now().ip() || host.addresses().contains(&ip);
        let public = cluster.transport.seen_at().filter(|seen| !is_own(seen.ip()));
        anchors.retain(|path| public.is_some() && path.is_live() && !hidden.contains_key(&path.peer()));
        if public.is_some() && anchors.len() < ANCHORS_MAX {
            let before = anchors.len();
            add(&cluster, &mut anchors, &hidden, turn).await;
            turn = if anchors.len() > before { 0 } else { turn + 1 };
        }
        let anchors = anchors.iter().map(DataPath::peer).collect();
        let own = public.map(|address| Hidden { address, anchors, relayed: relayed(&cluster) });
        hidden.extend(own.clone().map(|own| (cluster.me, own)));
        cluster.transport.set_hidden(hidden, &cluster.ledger.status().witnesses);
        if cluster.advertise.set_hidden(own) {
            tracing::info!(?public, "this node is behind NAT at this address now, or no longer");
        }
        if !pause(&cluster, LOOK).await {
            return;
        }
    }
}
