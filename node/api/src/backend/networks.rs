//! The interface between the admin port and a node's networks.

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::firewall::{FirewallRule, Protocol};
use fabric::model::{Mac, Name, NetworkRecord, Subnet};

use super::{MachineView, One, Page, Query, Read, Result, Write};
use crate::types::{CreateVpnClient, FloatingAddress, NetworkReach, PutFloating, VpnClient};

/// A network to be made.
#[derive(Debug, Clone)]
pub struct NewNetwork {
    /// Its name.
    pub name: Name,
    /// Its subnets; an empty list stands for a free private one.
    pub subnets: Vec<Subnet>,
    /// Without subnets, it gets a free one of IPv6, too.
    pub ipv6: bool,
    /// Bytes of a packet in it, at most; none leaves it to the nodes.
    pub mtu: Option<u16>,
    /// The firewall rules for its machines.
    pub firewall: Vec<FirewallRule>,
    /// The interface of hosts at whose LAN it is to be.
    pub attach: Option<String>,
}

/// A machine in a network.
#[derive(Debug, Clone)]
pub struct MemberView {
    /// Its name.
    pub machine: Name,
    /// Its hardware address there.
    pub mac: Mac,
    /// Its addresses there.
    pub addresses: Vec<IpAddr>,
    /// Name of its owner.
    pub node: Option<Name>,
}

/// A network: its record and its machines.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// Its record in the ledger.
    pub record: NetworkRecord,
    /// Its machines by name.
    pub members: Vec<MemberView>,
    /// The state of the network on the nodes of these machines, as they report it; empty when they were not asked.
    pub nodes: Vec<NetworkNodeView>,
    /// What else is in it.
    pub reach: NetworkReach,
}

/// A network on one node.
#[derive(Debug, Clone)]
pub struct NetworkNodeView {
    /// Its name.
    pub node: String,
    /// Numbers of dropped frames, by reason.
    pub drops: Vec<(String, u64)>,
    /// Its paths to the other nodes.
    pub paths: Vec<PathView>,
    /// Why its machines cannot reach the outside, or possibly cannot.
    pub problem: Option<String>,
}

/// The path from one node to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathView {
    /// Name of the other node.
    pub to: String,
    /// The node that relays; none for a direct path.
    pub via: Option<String>,
    /// Round-trip time; none while they are not connected.
    pub rtt: Option<Duration>,
    /// Bytes that fit one packet.
    pub mtu: u32,
    /// Packets sent since they were connected.
    pub sent: u64,
    /// Packets of these that were lost.
    pub lost: u64,
}

/// A packet to be traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceProbe {
    /// TCP, UDP or ICMP.
    pub protocol: Protocol,
    /// The target's port; ICMP has none.
    pub port: Option<u16>,
}

/// One step of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HopView {
    /// The place: a machine, a firewall, a network, or a node and the next one.
    pub at: String,
    /// Its effect on the packet, for people.
    pub detail: String,
    /// The packet goes on from there.
    pub passes: bool,
}

/// The path that a packet would take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceView {
    /// The packet reaches its target.
    pub reaches: bool,
    /// Every step, up to the one at which it ends.
    pub hops: Vec<HopView>,
}

/// Networks, and the rules of machines, as the admin port uses them.
#[async_trait]
pub trait NetworkBackend: Send + Sync {
    /// Makes a network.
    async fn create_network(&self, write: &Write, tenant: &Name, network: NewNetwork) -> Result<NetworkView>;
    /// A tenant's networks by name.
    async fn list_networks(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<NetworkView>>;
    /// One network.
    async fn network(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<NetworkView>>;
    /// Traces a packet that a machine would send; `to` is the name of another machine, or an address.
    async fn trace(&self, read: &Read, tenant: &Name, name: &Name, to: &str, probe: TraceProbe) -> Result<TraceView>;
    /// Deletes a network that no machine is in.
    async fn delete_network(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Replaces the rules of a network.
    async fn set_network_firewall(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        rules: Vec<FirewallRule>,
    ) -> Result<NetworkView>;
    /// Replaces the rules of a machine.
    async fn set_machine_firewall(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        rules: Vec<FirewallRule>,
    ) -> Result<MachineView>;
}

/// VPN clients, floating addresses and routes, as the admin port uses them.
#[async_trait]
pub trait ConnectivityBackend: Send + Sync {
    /// Makes a VPN client.
    async fn create_vpn_client(&self, write: &Write, tenant: &Name, client: CreateVpnClient) -> Result<VpnClient>;
    /// A tenant's VPN clients by name.
    async fn list_vpn_clients(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<VpnClient>>;
    /// Deletes a VPN client.
    async fn delete_vpn_client(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Makes or changes a floating address.
    async fn put_floating(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        floating: PutFloating,
    ) -> Result<FloatingAddress>;
    /// Deletes a floating address.
    async fn delete_floating(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Replaces the routes of a network: other networks by tenant and name.
    async fn set_routes(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        to: Vec<(Name, Name)>,
    ) -> Result<NetworkReach>;
}
