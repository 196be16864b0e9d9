//! What else than machines is in networks: VPN clients, floating addresses, routes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A VPN client to be made. Its private key stays with the caller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVpnClient {
    /// Its name, unique among the tenant's clients.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// Its WireGuard key, in base64.
    pub public_key: String,
    /// Addresses that it is to have, at most one of each subnet; in the other ones it is assigned one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Labels, for rules of firewalls.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Names of its gateways, up to three; absent stands for voters that are not behind NAT.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<String>,
}

/// A node at which a VPN client comes in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VpnGateway {
    /// Its name.
    pub node: String,
    /// `ip:port` of its WireGuard socket.
    pub endpoint: String,
    /// Its own key, for a peer without allowed addresses. That peer keeps the way open on which it takes the client over.
    pub public_key: String,
}

/// A laptop or phone in a network, with all that its configuration needs beside its private key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VpnClient {
    /// Its name.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// Its key.
    pub public_key: String,
    /// Its addresses, one of each subnet.
    pub addresses: Vec<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Who has made it.
    pub made_by: String,
    /// The key of the peer that carries its packets, which all gateways share.
    pub peer_key: String,
    /// Its gateways. The first one carries its packets now.
    pub gateways: Vec<VpnGateway>,
    /// The subnets of its network, and of those behind that one's routes.
    pub allowed: Vec<String>,
    /// The network's name server, and the domain of its names.
    pub dns: Vec<String>,
    /// Bytes of a packet in its tunnel, at most.
    pub mtu: u16,
}

/// A floating address to be made or changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutFloating {
    /// Name of its network.
    pub network: String,
    /// Names of up to eight machines. It leads to the first one that runs and is ready.
    pub machines: Vec<String>,
    /// The address, at most one of each subnet; absent keeps the present one, or assigns one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

/// An address that leads to the first of some machines that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Floating))]
pub struct FloatingAddress {
    /// Its name, by which machines find it.
    pub name: String,
    /// The address in each subnet.
    pub addresses: Vec<String>,
    /// Names of its machines, the preferred one first.
    pub machines: Vec<String>,
}

/// The networks with which one exchanges packets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRoutes {
    /// Each as `NETWORK`, or as `TENANT/NETWORK`: that one has to name this one, too.
    pub to: Vec<String>,
}

/// A route of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NetworkRoute {
    /// The other network, as `TENANT/NETWORK`.
    pub to: String,
    /// Its subnets; empty while it has not agreed.
    pub subnets: Vec<String>,
}

/// The ways into a network beside its machines' own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub struct NetworkReach {
    /// The interface of hosts at which it is, if it is on a LAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached: Option<String>,
    /// Its routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<NetworkRoute>,
    /// Its floating addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<FloatingAddress>,
    /// Names of its VPN clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vpn_clients: Vec<String>,
}

impl NetworkReach {
    /// Whether there is none of these.
    pub fn is_empty(&self) -> bool {
        *self == NetworkReach::default()
    }
}
