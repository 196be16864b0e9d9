//! A network on the host's LAN. Each machine has a macvlan interface with its own MAC, so the host's interface needs no
//! changes. A container has that interface in its namespace. A guest is bridged to it:
//!
//! ```text
//! machine's namespace             the network's namespace                      host
//! tap0 -- br0 -- eth0 -- veth -- m-22a24ce4b60d -- b-22a2... -- l-22a2... -- macvlan -- the LAN
//! ```
//!
//! The network's namespace is created for the first guest. It keeps `lan_rules` out of QEMU's reach, and lets the node
//! release the MAC of a moved guest whose namespace still exists.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::{Mac, Subnet};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType};
use tokio::sync::{Mutex, OnceCell};
use tokio_util::task::AbortOnDropHandle;

use super::access::attach_to_lan;
use super::lan_leases::{self, DhcpLease, Leases};
use super::links::Links;
use super::nftables::Nftables;
use super::{
    PORT_PREFIX, Port, SwitchError, disable_default_ipv6, ensure_veth, guests, host_namespace, kernel_error, lan_rules,
    nft, port_name, port_rules, rules, run_nft,
};
use crate::directory::Network;
use crate::drops::Reason;
use crate::netns::Netns;

const BRIDGE_PREFIX: &str = "b-";
const MACVLAN_PREFIX: &str = "l-";
/// Never appears on the LAN.
const BRIDGE_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 4]);
/// The pause before each announcement of a guest. It is repeated because frames can be lost.
const ANNOUNCE_DELAYS_MS: [u64; 5] = [0, 50, 150, 300, 1_000];
const FRAME_BYTES_MIN: usize = 60;

/// A LAN-attached network on this node.
#[derive(Debug)]
pub struct LanSwitch {
    name: String,
    network: Network,
    host: Links,
    guests: OnceCell<GuestPorts>,
    protected: Mutex<Protected>,
}

#[derive(Debug, Default)]
struct Protected {
    nodes: BTreeSet<IpAddr>,
    /// The addresses of nodes and routers that are in the rules.
    applied: Option<BTreeSet<IpAddr>>,
}

/// The network's namespace.
#[derive(Debug)]
struct GuestPorts {
    namespace: Netns,
    links: Links,
    nftables: Arc<Nftables>,
    leases: Arc<Leases>,
    _lease_task: AbortOnDropHandle<()>,
}

impl LanSwitch {
    /// Opens a network whose LAN interface is in `host`. Guests in the namespace `name` stay attached.
    pub async fn open(name: &str, network: &Network, host: &Netns) -> Result<Self, SwitchError> {
        let switch = LanSwitch {
            name: name.to_owned(),
            network: network.clone(),
            host: Links::connect(host)?,
            guests: OnceCell::new(),
            protected: Mutex::default(),
        };
        if Netns::list_names(name).map_err(kernel_error("list network namespaces"))?.contains(&switch.name) {
            switch.guest_ports().await?;
        }
        Ok(switch)
    }

    async fn guest_ports(&self) -> Result<&GuestPorts, SwitchError> {
        self.guests.get_or_try_init(|| GuestPorts::open(&self.name, &self.network)).await
    }

    fn parent(&self) -> &str {
        self.network.lan_interface.as_deref().unwrap_or_default()
    }

    /// This host's default router in `subnet`.
    pub async fn default_router(subnet: Subnet) -> Result<Option<IpAddr>, SwitchError> {
        let host = Links::connect(&host_namespace()?)?;
        let routers = host.routers(0).await?;
        Ok(routers.into_iter().find(|router| subnet.contains(*router)))
    }

    /// Fails if the host's interface is missing, has no carrier, or has too small an MTU. Machines can start without a
    /// carrier, since it may return at any time.
    pub async fn check_interface(&self) -> Result<(), SwitchError> {
        if !self.host.has_carrier(self.parent()).await? {
            let cause = io::Error::other("the interface is down or has no carrier");
            return Err(kernel_error(format!("reach the LAN on {}", self.parent()))(cause));
        }
        self.check_mtu().await
    }

    /// Fails if the rules would drop all frames from a guest's fixed address.
    async fn check_addresses(&self, port: &Port) -> Result<(), SwitchError> {
        let protected = self.protected.lock().await;
        let taken = protected.applied.iter().flatten().find(|it| !port.is_router && port.addresses.contains(it));
        let Some(address) = taken else { return Ok(()) };
        let cause = "it belongs to a node or router; choose another, or add --cap-add NET_ADMIN for a router";
        Err(kernel_error(format!("use address {address}"))(io::Error::other(cause)))
    }

    async fn check_mtu(&self) -> Result<(), SwitchError> {
        let (parent, needed) = (self.parent(), u32::from(self.network.mtu));
        let Some(mtu) = self.host.mtu(parent).await?.filter(|mtu| *mtu < needed) else { return Ok(()) };
        let cause = format!("its MTU is {mtu}; raise it, or create the network with --mtu {mtu}");
        Err(kernel_error(format!("use the network's MTU of {needed} on {parent}"))(io::Error::other(cause)))
    }

    /// Keeps guests from using the addresses of `nodes` and of the host's current routers.
    pub async fn protect(&self, nodes: &BTreeSet<IpAddr>) -> Result<(), SwitchError> {
        self.protected.lock().await.nodes.clone_from(nodes);
        self.apply_protection().await
    }

    async fn apply_protection(&self) -> Result<(), SwitchError> {
        let Some(guests) = self.guests.get() else { return Ok(()) };
        let mut protected = self.protected.lock().await;
        let mut addresses = self.host.routers(u8::MAX).await?;
        addresses.extend(&protected.nodes);
        if protected.applied.take().as_ref() != Some(&addresses) {
            nft(&guests.namespace, &lan_rules::protect(&addresses)).await?;
        }
        protected.applied = Some(addresses);
        Ok(())
    }

    /// Creates `interface` in `machine_ns`, and connects it to the LAN. Safe to retry after an error.
    pub async fn attach(
        &self,
        port: &Port,
        machine_ns: &Netns,
        interface: &str,
        is_default: bool,
    ) -> Result<(), SwitchError> {
        let inside = Links::connect(machine_ns)?;
        if guests::bridge_of(&inside, interface).await?.is_none() {
            self.check_mtu().await?;
            return attach_to_lan(&self.host, &self.network, port, (machine_ns, interface), is_default).await;
        }
        let (GuestPorts { namespace, links, .. }, name) = (self.guest_ports().await?, port.name());
        let [bridge, macvlan] = [BRIDGE_PREFIX, MACVLAN_PREFIX].map(|prefix| name.replace(PORT_PREFIX, prefix));
        let is_prepared = inside.index(interface).await?.is_some() && links.index(&bridge).await?.is_some();
        if !is_prepared {
            self.prepare_attach(port, machine_ns, interface).await?;
        }
        links.remove(&macvlan).await?;
        self.host.create_macvlan(self.parent(), &macvlan, namespace).await?;
        let connected = async {
            self.check_mtu().await?;
            links.rename(&macvlan, &macvlan, port.mac).await?;
            links.add_to_bridge(&macvlan, &bridge, self.network.mtu, true).await?;
            // The bridge took the macvlan interface's MAC for its own, and would consume the guest's frames.
            links.add_fdb_entry(&name, port.mac).await
        };
        if let Err(error) = connected.await {
            // Otherwise `broken_ports` would count the guest as connected, and nothing would retry.
            links.remove(&macvlan).await?;
            return Err(error);
        }
        namespace.within(|| announce(&macvlan, port.mac)).map_err(kernel_error("announce the guest on the LAN"))
    }

    /// Runs the slow part of [`LanSwitch::attach`] for a guest, which may still be running on another node.
    pub async fn prepare_attach(&self, port: &Port, machine_ns: &Netns, interface: &str) -> Result<(), SwitchError> {
        let (GuestPorts { namespace, links, leases, .. }, name) = (self.guest_ports().await?, port.name());
        let [bridge, macvlan] = [BRIDGE_PREFIX, MACVLAN_PREFIX].map(|prefix| name.replace(PORT_PREFIX, prefix));
        let mtu = self.network.mtu;
        // Try the host's interface, so that a move to an unsuitable host fails while the guest runs at the source.
        links.remove(&macvlan).await?;
        self.host.create_macvlan(self.parent(), &macvlan, namespace).await?;
        links.remove(&macvlan).await?;
        self.check_mtu().await?;
        if links.index(&bridge).await?.is_none() {
            links.create_bridge(&bridge, BRIDGE_MAC).await?;
        }
        links.set_up(&bridge, mtu).await?;
        self.apply_protection().await?;
        self.check_addresses(port).await?;
        nft(namespace, &lan_rules::install(&self.network, port)).await?;
        if port.addresses.is_empty() {
            leases.track(port);
        } else {
            leases.untrack(&name).map_err(kernel_error("delete a DHCP lease"))?;
        }
        ensure_veth(links, mtu, port, machine_ns, interface).await?;
        links.add_to_bridge(&name, &bridge, mtu, true).await
    }

    /// A guest's unexpired lease.
    pub fn lease(&self, machine: MachineId) -> Option<DhcpLease> {
        self.guests.get()?.leases.get(&port_name(machine))
    }

    /// Sets the lease of an incoming guest, after [`LanSwitch::prepare_attach`].
    pub fn set_lease(&self, machine: MachineId, lease: Option<DhcpLease>) -> Result<(), SwitchError> {
        let name = port_name(machine);
        let Some(guests) = self.guests.get() else { return Err(SwitchError::MissingInterface { name }) };
        guests.leases.set(&name, lease).map_err(kernel_error("record a DHCP lease"))
    }

    /// Detaches a guest. A container's interface disappears with its namespace.
    pub async fn detach(&self, machine: MachineId) -> Result<(), SwitchError> {
        let Some(guests) = self.guests.get() else { return Ok(()) };
        guests.remove(&port_name(machine)).await
    }

    /// Removes the ports of guests that have exited or left this node. Returns those of `ports` that have lost their
    /// macvlan interface, as they do when the host's interface is recreated.
    pub async fn broken_ports(&self, ports: &[Port]) -> Result<Vec<Port>, SwitchError> {
        let Some(guests) = self.guests.get() else { return Ok(Vec::new()) };
        let (present, mut broken) = (guests.links.names().await?, Vec::new());
        for bridge in &present {
            let Some(id) = bridge.strip_prefix(BRIDGE_PREFIX) else { continue };
            let name = format!("{PORT_PREFIX}{id}");
            let port = ports.iter().find(|port| port.name() == name);
            let is_connected = present.contains(&format!("{MACVLAN_PREFIX}{id}"));
            // An incoming guest is neither listed nor connected.
            if !present.contains(&name) || (is_connected && port.is_none()) {
                guests.remove(&name).await?;
            } else if !is_connected {
                broken.extend(port.cloned());
            }
        }
        Ok(broken)
    }

    /// The frames of guests that the rules have dropped, by reason.
    pub async fn drop_counts(&self) -> Result<Vec<(Reason, u64)>, SwitchError> {
        let Some(guests) = self.guests.get() else { return Ok(Vec::new()) };
        let listing = run_nft(&guests.namespace, &["--json", "list", "counters"], "").await?;
        rules::parse_drop_counts(&listing).ok_or_else(|| SwitchError::Rules("failed to parse the counters".into()))
    }

    /// Removes the network from this node.
    pub async fn close(&self) -> Result<(), SwitchError> {
        // The kernel frees a namespace with a delay, during which its MACs would stay in use.
        self.broken_ports(&[]).await?;
        Netns::remove(&self.name).map(drop).map_err(kernel_error(format!("remove network namespace {}", self.name)))
    }
}

impl GuestPorts {
    async fn open(name: &str, network: &Network) -> Result<Self, SwitchError> {
        let namespace =
            Netns::open_or_create(name).map_err(kernel_error(format!("create network namespace {name}")))?;
        namespace.within(disable_default_ipv6).map_err(kernel_error("configure the network namespace"))?;
        nft(&namespace, &lan_rules::base(network)).await?;
        let nftables = Arc::new(namespace.within(Nftables::open).map_err(kernel_error("open a netlink socket"))?);
        // Listen first, so that no lease is missed.
        let listener = namespace.within(lan_leases::listen).map_err(kernel_error("open a packet socket"))?;
        let listing = run_nft(&namespace, &["--json", "list", "sets"], "").await?;
        let leases = Arc::new(Leases::load(nftables.clone(), &listing).map_err(kernel_error("read the DHCP leases"))?);
        let _lease_task = AbortOnDropHandle::new(tokio::spawn(leases.clone().follow(listener)));
        Ok(GuestPorts { links: Links::connect(&namespace)?, namespace, nftables, leases, _lease_task })
    }

    async fn remove(&self, port: &str) -> Result<(), SwitchError> {
        for prefix in [MACVLAN_PREFIX, PORT_PREFIX, BRIDGE_PREFIX] {
            self.links.remove(&port.replace(PORT_PREFIX, prefix)).await?;
        }
        self.nftables.commit(port_rules::remove(port)).map_err(kernel_error("delete the nftables rules of a port"))?;
        self.leases.untrack(port).map_err(kernel_error("delete a DHCP lease"))
    }
}

/// Broadcasts RARP requests (RFC 903) in the background, so that the LAN's switches learn the location of `mac`. Unlike
/// ARP, this needs no IP address. QEMU's own announcements may end before the guest is attached.
fn announce(interface: &str, Mac(mac): Mac) -> io::Result<()> {
    let mut own = nix::ifaddrs::getifaddrs()?.filter(|it| it.interface_name == interface);
    let link = own.find_map(|it| it.address?.as_link_addr().copied()).ok_or(io::ErrorKind::NotFound)?;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let sender = socket::socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    let mut frame = [&[0xff; 6][..], &mac, &[0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3], &mac, &[0; 4], &mac].concat();
    frame.resize(FRAME_BYTES_MIN, 0);
    tokio::spawn(async move {
        for delay_ms in ANNOUNCE_DELAYS_MS {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            // This fails once the guest is detached.
            let _ = socket::sendto(sender.as_raw_fd(), &frame, &link, MsgFlags::empty());
        }
    });
    Ok(())
}
