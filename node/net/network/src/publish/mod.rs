//! Published ports: every node listens on each of them and forwards connections to the node that runs the machine.
//!
//! [`port_routes`] derives the ports and their targets from the ledger and is pure. [`driver`] passes them to the proxy.
//! [`conflicts`] reports ports that another process is using.
//!
//! A published port belongs to the whole cluster, so placement need not consider ports. Forwarded connections have
//! their own transport class, so external clients cannot exhaust the fabric's streams.

pub(crate) mod conflicts;
pub(crate) mod driver;
pub(crate) mod kernel;
pub(crate) mod ports;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use fabric::model::PortKind;
use fabric::{MachineId, NodeId};
use raft_store::feed::PublishedPort;

/// Protocol and address to listen on. PROXY protocol ports count as TCP.
pub type ListenAddr = (PortKind, SocketAddr);

/// A machine behind a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target {
    pub machine: MachineId,
    /// The owner node. `None` while the machine is unplaced.
    pub node: Option<NodeId>,
    /// The port inside the machine.
    pub port: u16,
    pub kind: PortKind,
}

/// The ports that are to be open, and the machines behind each.
pub(crate) type PortRoutes = BTreeMap<ListenAddr, Vec<Target>>;

/// Maps listen addresses to the machines that publish them. A service's machines may share a port. If any of them
/// publishes it on the wildcard address, all are listed under the wildcard, since a specific address cannot be bound
/// alongside it.
pub(crate) fn port_routes(published: &[PublishedPort]) -> PortRoutes {
    let ip_of = |entry: &PublishedPort| entry.port.ip.filter(|ip| !ip.is_unspecified());
    let number = |entry: &PublishedPort| (entry.kind.host_protocol(), entry.port.host_port);
    let wildcard: BTreeSet<(PortKind, u16)> =
        published.iter().filter(|entry| ip_of(entry).is_none()).map(number).collect();
    let mut routes = PortRoutes::new();
    for entry in published {
        let (kind, port) = number(entry);
        let ip =
            ip_of(entry).filter(|_| !wildcard.contains(&(kind, port))).unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        let target =
            Target { machine: entry.machine, node: entry.node, port: entry.port.machine_port, kind: entry.kind };
        routes.entry((kind, SocketAddr::new(ip, port))).or_default().push(target);
    }
    routes
}

#[cfg(test)]
mod tests {
    use fabric::model::Publish;

    use super::*;

    fn published(machine: u8, ip: Option<&str>, host_port: u16, node: Option<u8>) -> PublishedPort {
        let port = Publish { ip: ip.map(|ip| ip.parse().unwrap()), host_port, machine_port: 80 };
        let (machine, node) = (MachineId([machine; 16]), node.map(|node| NodeId([node; 32])));
        PublishedPort { port, machine, node, kind: PortKind::Tcp }
    }

    fn machines_at(routes: &PortRoutes, kind: PortKind, addr: &str) -> Vec<u8> {
        routes.get(&(kind, addr.parse().unwrap())).into_iter().flatten().map(|target| target.machine.0[0]).collect()
    }

    #[test]
    fn service_machines_share_one_listener() {
        let routes = port_routes(&[
            published(1, None, 8080, Some(1)),
            published(2, Some("127.0.0.1"), 8080, None),
            published(3, Some("127.0.0.1"), 9090, Some(1)),
            published(4, Some("0.0.0.0"), 7070, Some(1)),
            PublishedPort { kind: PortKind::Udp, ..published(5, Some("127.0.0.1"), 8080, Some(1)) },
        ]);
        let machines =
            ["[::]:8080", "127.0.0.1:9090", "[::]:7070"].map(|addr| machines_at(&routes, PortKind::Tcp, addr));
        assert_eq!((routes.len(), machines), (4, [vec![1, 2], vec![3], vec![4]]));
        assert_eq!(machines_at(&routes, PortKind::Udp, "127.0.0.1:8080"), [5]);
    }
}
