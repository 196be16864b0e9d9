//! Tracks the sockets and port link of one run of a local machine.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::{MachineRecord, PortKind, Publish, capability_bits};
use netvirt::switch::{Flow, MachinePorts, SwitchError};
use smartnode_runtime::traits::MachineConnections;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::plan::{Backend, Delivery, delivery};

/// Delay between attempts to connect to a booting guest.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Allows the flows from a published port to a link address to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    kind: PortKind,
    port: Publish,
    link: IpAddr,
}

impl Grant {
    /// Whether the flow arrived at this grant's host port.
    pub(super) fn has_port_of(&self, flow: &Flow) -> bool {
        (self.kind, self.port.host_port) == (flow.kind, flow.published.port())
            && self.port.ip.is_none_or(|ip| ip.is_unspecified() || ip == flow.published.ip())
    }

    pub(super) fn covers(&self, flow: &Flow) -> bool {
        let is_same_socket = self.is_tcp() || self.port.machine_port == flow.backend.port();
        self.has_port_of(flow) && self.link == flow.backend.ip() && is_same_socket
    }

    pub(super) fn is_tcp(&self) -> bool {
        self.kind == PortKind::Tcp
    }
}

/// The ports that the kernel may forward to a machine. A container with `NET_ADMIN` has none, because its own firewall
/// or routes may discard the link's traffic.
pub(super) fn forwardable_ports(record: &MachineRecord) -> Vec<(PortKind, Publish)> {
    let bits = |name: &str| capability_bits(name).unwrap_or(0);
    let manages_network = record.spec.options.cap_add.iter().any(|name| bits(name) & bits("NET_ADMIN") != 0);
    let has_network =
        if record.spec.options.is_vm() { guest_address(record).is_some() } else { !record.interfaces.is_empty() };
    if !has_network || manages_network {
        return Vec::new();
    }
    let is_external = |port: &Publish| !port.ip.is_some_and(|ip| ip.is_loopback());
    record.spec.ports().filter(|(kind, port)| *kind != PortKind::Proxy && is_external(port)).collect()
}

/// A VM's first IPv4 address, at which it receives connections from published ports.
pub(super) fn guest_address(record: &MachineRecord) -> Option<IpAddr> {
    let mut addresses = record.interfaces.iter().flat_map(|interface| &interface.addresses).copied();
    addresses.find(IpAddr::is_ipv4).filter(|_| record.spec.options.is_vm())
}

/// A guest's sockets are invisible, so it counts as booted once one of its TCP ports has accepted a connection.
pub(super) enum Guest {
    Unprobed,
    Booting(AbortOnDropHandle<()>),
    Booted,
}

/// A socket to which the link can deliver.
#[derive(Clone, Copy)]
struct Socket {
    kind: PortKind,
    port: u16,
    is_ipv6: bool,
    delivery: Delivery,
}

pub(super) struct LocalMachine {
    pub id: MachineId,
    pub pid: Option<u32>,
    pub namespace: MachinePorts,
    /// `None` for a container.
    pub guest: Option<Guest>,
    pub found_at: Instant,
    /// From the latest record. A deleted machine has no record while it shuts down.
    pub published: Vec<(PortKind, Publish)>,
    pub backends: Vec<Backend>,
}

impl LocalMachine {
    /// Updates the backends, and creates the link with the first one.
    pub(super) async fn refresh(
        &mut self,
        record: &MachineRecord,
        runtime: &Arc<dyn MachineConnections>,
    ) -> Result<(), SwitchError> {
        self.published = forwardable_ports(record);
        self.backends.clear();
        let sockets = if self.guest.is_some() { self.guest_sockets(runtime) } else { self.container_sockets(record)? };
        if sockets.is_empty() && !self.namespace.has_interface() {
            return Ok(());
        }
        let translated = sockets.iter().filter_map(|socket| match socket.delivery {
            Delivery::Translated(ip) => Some((socket.kind, SocketAddr::new(ip, socket.port))),
            Delivery::Direct => None,
        });
        let translated: Vec<_> = translated.collect();
        self.namespace.connect(&translated).await?;
        for ip in self.namespace.link().into_iter().flat_map(|link| &link.addresses) {
            let backend =
                |it: &Socket| Backend { machine: self.id, kind: it.kind, address: SocketAddr::new(*ip, it.port) };
            self.backends.extend(sockets.iter().filter(|socket| socket.is_ipv6 == ip.is_ipv6()).map(backend));
        }
        Ok(())
    }

    fn container_sockets(&self, record: &MachineRecord) -> Result<Vec<Socket>, SwitchError> {
        let own: Vec<Vec<IpAddr>> = record.interfaces.iter().map(|interface| interface.addresses.clone()).collect();
        let link = self.namespace.link().map(|link| link.addresses.as_slice()).unwrap_or_default();
        let (mut sockets, key) = (Vec::new(), |it: &Socket| (it.kind, it.port, it.is_ipv6));
        for kind in [PortKind::Tcp, PortKind::Udp] {
            let ports: Vec<u16> = self.machine_ports(kind).collect();
            if ports.is_empty() {
                continue;
            }
            self.namespace.listeners(kind, &mut |bound| {
                let (port, is_ipv6) = (bound.port(), bound.is_ipv6());
                if ports.contains(&port) && !sockets.iter().any(|it| key(it) == (kind, port, is_ipv6)) {
                    sockets.extend(delivery(kind, bound.ip(), &own, link).map(|delivery| Socket {
                        kind,
                        port,
                        is_ipv6,
                        delivery,
                    }));
                }
            })?;
        }
        sockets.sort_by_key(key);
        Ok(sockets)
    }

    fn machine_ports(&self, kind: PortKind) -> impl Iterator<Item = u16> {
        self.published.iter().filter(move |(other, _)| *other == kind).map(|(_, port)| port.machine_port)
    }

    fn guest_sockets(&mut self, runtime: &Arc<dyn MachineConnections>) -> Vec<Socket> {
        let tcp_ports: Vec<u16> = self.machine_ports(PortKind::Tcp).collect();
        match &self.guest {
            Some(Guest::Unprobed) if !tcp_ports.is_empty() => {
                let probe = tokio::spawn(wait_for_guest(runtime.clone(), self.id, tcp_ports));
                self.guest = Some(Guest::Booting(AbortOnDropHandle::new(probe)));
            }
            Some(Guest::Booting(probe)) if probe.is_finished() => self.guest = Some(Guest::Booted),
            _ => {}
        }
        let is_booted = matches!(self.guest, Some(Guest::Booted));
        let open = self.published.iter().filter(|(kind, _)| is_booted || *kind == PortKind::Udp);
        open.map(|&(kind, port)| Socket { kind, port: port.machine_port, is_ipv6: false, delivery: Delivery::Direct })
            .collect()
    }

    /// TCP connections outlive their listener. UDP flows must move to another machine when the socket closes.
    pub(super) fn grants(&self) -> Vec<Grant> {
        let mut grants = Vec::new();
        for &link in self.namespace.link().into_iter().flat_map(|link| &link.addresses) {
            for &(kind, port) in &self.published {
                let backend = Backend { machine: self.id, kind, address: SocketAddr::new(link, port.machine_port) };
                if kind == PortKind::Tcp || self.backends.contains(&backend) {
                    grants.push(Grant { kind, port, link });
                }
            }
        }
        grants
    }
}

async fn wait_for_guest(runtime: Arc<dyn MachineConnections>, machine: MachineId, ports: Vec<u16>) {
    for port in ports.into_iter().cycle() {
        if runtime.connect(machine, port).await.is_ok() {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}
