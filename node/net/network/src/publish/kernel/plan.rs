//! Decides which connections the kernel forwards, and which of the cluster's ports machines may reach. Pure.

use std::net::{IpAddr, SocketAddr};

use fabric::model::{CONNECTIONS_DEFAULT, EgressFilter, PortKind};
use fabric::{MachineId, NodeId};
use netvirt::switch::{ConnectionLimit, HostPort, PortTable, Reach};
use raft_store::feed::{FeedView, PortOwner};

use crate::publish::{ListenAddr, port_routes};

/// A machine that gets its turns at a port from the kernel, so the proxy prefers the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelTarget {
    pub listen: ListenAddr,
    pub machine: MachineId,
    pub is_ipv6: bool,
}

/// A port of a local machine that accepts clients at its link's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    pub machine: MachineId,
    pub kind: PortKind,
    pub address: SocketAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeAddress {
    pub node: NodeId,
    pub ip: IpAddr,
    /// Whether only the node's own gossip claims the address.
    pub is_gossiped: bool,
}

pub struct Facts<'a> {
    pub me: NodeId,
    pub view: &'a FeedView,
    /// The ports on which this node listens. Another process may hold the others.
    pub open: &'a [ListenAddr],
    /// The ports that only the proxy may serve, sorted.
    pub proxied: &'a [ListenAddr],
    pub backends: &'a [Backend],
    pub addresses: &'a [NodeAddress],
    pub is_ready: &'a dyn Fn(NodeId, MachineId) -> bool,
    pub has_input_firewall: bool,
}

/// The returned table has no links. The targets are sorted by port.
pub fn plan(facts: &Facts<'_>) -> (PortTable, Vec<KernelTarget>) {
    let (mut ports, mut kernel_targets, mut reach) = (Vec::new(), Vec::new(), reachable_nodes(facts));
    let mut open = facts.open.to_vec();
    open.sort();
    for (listen, mut targets) in port_routes(&facts.view.published_ports) {
        let owns =
            |owner: &&PortOwner| targets.first().is_some_and(|it| owner.machines.binary_search(&it.machine).is_ok());
        let (owner, ip) = (facts.view.port_owners.iter().find(owns), listen.1.ip());
        let (is_open, is_on_node) = (open.binary_search(&listen).is_ok(), reach.nodes.binary_search(&ip).is_ok());
        let is_reachable = if is_on_node { is_open || !is_local(facts, ip) } else { is_open && ip.is_unspecified() };
        if is_reachable {
            reach.ports.push((listen, owner.map(|owner| owner.tenant.clone())));
        }
        // A published port replaces the ingress, and must not inherit its access.
        reach.ingress.retain(|ingress| (PortKind::Tcp, ingress.port()) != (listen.0, listen.1.port()));
        if !is_open {
            continue;
        }
        targets.retain(|target| target.node.is_some_and(|node| (facts.is_ready)(node, target.machine)));
        let mut backends = Vec::new();
        let allows_dnat = !ip.is_loopback() && facts.proxied.binary_search(&listen).is_err();
        for is_ipv6 in [false, true].into_iter().filter(|_| allows_dnat) {
            let local = targets.iter().filter(|target| target.node == Some(facts.me)).filter_map(|target| {
                let wanted = (target.machine, target.kind, target.port, is_ipv6);
                facts
                    .backends
                    .iter()
                    .find(|it| (it.machine, it.kind, it.address.port(), it.address.is_ipv6()) == wanted)
            });
            let local: Vec<&Backend> = local.collect();
            // Behind an input firewall the proxy also gets each client's first connection, so the two could not share
            // the turns evenly.
            if !facts.has_input_firewall || local.len() == targets.len() {
                backends.extend(local.iter().map(|backend| backend.address));
                kernel_targets.extend(local.iter().map(|it| KernelTarget { listen, machine: it.machine, is_ipv6 }));
            }
        }
        // Changes to a service without local machines must not rewrite the rules.
        let turns = if backends.is_empty() { 0 } else { targets.len() };
        ports.push(HostPort { listen, limit: limit_of(owner, listen), turns, backends });
    }
    if reach.ports.is_empty() && reach.ingress.is_empty() {
        reach.nodes.clear();
    }
    (PortTable { ports, links: Vec::new(), reach, has_input_firewall: facts.has_input_firewall }, kernel_targets)
}

/// If the owner is unknown, the port has its own limit.
fn limit_of(owner: Option<&PortOwner>, listen: ListenAddr) -> Option<ConnectionLimit> {
    Some(match owner {
        Some(owner) => ConnectionLimit { owner: owner.root.to_string(), connections: owner.connections? },
        None => ConnectionLimit { owner: listen.1.to_string(), connections: CONNECTIONS_DEFAULT },
    })
}

fn is_local(facts: &Facts<'_>, ip: IpAddr) -> bool {
    facts.addresses.iter().any(|address| (address.node, address.ip) == (facts.me, ip))
}

/// The node addresses and ingress ports that machines may contact.
fn reachable_nodes(facts: &Facts<'_>) -> Reach {
    let (mut reach, public) = (Reach::default(), EgressFilter::new([], Vec::new()));
    for &NodeAddress { node, ip, is_gossiped } in facts.addresses {
        let is_link_local = matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
        // Another node's private address may belong to an unrelated device on this host's LAN, or to this host.
        let is_ambiguous = node != facts.me && ((is_gossiped && !public.allows(ip)) || is_local(facts, ip));
        if is_ambiguous || is_link_local || ip.is_unspecified() || !netvirt::switch::is_forwardable(ip) {
            continue;
        }
        reach.nodes.push(ip);
        let ports = facts.view.ingress_listeners.iter().filter(|(other, _)| *other == node);
        reach.ingress.extend(ports.map(|(_, port)| SocketAddr::new(ip, *port)));
    }
    reach.nodes.sort();
    reach.nodes.dedup();
    reach.ingress.sort();
    reach.ingress.dedup();
    reach
}

/// How traffic from a container's link reaches its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Direct,
    /// Through a second DNAT, to this network address of the machine.
    Translated(IpAddr),
}

/// The delivery to a socket that is bound to `bound`, or `None` if only the proxy can reach it. `own` has the addresses
/// of the machine's networks, in order, and `link` those of its link.
pub(super) fn delivery(kind: PortKind, bound: IpAddr, own: &[Vec<IpAddr>], link: &[IpAddr]) -> Option<Delivery> {
    if kind == PortKind::Tcp && link.contains(&bound) {
        return Some(Delivery::Direct);
    }
    if !bound.is_unspecified() {
        return own.iter().any(|network| network.contains(&bound)).then_some(Delivery::Translated(bound));
    }
    if kind == PortKind::Tcp {
        return Some(Delivery::Direct);
    }
    // Replies come from the first network, which has the default route.
    own.first()?.iter().find(|ip| ip.is_ipv6() == bound.is_ipv6()).copied().map(Delivery::Translated)
}

#[cfg(test)]
mod tests {
    use fabric::model::Publish;
    use raft_store::feed::PublishedPort;

    use super::*;

    const ME: NodeId = NodeId([1; 32]);
    const OTHER: NodeId = NodeId([2; 32]);

    /// Plans port 8080 for the local machine 1 and the remote machine 2. The other node has an ingress.
    fn planned(kind: PortKind, change: impl FnOnce(&mut Facts<'_>)) -> PortTable {
        let port = Publish { ip: None, host_port: 8080, machine_port: 80 };
        let published = |n, node| PublishedPort { port, machine: MachineId([n; 16]), node: Some(node), kind };
        let (published_ports, ingress_listeners) = (vec![published(1, ME), published(2, OTHER)], vec![(OTHER, 443)]);
        let address = |node, ip: [u8; 4], is_gossiped| NodeAddress { node, ip: ip.into(), is_gossiped };
        let mut facts = Facts {
            me: ME,
            view: &FeedView { published_ports, ingress_listeners, ..FeedView::default() },
            open: &[(PortKind::Tcp, "[::]:8080".parse().unwrap())],
            proxied: &[],
            backends: &[Backend {
                machine: MachineId([1; 16]),
                kind: PortKind::Tcp,
                address: ([240, 0, 0, 4], 80).into(),
            }],
            addresses: &[
                address(ME, [192, 0, 2, 1], false),
                address(OTHER, [10, 0, 0, 2], false),
                address(OTHER, [192, 168, 1, 1], true),
                address(OTHER, [192, 0, 2, 1], true),
            ],
            is_ready: &|_, _| true,
            has_input_firewall: false,
        };
        change(&mut facts);
        plan(&facts).0
    }

    #[test]
    fn kernel_takes_only_the_turns_of_ready_local_machines() {
        let share = |table: PortTable| (table.ports[0].backends.len(), table.ports[0].turns);
        assert_eq!(share(planned(PortKind::Tcp, |_| {})), (1, 2));
        assert_eq!(share(planned(PortKind::Tcp, |facts| facts.is_ready = &|node, _| node == ME)), (1, 1));
        assert_eq!(share(planned(PortKind::Tcp, |facts| facts.is_ready = &|node, _| node != ME)), (0, 0));
        assert_eq!(share(planned(PortKind::Tcp, |facts| facts.has_input_firewall = true)), (0, 0));
        assert_eq!(share(planned(PortKind::Tcp, |facts| facts.proxied = facts.open)), (0, 0));
        assert_eq!(share(planned(PortKind::Proxy, |_| {})), (0, 0));
    }

    #[test]
    fn port_of_another_process_is_neither_forwarded_nor_reachable() {
        let table = planned(PortKind::Tcp, |facts| facts.open = &[]);
        assert!(table.ports.is_empty() && table.reach.ports.is_empty(), "{table:?}");
    }

    #[test]
    fn gossip_opens_no_port_on_the_lan_or_this_host() {
        assert_eq!(planned(PortKind::Tcp, |_| {}).reach.ingress, [SocketAddr::from(([10, 0, 0, 2], 443))]);
    }

    #[test]
    fn loopback_sockets_are_left_to_the_proxy() {
        let own = IpAddr::from([10, 9, 0, 5]);
        let to = |kind, bound: &str| delivery(kind, bound.parse().unwrap(), &[vec![own]], &[[240, 0, 0, 4].into()]);
        assert_eq!([to(PortKind::Tcp, "127.0.0.1"), to(PortKind::Udp, "::")], [None; 2]);
        assert_eq!([to(PortKind::Tcp, "::"), to(PortKind::Tcp, "240.0.0.4")], [Some(Delivery::Direct); 2]);
        assert_eq!([to(PortKind::Tcp, "10.9.0.5"), to(PortKind::Udp, "0.0.0.0")], [Some(Delivery::Translated(own)); 2]);
    }
}
