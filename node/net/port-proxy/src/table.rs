//! The routing table of published ports. Pure.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fabric::model::Name;
use fabric::wire::{Readable, Serializer};
use fabric::{MachineId, NodeId};
use netvirt::switch::is_forwardable;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use crate::protocol::{ListenerV1, ProtocolV1};

/// A group of listeners that share one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Ports,
    Ingress,
}

impl Section {
    pub(crate) fn of(listener: &ListenerV1) -> Self {
        match listener.protocol {
            ProtocolV1::Tcp | ProtocolV1::Udp => Section::Ports,
            ProtocolV1::Http | ProtocolV1::Https => Section::Ingress,
        }
    }
}

/// Sorted by listener.
pub type PortTable = Vec<(ListenerV1, PortRoute)>;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct PortRoute {
    pub targets: Vec<PortTarget>,
    /// Ports with the same owner share `connections_max`.
    pub owner: String,
    pub connections_max: u32,
    /// The tenant whose budget pays for the traffic.
    pub payer: Option<Name>,
}

/// A scheduled machine behind a port.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortTarget {
    pub machine: MachineId,
    pub node: NodeId,
    /// The port inside the machine.
    pub port: u16,
    pub expects_proxy_header: bool,
    pub is_node_up: bool,
    pub is_ready: bool,
    /// Whether the kernel gives the machine its turns with IPv4 clients.
    pub has_dnat_v4: bool,
    pub has_dnat_v6: bool,
}

impl PortRoute {
    /// The order in which to try machines. Ready ones take turns, unready ones follow, and those on unreachable nodes
    /// come last. If the kernel could have forwarded the client, it is the turn of a machine without DNAT.
    pub(crate) fn round_robin(&self, rotation: usize, client: IpAddr) -> Vec<PortTarget> {
        let client = client.to_canonical();
        let has_dnat = |target: &PortTarget| if client.is_ipv4() { target.has_dnat_v4 } else { target.has_dnat_v6 };
        let rank = |it: &PortTarget| (!it.is_node_up, !it.is_ready, has_dnat(it) && is_forwardable(client));
        let mut targets = self.targets.clone();
        targets.sort_by_key(rank);
        for peers in targets.chunk_by_mut(|a, b| rank(a) == rank(b)) {
            peers.rotate_left(rotation % peers.len());
        }
        targets
    }
}

/// Encodes a table for a proxy that runs the same binary. Tables have no version, and may be larger than a frame.
pub fn encode_table(table: &impl for<'a> Serialize<Serializer<'a>>) -> Vec<u8> {
    rkyv::to_bytes::<rancor::Error>(table).expect("serializing into memory cannot fail").into_vec()
}

pub fn decode_table<T: Archive<Archived: Readable<T>>>(bytes: &[u8]) -> io::Result<T> {
    let mut aligned = AlignedVec::<16>::with_capacity(bytes.len());
    aligned.extend_from_slice(bytes);
    rkyv::from_bytes::<T, rancor::Error>(&aligned).map_err(|_| io::Error::other("invalid routing table"))
}

/// The PROXY protocol v1 header, with the client's address and the one that it connected to.
pub(crate) fn proxy_header(client: SocketAddr, listen: SocketAddr) -> String {
    let (from, to) = (client.ip().to_canonical(), listen.ip().to_canonical());
    let (family, any): (_, IpAddr) = match from {
        IpAddr::V4(_) => ("TCP4", Ipv4Addr::UNSPECIFIED.into()),
        IpAddr::V6(_) => ("TCP6", Ipv6Addr::UNSPECIFIED.into()),
    };
    let to = if to.is_ipv4() == from.is_ipv4() { to } else { any };
    format!("PROXY {family} {from} {to} {} {}\r\n", client.port(), listen.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The machines' ports, in the order of two successive connections.
    fn orders(targets: &[PortTarget], client: &str) -> [Vec<u16>; 2] {
        let route = PortRoute { targets: targets.into(), ..PortRoute::default() };
        [0, 1].map(|rotation| route.round_robin(rotation, client.parse().unwrap()).iter().map(|it| it.port).collect())
    }

    #[test]
    fn ready_machines_take_turns_before_the_others() {
        let targets = [(1, true, true), (2, false, true), (3, true, false), (4, true, true)]
            .map(|(port, is_node_up, is_ready)| PortTarget { port, is_node_up, is_ready, ..PortTarget::default() });
        assert_eq!(orders(&targets, "192.0.2.7"), [[1, 4, 3, 2], [4, 1, 3, 2]]);
        assert!(orders(&[], "192.0.2.7")[1].is_empty());
    }

    #[test]
    fn machine_with_dnat_gets_no_second_turn() {
        let targets = [1, 2].map(|port| PortTarget { port, has_dnat_v4: port == 1, ..PortTarget::default() });
        assert_eq!(orders(&targets, "::ffff:192.0.2.7"), [[2, 1], [2, 1]]);
        assert_eq!(["127.0.0.1", "2001:db8::7"].map(|client| orders(&targets, client)), [[[1, 2], [2, 1]]; 2]);
    }

    #[test]
    fn proxy_header_contains_client_address() {
        let line = |client: &str| proxy_header(client.parse().unwrap(), "[::]:80".parse().unwrap());
        assert_eq!(line("[::ffff:192.0.2.7]:5000"), "PROXY TCP4 192.0.2.7 0.0.0.0 5000 80\r\n");
        assert_eq!(line("[2001:db8::7]:5000"), "PROXY TCP6 2001:db8::7 :: 5000 80\r\n");
    }
}
