//! `doctor` checks for nodes that advertise an IPv6 address. No I/O.

use std::net::SocketAddr;

use smartnode_api_types::types::Network;

use super::Finding;

pub(super) fn check_listener(advertised: SocketAddr, port: u16, is_ipv4_only: bool) -> Option<Finding> {
    let message = format!("this node advertises {advertised} but listens only on IPv4, so other nodes cannot connect");
    let next = format!("smartnode stop && smartnode start --detach --listen '[::]:{port}'");
    (advertised.is_ipv6() && is_ipv4_only).then(|| Finding::problem("ports", message, next))
}

/// Reports IPv4-only networks on an IPv6-only host.
pub(super) fn check_egress(advertised: SocketAddr, has_ipv4_route: bool, networks: &[Network]) -> Option<Finding> {
    let overlays = networks.iter().filter(|network| network.reach.attached.is_none());
    let ipv4_only = overlays.filter(|network| !network.subnets.iter().any(|subnet| subnet.contains(':')));
    let names: Vec<_> = ipv4_only.map(|network| format!("{}/{}", network.tenant, network.name)).collect();
    let message =
        format!("this host has no IPv4 default route, so these networks have no egress: {}", names.join(", "));
    let next = "move their machines to a network with IPv6: smartnode network create NAME --subnet fd09::/64";
    (advertised.is_ipv6() && !has_ipv4_route && !names.is_empty()).then(|| Finding::warning("networks", message, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_node_needs_an_ipv6_listener_and_ipv6_networks() {
        let (v4, v6) = ("192.0.2.1:7420".parse().unwrap(), "[2001:db8::1]:7420".parse().unwrap());
        assert!(check_listener(v6, 7420, true).is_some());
        assert_eq!((check_listener(v6, 7420, false), check_listener(v4, 7420, true)), (None, None));
        let networks: [Network; 2] = [("old", "10.0.0.0/24"), ("new", "fd09::/64")].map(|(name, subnet)| {
            let fields = serde_json::json!({ "tenant": "t", "name": name, "vni": 1, "subnets": [subnet],
                "firewall": [], "members": [], "created_ms": 0, "revision": 1 });
            serde_json::from_value(fields).unwrap()
        });
        assert!(check_egress(v6, false, &networks).unwrap().message.ends_with("egress: t/old"));
        assert_eq!(check_egress(v6, true, &networks), None);
    }
}
