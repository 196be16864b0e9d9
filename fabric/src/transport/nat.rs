//! Members behind NAT, which can only dial out: *hidden* nodes.
//!
//! A node learns that it is hidden from its peers, which tell it when its packets come from another address than the one that
//! they know. Its caller gossips that, and keeps data connections open to a few nodes that everybody reaches, its *anchors*. A
//! hidden node is then dialled in three ways at once:
//!
//! - at the address from which an open connection with it comes. All connections share one socket, so every kind of NAT lets
//!   these packets in;
//! - at its public address. This works once it has dialled this node, too. Both ends of a relayed connection therefore try
//!   at the same times, until one gets through (RFC 5128, 3.3);
//! - through its anchors, which relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::ids::NodeId;
use crate::limits::DIRECT_AGAIN;
use crate::model::{Hidden, Role};
use crate::rpc::Peer;

/// First byte of a datagram of the control connection that tells its receiver from where its packets come. Earlier versions
/// ignore it.
pub(super) const SEEN: u8 = 2;
/// A peer is told this often at most.
pub(super) const TELL_AGAIN: Duration = Duration::from_secs(10);
/// What a peer has told counts for this long.
const BELIEVED: Duration = Duration::from_secs(60);
/// Longest pause between two tries of a direct connection. Each try costs some KiB.
const TRY_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The datagram that tells an address.
pub(super) fn seen(address: SocketAddr) -> Bytes {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    [&[SEEN][..], &ip.octets(), &address.port().to_be_bytes()].concat().into()
}

fn read_seen(datagram: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = datagram.strip_prefix(&[SEEN])?.split_first_chunk::<16>()?;
    Some(SocketAddr::new(IpAddr::from(*ip).to_canonical(), u16::from_be_bytes(port.try_into().ok()?)))
}

/// The pause after so many tries of a direct connection.
pub(super) fn pause_after(tries: u32) -> Duration {
    DIRECT_AGAIN.saturating_mul(1 << tries.min(16)).min(TRY_PAUSE_MAX)
}

/// What a node knows about NAT.
#[derive(Debug, Default)]
pub(super) struct Nat {
    /// Where a peer has seen this node, that peer, and when.
    seen: Option<(SocketAddr, NodeId, Instant)>,
    /// Hidden nodes, this one included.
    pub(super) hidden: BTreeMap<NodeId, Hidden>,
    /// Nodes that are believed although their certificate is a worker's.
    pub(super) witnesses: BTreeSet<NodeId>,
}

impl Nat {
    /// Takes a datagram that begins with [`SEEN`]. Some NATs show each peer another port, so one peer's word stays for as long
    /// as it repeats it. A worker is not believed: it could draw the connections to a voter through itself.
    pub(super) fn hear(&mut self, Peer { id: peer, role }: Peer, datagram: &[u8], now: Instant) {
        let is_believed = role == Role::Voter || self.witnesses.contains(&peer);
        let Some(address) = read_seen(datagram).filter(|_| is_believed) else { return };
        let gives_way = |(known, by, at): (SocketAddr, NodeId, Instant)| {
            by == peer || known.ip() != address.ip() || now.duration_since(at) > BELIEVED / 2
        };
        if self.seen.is_none_or(gives_way) {
            self.seen = Some((address, peer, now));
        }
    }

    /// Where peers have lately seen this node, if that is not the address that they know.
    pub(super) fn seen_at(&self, now: Instant) -> Option<SocketAddr> {
        self.seen.filter(|(.., at)| now.duration_since(*at) < BELIEVED).map(|(address, ..)| address)
    }

    /// Whether one of two nodes is hidden.
    pub(super) fn is_between(&self, me: NodeId, peer: NodeId) -> bool {
        self.hidden.contains_key(&me) || self.hidden.contains_key(&peer)
    }

    /// The nodes that relay from `me` to a peer: the peer's anchors, or else its own.
    pub(super) fn relays(&self, me: NodeId, peer: NodeId) -> Vec<NodeId> {
        let hidden = self.hidden.get(&peer).or_else(|| self.hidden.get(&me));
        hidden.iter().flat_map(|it| &it.anchors).copied().filter(|node| ![me, peer].contains(node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_stays_while_its_peer_repeats_it_and_ends_when_none_does() {
        let ([a, b], start) = ([1, 2].map(|n| Peer { id: NodeId([n; 32]), role: Role::Voter }), Instant::now());
        let mut nat = Nat::default();
        for garbage in [&[SEEN][..], &[SEEN; 18], &[SEEN; 20]] {
            nat.hear(a, garbage, start);
        }
        nat.hear(Peer { role: Role::Worker, ..a }, &seen(at("192.0.2.1:5000")), start);
        assert_eq!(nat.seen_at(start), None);
        nat.hear(a, &seen(at("192.0.2.1:5000")), start);
        nat.hear(b, &seen(at("192.0.2.1:6000")), start);
        assert_eq!(nat.seen_at(start), Some(at("192.0.2.1:5000")));
        nat.hear(b, &seen(at("[2001:db8::1]:6000")), start);
        assert_eq!(nat.seen_at(start), Some(at("[2001:db8::1]:6000")), "the router has another address");
        assert_eq!(nat.seen_at(start + BELIEVED), None);
    }

    #[test]
    fn tries_become_rare() {
        assert_eq!([0, 1, 2, 99].map(|tries| pause_after(tries).as_secs()), [5, 10, 20, 300]);
    }
}
