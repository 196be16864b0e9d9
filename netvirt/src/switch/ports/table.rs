//! The desired state of a node's port rules.

use std::net::{IpAddr, SocketAddr};

use fabric::model::{Name, PortKind};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortTable {
    /// The published ports on which this node listens.
    pub ports: Vec<HostPort>,
    /// The links on which machines may send replies.
    pub links: Vec<PortLink>,
    pub reach: Reach,
    /// Whether the host has firewall rules for incoming connections, which DNAT must not bypass.
    pub has_input_firewall: bool,
}

/// A protocol and a host address. An unspecified IP address matches all addresses of both IP versions.
pub type Listen = (PortKind, SocketAddr);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    pub listen: Listen,
    pub limit: Option<ConnectionLimit>,
    /// Number of machines that take turns. The proxy gets the turns for which there is no backend.
    pub turns: usize,
    /// Link addresses and ports of local machines, at most one per machine and IP version.
    pub backends: Vec<SocketAddr>,
}

/// A limit that all ports with the same `owner` share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionLimit {
    pub owner: String,
    pub connections: u64,
}

/// The veth pair between the host and a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortLink {
    /// The interface on the host.
    pub name: String,
    /// The machine's IPv4 address and, if both ends support it, its IPv6 address.
    pub addresses: Vec<IpAddr>,
}

/// The cluster's ports that machines may connect to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// The addresses of all nodes.
    pub nodes: Vec<IpAddr>,
    pub ingress: Vec<SocketAddr>,
    /// Published ports and their tenants, if known.
    pub ports: Vec<(Listen, Option<Name>)>,
}

/// Whether the kernel can forward connections from this client. Other addresses are meaningless inside a machine.
pub fn is_forwardable(client: IpAddr) -> bool {
    match client.to_canonical() {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}
