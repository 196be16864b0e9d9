//! Relay channels, without IO. Over a channel, a relay forwards UDP packets unchanged, as in TURN (RFC 8656, 12).
//!
//! Each end requests the channel over its authenticated data connection to the relay, and repeats the request while it
//! sends. Once both ends have requested it, the relay grants both the same random id, which they put before each QUIC
//! packet. The relay forwards a packet only if it has this id and comes from one end's address, and only to the other
//! end's. Both addresses are those of the data connections, so no request can name a third party.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::ids::NodeId;
use crate::limits::{RELAY_CHANNELS_MAX, RELAY_CHANNELS_PER_NODE_MAX};

/// A node id prefix, long enough to distinguish members.
pub(super) type NodeTag = [u8; 16];

pub(super) const ID_BYTES: usize = 8;
pub(super) type ChannelId = [u8; ID_BYTES];
/// Start of every channel id. To QUIC, this is a long header with a version that no node speaks.
const ID_PREFIX: [u8; 2] = [0xc0, 0x53];
/// Messages start like keep-alives.
const REQUEST: [u8; 2] = [0, 1];
const RESPONSE: [u8; 2] = [0, 2];

/// Interval between the requests of an end that sends. Each also updates its address at the relay.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// An end stops using its channel after this many requests without a response.
const UNANSWERED_MAX: u8 = 3;
/// How long a relay honors a request. Longer than a connection can be idle.
const REQUEST_TTL: Duration = Duration::from_secs(30);

/// The channel of a UDP packet; `None` for a plain QUIC packet.
pub(super) fn id_of(packet: &[u8]) -> Option<ChannelId> {
    packet.first_chunk::<ID_BYTES>().copied().filter(|id| id.starts_with(&ID_PREFIX))
}

/// A datagram between an end and its relay. `peer` is the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message {
    Request {
        peer: NodeTag,
    },
    /// Without an id, there is no channel, and packets have to be tunneled.
    Response {
        peer: NodeTag,
        id: Option<ChannelId>,
    },
}

impl Message {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Message::Request { peer } => [&REQUEST[..], peer].concat().into(),
            Message::Response { peer, id } => [&RESPONSE[..], peer, &id.unwrap_or_default()].concat().into(),
        }
    }

    pub(super) fn decode(datagram: &[u8]) -> Option<Self> {
        let (kind, rest) = datagram.split_first_chunk::<2>()?;
        let (&peer, rest) = rest.split_first_chunk::<16>()?;
        match *kind {
            REQUEST => Some(Message::Request { peer }),
            RESPONSE => Some(Message::Response { peer, id: id_of(rest) }),
            _ => None,
        }
    }
}

/// A neighbor on a channel, as known from the direct data connection with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) node: NodeId,
    pub(super) address: SocketAddr,
    /// The source address that the neighbor's NAT expects from a host with several.
    pub(super) local_ip: Option<IpAddr>,
    /// Identifies the connection, with which the channel ends.
    pub(super) connection: usize,
}

#[derive(Debug)]
struct Allocation {
    id: ChannelId,
    /// The two ends. The first made the first request.
    nodes: [NodeId; 2],
    /// The latest request of each end, and its expiry.
    requests: [Option<(Hop, Instant)>; 2],
}

impl Allocation {
    fn hops(&self, now: Instant) -> [Option<Hop>; 2] {
        self.requests.map(|request| request.filter(|(_, expiry)| now < *expiry).map(|(hop, _)| hop))
    }
}

/// The channels that this node relays, sorted by id.
#[derive(Debug, Default)]
pub(super) struct Allocations(Vec<Allocation>);

impl Allocations {
    /// Records a request, and returns the channel if `to` has requested it too. `random` is for a new channel's id.
    pub(super) fn request(&mut self, from: Hop, to: NodeId, random: ChannelId, now: Instant) -> Option<ChannelId> {
        let existing = self.0.iter().position(|it| it.nodes == [from.node, to] || it.nodes == [to, from.node]);
        let at = existing.or_else(|| self.allocate([from.node, to], random, now))?;
        let allocation = &mut self.0[at];
        allocation.requests[usize::from(allocation.nodes[1] == from.node)] = Some((from, now + REQUEST_TTL));
        allocation.hops(now).iter().all(Option::is_some).then_some(allocation.id)
    }

    fn allocate(&mut self, nodes: [NodeId; 2], mut id: ChannelId, now: Instant) -> Option<usize> {
        self.0.retain(|it| it.hops(now) != [None; 2]);
        let owned = self.0.iter().filter(|it| it.nodes[0] == nodes[0]).count();
        if nodes[0] == nodes[1] || owned >= RELAY_CHANNELS_PER_NODE_MAX || self.0.len() >= RELAY_CHANNELS_MAX {
            return None;
        }
        id[..ID_PREFIX.len()].copy_from_slice(&ID_PREFIX);
        let at = self.find(id).err()?;
        self.0.insert(at, Allocation { id, nodes, requests: [None; 2] });
        Some(at)
    }

    fn find(&self, id: ChannelId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&id, |it| it.id)
    }

    /// Where to forward a packet from `source`, if anywhere.
    pub(super) fn next_hop(&self, id: ChannelId, source: SocketAddr, now: Instant) -> Option<Hop> {
        match self.0[self.find(id).ok()?].hops(now) {
            [Some(from), to] if from.address == source => to,
            [to, Some(from)] if from.address == source => to,
            _ => None,
        }
    }

    /// Withdraws the requests of a closed connection.
    pub(super) fn close(&mut self, connection: usize) {
        for request in self.0.iter_mut().flat_map(|it| &mut it.requests) {
            request.take_if(|(hop, _)| hop.connection == connection);
        }
    }
}

/// This node's end of the channel to one peer.
#[derive(Debug, Default)]
pub(super) struct ChannelEnd {
    /// The relay and the time of the latest request.
    requested: Option<(NodeId, Instant)>,
    unanswered: u8,
    pub(super) granted: Option<(ChannelId, Hop)>,
}

impl ChannelEnd {
    /// Called for packets that go through `relay`. Returns whether to send it a request.
    pub(super) fn request_if_due(&mut self, relay: NodeId, now: Instant) -> bool {
        let last = self.requested.filter(|(node, _)| *node == relay).map(|(_, at)| at);
        if last.is_some_and(|at| now < at + REQUEST_INTERVAL) {
            return false;
        }
        if last.is_none_or(|at| now >= at + REQUEST_TTL) || self.unanswered >= UNANSWERED_MAX {
            *self = ChannelEnd::default();
        }
        self.requested = Some((relay, now));
        self.unanswered += 1;
        true
    }

    /// Ignores nodes that were sent no request. Returns whether the response opened a channel.
    pub(super) fn handle_response(&mut self, from: Hop, id: Option<ChannelId>) -> bool {
        if self.requested.is_none_or(|(relay, _)| relay != from.node) {
            return false;
        }
        self.unanswered = 0;
        std::mem::replace(&mut self.granted, id.map(|id| (id, from))).is_none() && id.is_some()
    }

    /// Forgets a channel that was granted over a closed connection.
    pub(super) fn close(&mut self, connection: usize) {
        if self.granted.is_some_and(|(_, hop)| hop.connection == connection) {
            *self = ChannelEnd::default();
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::transport) fn hop(number: usize) -> Hop {
        let node = NodeId([(number as u64).to_be_bytes(); 4].concat().try_into().unwrap());
        Hop { node, address: ([127, 0, 0, 1], number as u16).into(), local_ip: None, connection: number }
    }

    #[test]
    fn relay_forwards_only_between_two_current_requesters() {
        let ([a, b, c], now, mut table) = ([1, 2, 3].map(hop), Instant::now(), Allocations::default());
        let id = [0xc0, 0x53, 7, 7, 7, 7, 7, 7];
        assert_eq!(table.request(a, b.node, [7; 8], now), None);
        assert_eq!([a, b].map(|from| table.next_hop(id, from.address, now)), [None; 2]);
        assert_eq!(table.request(b, a.node, [8; 8], now), Some(id));
        assert_eq!([a, b, c].map(|from| table.next_hop(id, from.address, now)), [Some(b), Some(a), None]);
        assert_eq!(table.next_hop([8; 8], a.address, now), None);

        let moved = Hop { address: c.address, ..a };
        assert_eq!(table.request(moved, b.node, [9; 8], now + REQUEST_INTERVAL), Some(id));
        assert_eq!([a, b].map(|from| table.next_hop(id, from.address, now)), [None, Some(moved)]);
        assert_eq!(table.next_hop(id, moved.address, now + REQUEST_TTL), None, "the receiver's request expired");
        table.close(b.connection);
        assert_eq!(table.next_hop(id, moved.address, now), None);
    }

    #[test]
    fn allocations_are_bounded_and_expire() {
        let (now, mut table) = (Instant::now(), Allocations::default());
        for from in 1..=RELAY_CHANNELS_MAX / RELAY_CHANNELS_PER_NODE_MAX + 1 {
            for to in (from * 1_000..).take(RELAY_CHANNELS_PER_NODE_MAX + 1) {
                table.request(hop(from), hop(to).node, (to as u64).to_be_bytes(), now);
            }
            assert_eq!(table.0.len(), (from * RELAY_CHANNELS_PER_NODE_MAX).min(RELAY_CHANNELS_MAX));
        }
        table.request(hop(1), hop(2).node, [1; 8], now + REQUEST_TTL);
        assert_eq!(table.0.len(), 1);
    }

    #[test]
    fn end_uses_a_channel_only_while_its_relay_responds() {
        let (relay, now, mut end) = (hop(1), Instant::now(), ChannelEnd::default());
        assert!(end.request_if_due(relay.node, now) && !end.request_if_due(relay.node, now));
        assert!(!end.handle_response(hop(2), Some([1; 8])) && end.handle_response(relay, Some([1; 8])));
        for count in 1..=UNANSWERED_MAX + 1 {
            assert!(end.granted.is_some() && end.request_if_due(relay.node, now + REQUEST_INTERVAL * u32::from(count)));
        }
        assert_eq!(end.granted, None);
    }

    #[test]
    fn messages_round_trip_and_differ_from_keepalives() {
        let (peer, id) = ([3; 16], Some([0xc0, 0x53, 1, 2, 3, 4, 5, 6]));
        for message in [Message::Request { peer }, Message::Response { peer, id }, Message::Response { peer, id: None }]
        {
            assert_eq!(Message::decode(&message.encode()), Some(message));
            assert_eq!(Message::decode(&message.encode()[..17]), None);
        }
        assert_eq!(Message::decode(&[0; 64]), None);
    }
}
