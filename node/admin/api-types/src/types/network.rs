//! Networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::model::{self, FirewallRuleError, Name, Subnet};
use serde::{Deserialize, Serialize};

use super::{NetworkReach, NodeList, NodeName, parse_name};
use crate::backend::{NetworkView, NewNetwork};
use crate::failure::Failure;

/// A machine's requested network attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    /// Name of a network of the machine's tenant.
    pub network: String,
    /// Static addresses, at most one per subnet. Addresses in the remaining subnets are assigned automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
}

impl TryFrom<Attachment> for model::Attachment {
    type Error = Failure;
    fn try_from(attachment: Attachment) -> Result<Self, Failure> {
        let address =
            |text: String| text.parse().map_err(|_| Failure::invalid("networks.addresses", &text, "an IP address"));
        let addresses = attachment.addresses.into_iter().map(address).collect::<Result<Vec<IpAddr>, _>>()?;
        Ok(model::Attachment { network: parse_name("networks.network", &attachment.network)?, addresses })
    }
}

impl From<model::Attachment> for Attachment {
    fn from(attachment: model::Attachment) -> Self {
        let addresses = attachment.addresses.iter().map(ToString::to_string).collect();
        Attachment { network: attachment.network.to_string(), addresses }
    }
}

/// A machine's interface in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Interface {
    /// Name of the network.
    pub network: String,
    /// MAC address.
    pub mac: String,
    /// IP addresses, one per subnet.
    pub addresses: Vec<String>,
    /// The LAN's DHCP server assigns the address. `addresses` is empty unless the guest runs and has a lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dhcp: bool,
}

/// A service's virtual addresses in a network, which forward to its machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceAddresses {
    /// Name of the network.
    pub network: String,
    /// IP addresses, one per subnet.
    pub addresses: Vec<String>,
}

impl From<(Name, Vec<IpAddr>)> for ServiceAddresses {
    fn from((network, addresses): (Name, Vec<IpAddr>)) -> Self {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        ServiceAddresses { network: network.to_string(), addresses }
    }
}

/// Firewall rules. The first match decides; unmatched traffic is allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Firewall {
    /// Rules such as `allow in tcp 80,443 from 10.0.0.0/24` or `deny out any to tag role=db`.
    pub rules: Vec<String>,
}

/// Parses and validates firewall rules. The error names the first invalid rule.
pub fn parse_rules(rules: Vec<String>) -> Result<Vec<fabric::model::FirewallRule>, Failure> {
    let parse = |text: String| {
        text.parse().map_err(|error: FirewallRuleError| Failure::malformed("firewall", &text, error.to_string()))
    };
    let rules: Vec<_> = rules.into_iter().map(parse).collect::<Result<_, _>>()?;
    fabric::model::check_firewall(&rules)?;
    Ok(rules)
}

pub fn format_rules(rules: &[fabric::model::FirewallRule]) -> Vec<String> {
    rules.iter().map(ToString::to_string).collect()
}

/// A request to create a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// Network name, unique within the tenant.
    pub name: String,
    /// An IPv4 subnet such as `10.0.0.0/24`, an IPv6 subnet such as `fd00::/64`, or both. Defaults to a free private
    /// subnet.
    #[serde(default)]
    pub subnets: Vec<String>,
    /// If `subnets` is absent, also allocate a private IPv6 subnet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// MTU in bytes. If absent, the nodes choose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Firewall rules, evaluated after each machine's own rules.
    #[serde(default)]
    pub firewall: Vec<String>,
    /// Attaches machines to the LAN on this host interface. `subnets` must then be the LAN's subnets. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attach: Option<String>,
}

/// Returns firewall rules that block outgoing traffic except to `subnets`. Implements `internal` networks in compose
/// files.
pub fn internal_firewall(subnets: &[String]) -> Vec<String> {
    let inside = subnets.iter().map(|subnet| format!("allow out any to {subnet}"));
    inside.chain(["deny out any to any".to_owned()]).collect()
}

impl CreateNetwork {
    /// Validates the request and converts it to the model type.
    pub fn into_model(self) -> Result<NewNetwork, Failure> {
        let subnet = |text: String| {
            text.parse().map_err(|error: model::SubnetError| Failure::malformed("subnets", &text, error.to_string()))
        };
        let subnets = self.subnets.into_iter().map(subnet).collect::<Result<Vec<Subnet>, _>>()?;
        let firewall = parse_rules(self.firewall)?;
        if !subnets.is_empty() {
            fabric::model::check_network(&subnets, self.mtu, &firewall)?;
        }
        if let Some(interface) = self.attach.as_ref().filter(|_| subnets.is_empty() || !firewall.is_empty()) {
            return Err(Failure::invalid(
                "attach",
                interface,
                "the LAN's subnet and no firewall rules on a LAN-attached network",
            ));
        }
        let name = parse_name("name", &self.name)?;
        Ok(NewNetwork { name, subnets, ipv6: self.ipv6, mtu: self.mtu, firewall, host_interface: self.attach })
    }
}

/// A machine in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Member {
    /// Name of the machine.
    pub machine: String,
    /// MAC address in this network.
    pub mac: String,
    /// IP addresses in this network.
    pub addresses: Vec<String>,
    /// The machine's node. Absent while unscheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
}

/// A network's status on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkNode {
    /// Node name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// Dropped frames from machines on this node, by reason.
    pub drops: BTreeMap<String, u64>,
    /// Paths to the network's other nodes.
    pub paths: Vec<NetworkPath>,
    /// Why egress from this node fails or may fail, and how to fix it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub egress_problem: Option<String>,
}

/// The status reason of a machine in an IPv4-only network on an IPv6-only host.
///
/// Released text: must not change. `node upgrade` finds it in the alerts of 0.6 nodes, which have no code for it.
pub const NO_IPV4_EGRESS: &str = "no egress: its network has only IPv4, and its node only an IPv6 default route; \
    run `smartnode network create NAME --subnet 10.9.0.0/24 --subnet fd09::/64`, and update the machine or its service \
    with `--network NAME`";

/// The path from one node to another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkPath {
    /// Name of the peer node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: NodeName,
    /// `direct`, `relayed`, or `unused` if there was no recent traffic.
    #[serde(rename = "way")]
    pub kind: String,
    /// Name of the node that relays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub via: Option<NodeName>,
    /// Round-trip time, microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Path MTU in bytes.
    pub mtu: u32,
    /// Packets sent since the nodes connected.
    pub packets: u64,
    /// Packets lost.
    pub lost: u64,
}

/// One hop of a packet trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Hop {
    /// Where the hop is: a machine, a firewall, a network or a pair of nodes.
    #[serde(rename = "at")]
    pub location: String,
    /// What happens to the packet at this hop.
    #[serde(rename = "what")]
    pub detail: String,
    /// Whether the packet passes.
    pub passes: bool,
}

/// The path that a packet would take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Trace {
    /// Whether the packet reaches its destination.
    pub reaches: bool,
    /// All hops, up to delivery or drop.
    pub hops: Vec<Hop>,
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Network {
    /// Tenant name.
    pub tenant: String,
    /// Network name.
    pub name: String,
    /// Network identifier, unique in the cluster.
    pub vni: u32,
    /// Subnets.
    pub subnets: Vec<String>,
    /// MTU in bytes. Absent if the nodes choose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Firewall rules, evaluated after each machine's own rules.
    pub firewall: Vec<String>,
    /// Attached machines.
    pub members: Vec<Member>,
    /// Status on each node that has attached machines. Omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<NetworkNode>))]
    pub nodes: NodeList<NetworkNode>,
    /// Routes, floating addresses, VPN clients or LAN attachment, if any.
    #[serde(default, skip_serializing_if = "NetworkReach::is_empty")]
    pub reach: NetworkReach,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

impl From<NetworkView> for Network {
    fn from(NetworkView { record, members, nodes, connectivity: reach }: NetworkView) -> Self {
        Network {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            vni: record.vni.get(),
            subnets: record.subnets.iter().map(ToString::to_string).collect(),
            mtu: record.mtu,
            firewall: format_rules(&record.firewall),
            members,
            nodes: nodes.into(),
            reach,
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}
