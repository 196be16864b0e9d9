//! VPN clients, floating addresses and routes of networks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeName;

/// A request to create a VPN client. The private key stays with the caller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVpnClient {
    /// Client name, unique within the tenant.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// WireGuard public key, in Base64.
    pub public_key: String,
    /// Static addresses, at most one per subnet. Addresses in the remaining subnets are assigned automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Labels that firewall rules can match.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Up to three gateway nodes. Defaults to voters that are not behind NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<String>,
}

/// A node that a VPN client connects to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VpnGateway {
    /// Node name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// `ip:port` of its WireGuard socket.
    pub endpoint: String,
    /// This gateway's own public key. Configure it as a WireGuard peer without allowed IPs, to keep a path open for
    /// failover.
    pub public_key: String,
}

/// A VPN client, with everything that its configuration needs except the private key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VpnClient {
    /// Client name.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// WireGuard public key.
    pub public_key: String,
    /// IP addresses, one per subnet.
    pub addresses: Vec<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// The credential that created the client.
    pub made_by: String,
    /// Public key of the WireGuard peer that carries the client's traffic. All gateways share this key.
    pub peer_key: String,
    /// Gateways. The first one is active.
    pub gateways: Vec<VpnGateway>,
    /// The subnets of the client's network and of the networks that it routes to.
    pub allowed: Vec<String>,
    /// The network's DNS server and search domain.
    pub dns: Vec<String>,
    /// Tunnel MTU in bytes.
    pub mtu: u16,
}

/// A request to create or update a floating address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutFloating {
    /// Name of its network.
    pub network: String,
    /// Up to eight machine names. The address points to the first one that is running and ready.
    pub machines: Vec<String>,
    /// At most one address per subnet. If absent, the current address is kept or one is assigned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

/// An address that points to the first running machine in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Floating))]
pub struct FloatingAddress {
    /// The name by which machines resolve the address.
    pub name: String,
    /// The address in each subnet.
    pub addresses: Vec<String>,
    /// Names of its machines, the preferred one first.
    pub machines: Vec<String>,
}

/// A request to set the networks that a network routes to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRoutes {
    /// Destination networks, as `NETWORK` or `TENANT/NETWORK`. A route to another tenant's network works only if that
    /// network has a route back.
    pub to: Vec<String>,
}

/// A route of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkRoute {
    /// The other network, as `TENANT/NETWORK`.
    pub to: String,
    /// The other network's subnets. Empty until it accepts the route.
    pub subnets: Vec<String>,
}

/// A network's external connectivity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct NetworkReach {
    /// The host interface, if the network is attached to a LAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached: Option<String>,
    /// Routes to other networks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<NetworkRoute>,
    /// Floating addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<FloatingAddress>,
    /// Names of its VPN clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vpn_clients: Vec<String>,
}

impl NetworkReach {
    pub fn is_empty(&self) -> bool {
        *self == NetworkReach::default()
    }
}
