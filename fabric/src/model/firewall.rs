//! Rules of a network's firewall: which machines may connect to which peers.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use super::check::check_labels;
use super::{Labels, Subnet};

/// Maximum port ranges per rule.
pub(crate) const PORT_RANGES_MAX: usize = 16;

/// The action for matching traffic.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActionV1 {
    Allow,
    /// Drops and counts the packet.
    Deny,
}
pub type FirewallAction = ActionV1;

/// Direction, as the machine sees it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectionV1 {
    /// Initiated by a peer.
    In,
    /// Initiated by the machine.
    Out,
}
pub type FirewallDirection = DirectionV1;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolV1 {
    /// Anything over IP.
    Any,
    /// ICMP, and ICMPv6 except for the messages that a link needs to work.
    Icmp,
    Tcp,
    Udp,
}
pub type FirewallProtocol = ProtocolV1;

/// Ports from `first` to `last`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRangeV1 {
    pub first: u16,
    /// Inclusive, and at least `first`.
    pub last: u16,
}
pub(crate) type PortRange = PortRangeV1;

/// A label that selects machines.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TagV1 {
    pub key: String,
    pub value: String,
}
pub type FirewallTag = TagV1;

/// The other end of the traffic.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum PeerV1 {
    Any,
    /// Peers with an address in this subnet.
    Subnet(Subnet),
    /// Machines of the network with this label.
    Tag(TagV1),
}
pub type FirewallPeer = PeerV1;

/// The first matching rule applies; unmatched traffic is allowed. Replies to allowed traffic are always allowed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FirewallRuleV1 {
    pub action: FirewallAction,
    pub direction: FirewallDirection,
    pub protocol: FirewallProtocol,
    /// Ports of the machine for incoming traffic, of the peer for outgoing traffic; empty means all. Only for TCP and
    /// UDP.
    pub ports: Vec<PortRange>,
    pub peer: FirewallPeer,
}
pub type FirewallRule = FirewallRuleV1;

/// The first packet of a flow, which is matched against the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewFlow<'a> {
    /// Direction, as seen by the machine whose rules are checked.
    pub direction: FirewallDirection,
    pub protocol: FirewallProtocol,
    /// The destination port.
    pub port: Option<u16>,
    /// Address of the other end.
    pub peer: IpAddr,
    /// Labels of the other end, when it is a machine of the network.
    pub labels: Option<&'a Labels>,
}

#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum FirewallRuleError {
    #[error(
        "invalid firewall rule {0:?}: expected a rule such as \"allow in tcp 80,443 from 10.0.0.0/24\" or \"deny out \
         any to tag role=db\""
    )]
    Syntax(String),
    /// The ports are malformed, or too many.
    #[error("invalid ports {0:?}: expected at most {PORT_RANGES_MAX} ports or ranges, such as 80,443,8000-8099")]
    Ports(String),
    /// Ports were given for a protocol without ports.
    #[error("only tcp and udp rules can have ports")]
    PortsNotAllowed,
    /// The peer is malformed.
    #[error("invalid peer {0:?}: expected any, a subnet such as 10.0.0.0/24, or tag KEY=VALUE")]
    Peer(String),
}

impl FirewallRuleV1 {
    /// Validates a rule that was decoded from binary. Rules parsed from text are always valid.
    pub fn is_valid(&self) -> bool {
        let has_ports = matches!(self.protocol, FirewallProtocol::Tcp | FirewallProtocol::Udp);
        let ranges_valid = self.ports.iter().all(|range| range.first <= range.last && range.first > 0);
        let peer_valid = match &self.peer {
            FirewallPeer::Any => true,
            FirewallPeer::Subnet(subnet) => subnet.is_valid(),
            FirewallPeer::Tag(FirewallTag { key, value }) => is_label(key, value),
        };
        (has_ports || self.ports.is_empty()) && self.ports.len() <= PORT_RANGES_MAX && ranges_valid && peer_valid
    }

    pub fn matches(&self, flow: &NewFlow<'_>) -> bool {
        let has_port = |port| self.ports.iter().any(|range| (range.first..=range.last).contains(&port));
        let peer_matches = match &self.peer {
            FirewallPeer::Any => true,
            FirewallPeer::Subnet(subnet) => subnet.contains(flow.peer),
            FirewallPeer::Tag(FirewallTag { key, value }) => {
                flow.labels.is_some_and(|labels| labels.get(key) == Some(value))
            }
        };
        self.direction == flow.direction
            && (self.protocol == FirewallProtocol::Any || self.protocol == flow.protocol)
            && (self.ports.is_empty() || flow.port.is_some_and(has_port))
            && peer_matches
    }
}

impl FromStr for FirewallRuleV1 {
    type Err = FirewallRuleError;

    fn from_str(text: &str) -> Result<Self, FirewallRuleError> {
        let invalid = || FirewallRuleError::Syntax(truncate(text));
        let mut words = text.split_whitespace().peekable();
        let action = match words.next() {
            Some("allow") => FirewallAction::Allow,
            Some("deny") => FirewallAction::Deny,
            _ => return Err(invalid()),
        };
        let (direction, preposition) = match words.next() {
            Some("in") => (FirewallDirection::In, "from"),
            Some("out") => (FirewallDirection::Out, "to"),
            _ => return Err(invalid()),
        };
        let protocol = match words.next() {
            Some("any") => FirewallProtocol::Any,
            Some("icmp") => FirewallProtocol::Icmp,
            Some("tcp") => FirewallProtocol::Tcp,
            Some("udp") => FirewallProtocol::Udp,
            _ => return Err(invalid()),
        };
        let ports = match words.next_if(|word| *word != preposition) {
            Some(_) if matches!(protocol, FirewallProtocol::Any | FirewallProtocol::Icmp) => {
                return Err(FirewallRuleError::PortsNotAllowed);
            }
            Some(word) => parse_ports(word)?,
            None => Vec::new(),
        };
        let peer = match (words.next(), words.next(), words.next(), words.next()) {
            (None, ..) => FirewallPeer::Any,
            (Some(word), Some(selector), tag, None) if word == preposition => parse_peer(selector, tag)?,
            _ => return Err(invalid()),
        };
        Ok(FirewallRuleV1 { action, direction, protocol, ports, peer })
    }
}

fn is_label(key: &str, value: &str) -> bool {
    check_labels(&Labels::from([(key.to_owned(), value.to_owned())])).is_ok()
}

fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

fn parse_ports(text: &str) -> Result<Vec<PortRange>, FirewallRuleError> {
    let invalid = || FirewallRuleError::Ports(truncate(text));
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(invalid);
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = PortRangeV1 { first: number(first)?, last: number(last)? };
        if range.first <= range.last { Ok(range) } else { Err(invalid()) }
    };
    let ranges: Vec<PortRange> = text.split(',').take(PORT_RANGES_MAX + 1).map(range).collect::<Result<_, _>>()?;
    if ranges.len() <= PORT_RANGES_MAX { Ok(ranges) } else { Err(invalid()) }
}

fn parse_peer(selector: &str, tag: Option<&str>) -> Result<FirewallPeer, FirewallRuleError> {
    let invalid = || FirewallRuleError::Peer(truncate(tag.unwrap_or(selector)));
    match (selector, tag) {
        ("any", None) => Ok(FirewallPeer::Any),
        ("tag", Some(tag)) => {
            let (key, value) = tag.split_once('=').ok_or_else(invalid)?;
            if !is_label(key, value) {
                return Err(invalid());
            }
            Ok(FirewallPeer::Tag(TagV1 { key: key.to_owned(), value: value.to_owned() }))
        }
        (subnet, None) => subnet.parse().map(FirewallPeer::Subnet).map_err(|_| invalid()),
        _ => Err(invalid()),
    }
}

impl fmt::Display for FirewallRuleV1 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = if self.action == FirewallAction::Allow { "allow" } else { "deny" };
        let (direction, preposition) =
            if self.direction == FirewallDirection::In { ("in", "from") } else { ("out", "to") };
        let protocol = match self.protocol {
            FirewallProtocol::Any => "any",
            FirewallProtocol::Icmp => "icmp",
            FirewallProtocol::Tcp => "tcp",
            FirewallProtocol::Udp => "udp",
        };
        write!(f, "{action} {direction} {protocol}")?;
        for (n, range) in self.ports.iter().enumerate() {
            f.write_str(if n == 0 { " " } else { "," })?;
            range.fmt(f)?;
        }
        match &self.peer {
            FirewallPeer::Any => write!(f, " {preposition} any"),
            FirewallPeer::Subnet(subnet) => write!(f, " {preposition} {subnet}"),
            FirewallPeer::Tag(FirewallTag { key, value }) => write!(f, " {preposition} tag {key}={value}"),
        }
    }
}

impl fmt::Display for PortRangeV1 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { self.first.fmt(f) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_through_text() {
        for text in [
            "allow in tcp 80,443,8000-8099 from 10.0.0.0/24",
            "deny out any to tag role=db",
            "deny in udp from any",
            "allow in icmp from fd00::/64",
        ] {
            let rule: FirewallRule = text.parse().unwrap();
            assert_eq!(rule.to_string(), text);
            assert!(rule.is_valid());
        }
        assert_eq!("allow out  any".parse::<FirewallRule>().unwrap().to_string(), "allow out any to any");
    }

    #[test]
    fn invalid_rules_return_specific_errors() {
        let refused = |text: &str| text.parse::<FirewallRule>().unwrap_err();
        for text in
            ["", "allow", "permit in any", "allow up any", "allow in sctp", "allow in any from", "deny in any to any"]
        {
            assert!(
                matches!(refused(text), FirewallRuleError::Syntax(_) | FirewallRuleError::PortsNotAllowed),
                "{text}: {:?}",
                refused(text)
            );
        }
        let many = vec!["1"; PORT_RANGES_MAX + 1].join(",");
        for ports in ["0", "80-", "90-80", "65536", "a", many.as_str()] {
            assert!(
                matches!(refused(&format!("allow in tcp {ports} from any")), FirewallRuleError::Ports(_)),
                "{ports}"
            );
        }
        assert_eq!(refused("allow in icmp 8 from any"), FirewallRuleError::PortsNotAllowed);
        for peer in ["10.0.0.1/24", "tag role", "tag =x", "somebody", "any more"] {
            assert!(matches!(refused(&format!("allow in any from {peer}")), FirewallRuleError::Peer(_)), "{peer}");
        }
    }

    #[test]
    fn invalid_decoded_rules_are_detected() {
        let good: FirewallRule = "allow in tcp 80 from tag role=db".parse().unwrap();
        let ports = vec![PortRangeV1 { first: 9, last: 8 }];
        assert!(!FirewallRuleV1 { ports, ..good.clone() }.is_valid());
        assert!(!FirewallRuleV1 { protocol: FirewallProtocol::Icmp, ..good.clone() }.is_valid());
        let peer = FirewallPeer::Tag(TagV1 { key: String::new(), value: String::new() });
        assert!(!FirewallRuleV1 { peer, ..good }.is_valid());
    }
}
