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
use crate::limits::DIRECT_RETRY_INTERVAL;
use crate::model::{NatInfo, Role};
use crate::rpc::Peer;

/// First byte of a datagram of the control connection that tells its receiver from where its packets come. Earlier versions
/// ignore it.
pub(super) const OBSERVED_ADDRESS: u8 = 2;
/// A peer is told this often at most.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// What a peer has told counts for this long.
const OBSERVATION_TTL: Duration = Duration::from_secs(60);
/// Longest pause between two tries of a direct connection. Each try costs some KiB.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The datagram that tells an address.
pub(super) fn encode_observed(address: SocketAddr) -> Bytes {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    [&[OBSERVED_ADDRESS][..], &ip.octets(), &address.port().to_be_bytes()].concat().into()
}

fn decode_observed(datagram: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = datagram.strip_prefix(&[OBSERVED_ADDRESS])?.split_first_chunk::<16>()?;
    Some(SocketAddr::new(IpAddr::from(*ip).to_canonical(), u16::from_be_bytes(port.try_into().ok()?)))
}

/// The pause after so many tries of a direct connection.
pub(super) fn retry_delay(tries: u32) -> Duration {
    DIRECT_RETRY_INTERVAL.saturating_mul(1 << tries.min(16)).min(RETRY_DELAY_MAX)
}

/// What a node knows about NAT.
#[derive(Debug, Default)]
pub(super) struct NatState {
    /// Where a peer has seen this node, that peer, and when.
    observation: Option<(SocketAddr, NodeId, Instant)>,
    /// Hidden nodes, this one included.
    pub(super) nodes: BTreeMap<NodeId, NatInfo>,
    /// Nodes that are believed although their certificate is a worker's.
    pub(super) witnesses: BTreeSet<NodeId>,
}

impl NatState {
    /// Takes a datagram that begins with [`SEEN`]. Some NATs show each peer another port, so one peer's word stays for as long
    /// as it repeats it. A worker is not believed: it could draw the connections to a voter through itself.
    pub(super) fn handle_report(&mut self, Peer { id: peer, role }: Peer, datagram: &[u8], now: Instant) {
        let is_trusted = role == Role::Voter || self.witnesses.contains(&peer);
        let Some(address) = decode_observed(datagram).filter(|_| is_trusted) else { return };
        let is_replaceable = |(current, reporter, at): (SocketAddr, NodeId, Instant)| {
            reporter == peer || current.ip() != address.ip() || now.duration_since(at) > OBSERVATION_TTL / 2
        };
        if self.observation.is_none_or(is_replaceable) {
            self.observation = Some((address, peer, now));
        }
    }

    /// Where peers have lately seen this node, if that is not the address that they know.
    pub(super) fn observed_address(&self, now: Instant) -> Option<SocketAddr> {
        self.observation.filter(|(.., at)| now.duration_since(*at) < OBSERVATION_TTL).map(|(address, ..)| address)
    }

    /// Whether one of two nodes is hidden.
    pub(super) fn is_between(&self, me: NodeId, peer: NodeId) -> bool {
        self.nodes.contains_key(&me) || self.nodes.contains_key(&peer)
    }

    /// The nodes that relay from `me` to a peer: the peer's anchors, or else its own.
    pub(super) fn relays(&self, me: NodeId, peer: NodeId) -> Vec<NodeId> {
        let nat = self.nodes.get(&peer).or_else(|| self.nodes.get(&me));
        nat.iter().flat_map(|it| &it.anchors).copied().filter(|node| ![me, peer].contains(node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn observed_address_is_sticky_until_it_expires() {
        let ([a, b], start) = ([1, 2].map(|n| Peer { id: NodeId([n; 32]), role: Role::Voter }), Instant::now());
        let mut nat = NatState::default();
        for garbage in [&[OBSERVED_ADDRESS][..], &[OBSERVED_ADDRESS; 18], &[OBSERVED_ADDRESS; 20]] {
            nat.handle_report(a, garbage, start);
        }
        nat.handle_report(Peer { role: Role::Worker, ..a }, &encode_observed(address("192.0.2.1:5000")), start);
        assert_eq!(nat.observed_address(start), None);
        nat.handle_report(a, &encode_observed(address("192.0.2.1:5000")), start);
        nat.handle_report(b, &encode_observed(address("192.0.2.1:6000")), start);
        assert_eq!(nat.observed_address(start), Some(address("192.0.2.1:5000")));
        nat.handle_report(b, &encode_observed(address("[2001:db8::1]:6000")), start);
        assert_eq!(nat.observed_address(start), Some(address("[2001:db8::1]:6000")), "the router has another address");
        assert_eq!(nat.observed_address(start + OBSERVATION_TTL), None);
    }

    #[test]
    fn direct_retries_back_off() {
        assert_eq!([0, 1, 2, 99].map(|tries| retry_delay(tries).as_secs()), [5, 10, 20, 300]);
    }
}
