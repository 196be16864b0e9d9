//! Backend trait for networks.

use async_trait::async_trait;
use fabric::model::{FirewallRule, Name, NetworkRecord, Subnet};

use super::{One, Page, Query, Read, Result, Write};
use crate::types::{Member, NetworkNode, NetworkReach};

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

/// A network: its record and its machines.
#[derive(Debug, Clone)]
pub struct NetworkView {
    pub record: NetworkRecord,
    /// Sorted by name.
    pub members: Vec<Member>,
    /// The network's status as reported by the members' nodes. Empty if they were not queried.
    pub nodes: Vec<NetworkNode>,
    /// LAN attachment, routes, floating addresses and VPN clients.
    pub connectivity: NetworkReach,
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
