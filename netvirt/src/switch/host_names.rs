//! Names and addresses of the interfaces that nodes create on their host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use fabric::NodeId;

/// Name prefix of the host-side veth interfaces, for all nodes on this host.
pub(super) const VETH_PREFIX: &str = "sn-";
/// Follows the node's prefix in the name of a port link. Egress links have a hexadecimal digit there.
pub(super) const PORT_LINK_TAG: char = 'p';
/// Name prefix of each node's nftables table.
pub(super) const TABLE_PREFIX: &str = "smartnode-";
/// MTU of the veth pairs, matching most external routes.
pub(super) const MTU: u16 = 1_500;
/// Address ranges for the veth pairs: a reserved IPv4 range (RFC 1112, 4) and a random unique local prefix (RFC 4193).
pub(super) const VETH_RANGE_V4: &str = "240.0.0.0/4";
pub(super) const VETH_RANGE_V6: &str = "fd73:6d61:7274::/48";
const VETH_BASE_V4: u32 = 0xf000_0000;
const VETH_BASE_V6: u128 = 0xfd73_6d61_7274 << 80;
/// Number of veth pairs that fit in the 28-bit address range, at four addresses each.
const PAIRS_MAX: u32 = 1 << 26;

pub(super) fn table_name(node: NodeId) -> String {
    format!("{TABLE_PREFIX}{}", node.short())
}

pub(super) fn veth_prefix(node: NodeId) -> String {
    let [a, b, c, ..] = node.0;
    format!("{VETH_PREFIX}{a:02x}{b:02x}{c:02x}")
}

/// The IPv4 and IPv6 addresses of an egress link: first the host end, then the network end.
pub(super) fn pair_addresses(ifindex: u32) -> [[IpAddr; 2]; 2] {
    [1, 2].map(|offset| addresses(ifindex, offset))
}

/// The IPv4 and IPv6 addresses of the machine at the end of a port link.
pub(super) fn port_link_addresses(ifindex: u32) -> [IpAddr; 2] {
    addresses(ifindex, 0)
}

pub(super) fn is_port_link_address(ip: IpAddr) -> bool {
    let low_bits = match ip {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => ip.to_bits() as u32,
    };
    port_link_addresses(low_bits / 4).contains(&ip)
}

/// Addresses derive from the interface index, which is unique across all nodes on a host.
fn addresses(ifindex: u32, offset: u32) -> [IpAddr; 2] {
    let number = 4 * (ifindex % PAIRS_MAX) + offset;
    [Ipv4Addr::from(VETH_BASE_V4 + number).into(), Ipv6Addr::from(VETH_BASE_V6 + u128::from(number)).into()]
}

#[cfg(test)]
mod tests {
    use fabric::model::Vni;

    use super::*;

    #[test]
    fn each_veth_pair_has_unique_addresses() {
        let texts = |number| pair_addresses(number).map(|ips| ips.map(|ip| ip.to_string()));
        assert_eq!(texts(1), [["240.0.0.5", "fd73:6d61:7274::5"], ["240.0.0.6", "fd73:6d61:7274::6"]]);
        assert_eq!(texts(PAIRS_MAX - 1)[1][0], "255.255.255.254");
        let name = format!("{VETH_PREFIX}{:06x}{:06x}", 0xff_ffff, Vni::MAX);
        assert_eq!(name.len(), 15, "the longest name that an interface may have");
    }

    #[test]
    fn port_link_addresses_differ_from_egress_and_docker_addresses() {
        assert!(port_link_addresses(9).into_iter().all(is_port_link_address));
        assert!(!pair_addresses(9).into_iter().flatten().any(is_port_link_address));
        assert!(!is_port_link_address([172, 17, 0, 4].into()));
    }
}
