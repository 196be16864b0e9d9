//! Relaying packets for a peer that cannot be reached directly. Any member that reaches both ends can be the relay.
//!
//! Relays pass on whole QUIC packets, so the ends authenticate each other as usual, and the relay can neither read nor
//! change anything. To quinn, a relayed peer has an address that no host uses. The endpoint's socket recognises this
//! address, and a task ([`run`]) sends the packets as datagrams on the data connection with the relay. The nearest
//! members are tried first; the one that brings an answer stays the relay. A relay never uses another relay.
//!
//! Other connections than those of overlay networks are relayed only from and to nodes behind NAT, by their anchors. Between
//! other nodes membership probes through other members anyway, and Raft has other paths to a majority.

use std::sync::{Arc, Weak};

use bytes::{BufMut, BytesMut};

use super::dial;
use super::link::Link;
use super::pool::Way;
use super::protocols::Class;
use super::shared::Shared;
use super::socket::{FROM, HALVES, ON, Parcel, Parcels, Tag, tag};
use crate::ids::NodeId;
use crate::limits::RELAYS_NEAR;

/// Bytes of a packet that every path of QUIC must take (RFC 9000, 14).
const SMALLEST_MTU: usize = 1_200;

/// Sends waiting packets until the endpoint is closed.
pub(super) async fn run(shared: Weak<Shared>, mut parcels: Parcels) {
    while let Some(parcel) = parcels.0.recv().await {
        let Some(shared) = shared.upgrade() else { return };
        match parcel {
            Parcel::Own { to, packet } => {
                let relays = shared.relay.via_tag(to).map_or_else(|| nearest(&shared, to), |relay| vec![relay]);
                relays.into_iter().for_each(|relay| pass(&shared, relay, ON, to, &packet));
            }
            Parcel::Between { from, to, packet } => {
                let member = shared.pool().member(&to);
                member.into_iter().for_each(|node| pass(&shared, node, FROM, tag(from), &packet));
            }
        }
    }
}

/// The anchors of a node behind NAT. Otherwise the members that answer fastest, and one of the others in turn, since members
/// nearby may be cut off from the peer, too.
fn nearest(shared: &Shared, except: Tag) -> Vec<NodeId> {
    let peer = shared.pool().member(&except);
    let anchors = peer.map(|peer| shared.nat().relays(shared.me.id, peer)).unwrap_or_default();
    if !anchors.is_empty() {
        return anchors;
    }
    let links = shared.pool().links();
    let near = |link: &&Arc<Link>| {
        link.class == Class::Control && link.is_live() && !link.is_relayed() && tag(link.peer.id) != except
    };
    let mut nodes: Vec<_> = links.iter().filter(near).map(|link| (link.connection.rtt(), link.peer.id)).collect();
    nodes.sort_unstable();
    nodes.dedup_by_key(|(_, node)| *node);
    let mut nodes: Vec<NodeId> = nodes.into_iter().map(|(_, node)| node).collect();
    let others = nodes.split_off(nodes.len().min(RELAYS_NEAR));
    let turn = shared.relay.tries() % others.len().max(1);
    nodes.extend(others.get(turn));
    nodes
}

/// Sends a packet on the direct data connection with a node. Without one the packet is dropped and a connection is
/// made; QUIC will send the packet again.
fn pass(shared: &Arc<Shared>, to: NodeId, kind: u8, about: Tag, packet: &[u8]) {
    let way = shared.pool().way(to, Class::Data);
    match way {
        Way::Ready(link) if !link.is_relayed() => {
            let mut datagram = BytesMut::with_capacity(1 + about.len() + packet.len());
            datagram.put_u8(kind);
            datagram.put_slice(&about);
            datagram.put_slice(packet);
            link.touch();
            // A datagram more in a full buffer would displace this node's own. One that is too large for the path is
            // dropped, from which the two ends learn the largest size.
            if link.connection.datagram_send_buffer_space() < datagram.len() + HALVES.len() {
                return;
            }
            if packet.len() > SMALLEST_MTU
                || link.connection.max_datagram_size().is_some_and(|most| most >= datagram.len())
            {
                let _ = link.connection.send_datagram(datagram.freeze());
                return;
            }
            for (kind, half) in HALVES.into_iter().zip(datagram.chunks(datagram.len().div_ceil(2))) {
                let _ = link.connection.send_datagram([&[kind], half].concat().into());
            }
        }
        Way::Ready(_) => {
            let again = shared.pool().again(to, Class::Data);
            if let Some((attempt, address)) = again {
                tokio::spawn(dial::dial_directly(shared.clone(), to, Class::Data, attempt, address));
            }
        }
        Way::Dial(attempt, address, _) => {
            tokio::spawn(dial::dial_directly(shared.clone(), to, Class::Data, attempt, address));
        }
        _ => {}
    }
}
