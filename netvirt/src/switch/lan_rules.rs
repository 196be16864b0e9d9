//! The rules between a guest and the host's LAN, on top of [`super::rules::base`]. No IO.
//!
//! A guest has its own kernel, and the LAN carries the traffic of other tenants. So a guest may not pose as a node, a
//! router or a DHCP server, or use another VLAN. Leases are not tracked, since the destination of a move has seen none.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::rules::{self, TABLE, format_set};
use super::{PORT_PREFIX, Port};
use crate::directory::Network;

/// 802.1Q and 802.1ad.
const IS_TAGGED: &str = "ether type { 0x8100, 0x88a8 }";
/// The target address of a neighbour advertisement (RFC 4861, 4.4).
const ADVERTISED_ADDRESS: &str = "icmpv6 type nd-neighbor-advert @th,64,128";
/// The client's hardware address in a DHCP message (RFC 2131, 2).
const DHCP_CLIENT_MAC: &str = "@th,288,48";

fn replace_chain(name: &str, rules: &str) -> String {
    format!("add chain {TABLE} {name}\nflush chain {TABLE} {name}\ntable {TABLE} {{ chain {name} {{\n{rules}\n}}; }}\n")
}

/// The rules that all guests share. The namespace itself neither sends nor receives frames.
pub(super) fn base(network: &Network) -> String {
    let hooks = format!(
        "table {TABLE} {{
chain protected {{ }}
chain received {{ type filter hook input priority -200; policy drop; }}
chain sent {{ type filter hook output priority -200; policy drop; }}
}}
add rule {TABLE} ingress {IS_TAGGED} drop
add rule {TABLE} ingress iifname != \"{PORT_PREFIX}*\" accept
"
    );
    // QEMU announces a moved guest with RARP (0x8035).
    let checks = format!(
        "{IS_TAGGED} goto tagged
ether type != {{ arp, ip, ip6, 0x8035 }} goto protocol
udp sport {{ 67, 547 }} goto rogue-service
udp dport {{ 68, 546 }} goto rogue-service
icmp type {{ redirect, router-advertisement }} goto rogue-service
icmpv6 type {{ nd-router-advert, nd-redirect }} goto rogue-service
jump protected
goto passes"
    );
    rules::base(network) + &hooks + &replace_chain("guest", &checks)
}

/// Replaces the addresses that no guest may use.
pub(super) fn protect(addresses: &BTreeSet<IpAddr>) -> String {
    let (mut v4, mut v6, mut numeric) = (Vec::new(), Vec::new(), Vec::new());
    for address in addresses.iter().filter(|address| !address.is_unspecified()) {
        match address {
            IpAddr::V4(ip) => v4.push(ip.to_string()),
            IpAddr::V6(ip) => {
                v6.push(ip.to_string());
                numeric.push(format!("{:#x}", ip.to_bits()));
            }
        }
    }
    let fields = [("arp saddr ip", &v4), ("ip saddr", &v4), ("ip6 saddr", &v6), (ADVERTISED_ADDRESS, &numeric)];
    let fields = fields.into_iter().filter(|(_, values)| !values.is_empty());
    let rules: Vec<String> =
        fields.map(|(field, values)| format!("{field} {} goto spoofed-address", format_set(values))).collect();
    replace_chain("protected", &rules.join("\n"))
}

/// Creates or replaces the rules of a guest. Without assigned addresses, it may use the LAN's IPv4 subnet.
pub(super) fn install(network: &Network, port: &Port) -> String {
    let mut sources = vec!["0.0.0.0".to_owned()];
    sources.extend(port.addresses.iter().filter(|ip| ip.is_ipv4()).map(ToString::to_string));
    if port.addresses.is_empty() {
        sources.extend(network.subnets.iter().filter(|subnet| subnet.base().is_ipv4()).map(ToString::to_string));
    }
    let (name, mac, sources) = (port.name(), port.mac, format_set(sources));
    let numeric_mac = mac.to_string().replace(':', "");
    let rules = format!(
        "ether saddr != {mac} goto spoofed-mac
arp saddr ether != {mac} goto spoofed-mac
udp dport 67 {DHCP_CLIENT_MAC} != 0x{numeric_mac} goto spoofed-mac
arp saddr ip != {sources} goto spoofed-address
ip saddr != {sources} goto spoofed-address
goto guest"
    );
    replace_chain(&name, &rules) + &format!("add element {TABLE} ports {{ \"{name}\" : goto {name} }}\n")
}
