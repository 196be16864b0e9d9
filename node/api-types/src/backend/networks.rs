//! Backend trait for networks.

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{FirewallRule, Mac, Name, NetworkRecord, Subnet};

use super::{One, Page, Query, Read, Result, Write};
use crate::types::NetworkReach;

#[derive(Debug, Clone)]
pub struct NewNetwork {
    pub name: Name,
    /// An empty list selects a free private subnet.
    pub subnets: Vec<Subnet>,
    /// If `subnets` is empty, also select a free IPv6 subnet.
    pub ipv6: bool,
    /// `None` lets the nodes choose.
    pub mtu: Option<u16>,
    /// The firewall rules for its machines.
    pub firewall: Vec<FirewallRule>,
    /// The host interface whose LAN the network attaches to.
    pub host_interface: Option<String>,
}

/// A machine in a network.
#[derive(Debug, Clone)]
pub struct MemberView {
    pub machine: Name,
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    /// The node that runs the machine.
    pub node: Option<Name>,
}

/// A network: its record and its machines.
#[derive(Debug, Clone)]
pub struct NetworkView {
    pub record: NetworkRecord,
    /// Sorted by name.
    pub members: Vec<MemberView>,
    /// The network's status as reported by the members' nodes. Empty if they were not queried.
    pub nodes: Vec<NetworkNodeView>,
    /// LAN attachment, routes, floating addresses and VPN clients.
    pub connectivity: NetworkReach,
}

/// A network on one node.
#[derive(Debug, Clone)]
pub struct NetworkNodeView {
    pub node: String,
    /// Numbers of dropped frames, by reason.
    pub drops: Vec<(String, u64)>,
    /// Paths to the other nodes.
    pub paths: Vec<PathView>,
    /// A known or suspected problem with egress.
    pub problem: Option<String>,
}

/// The path from one node to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathView {
    /// Name of the other node.
    pub to: String,
    /// The relay node, or `None` for a direct path.
    pub via: Option<String>,
    /// Round-trip time. `None` while the nodes are not connected.
    pub rtt: Option<Duration>,
    /// Path MTU, in bytes.
    pub mtu: u32,
    /// Packets sent since the nodes connected.
    pub sent: u64,
    /// How many of the sent packets were lost.
    pub lost: u64,
}

/// Networks and firewall rules.
#[async_trait]
pub trait NetworkBackend: Send + Sync {
    async fn create_network(&self, write: &Write, tenant: &Name, network: NewNetwork) -> Result<NetworkView>;
    /// Lists a tenant's networks, sorted by name.
    async fn list_networks(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<NetworkView>>;
    async fn network(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<NetworkView>>;
    /// Replaces the rules of a network.
    async fn set_network_firewall(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        rules: Vec<FirewallRule>,
    ) -> Result<NetworkView>;
}
