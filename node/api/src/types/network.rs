//! Networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::model::firewall::{self, RuleError};
use fabric::model::{self, Name, Subnet, check};
use serde::{Deserialize, Serialize};

use super::{NetworkReach, parse_name};
use crate::backend::{HopView, MemberView, NetworkNodeView, NetworkView, NewNetwork, PathView, TraceView};
use crate::failure::Failure;

/// A place in a network that is asked for a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    /// Name of a network of the machine's tenant.
    pub network: String,
    /// Addresses that it is to have, at most one of each subnet; in the other ones it is assigned one.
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
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Interface {
    /// Name of the network.
    pub network: String,
    /// Its hardware address.
    pub mac: String,
    /// Its addresses, one of each subnet.
    pub addresses: Vec<String>,
}

/// A service's own addresses in a network, which lead to its machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ServiceAddresses {
    /// Name of the network.
    pub network: String,
    /// These addresses, one of each subnet.
    pub addresses: Vec<String>,
}

impl From<(Name, Vec<IpAddr>)> for ServiceAddresses {
    fn from((network, addresses): (Name, Vec<IpAddr>)) -> Self {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        ServiceAddresses { network: network.to_string(), addresses }
    }
}

/// Rules of a firewall. The first one that something meets decides, and what meets none passes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Firewall {
    /// Each as in `allow in tcp 80,443 from 10.0.0.0/24` or `deny out any to tag role=db`.
    pub rules: Vec<String>,
}

/// The domain's form of rules, with their limits checked.
///
/// # Errors
/// `invalid`, with the first text that is no rule.
pub fn parse_rules(rules: Vec<String>) -> Result<Vec<firewall::FirewallRule>, Failure> {
    let parse =
        |text: String| text.parse().map_err(|error: RuleError| Failure::invalid("firewall", &text, error.to_string()));
    let rules: Vec<_> = rules.into_iter().map(parse).collect::<Result<_, _>>()?;
    check::firewall(&rules)?;
    Ok(rules)
}

/// Rules in their text form.
pub fn format_rules(rules: &[firewall::FirewallRule]) -> Vec<String> {
    rules.iter().map(ToString::to_string).collect()
}

/// A network to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// Its name, unique within the tenant.
    pub name: String,
    /// A subnet of IPv4, as in `10.0.0.0/24`, one of IPv6, as in `fd00::/64`, or both; absent stands for a free private one.
    #[serde(default)]
    pub subnets: Vec<String>,
    /// Without `subnets`, it gets a free private one of IPv6, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Bytes of a packet in it, at most; absent leaves it to the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// What its machines may say to whom, behind the rules of their own.
    #[serde(default)]
    pub firewall: Vec<String>,
    /// For operators: puts its machines on the LAN at this interface of their hosts. `subnets` are then those of the LAN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attach: Option<String>,
}

/// The firewall of a network whose machines reach each other alone: `internal` in a compose file.
pub fn internal_firewall(subnets: &[String]) -> Vec<String> {
    let inside = subnets.iter().map(|subnet| format!("allow out any to {subnet}"));
    inside.chain(["deny out any to any".to_owned()]).collect()
}

impl CreateNetwork {
    /// The domain's form with its limits checked.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn into_domain(self) -> Result<NewNetwork, Failure> {
        let subnet = |text: String| {
            text.parse().map_err(|error: model::SubnetError| Failure::invalid("subnets", &text, error.to_string()))
        };
        let subnets = self.subnets.into_iter().map(subnet).collect::<Result<Vec<Subnet>, _>>()?;
        let firewall = parse_rules(self.firewall)?;
        if !subnets.is_empty() {
            check::network(&subnets, self.mtu, &firewall)?;
        }
        if let Some(interface) = self.attach.as_ref().filter(|_| subnets.is_empty() || !firewall.is_empty()) {
            return Err(Failure::invalid(
                "attach",
                interface,
                "a network on a LAN needs the LAN's subnet, and has no firewall",
            ));
        }
        let name = parse_name("name", &self.name)?;
        Ok(NewNetwork { name, subnets, ipv6: self.ipv6, mtu: self.mtu, firewall, attach: self.attach })
    }
}

/// A machine in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Member {
    /// Name of the machine.
    pub machine: String,
    /// Its hardware address there.
    pub mac: String,
    /// Its addresses there.
    pub addresses: Vec<String>,
    /// Name of its owner; absent while it waits for a place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A network on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NetworkNode {
    /// Its name.
    pub node: String,
    /// How many frames of machines there went nowhere, by reason.
    pub drops: BTreeMap<String, u64>,
    /// Its ways to the network's other nodes.
    pub paths: Vec<NetworkPath>,
    /// Why machines there do not reach the outside, or may not, and what to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub egress_problem: Option<String>,
}

/// The way from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NetworkPath {
    /// Name of the other one.
    pub to: String,
    /// `direct`, `relayed`, or `unused` where nothing was sent for a while.
    #[serde(rename = "way")]
    pub kind: String,
    /// Name of the node that relays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Round-trip time, microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Bytes that fit one packet between them.
    pub mtu: u32,
    /// Packets sent since they were connected.
    pub packets: u64,
    /// Those of them that got lost.
    pub lost: u64,
}

impl From<PathView> for NetworkPath {
    fn from(view: PathView) -> Self {
        let kind = match (&view.via, view.rtt) {
            (_, None) => "unused",
            (None, _) => "direct",
            (Some(_), _) => "relayed",
        };
        NetworkPath {
            to: view.to,
            kind: kind.into(),
            via: view.via,
            rtt_us: view.rtt.map(|rtt| rtt.as_micros() as u64),
            mtu: view.mtu,
            packets: view.sent,
            lost: view.lost,
        }
    }
}

impl From<NetworkNodeView> for NetworkNode {
    fn from(view: NetworkNodeView) -> Self {
        let paths = view.paths.into_iter().map(Into::into).collect();
        NetworkNode { node: view.node, drops: view.drops.into_iter().collect(), paths, egress_problem: view.problem }
    }
}

/// One step of a packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Hop {
    /// Where.
    pub at: String,
    /// What happens there.
    pub what: String,
    /// It goes on.
    pub passes: bool,
}

/// Where a packet would go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Trace {
    /// It gets there.
    pub reaches: bool,
    /// Every step, up to the one at which it ends.
    pub hops: Vec<Hop>,
}

impl From<TraceView> for Trace {
    fn from(view: TraceView) -> Self {
        let hop = |HopView { at, detail: what, passes }| Hop { at, what, passes };
        Trace { reaches: view.reaches, hops: view.hops.into_iter().map(hop).collect() }
    }
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Network {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// Its number, unique in the cluster.
    pub vni: u32,
    /// Its addresses.
    pub subnets: Vec<String>,
    /// Bytes of a packet in it, at most; absent when it is left to the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// What its machines may say to whom, behind the rules of their own.
    pub firewall: Vec<String>,
    /// The machines in it.
    pub members: Vec<Member>,
    /// How it is on the nodes that have some of them; in lists it is left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NetworkNode>,
    /// Its routes, floating addresses and VPN clients, or its LAN; absent without any.
    #[serde(default, skip_serializing_if = "NetworkReach::is_empty")]
    pub reach: NetworkReach,
    /// When it was made.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
}

impl From<MemberView> for Member {
    fn from(view: MemberView) -> Self {
        Member {
            machine: view.machine.to_string(),
            mac: view.mac.to_string(),
            addresses: view.addresses.iter().map(ToString::to_string).collect(),
            node: view.node.map(|node| node.to_string()),
        }
    }
}

impl From<NetworkView> for Network {
    fn from(NetworkView { record, members, nodes, reach }: NetworkView) -> Self {
        Network {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            vni: record.vni.get(),
            subnets: record.subnets.iter().map(ToString::to_string).collect(),
            mtu: record.mtu,
            firewall: format_rules(&record.firewall),
            members: members.into_iter().map(Into::into).collect(),
            nodes: nodes.into_iter().map(Into::into).collect(),
            reach,
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}
