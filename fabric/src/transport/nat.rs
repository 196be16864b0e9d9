//! NAT traversal for nodes that can only make outbound connections.
//!
//! Peers notify a node when its packets come from an address other than the advertised one. The daemon then gossips
//! this public address and keeps data connections open to a few publicly reachable nodes, called its *anchors*. Other
//! nodes try three routes to it at once:
//!
//! - The source address of an existing connection. All connections share one socket, so any NAT lets these packets in.
//! - Its public address. Hole punching needs both sides to dial, so both ends of a relayed connection retry
//!   simultaneously until one succeeds (RFC 5128, 3.3).
//! - Its anchors, which act as relays.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::Backoff;
use crate::ids::NodeId;
use crate::limits::DIRECT_RETRY_INTERVAL;
use crate::model::{NatInfo, Role};
use crate::rpc::Peer;

/// First byte of a control datagram that carries the receiver's observed address. Older versions ignore it.
pub(super) const OBSERVED_ADDRESS: u8 = 2;
/// Minimum interval between address reports to a peer.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long an observed address stays valid.
const OBSERVATION_TTL: Duration = Duration::from_secs(60);
/// Maximum backoff between direct connection attempts. Each attempt costs a few KiB.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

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

/// The backoff after `tries` direct connection attempts.
pub(super) fn retry_delay(tries: u32) -> Duration {
    Backoff::new(DIRECT_RETRY_INTERVAL, RETRY_DELAY_MAX).delay_at(tries)
}

#[derive(Debug, Default)]
pub(super) struct NatState {
    /// This node's observed address, the peer that reported it, and when.
    observation: Option<(SocketAddr, NodeId, Instant)>,
    /// Nodes behind NAT, possibly including this one.
    pub(super) nodes: BTreeMap<NodeId, NatInfo>,
    /// Witness nodes. Their address reports are trusted even though they have worker certificates.
    pub(super) witnesses: BTreeSet<NodeId>,
}

impl NatState {
    /// Handles an [`OBSERVED_ADDRESS`] datagram.
    ///
    /// Some NATs use a different port for each peer. To keep the address stable, a recent report is not replaced by
    /// another peer's report that differs only in the port. Reports from workers are ignored, since a worker could use
    /// them to divert a voter's connections through itself.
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

    /// This node's recently observed address, if it differs from the advertised one.
    pub(super) fn observed_address(&self, now: Instant) -> Option<SocketAddr> {
        self.observation.filter(|(.., at)| now.duration_since(*at) < OBSERVATION_TTL).map(|(address, ..)| address)
    }

    /// Whether either node is behind NAT.
    pub(super) fn involves_nat(&self, me: NodeId, peer: NodeId) -> bool {
        self.nodes.contains_key(&me) || self.nodes.contains_key(&peer)
    }

    /// The relays from `me` to `peer`: the peer's anchors, or else this node's.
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
