//! The rules between a guest and the host's LAN, on top of [`super::rules::base`]. No IO.
//!
//! A guest has its own kernel, and the LAN carries the traffic of other tenants. So a guest may use only its own
//! addresses, and may not act as a router or a DHCP server, unless an operator allows it. None may use another VLAN.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::lan_leases::{LEASE_DAYS_MAX, set_name};
use super::rules::{self, TABLE, format_set};
use super::{PORT_PREFIX, Port};
use crate::directory::Network;

/// 802.1Q and 802.1ad.
const IS_TAGGED: &str = "ether type { 0x8100, 0x88a8 }";
/// The target address of a neighbour advertisement (RFC 4861, 4.4).
const ADVERTISED_ADDRESS: &str = "icmpv6 type nd-neighbor-advert @th,64,128";
/// The client's hardware address in a DHCP message (RFC 2131, 2).
const DHCP_CLIENT_MAC: &str = "@th,288,48";
/// The address that a DHCP reply assigns.
const DHCP_ADDRESS: &str = "@th,192,32";
/// A rule can find the message type only if it is the first option. Otherwise an offer counts as a lease.
const IS_NOT_OFFER: &str = "@th,1984,24 != 0x350102";
/// Keeps a guest from overflowing the socket on which the daemon reads lease times.
const DHCP_RATE: &str = "5/second burst 20 packets";
/// The addresses that a guest can collect while no daemon runs.
const LEASES_MAX: usize = 8;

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

/// Creates or replaces the rules of a guest. Its lease remains.
pub(super) fn install(network: &Network, port: &Port) -> String {
    let (name, mac) = (port.name(), port.mac);
    let (leases, numeric_mac) = (set_name(&name, mac), mac.to_string().replace(':', ""));
    let (mut script, mut received) = (String::new(), String::new());
    if port.addresses.is_empty() {
        script = format!(
            "add set {TABLE} {leases} {{ type ipv4_addr; size {LEASES_MAX}; flags dynamic, timeout; \
             timeout {LEASE_DAYS_MAX}d; }}\n"
        );
        received = format!(
            "ether type ip udp sport 67 udp dport 68 {DHCP_CLIENT_MAC} 0x{numeric_mac} {IS_NOT_OFFER} \
             {DHCP_ADDRESS} != 0 update @{leases} {{ {DHCP_ADDRESS} }}"
        );
    }
    let checks = if port.is_router {
        format!("{IS_TAGGED} goto tagged\ngoto passes")
    } else {
        // A fragment could hide the client's MAC.
        format!(
            "arp saddr ether != {mac} goto spoofed-mac
ip frag-off & 0x2000 != 0 udp dport 67 goto protocol
udp dport 67 {DHCP_CLIENT_MAC} != 0x{numeric_mac} goto spoofed-mac
udp dport 67 limit rate over {DHCP_RATE} goto flood
{}{}goto guest",
            ipv4_checks(network, port, &leases),
            ipv6_checks(port)
        )
    };
    let sent = format!("ether saddr != {mac} goto spoofed-mac\n{checks}");
    for (map, chain, rules) in [("ports", name.clone(), sent), ("receivers", format!("to-{name}"), received)] {
        script += &replace_chain(&chain, &rules);
        script += &format!("add element {TABLE} {map} {{ \"{name}\" : goto {chain} }}\n");
    }
    script
}

/// Allows the assigned address, or else a leased one in the network's subnet.
fn ipv4_checks(network: &Network, port: &Port, leases: &str) -> String {
    let (mut sources, mut lease_checks) = (vec!["0.0.0.0".to_owned()], String::new());
    sources.extend(port.addresses.iter().filter(|ip| ip.is_ipv4()).map(ToString::to_string));
    if port.addresses.is_empty() {
        sources.extend(network.subnets.iter().filter(|subnet| subnet.base().is_ipv4()).map(ToString::to_string));
        // A guest that was paused renews its lease after the expiry.
        lease_checks = format!(
            "ether type ip udp sport 68 udp dport 67 goto guest
arp saddr ip != 0.0.0.0 arp saddr ip != @{leases} goto spoofed-address
ip saddr != 0.0.0.0 ip saddr != @{leases} goto spoofed-address
"
        );
    }
    let sources = format_set(sources);
    format!(
        "arp saddr ip != {sources} goto spoofed-address\nip saddr != {sources} goto spoofed-address\n{lease_checks}"
    )
}

/// Allows the assigned address, and those that end in the MAC's interface identifier (RFC 4291, appendix A). Drops
/// DHCPv6 solicitations, so that the guest gets no address that it cannot use.
fn ipv6_checks(port: &Port) -> String {
    let identifier = port.mac.link_local().to_bits() as u64;
    let is_foreign = |header: &str, offset: u32| {
        let assigned = port.addresses.iter().find_map(|address| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(ip) => Some(format!("@{header},{offset},128 != {:#x}", ip.to_bits())),
        });
        format!("@{header},{},64 != {identifier:#x} {}", offset + 64, assigned.unwrap_or_default())
    };
    let (foreign_source, foreign_target) = (is_foreign("nh", 64), is_foreign("th", 64));
    format!(
        "ip6 saddr != :: {foreign_source} goto spoofed-address
icmpv6 type nd-neighbor-advert {foreign_target} goto spoofed-address
ip6 saddr :: icmpv6 type nd-neighbor-solicit {foreign_target} goto spoofed-address
udp dport 547 @th,64,8 1 goto protocol
"
    )
}
