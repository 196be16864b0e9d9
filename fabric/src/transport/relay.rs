//! Relays packets for peers that cannot be reached directly. Any node that reaches both ends can be the relay.
//!
//! A relay forwards whole QUIC packets, so the two ends authenticate each other as usual and the relay cannot read or
//! modify the traffic. quinn sees a relayed peer at a virtual address. The endpoint's socket intercepts packets to that
//! address, and [`run`] sends them as datagrams over the data connection to the relay. The nearest nodes are tried
//! first, and the one that delivers a reply stays the relay. Relays are never chained.
//!
//! This tunnel encrypts each packet twice, so after the handshake the ends switch to a `channel` through the same relay.
//! They stay in the tunnel if the relay has no channel left.
//!
//! Normally only tenant traffic is relayed, since membership already probes indirectly and Raft only needs a majority.
//! For a node behind NAT, all connections can be relayed, through its anchors (the publicly reachable nodes that it
//! stays connected to).

use std::sync::{Arc, Weak};

use super::channel::{Message, NodeTag};
use super::dial;
use super::link::Link;
use super::pool::Checkout;
use super::protocols::ConnectionClass;
use super::shared::Shared;
use super::socket::{RELAY_FROM, RELAY_HALVES, RELAY_TO, RelayPacket, RelayQueue, node_tag};
use crate::ids::NodeId;
use crate::limits::NEARBY_RELAYS_MAX;

/// The packet size that every QUIC path must support (RFC 9000, 14).
const SMALLEST_MTU: usize = 1_200;

/// Sends waiting packets until the endpoint is closed.
pub(super) async fn run(shared: Weak<Shared>, mut queue: RelayQueue) {
    while let Some(item) = queue.0.recv().await {
        let Some(shared) = shared.upgrade() else { return };
        match item {
            RelayPacket::Local { to, packet } => {
                let relays =
                    shared.relay.relay_for_tag(to).map_or_else(|| relay_candidates(&shared, to), |relay| vec![relay]);
                relays.into_iter().for_each(|relay| forward(&shared, relay, RELAY_TO, to, &packet));
            }
            RelayPacket::Transit { from, to, packet } => {
                let member = shared.pool().find_by_tag(&to);
                member.into_iter().for_each(|node| forward(&shared, node, RELAY_FROM, node_tag(from), &packet));
            }
            RelayPacket::ChannelRequest { relay, peer } => {
                if let Some(link) = direct_link(&shared, relay) {
                    link.send_if_space(Message::Request { peer }.encode());
                }
            }
        }
    }
}

/// Selects the nodes to try as relays to `target`. If either end is behind NAT, these are its anchors. Otherwise they
/// are the nodes with the lowest RTT, plus one more chosen round-robin, because nearby nodes may be cut off from the
/// target too.
fn relay_candidates(shared: &Shared, target: NodeTag) -> Vec<NodeId> {
    let peer = shared.pool().find_by_tag(&target);
    let anchors = peer.map(|peer| shared.nat().relays(shared.me.id, peer)).unwrap_or_default();
    if !anchors.is_empty() {
        return anchors;
    }
    let links = shared.pool().links();
    let is_candidate = |link: &&Arc<Link>| {
        link.class == ConnectionClass::Control
            && link.is_live()
            && !link.is_relayed()
            && node_tag(link.peer.id) != target
    };
    let mut nodes: Vec<_> =
        links.iter().filter(is_candidate).map(|link| (link.connection.rtt(), link.peer.id)).collect();
    nodes.sort_unstable();
    nodes.dedup_by_key(|(_, node)| *node);
    let mut nodes: Vec<NodeId> = nodes.into_iter().map(|(_, node)| node).collect();
    let others = nodes.split_off(nodes.len().min(NEARBY_RELAYS_MAX));
    let index = shared.relay.dial_count() % others.len().max(1);
    nodes.extend(others.get(index));
    nodes
}

/// Tunnels a packet to a node. Without a direct connection it is dropped, and QUIC will retransmit.
fn forward(shared: &Arc<Shared>, to: NodeId, kind: u8, peer_tag: NodeTag, packet: &[u8]) {
    let Some(link) = direct_link(shared, to) else { return };
    let datagram = [&[kind][..], &peer_tag, packet].concat();
    // Only packets of up to `SMALLEST_MTU` are split to fit. Larger ones that do not fit are dropped, so that path MTU
    // discovery works.
    if packet.len() > SMALLEST_MTU || link.connection.max_datagram_size().is_some_and(|max| max >= datagram.len()) {
        return link.send_if_space(datagram.into());
    }
    for (kind, half) in RELAY_HALVES.into_iter().zip(datagram.chunks(datagram.len().div_ceil(2))) {
        link.send_if_space([&[kind], half].concat().into());
    }
}

/// The direct data connection to a node. If there is none, dials in the background.
fn direct_link(shared: &Arc<Shared>, to: NodeId) -> Option<Arc<Link>> {
    let checkout = shared.pool().checkout(to, ConnectionClass::Data);
    let (attempt, address) = match checkout {
        Checkout::Ready(link) if !link.is_relayed() => return Some(link),
        Checkout::Ready(_) => shared.pool().retry_direct_if_due(to, ConnectionClass::Data)?,
        Checkout::Dial(attempt, address, _) => (attempt, address),
        _ => return None,
    };
    tokio::spawn(dial::dial_directly(shared.clone(), to, ConnectionClass::Data, attempt, address));
    None
}
