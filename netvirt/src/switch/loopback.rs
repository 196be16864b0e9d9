//! The second address of a network's name server, 127.0.0.11. Programs that resolve names by themselves, such as nginx with
//! `resolver 127.0.0.11`, know it from Docker's networks.
//!
//! It is an address of the bridge, and a route in each machine leads there. So nothing listens inside a machine, where port 53
//! stays free for its own name server. The price is that interfaces then take packets for all addresses of the loopback from
//! outside; [`guard`] keeps those away.

use std::net::Ipv4Addr;

use fabric::model::Mac;

/// The address.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The table of the rules. Earlier versions do not know it, and so leave it in force.
const TABLE: &str = "bridge smartnode-loopback";

/// The rules by which packets for the loopback's addresses only get to the name server of `gateway`, and not from the
/// interface that leads to other nodes.
pub(super) fn guard(gateway: Mac, uplink: &str) -> String {
    format!(
        "table {TABLE} {{
  chain guard {{ type filter hook prerouting priority -250; policy accept; }}
}}
flush chain {TABLE} guard
add rule {TABLE} guard iifname {uplink} ip daddr 127.0.0.0/8 drop
add rule {TABLE} guard ether daddr {gateway} ip daddr {RESOLVER} udp dport 53 accept
add rule {TABLE} guard ether daddr {gateway} ip daddr {RESOLVER} tcp dport 53 accept
add rule {TABLE} guard ip daddr 127.0.0.0/8 drop
"
    )
}
