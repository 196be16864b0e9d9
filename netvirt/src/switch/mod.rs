//! The switch of one network on this node: a bridge in its own network namespace, to which machines are attached.
//!
//! ```text
//! machine's namespace      the network's namespace                  daemon
//! eth0 ---- veth ------- m-22a24ce4b60d --+-- br0 (the gateway)
//! eth0 ---- veth ------- m-9e5a743cb40a --+-- fabric ---- TAP ----- Plane ---- other nodes
//! ```
//!
//! Local machines communicate through the bridge alone. Address learning is off: each port has its machine's MAC, and
//! all other frames go to the daemon. `rules` restricts what machines may send, `firewall` filters their
//! connections, `egress` connects them to external networks, `loopback` routes them to DNS, and `host_firewall`
//! handles third-party firewalls. The namespace outlives the daemon, so local traffic continues while it is down. The
//! next daemon reopens the switch with a new TAP device.
//!
//! The bridge also holds the addresses of `services` and forwards their connections to machines on any node.
//! Published `ports` bypass it.

mod access;
mod conntrack;
mod egress;
mod egress_rules;
mod firewall;
mod forwarding;
mod guests;
mod host_firewall;
mod host_names;
mod lan;
mod lan_leases;
mod lan_rules;
mod links;
mod loopback;
mod netlink;
mod nftables;
mod port_rules;
mod ports;
mod rules;
mod ruleset_watch;
mod services;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::Arc;

use fabric::model::Mac;
use fabric::{Digest, MachineId, NodeId};
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::timeout;

pub use self::conntrack::Flow;
pub use self::egress::{EgressGateway, host_subnets};
pub use self::egress_rules::EgressPolicy;
pub use self::firewall::{LabelsByAddress, MachineFirewall};
pub use self::forwarding::blocked_interfaces;
pub use self::guests::create_nics;
pub use self::host_firewall::{DefaultDeny, HostFirewall, Ruleset, inspect_firewall};
pub use self::lan::LanSwitch;
pub use self::lan_leases::DhcpLease;
use self::links::Links;
use self::nftables::Nftables;
pub use self::ports::flows::end_flows;
pub use self::ports::host_rules::{DnatObstacle, HostRules, dnat_obstacles, routing_obstacle};
pub use self::ports::link::MachinePorts;
pub use self::ports::table::{ConnectionLimit, HostPort, Listen, PortLink, PortTable, Reach, is_forwardable};
use self::rules::{TABLE, UPLINK};
pub use self::ruleset_watch::{RulesetChange, RulesetWatch};
pub use self::services::{Service, ServiceMachine};
use crate::directory::Network;
use crate::dns::sockets::GatewaySockets;
use crate::drops::Reason;
use crate::limits::RULES_TIMEOUT;
use crate::netns::Netns;
use crate::plane::Bridge;
use crate::tap::{self, Tap};

const BRIDGE: &str = "br0";
/// The `br_netfilter` settings that pass the bridge's packets to the `inet` family.
const BRIDGE_NF_FAMILIES: [&str; 2] = ["iptables", "ip6tables"];
const PORT_PREFIX: &str = "m-";

/// Name prefix of a node's network namespaces. Includes the node id, since several nodes may share a host.
pub fn namespace_prefix(node: NodeId) -> String {
    format!("smartnode-{}-", node.short())
}

/// Checks that this host can run overlay networks. Returns the first missing requirement as `problem: remedy`.
pub fn missing_requirement() -> Option<&'static str> {
    // `find` returns the bare name if the binary is missing.
    let found = fabric::find_binary("nft").is_absolute();
    if found { tap::missing_requirement() } else { Some("nft not found on this host: install the nftables package") }
}

/// Removes all of a node's networks and egress rules from this host. Used when tearing down a node.
pub fn remove_all(node: NodeId) {
    EgressGateway::remove_rules_blocking(node);
    for name in Netns::list_names(&namespace_prefix(node)).unwrap_or_default() {
        if let Err(error) = Netns::remove(&name) {
            tracing::warn!(%error, "failed to remove network namespace {name}");
        }
    }
}

#[derive(Debug, Error)]
pub enum SwitchError {
    /// The kernel refused a request.
    #[error("failed to {what}: {source}")]
    Kernel {
        /// The operation that failed.
        what: String,
        source: io::Error,
    },
    /// A netlink request to change an interface, address or route failed.
    #[error("failed to {what}: {source}")]
    Netlink {
        /// The operation that failed.
        what: String,
        source: rtnetlink::Error,
    },
    #[error("this host lacks the kernel module {0}: run `modprobe {0}`, or reboot if the kernel was upgraded")]
    MissingModule(&'static str),
    #[error("interface {name} not found")]
    MissingInterface { name: String },
    /// The `nft` rules could not be read or set.
    #[error("nft: {0}")]
    Rules(String),
}

fn kernel_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> SwitchError {
    |source| SwitchError::Kernel { what: what.into(), source }
}

/// The host's network namespace: that of this process.
fn host_namespace() -> Result<Netns, SwitchError> {
    Netns::of_process(std::process::id()).map_err(kernel_error("open this host's network namespace"))
}

/// A machine's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub machine: MachineId,
    pub mac: Mac,
    /// Excludes the link-local address.
    pub addresses: Vec<IpAddr>,
    /// A guest that may use any IP address on a LAN. Overlay networks ignore this.
    pub is_router: bool,
}

impl Port {
    /// The bridge-side interface name, at most 15 bytes.
    fn name(&self) -> String {
        port_name(self.machine)
    }

    /// Includes the link-local address.
    fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().chain([self.mac.link_local().into()])
    }
}

fn port_name(machine: MachineId) -> String {
    let [a, b, c, d, e, f, ..] = machine.0;
    format!("{PORT_PREFIX}{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}{f:02x}")
}

/// A network's bridge on this node.
#[derive(Debug)]
pub struct Switch {
    name: String,
    namespace: Netns,
    links: Links,
    nftables: Nftables,
    /// Digest of the firewall script that is in effect, if known.
    firewall: tokio::sync::Mutex<Option<Digest>>,
    tap: Arc<Tap>,
    network: Network,
}

impl Switch {
    /// Creates or reopens a network's switch in the namespace `name`. Ports not listed in `ports` are removed; the
    /// others stay attached. Needs a tokio runtime with IO. Safe to retry after an error.
    pub async fn open(name: &str, network: &Network, ports: &[Port]) -> Result<Self, SwitchError> {
        let namespace =
            Netns::open_or_create(name).map_err(kernel_error(format!("create network namespace {name}")))?;
        let links = Links::connect(&namespace)?;
        let nftables = namespace.within(Nftables::open).map_err(kernel_error("open a netlink socket"))?;
        // On error, `nft` reports the cause below.
        let had_rules = nftables.has_table(TABLE).unwrap_or(true);
        let mut script = rules::base(network) + &loopback::guard_rules(network.gateway_mac(), UPLINK);
        let mut firewall = tokio::sync::Mutex::new(None);
        if links.index(BRIDGE).await?.is_none() {
            // No machine is attached, so an empty firewall is safe. Most networks never need another one.
            let empty = firewall::ruleset(&[], &LabelsByAddress::new());
            *firewall.get_mut() = Some(Digest::of(empty.as_bytes()));
            script += &empty;
        }
        // Install the rules first, so that no machine can send unfiltered frames.
        nft(&namespace, &script).await?;
        namespace.within(disable_default_ipv6).map_err(kernel_error("configure the network namespace"))?;
        enable_br_netfilter(&namespace).await?;
        if links.index(BRIDGE).await?.is_none() {
            links.create_bridge(BRIDGE, network.gateway_mac()).await?;
            // If the bridge was deleted externally, remove its orphaned ports so that their machines get reattached.
            for port in links.names().await?.into_iter().filter(|name| name.starts_with(PORT_PREFIX)) {
                links.remove(&port).await?;
            }
        }
        namespace.within(configure_gateway).map_err(kernel_error("configure the bridge"))?;
        let addresses = network.subnets.iter().filter_map(|subnet| Some((subnet.gateway()?, subnet.prefix())));
        let resolver = resolver_of(network).map(|address| (address, 32));
        links.bring_up(BRIDGE, network.mtu, addresses.chain(resolver)).await?;
        let tap = namespace.within(|| Tap::open(UPLINK)).map_err(kernel_error("create the TAP device"))?;
        links.add_to_bridge(UPLINK, BRIDGE, network.mtu, true).await?;
        let switch = Switch {
            name: name.to_owned(),
            namespace,
            links,
            nftables,
            firewall,
            tap: Arc::new(tap),
            network: network.clone(),
        };
        let wanted: Vec<String> = ports.iter().map(Port::name).collect();
        let existing = if had_rules { switch.port_names().await? } else { Vec::new() };
        for name in existing {
            let Some(index) = wanted.iter().position(|wanted| *wanted == name) else {
                switch.remove_port(&name).await?;
                continue;
            };
            // Ports created by older versions lack the chain for received frames.
            switch.install_rules(&ports[index])?;
            if let Err(error) = switch.links.enable_hairpin(&name).await {
                // Ports created by older versions lack hairpin mode, so it is enabled above. This is expected to fail
                // for a stopped machine, which has no interface.
                tracing::debug!(%error, "failed to enable hairpin mode on port {name}");
            }
        }
        Ok(switch)
    }

    /// Attaches a machine: creates `interface` with its addresses in `machine_ns`, plus a default route if
    /// `is_default`. Idempotent; a retry completes a partial attachment.
    pub async fn attach(
        &self,
        port: &Port,
        machine_ns: &Netns,
        interface: &str,
        is_default: bool,
    ) -> Result<(), SwitchError> {
        let name = port.name();
        self.install_rules(port)?;
        let (inside, is_guest) = ensure_veth(&self.links, self.network.mtu, port, machine_ns, interface).await?;
        if is_guest {
            self.links.add_to_bridge(&name, BRIDGE, self.network.mtu, false).await?;
            return self.links.add_fdb_entry(&name, port.mac).await;
        }
        let configure = || {
            disable_dad(interface)?;
            set_ipv6_conf(interface, "accept_ra", "0")?;
            if is_default && port.addresses.iter().any(IpAddr::is_ipv4) { allow_localnet(interface) } else { Ok(()) }
        };
        machine_ns.within(configure).map_err(kernel_error(format!("configure interface {interface}")))?;
        let prefix = |ip: IpAddr| Some((ip, self.network.subnet_of(ip)?.prefix()));
        inside.bring_up(interface, self.network.mtu, port.addresses.iter().copied().filter_map(prefix)).await?;
        self.links.add_to_bridge(&name, BRIDGE, self.network.mtu, false).await?;
        self.links.add_fdb_entry(&name, port.mac).await?;
        if is_default {
            let gateways = self.network.subnets.iter().filter_map(|subnet| subnet.gateway());
            inside.add_default_routes(interface, gateways).await?;
            self.route_to_resolver(port, &inside, interface).await?;
        }
        Ok(())
    }

    fn install_rules(&self, port: &Port) -> Result<(), SwitchError> {
        self.nftables.commit(port_rules::install(port)).map_err(kernel_error("add the nftables rules of a port"))
    }

    /// Runs the slow part of [`Switch::attach`] in advance: creates the machine's interface without connecting it.
    pub async fn prepare_attach(&self, port: &Port, machine_ns: &Netns, interface: &str) -> Result<(), SwitchError> {
        ensure_veth(&self.links, self.network.mtu, port, machine_ns, interface).await.map(drop)
    }

    /// Routes 127.0.0.11 to this network's gateway, if the machine has an IPv4 address in it.
    async fn route_to_resolver(&self, port: &Port, inside: &Links, interface: &str) -> Result<(), SwitchError> {
        let ends =
            port.addresses.iter().find_map(|source| match (source, self.network.subnet_of(*source)?.gateway()?) {
                (IpAddr::V4(source), IpAddr::V4(gateway)) => Some((*source, gateway)),
                _ => None,
            });
        let Some((source, gateway)) = ends else { return Ok(()) };
        inside.add_host_route(interface, loopback::RESOLVER, gateway, source).await
    }

    /// Detaches a machine, if it is attached.
    pub async fn detach(&self, machine: MachineId) -> Result<(), SwitchError> {
        self.remove_port(&port_name(machine)).await
    }

    async fn remove_port(&self, name: &str) -> Result<(), SwitchError> {
        self.links.remove(name).await?;
        self.nftables.commit(port_rules::remove(name)).map_err(kernel_error("delete the nftables rules of a port"))
    }

    /// Names of the ports that have rules.
    async fn port_names(&self) -> Result<Vec<String>, SwitchError> {
        rules::parse_port_names(&self.list_table().await?)
            .ok_or_else(|| SwitchError::Rules("failed to parse the list of nftables chains".into()))
    }

    async fn list_table(&self) -> Result<Vec<u8>, SwitchError> {
        run_nft(&self.namespace, &["--json", "list", "table", "bridge", "smartnode"], "").await
    }

    /// Returns the `ports` whose interface or rules were removed externally.
    ///
    /// # Errors
    /// Fails if the shared rules, the bridge or the uplink are missing; [`Switch::open`] restores them.
    pub async fn broken_ports(&self, ports: &[Port]) -> Result<Vec<Port>, SwitchError> {
        // Enable `br_netfilter` again in case it was turned off. Both the firewall and service addresses depend on it.
        enable_br_netfilter(&self.namespace).await?;
        if !self.nftables.has_chain(TABLE, "ingress") {
            return Err(SwitchError::Rules(format!("chain ingress not found in table {TABLE}")));
        }
        let present = self.links.names().await?;
        if let Some(name) = [BRIDGE, UPLINK].into_iter().find(|name| !present.iter().any(|it| it == name)) {
            return Err(SwitchError::MissingInterface { name: name.to_owned() });
        }
        let is_intact = |port: &&Port| self.nftables.has_chain(TABLE, &port.name()) && present.contains(&port.name());
        Ok(ports.iter().filter(|port| !is_intact(port)).cloned().collect())
    }

    /// Dropped frames by reason: those rejected by the rules, and those that overflowed the TAP queue.
    pub async fn drop_counts(&self) -> Result<Vec<(Reason, u64)>, SwitchError> {
        let counts = rules::parse_drop_counts(&self.list_table().await?);
        let mut counts =
            counts.ok_or_else(|| SwitchError::Rules(format!("failed to parse the listing of table {TABLE}")))?;
        counts.push((Reason::Congested, self.links.tx_dropped(UPLINK).await?));
        Ok(counts)
    }

    /// Replaces the firewall rules of all local machines; unlisted machines get none. On error the previous rules stay
    /// in effect.
    pub async fn set_firewall(
        &self,
        firewalls: &[MachineFirewall],
        tagged: &LabelsByAddress,
    ) -> Result<(), SwitchError> {
        let script = firewall::ruleset(firewalls, tagged);
        let (digest, mut applied) = (Some(Digest::of(script.as_bytes())), self.firewall.lock().await);
        let exists = |table: &str| self.nftables.has_chain(table, "forward");
        // `take` leaves the state unknown if `nft` fails or this future is dropped.
        if applied.take() != digest || !exists(firewall::TABLE) || !exists(firewall::PORTS_TABLE) {
            nft(&self.namespace, &script).await?;
        }
        *applied = digest;
        Ok(())
    }

    /// Replaces the rules that forward service addresses to machines. Safe to retry after an error.
    pub async fn set_services(&self, services: &[Service]) -> Result<(), SwitchError> {
        let (mut known, mut script) = (BTreeSet::new(), services::rules(services));
        if self.nftables.has_table(services::TABLE).unwrap_or(true) {
            // Each backend machine has a conntrack mark. Read the current marks from the kernel, since a previous
            // daemon may have set them.
            let listing =
                run_nft(&self.namespace, &[&["--json", "list", "set"][..], &services::MARK_SET].concat(), "").await;
            known = listing.ok().and_then(|listing| services::parse_marks(&listing)).unwrap_or_default();
            script.insert_str(0, &format!("table {0} {{ }}\ndelete table {0}\n", services::TABLE));
        }
        nft(&self.namespace, &script).await?;
        let addresses = services.iter().flat_map(|service| &service.addresses).copied();
        let addresses = addresses.chain(resolver_of(&self.network)).collect();
        self.links.set_host_addresses(BRIDGE, &addresses).await?;
        self.end_removed_flows(known, services);
        Ok(())
    }

    /// Replaces the services `old`, which must be in effect, by `new`. After an error, call [`Switch::set_services`].
    pub async fn change_services(&self, old: &[Service], new: &[Service]) -> Result<(), SwitchError> {
        let script = services::changes(old, new);
        if !script.is_empty() {
            nft(&self.namespace, &script).await?;
            self.end_removed_flows(services::marks(old), new);
        }
        let [before, after]: [BTreeSet<IpAddr>; 2] =
            [old, new].map(|services| services.iter().flat_map(|it| &it.addresses).copied().collect());
        for address in before.symmetric_difference(&after) {
            self.links.set_host_address(BRIDGE, *address, after.contains(address)).await?;
        }
        Ok(())
    }

    /// Ends the connections whose mark is in `removed` and belongs to no machine of `services`.
    fn end_removed_flows(&self, mut removed: BTreeSet<u32>, services: &[Service]) {
        let present = services::marks(services);
        removed.retain(|mark| !present.contains(mark));
        // Flush the conntrack entries of removed machines. Otherwise connecting TCP clients would hang, and UDP clients
        // would stay pinned to them.
        let flush = || removed.iter().try_for_each(|mark| conntrack::delete_by_mark(*mark));
        if let Err(error) = self.namespace.within(flush) {
            tracing::debug!(network = %self.name, %error, "failed to delete the conntrack entries of removed machines; their connections will time out");
        }
    }

    /// Lets the open connections of a live-migrated machine through the firewall, which did not see them start. Call
    /// before attaching. Not needed for cold moves, which close all connections.
    pub fn allow_migrated(&self, port: &Port) -> Result<(), SwitchError> {
        self.nftables.commit(firewall::allow_migrated(port)).map_err(kernel_error("allow migrated connections"))
    }

    /// Packets that the firewall has dropped.
    pub async fn denied_packets(&self) -> Result<u64, SwitchError> {
        let mut total = 0;
        for table in [TABLE, firewall::TABLE, firewall::PORTS_TABLE] {
            let args = ["--json", "list", "table"].into_iter().chain(table.split(' ')).collect::<Vec<_>>();
            let listing = run_nft(&self.namespace, &args, "").await?;
            let counted = rules::parse_counter(&listing, rules::DENIED);
            total += counted.ok_or_else(|| {
                SwitchError::Rules("the firewall's counter of dropped packets was not found in nftables".into())
            })?;
        }
        Ok(total)
    }

    /// The DNS sockets on the network's gateways and on 127.0.0.11. Reuses those of `open` that belong to this switch.
    pub fn bind_dns(&self, open: &[Arc<GatewaySockets>]) -> Result<Vec<Arc<GatewaySockets>>, SwitchError> {
        let addresses = self.gateways().into_iter().chain(resolver_of(&self.network));
        let sockets = addresses.map(|address| GatewaySockets::reuse_or_bind(&self.namespace, address, open));
        sockets.collect::<io::Result<_>>().map_err(kernel_error("start the network's DNS server"))
    }

    /// Listens on `port` at each gateway address, so that the network's machines can send requests to this node.
    pub fn listen(&self, port: u16) -> Result<Vec<TcpListener>, SwitchError> {
        let listen = |address: IpAddr| {
            let listener = std::net::TcpListener::bind((address, port))?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let gateways = self.gateways();
        let listeners = self.namespace.within(|| gateways.into_iter().map(listen).collect());
        listeners.map_err(kernel_error(format!("listen on gateway port {port}")))
    }

    fn gateways(&self) -> Vec<IpAddr> {
        self.network.subnets.iter().filter_map(|subnet| subnet.gateway()).filter(is_family_supported).collect()
    }

    /// Sorted names of the interfaces in the network's namespace.
    pub async fn interfaces(&self) -> Result<Vec<String>, SwitchError> {
        self.links.names().await
    }

    /// The bridge's uplink TAP device, from which frames for other nodes are read.
    pub fn tap(&self) -> Arc<Tap> {
        self.tap.clone()
    }

    /// Removes the network from this node, with all ports.
    pub fn close(self) -> Result<(), SwitchError> {
        Netns::remove(&self.name).map(drop).map_err(kernel_error(format!("remove network namespace {}", self.name)))
    }
}

impl Bridge for Switch {
    fn deliver(&self, chunks: &[&[u8]]) {
        let chunks: Vec<IoSlice<'_>> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
        if let Err(error) = self.tap.write(&chunks) {
            tracing::debug!(network = %self.name, reason = %error, "failed to write a frame to the TAP device");
        }
    }
}

/// Creates the machine's veth pair if needed. Returns a netlink connection to the machine's namespace, and whether
/// the machine is a VM.
async fn ensure_veth(
    links: &Links,
    mtu: u16,
    port: &Port,
    machine_ns: &Netns,
    interface: &str,
) -> Result<(Links, bool), SwitchError> {
    let name = port.name();
    // The machine's end of the pair gets a temporary unique name, and is renamed when it gets its MAC.
    let (inside, temp_name) = (Links::connect(machine_ns)?, name.replace(PORT_PREFIX, "e-"));
    let is_inside = inside.index(&temp_name).await?.is_some() || inside.index(interface).await?.is_some();
    if links.index(&name).await?.is_none() || !is_inside {
        // Remove any interface left from the machine's previous run. An open connection can keep that run's
        // namespace alive.
        links.remove(&name).await?;
        if is_inside {
            // The other end is in a deleted network namespace, which the DNS standby's sockets keep alive.
            inside.remove(&temp_name).await?;
            inside.remove(interface).await?;
        }
        links.create_veth(&name, &temp_name, &inside).await?;
    }
    let guest_bridge = guests::bridge_of(&inside, interface).await?;
    if inside.index(&temp_name).await?.is_some() {
        inside
            .rename(&temp_name, interface, if guest_bridge.is_some() { guests::INTERFACE_MAC } else { port.mac })
            .await?;
    }
    if let Some(bridge) = &guest_bridge {
        inside.add_to_bridge(interface, bridge, mtu, true).await?;
    }
    Ok((inside, guest_bridge.is_some()))
}

/// The loopback DNS address; `None` in a network without IPv4.
fn resolver_of(network: &Network) -> Option<IpAddr> {
    let has_ipv4 = network.subnets.iter().filter_map(|subnet| subnet.gateway()).any(|gateway| gateway.is_ipv4());
    has_ipv4.then_some(loopback::RESOLVER.into())
}

/// Disables IPv6 on new interfaces of the namespace: as ports of the bridge they need no addresses.
fn disable_default_ipv6() -> io::Result<()> {
    set_ipv6_conf("default", "disable_ipv6", "1")
}

/// Makes `br_netfilter` pass bridged packets to the firewall.
async fn enable_br_netfilter(namespace: &Netns) -> Result<(), SwitchError> {
    let set_nf_call = |enabled: &str| {
        BRIDGE_NF_FAMILIES
            .into_iter()
            .try_for_each(|kind| write_sysctl(&format!("bridge/bridge-nf-call-{kind}"), enabled))
    };
    if namespace.within(|| set_nf_call("1")).is_ok() {
        return Ok(());
    }
    // Ignore the result: writing the sysctl below fails if the module did not load.
    let _ = timeout(RULES_TIMEOUT, Command::new(fabric::find_binary("modprobe")).arg("br_netfilter").output()).await;
    namespace.within(|| set_nf_call("1")).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => SwitchError::MissingModule("br_netfilter"),
        _ => kernel_error("enable the br_netfilter kernel module (required by the firewall)")(error),
    })?;
    fabric::host_changes::record("kernel module br_netfilter", "not loaded", "loaded");
    // Loading the module also enabled filtering on the host's own bridges, so turn that off again.
    let disable = |kind| fabric::host_changes::write(&format!("/proc/sys/net/bridge/bridge-nf-call-{kind}"), "0");
    BRIDGE_NF_FAMILIES.into_iter().try_for_each(disable).map_err(kernel_error("configure this host's bridges"))
}

/// Sets the sysctls that the bridge needs to act as the gateway. Duplicate address detection is disabled, since no
/// machine can use a gateway address.
fn configure_gateway() -> io::Result<()> {
    // Let the DNS server bind the addresses before the kernel has finished setting them up.
    write_sysctl("ipv4/ip_nonlocal_bind", "1")?;
    fabric::ignore_not_found(write_sysctl("ipv6/ip_nonlocal_bind", "1"))?;
    // Without forwarding, the kernel drops packets for service addresses, even though they stay within the bridge.
    write_sysctl("ipv4/ip_forward", "1")?;
    allow_localnet(BRIDGE)?;
    set_ipv6_conf(BRIDGE, "accept_ra", "0")?;
    disable_dad(BRIDGE)?;
    set_ipv6_conf(BRIDGE, "disable_ipv6", "0")
}

/// Lets an interface send and receive packets with loopback addresses.
fn allow_localnet(interface: &str) -> io::Result<()> {
    write_sysctl(&format!("ipv4/conf/{interface}/route_localnet"), "1")
}

/// Turns duplicate address detection off: the ledger already assigns each address only once.
fn disable_dad(interface: &str) -> io::Result<()> {
    set_ipv6_conf(interface, "accept_dad", "0")
}

/// Sets an interface's IPv6 sysctl. Does nothing if the interface has no IPv6, which happens if its MTU is below 1,280
/// (RFC 8200, 5) or IPv6 is disabled on the host.
fn set_ipv6_conf(interface: &str, name: &str, value: &str) -> io::Result<()> {
    fabric::ignore_not_found(write_sysctl(&format!("ipv6/conf/{interface}/{name}"), value))
}

/// Whether the host supports the address's family. It may have booted without IPv6.
fn is_family_supported(ip: &IpAddr) -> bool {
    ip.is_ipv4() || read_sysctl("ipv6/conf/all/disable_ipv6").is_ok()
}

/// Writes a `net` sysctl (see `ip-sysctl.rst`) in the calling thread's network namespace.
fn write_sysctl(name: &str, value: &str) -> io::Result<()> {
    #[expect(clippy::disallowed_methods, reason = "sysctls are not simulated")]
    let mut file = File::options().write(true).open(format!("/proc/sys/net/{name}"))?;
    file.write_all(value.as_bytes())
}

/// Reads a `net` sysctl in the calling thread's network namespace.
fn read_sysctl(name: &str) -> io::Result<String> {
    #[expect(clippy::disallowed_methods, reason = "sysctls are not simulated")]
    let text = std::fs::read_to_string(format!("/proc/sys/net/{name}"))?;
    Ok(text.trim_end().to_owned())
}

/// Lists the entries of `/proc/sys/net/ipv6/conf` in the calling thread's network namespace: each interface, plus `all`
/// and `default`.
fn ipv6_conf_names() -> io::Result<Vec<String>> {
    #[expect(clippy::disallowed_methods, reason = "sysctls are not simulated")]
    let listing = std::fs::read_dir("/proc/sys/net/ipv6/conf")?;
    listing.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

async fn nft(namespace: &Netns, rules: &str) -> Result<(), SwitchError> {
    run_nft(namespace, &["--file", "-"], rules).await.map(drop)
}

/// Runs `nft` in a namespace and returns its output.
async fn run_nft(namespace: &Netns, arguments: &[&str], input: &str) -> Result<Vec<u8>, SwitchError> {
    let spawn = || {
        let mut command = Command::new(fabric::find_binary("nft"));
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.kill_on_drop(true).spawn()
    };
    let failed = |error: io::Error| {
        let is_absent = error.kind() == io::ErrorKind::NotFound;
        SwitchError::Rules(if is_absent {
            "command not found; install the nftables package".into()
        } else {
            error.to_string()
        })
    };
    let mut child = namespace.within(spawn).map_err(failed)?;
    let communicate = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output =
        timeout(RULES_TIMEOUT, communicate).await.map_err(|elapsed| failed(elapsed.into()))?.map_err(failed)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let line = stderr.lines().next().unwrap_or("command failed with no output");
    // nft has one exit code for all errors, and the kernel reports a missing module like a missing table.
    Err(if line.ends_with("Netlink socket: Protocol not supported") {
        SwitchError::MissingModule("nf_tables")
    } else if line.contains("Could not process rule") {
        SwitchError::Rules(format!("{line} (smartnode doctor lists missing kernel modules)"))
    } else {
        SwitchError::Rules(line.to_owned())
    })
}

#[cfg(test)]
mod tests;
