//! Generates the `nft(8)` rules for a network's firewall on this node. No IO.
//!
//! The firewall hooks into bridge forwarding (`br_netfilter` passes IP packets to the `inet` family). It identifies
//! machines by address, which is safe because the port rules prevent spoofing. Each local machine has one chain for
//! outbound and one for inbound connections, and the first matching rule wins.
//!
//! Established connections pass. So do connections that migrated here with a machine, although this kernel's conntrack
//! has never seen them ([`allow_migrated`]). ARP, neighbour discovery and gateway traffic are never filtered.
//!
//! Multicast cannot be matched to a machine by address, so each machine has a third chain at its bridge port. That
//! chain applies the inbound rules to multicast.
//!
//! Machines without rules have no chains, so starting or deleting one changes the script only if its egress is limited.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;

use fabric::model::{
    FirewallAction, FirewallDirection, FirewallPeer, FirewallProtocol, FirewallRule, FirewallTag, Labels,
};

use super::Port;
use super::egress_rules::public_only_members;
use super::nftables::Batch;
use super::rules::{DENIED, LINK_RULES};

/// The table for bridge forwarding rules.
pub(super) const TABLE: &str = "inet smartnode";
/// The table for bridge port rules.
pub(super) const PORTS_TABLE: &str = "bridge firewall";

/// Maps from addresses to chains, with their key types.
const MAPS: [(&str, &str); 4] =
    [("from4", "ipv4_addr"), ("from6", "ipv6_addr"), ("to4", "ipv4_addr"), ("to6", "ipv6_addr")];
/// Sets that hold the addresses of machines that migrated here with open connections. Entries expire after ten minutes,
/// so each connection must send a packet by then to enter conntrack.
const MIGRATED_SETS: &str = "  set moved4 { type ipv4_addr; flags timeout; timeout 10m; }
  set moved6 { type ipv6_addr; flags timeout; timeout 10m; }
  chain under-way { }
";
/// Accept mid-connection (non-SYN) TCP packets to and from recently migrated machines.
const MIDSTREAM_RULES: [&str; 4] =
    ["ip saddr @moved4 accept", "ip daddr @moved4 accept", "ip6 saddr @moved6 accept", "ip6 daddr @moved6 accept"];
/// Rules that apply to every packet first.
const FORWARD_RULES: [&str; 7] = [
    "ct state established,related accept",
    "icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept",
    "oifname != \"out\" tcp flags & (fin | syn | rst | ack) != syn jump under-way",
    "ip saddr vmap @from4",
    "ip6 saddr vmap @from6",
    "ip daddr vmap @to4",
    "ip6 daddr vmap @to6",
];

/// The firewall rules of a machine on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineFirewall {
    pub port: Port,
    /// Rules in the order in which they apply: the machine's own first, then the network's.
    pub rules: Vec<FirewallRule>,
    /// Blocks private addresses outside the cluster's networks, as for a restricted tenant.
    pub has_public_egress_only: bool,
}

/// Labels of all machines in the network, by address. Used to resolve tags in rules.
pub type LabelsByAddress = BTreeMap<IpAddr, Labels>;

/// Generates a script that replaces the whole firewall and preserves the counters.
pub(super) fn ruleset(firewalls: &[MachineFirewall], tagged: &LabelsByAddress) -> String {
    let public_only = firewalls.iter().filter(|firewall| firewall.has_public_egress_only);
    let egress = public_only_members(public_only.flat_map(|firewall| firewall.port.addresses.iter().copied()));
    let firewalls: Vec<_> = firewalls.iter().filter(|firewall| !firewall.rules.is_empty()).collect();
    let mut text = format!("table {TABLE} {{\n{MIGRATED_SETS}  counter {DENIED} {{ }}\n  chain deny {{ }}\n");
    for (map, kind) in MAPS {
        let _ = writeln!(text, "  map {map} {{ type {kind} : verdict; }}");
    }
    // Chains are named by index and reused, so unused ones do not accumulate as machines come and go.
    for n in 0..firewalls.len() {
        let _ = writeln!(text, "  chain in-{n} {{ }}\n  chain out-{n} {{ }}");
    }
    let _ = writeln!(text, "  chain forward {{ type filter hook forward priority filter; policy accept; }}\n}}");
    let _ = writeln!(text, "flush table {TABLE}");
    for (map, _) in MAPS {
        let _ = writeln!(text, "flush map {TABLE} {map}");
    }
    let _ = writeln!(text, "add rule {TABLE} deny counter name {DENIED} drop");
    for (chain, rules) in [("under-way", &MIDSTREAM_RULES[..]), ("forward", &FORWARD_RULES)] {
        rules.iter().for_each(|rule| text += &format!("add rule {TABLE} {chain} {rule}\n"));
    }
    for (n, firewall) in firewalls.iter().enumerate() {
        for ip in firewall.port.all_addresses() {
            let version = if ip.is_ipv4() { 4 } else { 6 };
            let _ = writeln!(text, "add element {TABLE} from{version} {{ {ip} : jump out-{n} }}");
            let _ = writeln!(text, "add element {TABLE} to{version} {{ {ip} : jump in-{n} }}");
        }
        for rule in &firewall.rules {
            let chain = if rule.direction == FirewallDirection::In { "in" } else { "out" };
            for nft_rule in to_nft(rule, tagged) {
                let _ = writeln!(text, "add rule {TABLE} {chain}-{n} {nft_rule}");
            }
        }
    }
    text + &port_rules(&firewalls, tagged) + &egress
}

/// Accepts the open TCP connections of a migrated machine. A connection that stays idle for the first ten minutes is
/// subject to the firewall rules again.
pub(super) fn allow_migrated(port: &Port) -> Batch {
    let mut batch = Batch::new(TABLE);
    for address in port.all_addresses() {
        match address {
            IpAddr::V4(ip) => batch.add_element("moved4", &ip.octets(), None),
            IpAddr::V6(ip) => batch.add_element("moved6", &ip.octets(), None),
        }
    }
    batch
}

/// Generates the per-port chains, which filter the frames delivered to each machine.
fn port_rules(firewalls: &[&MachineFirewall], tagged: &LabelsByAddress) -> String {
    let mut text = format!(
        "table {PORTS_TABLE} {{
  counter {DENIED} {{ }}
  map to {{ type ifname : verdict; }}
  chain deny {{ }}
  chain forward {{ type filter hook forward priority filter; policy accept; }}
"
    );
    for n in 0..firewalls.len() {
        let _ = writeln!(text, "  chain to-{n} {{ }}");
    }
    let _ = writeln!(text, "}}\nflush table {PORTS_TABLE}\nflush map {PORTS_TABLE} to");
    let _ = writeln!(text, "add rule {PORTS_TABLE} deny counter name {DENIED} drop");
    let _ = writeln!(text, "add rule {PORTS_TABLE} forward oifname vmap @to");
    for (n, firewall) in firewalls.iter().enumerate() {
        let mut rule = |line: &str| {
            let _ = writeln!(text, "add rule {PORTS_TABLE} to-{n} {line}");
        };
        for ip in firewall.port.all_addresses() {
            rule(&format!("{} daddr {ip} return", if ip.is_ipv4() { "ip" } else { "ip6" }));
        }
        for needed in LINK_RULES {
            rule(needed);
        }
        for in_rule in firewall.rules.iter().filter(|rule| rule.direction == FirewallDirection::In) {
            to_nft(in_rule, tagged).for_each(|nft_rule| rule(&nft_rule));
        }
        let _ = writeln!(text, "add element {PORTS_TABLE} to {{ {} : jump to-{n} }}", firewall.port.name());
    }
    text
}

/// A firewall rule in the syntax of `nft(8)`, for a chain of one machine.
fn to_nft(rule: &FirewallRule, tagged: &LabelsByAddress) -> impl Iterator<Item = String> {
    let verdict = if rule.action == FirewallAction::Allow { "return" } else { "goto deny" };
    conditions(rule, tagged).into_iter().map(move |matches| matches + verdict)
}

/// The nft match expressions for a rule. A tag rule yields one per IP version that has matching machines.
fn conditions(rule: &FirewallRule, tagged: &LabelsByAddress) -> Vec<String> {
    let field = if rule.direction == FirewallDirection::In { "saddr" } else { "daddr" };
    let ports = || super::rules::format_set(&rule.ports);
    let protocol = match rule.protocol {
        FirewallProtocol::Any => String::new(),
        FirewallProtocol::Icmp => "meta l4proto { icmp, ipv6-icmp } ".into(),
        FirewallProtocol::Tcp if rule.ports.is_empty() => "meta l4proto tcp ".into(),
        FirewallProtocol::Udp if rule.ports.is_empty() => "meta l4proto udp ".into(),
        FirewallProtocol::Tcp => format!("tcp dport {} ", ports()),
        FirewallProtocol::Udp => format!("udp dport {} ", ports()),
    };
    let family = |is_v4: bool| if is_v4 { "ip" } else { "ip6" };
    match &rule.peer {
        FirewallPeer::Any => vec![protocol],
        FirewallPeer::Subnet(subnet) => {
            vec![format!("{} {field} {subnet} {protocol}", family(subnet.base().is_ipv4()))]
        }
        FirewallPeer::Tag(FirewallTag { key, value }) => {
            let has_tag = |labels: &Labels| labels.get(key) == Some(value);
            let all = || tagged.iter().filter(|(_, labels)| has_tag(labels)).map(|(ip, _)| ip);
            let for_family = |is_v4: bool| {
                let members: Vec<_> = all().filter(|ip| ip.is_ipv4() == is_v4).collect();
                (!members.is_empty())
                    .then(|| format!("{} {field} {} {protocol}", family(is_v4), super::rules::format_set(members)))
            };
            [true, false].into_iter().filter_map(for_family).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::Endpoint;
    use crate::fixtures::{endpoint, machine};

    fn firewall(n: u8, rules: &[&str]) -> MachineFirewall {
        let Endpoint { mac, addresses, .. } = endpoint(n, 1, 1);
        MachineFirewall {
            port: Port { machine: machine(n), mac, addresses, is_router: false },
            rules: rules.iter().map(|rule| rule.parse().unwrap()).collect(),
            has_public_egress_only: false,
        }
    }

    fn lines(firewalls: &[MachineFirewall], tagged: &LabelsByAddress) -> Vec<String> {
        let text = ruleset(firewalls, tagged);
        let lines = text.lines().filter_map(|line| line.strip_prefix("add rule inet smartnode "));
        lines.filter(|line| line.starts_with("in-") || line.starts_with("out-")).map(str::to_owned).collect()
    }

    #[test]
    fn multicast_is_filtered_at_each_port() {
        let text =
            ruleset(&[firewall(1, &["allow in udp 5353", "deny out any", "deny in any"])], &LabelsByAddress::new());
        let at_port: Vec<_> =
            text.lines().filter_map(|line| line.strip_prefix("add rule bridge firewall to-0 ")).collect();
        assert_eq!(at_port[..2], ["ip daddr 10.0.0.11 return", "ip6 daddr fd00::b return"]);
        assert!(at_port.ends_with(&["udp dport { 5353 } return", "goto deny"]), "{text}");
    }

    #[test]
    fn rules_keep_their_order_and_direction() {
        let one =
            firewall(1, &["allow in tcp 80,8000-8099 from 10.0.0.0/24", "deny in any", "deny out udp to fd00::/64"]);
        let two = firewall(2, &["deny in icmp"]);
        assert_eq!(
            lines(&[one, two], &LabelsByAddress::new()),
            [
                "in-0 ip saddr 10.0.0.0/24 tcp dport { 80, 8000-8099 } return",
                "in-0 goto deny",
                "out-0 ip6 daddr fd00::/64 meta l4proto udp goto deny",
                "in-1 meta l4proto { icmp, ipv6-icmp } goto deny",
            ]
        );
    }

    #[test]
    fn tag_expands_to_currently_labelled_machines() {
        let labels = |value: &str| Labels::from([("role".to_owned(), value.to_owned())]);
        let tagged = LabelsByAddress::from([
            ("10.0.0.12".parse().unwrap(), labels("db")),
            ("fd00::c".parse().unwrap(), labels("db")),
            ("10.0.0.13".parse().unwrap(), labels("web")),
        ]);
        let one = firewall(1, &["allow out tcp 5432 to tag role=db", "deny out any to tag role=nobody"]);
        assert_eq!(
            lines(&[one], &tagged),
            [
                "out-0 ip daddr { 10.0.0.12 } tcp dport { 5432 } return",
                "out-0 ip6 daddr { fd00::c } tcp dport { 5432 } return",
            ]
        );
    }

    #[test]
    fn machines_without_rules_do_not_change_the_script() {
        let (strict, labels) = (firewall(2, &["deny in any"]), LabelsByAddress::new());
        assert_eq!(ruleset(&[firewall(1, &[]), strict.clone()], &labels), ruleset(&[strict], &labels));
    }

    #[test]
    fn machines_with_public_egress_are_listed_for_the_egress_rules() {
        let app = MachineFirewall { has_public_egress_only: true, ..firewall(1, &[]) };
        let text = ruleset(&[app, firewall(2, &[])], &LabelsByAddress::new());
        let elements: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("add element inet outside ")).collect();
        assert_eq!(elements, ["public-only4 { 10.0.0.11 }", "public-only6 { fd00::b }"]);
    }

    #[test]
    fn every_address_maps_to_its_machine_chains() {
        let text = ruleset(&[firewall(1, &["deny in any"])], &LabelsByAddress::new());
        for element in
            ["from4 { 10.0.0.11 : jump out-0 }", "to4 { 10.0.0.11 : jump in-0 }", "to6 { fd00::b : jump in-0 }"]
        {
            assert!(text.contains(&format!("add element inet smartnode {element}\n")), "{element}\n{text}");
        }
    }
}
