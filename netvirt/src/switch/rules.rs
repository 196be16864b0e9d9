//! Generates the `nft(8)` rules that all ports of a bridge share; [`super::port_rules`] has those of each port. No IO.
//!
//! Each port blocks spoofed addresses and rogue routers or DHCP servers, and rate-limits broadcasts. These are the
//! checks of [`crate::forward`], applied to frames that never leave the node. Frames from other nodes were checked at
//! both ends of the tunnel. All scripts are idempotent and preserve counters.

use std::fmt::Write;

use super::resolver_of;
use crate::directory::Network;
use crate::drops::Reason;
use crate::limits::{BROADCAST_BURST, BROADCASTS_PER_SECOND, DNS_QUERIES_PER_SECOND, DNS_QUERY_BURST};

/// The table of a network's rules.
pub(super) const TABLE: &str = "bridge smartnode";
/// The interface through which frames from other nodes arrive.
pub(super) const UPLINK: &str = "fabric";
/// Name of the dropped-packet counter in each table.
pub(super) const DENIED: &str = "denied";
/// Traffic that always reaches a machine: ARP, neighbour discovery, multicast membership and DHCP replies.
pub(super) const LINK_RULES: [&str; 4] = [
    "ether type != { ip, ip6 } return",
    "icmpv6 type { nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, mld-listener-query, \
     mld-listener-report, 143 } return",
    "ip protocol igmp return",
    "udp sport 67 udp dport 68 return",
];

/// Drop reasons that have an nft counter, named after the reason.
const COUNTED_REASONS: [Reason; 6] = [
    Reason::VlanTagged,
    Reason::UnsupportedProtocol,
    Reason::SpoofedMac,
    Reason::SpoofedAddress,
    Reason::RogueService,
    Reason::Flood,
];

/// Generates the rules that all ports share. DNS queries are rate-limited only at the gateway addresses and 127.0.0.11,
/// where the built-in DNS server listens.
pub(super) fn base(network: &Network) -> String {
    let mut text = format!(
        "table {TABLE} {{
  map ports {{ type ifname : verdict; }}
  set senders {{ type ifname; size 4096; flags dynamic, timeout; timeout 1m; }}
  set askers {{ type ifname; size 4096; flags dynamic, timeout; timeout 1m; }}
"
    );
    for reason in COUNTED_REASONS {
        let _ = writeln!(text, "  counter {reason} {{ }}\n  chain {reason} {{ }}");
    }
    text += "  chain passes { }
  chain ingress { type filter hook prerouting priority -200; policy drop; }
}
";
    for reason in COUNTED_REASONS {
        let _ = writeln!(text, "flush chain {TABLE} {reason}\nadd rule {TABLE} {reason} counter name {reason} drop");
    }
    let _ = writeln!(text, "flush chain {TABLE} passes");
    let gateways = network.subnets.iter().filter_map(|subnet| subnet.gateway());
    for server in gateways.chain(resolver_of(network)) {
        let ip = if server.is_ipv4() { "ip" } else { "ip6" };
        let _ = writeln!(
            text,
            "add rule {TABLE} passes {ip} daddr {server} udp dport 53 update @askers {{ iifname limit rate over \
             {DNS_QUERIES_PER_SECOND}/second burst {DNS_QUERY_BURST} packets }} goto flood"
        );
    }
    let _ = writeln!(
        text,
        "add rule {TABLE} passes ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 accept
add rule {TABLE} passes update @senders {{ iifname limit rate over {BROADCASTS_PER_SECOND}/second burst \
         {BROADCAST_BURST} packets }} goto flood
add rule {TABLE} passes accept
flush chain {TABLE} ingress
add rule {TABLE} ingress iifname {UPLINK} accept
add rule {TABLE} ingress iifname vmap @ports"
    );
    text + &receiver_rules()
}

/// Generates the shared rules for frames that a machine receives. Unicast for an address that the machine does not own
/// is dropped, since it has bypassed the machine's firewall. Ports are in hairpin mode, but a machine must not receive
/// its own broadcasts.
fn receiver_rules() -> String {
    let mut text = format!(
        "table {TABLE} {{
  map receivers {{ type ifname : verdict; }}
  counter {DENIED} {{ }}
  chain own-address {{ }}
  chain other-address {{ }}
  chain hairpin {{ }}
  chain deliver {{ type filter hook forward priority -210; policy accept; }}
}}
flush chain {TABLE} deliver
add rule {TABLE} deliver oifname vmap @receivers
flush chain {TABLE} hairpin
add rule {TABLE} hairpin ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 drop
add rule {TABLE} hairpin goto other-address
flush chain {TABLE} other-address
"
    );
    let unicast = format!("ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 counter name {DENIED} drop");
    for rule in LINK_RULES.iter().copied().chain([unicast.as_str()]) {
        let _ = writeln!(text, "add rule {TABLE} other-address {rule}");
    }
    text
}

pub(super) fn format_set(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("{{ {} }}", items.join(", "))
}

/// Counts of dropped frames, by reason, from `nft --json list table`.
pub(super) fn parse_drop_counts(listing: &[u8]) -> Option<Vec<(Reason, u64)>> {
    COUNTED_REASONS.into_iter().map(|reason| Some((reason, parse_counter(listing, reason.name())?))).collect()
}

/// The packets in a counter, from `nft --json list table`.
pub(super) fn parse_counter(listing: &[u8], name: &str) -> Option<u64> {
    let listing: serde_json::Value = serde_json::from_slice(listing).ok()?;
    let mut counters = listing.get("nftables")?.as_array()?.iter().filter_map(|item| item.get("counter"));
    counters.find(|counter| counter.get("name").and_then(|it| it.as_str()) == Some(name))?.get("packets")?.as_u64()
}

/// The ports that have rules, from the names of the chains in `nft --json list table`.
pub(super) fn parse_port_names(listing: &[u8]) -> Option<Vec<String>> {
    let listing: serde_json::Value = serde_json::from_slice(listing).ok()?;
    let chains = listing.get("nftables")?.as_array()?.iter().filter_map(|item| item.get("chain"));
    let names = chains.filter_map(|chain| chain.get("name")?.as_str());
    Some(names.filter(|name| name.starts_with(super::PORT_PREFIX)).map(str::to_owned).collect())
}
