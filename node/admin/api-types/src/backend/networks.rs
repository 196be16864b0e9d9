//! Networks.

use fabric::model::{FirewallRule, Name, NetworkRecord, Subnet};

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
