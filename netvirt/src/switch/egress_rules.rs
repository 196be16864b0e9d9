//! Generates the `nft(8)` rules for egress, in a network's namespace and on the host. No IO.
//!
//! The chains `cluster`, `reachable` and `from_link` belong to the published ports, and keep their rules.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::IpAddr;

use fabric::model::{EgressFilter, Name, Subnet};

use super::host_names::{PORT_LINK_TAG, VETH_PREFIX, VETH_RANGE_V4, VETH_RANGE_V6};
use super::ports::table::Reach;
use super::rules;

/// Cloud metadata addresses, which machines must not reach.
const METADATA_V4: &str = "{ 169.254.0.0/16, 168.63.129.16, 100.100.100.200 }";
const METADATA_V6: &str = "{ fd00:ec2::254, fd20:ce::254, fd00:c1::a9fe:a9fe }";
/// Maximum concurrent egress connections per network and node. A limit is needed because the conntrack table is shared
/// with the host. It is kept low because the kernel scans all of a network's connections for each new one.
const FLOWS_MAX: u32 = 4_096;

/// Base rules in a network's namespace: only replies may come in.
const NAMESPACE_RULES: &str = "table inet outside {
  chain input { type filter hook input priority filter; policy accept; }
  chain forward { type filter hook forward priority filter; policy accept; }
  chain leaves { type nat hook postrouting priority srcnat; policy accept; }
}
flush chain inet outside input
flush chain inet outside forward
flush chain inet outside leaves
add rule inet outside input iifname != \"out\" accept
add rule inet outside input icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
add rule inet outside input ct state established,related accept
add rule inet outside input drop
add rule inet outside leaves oifname \"out\" masquerade
";

/// The addresses of machines that reach only public addresses, even if their tenant is not restricted.
const PUBLIC_ONLY_SETS: &str = "table inet outside {
  set public-only4 { type ipv4_addr; }
  set public-only6 { type ipv6_addr; }
}
";

/// Replaces the members of [`PUBLIC_ONLY_SETS`]. Part of the firewall's script, which precedes a machine's start.
pub(super) fn public_only_members(addresses: impl Iterator<Item = IpAddr>) -> String {
    let mut text = format!("{PUBLIC_ONLY_SETS}flush set inet outside public-only4\n");
    text += "flush set inet outside public-only6\n";
    for address in addresses {
        let version = if address.is_ipv4() { 4 } else { 6 };
        let _ = writeln!(text, "add element inet outside public-only{version} {{ {address} }}");
    }
    text
}

/// Restrictions on a network's external traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressPolicy {
    /// The network's tenant, which may reach its own published ports.
    pub tenant: Option<Name>,
    /// Blocks private ranges and host subnets for all machines, and not only for those in `PUBLIC_ONLY_SETS`.
    pub is_restricted: bool,
    /// Exceptions to the blocked ranges. Other tenants' published ports are open there too.
    pub allowed_ranges: Vec<Subnet>,
    /// Bytes per second in each direction.
    pub traffic_bytes: Option<u64>,
}

impl EgressPolicy {
    pub(super) fn reach_rules(&self, reach: &Reach) -> String {
        reach.network_rules(self.tenant.as_ref(), &self.allowed_ranges)
    }

    /// The rules for a network's namespace. The chains `refuse` and `cluster` must exist.
    pub(super) fn rules(&self, host_ranges: Vec<Subnet>) -> String {
        let mut rules = Vec::new();
        for (side, rate) in self
            .traffic_bytes
            .iter()
            .flat_map(|rate| ["iifname", "oifname"].map(|side| (side, (*rate).clamp(1, 1 << 32))))
        {
            // A packet that is larger than the burst would never pass.
            rules.push(format!("{side} \"out\" limit rate over {rate} bytes/second burst 131072 bytes drop"));
        }
        rules.push("oifname \"out\" ct state new jump cluster".to_owned());
        let EgressFilter { blocked, allowed, .. } = EgressFilter::new(host_ranges, self.allowed_ranges.clone());
        for (range, verdict) in
            allowed.iter().map(|range| (range, "accept")).chain(blocked.iter().map(|range| (range, "goto refuse")))
        {
            let (family, version) = if range.base().is_ipv4() { ("ip", 4) } else { ("ip6", 6) };
            let source =
                if self.is_restricted { String::new() } else { format!("{family} saddr @public-only{version} ") };
            rules.push(format!("oifname \"out\" ct state new {source}{family} daddr {range} {verdict}"));
        }
        rules.extend(["iifname != \"out\" accept", "ct state established,related accept", "drop"].map(str::to_owned));
        rules.iter().fold(PUBLIC_ONLY_SETS.to_owned() + NAMESPACE_RULES, |text, rule| {
            text + "add rule inet outside forward " + rule + "\n"
        })
    }
}

/// Generates the chain `refuse`. TCP gets a reset, because the kernel limits the rate of ICMP errors.
pub(super) fn refuse_rules(table: &str, can_reject: bool) -> String {
    let rules: &[&str] = if can_reject {
        &["ct state invalid drop", "reject with tcp reset", "reject with icmpx admin-prohibited"]
    } else {
        &["drop"]
    };
    let chain = format!("table inet {table} {{ chain refuse {{ }}; }}\nflush chain inet {table} refuse\n");
    rules.iter().fold(chain, |text, rule| text + &format!("add rule inet {table} refuse {rule}\n"))
}

/// Generates the nftables script for the host namespace. With `flush`, node addresses that are no longer in `nodes` are
/// unblocked.
pub(super) fn host_rules(table: &str, prefix: &str, nodes: &BTreeSet<IpAddr>, flush: bool) -> String {
    let mut text = format!(
        "table inet {table} {{
  set nodes4 {{ type ipv4_addr; }}
  set nodes6 {{ type ipv6_addr; }}
  set flows {{ type ifname; size 65535; flags dynamic; }}
  chain input {{ type filter hook input priority filter; policy accept; }}
  chain forward {{ type filter hook forward priority filter; policy accept; }}
  chain leaves {{ type nat hook postrouting priority srcnat; policy accept; }}
  chain to_node {{ }}
  chain reachable {{ }}
  chain from_link {{ }}
}}
flush chain inet {table} input
flush chain inet {table} forward
flush chain inet {table} leaves
flush chain inet {table} to_node
"
    );
    for (set, is_v4) in [("nodes4", true), ("nodes6", false)] {
        if flush {
            let _ = writeln!(text, "flush set inet {table} {set}");
        }
        let addresses: Vec<&IpAddr> = nodes.iter().filter(|ip| ip.is_ipv4() == is_v4).collect();
        if !addresses.is_empty() {
            let _ = writeln!(text, "add element inet {table} {set} {}", rules::format_set(addresses));
        }
    }
    let (from, to) = (format!("iifname \"{prefix}*\""), format!("oifname \"{prefix}*\""));
    let link = format!("\"{prefix}{PORT_LINK_TAG}*\"");
    let limit = format!("ct state new add @flows {{ iifname ct count over {FLOWS_MAX} }} goto refuse");
    let rules = [
        "to_node ct state related accept".to_owned(),
        "to_node jump reachable".to_owned(),
        "to_node goto refuse".to_owned(),
        format!("input iifname != \"{prefix}*\" accept"),
        format!("input iifname {link} jump from_link"),
        format!("input iifname {link} drop"),
        "input icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept".to_owned(),
        format!("input {limit}"),
        "input goto to_node".to_owned(),
        format!("forward oifname {link} ct status dnat ct direction original accept"),
        format!("forward {from} tcp flags syn tcp option maxseg size set rt mtu"),
        format!("forward iifname {link} jump from_link"),
        format!("forward iifname {link} drop"),
        format!("forward {from} oifname \"{VETH_PREFIX}*\" goto refuse"),
        // Drop packets that were not masqueraded in the network's namespace. Packets that conntrack considers invalid
        // skip NAT, and would otherwise leave with a source address chosen by the tenant.
        format!("forward {from} ip saddr != {VETH_RANGE_V4} drop"),
        format!("forward {from} ip6 saddr != {VETH_RANGE_V6} drop"),
        format!("forward {from} ip daddr {METADATA_V4} goto refuse"),
        format!("forward {from} ip6 daddr {METADATA_V6} goto refuse"),
        format!("forward {from} {limit}"),
        format!("forward {from} ip daddr @nodes4 goto to_node"),
        format!("forward {from} ip6 daddr @nodes6 goto to_node"),
        // Also match the destination before DNAT, which blocks host ports that Docker or Kubernetes redirect elsewhere.
        format!("forward {from} ct original ip daddr @nodes4 goto refuse"),
        format!("forward {from} ct original ip6 daddr @nodes6 goto refuse"),
        format!("forward {to} ct state established,related accept"),
        format!("forward {to} drop"),
        format!("leaves ip saddr {VETH_RANGE_V4} oifname != \"{VETH_PREFIX}*\" masquerade"),
        format!("leaves ip6 saddr {VETH_RANGE_V6} oifname != \"{VETH_PREFIX}*\" masquerade"),
    ];
    for rule in rules {
        let _ = writeln!(text, "add rule inet {table} {rule}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrestricted_tenant_blocks_private_ranges_only_for_listed_machines() {
        let policy = EgressPolicy { allowed_ranges: vec!["10.1.0.0/16".parse().unwrap()], ..EgressPolicy::default() };
        let text = policy.rules(Vec::new());
        let allowed = text.find("new ip saddr @public-only4 ip daddr 10.1.0.0/16 accept").unwrap();
        let blocked = text.find("new ip saddr @public-only4 ip daddr 10.0.0.0/8 goto refuse").unwrap();
        assert!(allowed < blocked && !text.contains("new ip daddr"), "{text}");
        let restricted = EgressPolicy { is_restricted: true, ..policy }.rules(Vec::new());
        assert!(restricted.contains("new ip daddr 10.0.0.0/8 goto refuse"), "{restricted}");
    }

    #[test]
    fn node_addresses_are_blocked() {
        let nodes = ["10.0.0.1", "10.0.0.2", "2001:db8::1"].map(|ip| ip.parse().unwrap()).into();
        let text = host_rules("t", "sn-aa", &nodes, false);
        assert!(!text.contains("flush set"), "{text}");
        assert!(host_rules("t", "sn-aa", &nodes, true).contains("flush set inet t nodes6\n"));
        for line in ["add element inet t nodes4 { 10.0.0.1, 10.0.0.2 }", "add element inet t nodes6 { 2001:db8::1 }"] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert!(!host_rules("t", "sn-aa", &BTreeSet::new(), true).contains("add element"), "an empty set is none");
    }
}
