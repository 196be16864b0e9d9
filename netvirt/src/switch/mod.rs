//! The switch of one network on this node: a bridge in its own network namespace, to which machines are attached.
//!
//! ```text
//! machine's namespace      the network's namespace                    daemon
//!   eth0 ---- veth ------- m-22a24ce4b60d --+-- br0 (the gateway)
//!   eth0 ---- veth ------- m-9e5a743cb40a --+-- fabric ---- TAP ----- Plane ---- other nodes
//! ```
//!
//! Machines of one node reach each other by the bridge alone. It learns no addresses: each port has its machine's hardware
//! address, and frames for any other address go to the daemon. [`rules`] limits what machines may send, [`firewall`] with
//! whom they may communicate, [`outside`] connects them to the outside, [`loopback`] leads them to their name server, and
//! [`foreign`] gets them past other programs' firewalls. The namespace outlives the daemon, so machines here go on
//! communicating while no daemon runs. The next daemon opens the same switch again, and reaches the other nodes through a new
//! TAP device.
//!
//! The bridge also has the addresses of [`services`], and leads connections for them to machines on any node.

mod exceptions;
mod firewall;
mod foreign;
mod guests;
mod links;
mod loopback;
mod outside;
mod rules;
mod services;
mod tracking;

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::Arc;

use fabric::ids::{MachineId, NodeId};
use fabric::model::Mac;
use fabric::programs;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::timeout;

pub use self::exceptions::attach_to_lan;
pub use self::firewall::{Guarded, Tagged};
pub use self::foreign::{closed, in_the_way, is_opened, remedy};
pub use self::guests::make_cards;
use self::links::Links;
pub use self::outside::{Outside, Way, own_subnets};
use self::rules::{FABRIC, TABLE};
pub use self::services::{Service, ServiceMachine};
use crate::directory::Network;
use crate::drops::Reason;
use crate::limits::RULES_TIMEOUT;
use crate::names::server as names;
use crate::netns::Netns;
use crate::plane::Bridge;
use crate::tap::{self, Tap};

/// Name of the bridge.
const BRIDGE: &str = "br0";
/// The `br_netfilter` settings that pass the bridge's packets to the `inet` family.
const BRIDGED: [&str; 2] = ["iptables", "ip6tables"];
/// Prefix of the names of machines' ports.
const PORT: &str = "m-";

/// Prefix of the names of a node's networks: several nodes may share a host.
pub fn prefix(node: NodeId) -> String {
    format!("smartnode-{}-", node.short())
}

/// A requirement of networks that this host lacks, followed by a colon and the remedy; none when it lacks nothing.
pub fn lack() -> Option<&'static str> {
    // A program that is not found keeps its bare name.
    let found = programs::find("nft").is_absolute();
    if found { tap::lack() } else { Some("this host has no nft: install the package nftables") }
}

/// Removes all networks of a node and their connections to the outside from this host. For callers that end a node.
pub fn remove_all(node: NodeId) {
    Outside::remove(node);
    for name in Netns::names(&prefix(node)).unwrap_or_default() {
        if let Err(error) = Netns::remove(&name) {
            tracing::warn!(%error, "the network namespace {name} was not removed");
        }
    }
}

/// Why an operation of a switch failed.
#[derive(Debug, Error)]
pub enum SwitchError {
    /// The kernel refused a request.
    #[error("{what}: {source}")]
    Kernel {
        /// The request.
        what: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The kernel refused a change of an interface, an address or a route.
    #[error("{what}: {source}")]
    Links {
        /// The request.
        what: String,
        /// The kernel's error.
        source: rtnetlink::Error,
    },
    /// An interface does not exist though it should.
    #[error("there is no interface {name}")]
    Missing {
        /// Its name.
        name: String,
    },
    /// The `nft` rules could not be read or set.
    #[error("nft: {0}")]
    Rules(String),
}

fn kernel(what: impl Into<String>) -> impl FnOnce(io::Error) -> SwitchError {
    |source| SwitchError::Kernel { what: what.into(), source }
}

/// A machine's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The machine.
    pub machine: MachineId,
    /// Its hardware address.
    pub mac: Mac,
    /// Its addresses, without the link-local one.
    pub addresses: Vec<IpAddr>,
}

impl Port {
    /// The name of its interface at the bridge. Names of interfaces have at most 15 bytes.
    fn name(&self) -> String {
        name_of(self.machine)
    }
}

fn name_of(machine: MachineId) -> String {
    let [a, b, c, d, e, f, ..] = machine.0;
    format!("{PORT}{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}{f:02x}")
}

/// A network's bridge on this node.
#[derive(Debug)]
pub struct Switch {
    name: String,
    namespace: Netns,
    links: Links,
    tap: Arc<Tap>,
    network: Network,
}

impl Switch {
    /// Makes the switch of a network in the namespace `name`, or opens the existing one. Ports that are not among `ports`
    /// are removed; the others stay as they are. Needs a tokio runtime with IO.
    ///
    /// # Errors
    /// See [`SwitchError`]; finished steps stay, so that another try continues from there.
    pub async fn open(name: &str, network: &Network, ports: &[Port]) -> Result<Self, SwitchError> {
        let namespace = Netns::make(name).map_err(kernel(format!("making the network namespace {name}")))?;
        let links = Links::inside(&namespace)?;
        // The rules are set before any machine can send.
        nft(&namespace, &(rules::base(network) + &loopback::guard(network.gateway(), FABRIC))).await?;
        namespace.within(quiet).map_err(kernel("settings of the network namespace"))?;
        judging(&namespace).await?;
        if links.index(BRIDGE).await?.is_none() {
            links.make_bridge(BRIDGE, network.gateway()).await?;
            // If somebody deleted the bridge, its ports lead nowhere: they are removed, and their machines attached anew.
            for port in links.names().await?.into_iter().filter(|name| name.starts_with(PORT)) {
                links.remove(&port).await?;
            }
        }
        namespace.within(gateway).map_err(kernel("settings of the bridge"))?;
        let addresses = network.subnets.iter().filter_map(|subnet| Some((subnet.gateway()?, subnet.prefix())));
        let resolver = resolver_of(network).map(|address| (address, 32));
        links.bring_up(BRIDGE, network.mtu, addresses.chain(resolver)).await?;
        let tap = namespace.within(|| Tap::open(FABRIC)).map_err(kernel("making the TAP device"))?;
        links.plug(FABRIC, BRIDGE, network.mtu, true).await?;
        let switch = Switch { name: name.to_owned(), namespace, links, tap: Arc::new(tap), network: network.clone() };
        let wanted: Vec<String> = ports.iter().map(Port::name).collect();
        for name in switch.ports().await? {
            if !wanted.contains(&name) {
                switch.unplug(&name).await?;
            } else if let Err(error) = switch.links.reflect(&name).await {
                // A machine that does not run has no port yet. Others may have one that an earlier version has made.
                tracing::debug!(%error, "the port {name} stays as it is");
            }
        }
        Ok(switch)
    }

    /// Attaches a machine: creates `interface` in its namespace `of_machine`, with its addresses, and with the gateway as
    /// default route if `is_default`. An existing attachment is kept.
    ///
    /// # Errors
    /// See [`SwitchError`]; the machine may be attached half-way, and another try completes that.
    pub async fn attach(
        &self,
        port: &Port,
        of_machine: &Netns,
        interface: &str,
        is_default: bool,
    ) -> Result<(), SwitchError> {
        let name = port.name();
        nft(&self.namespace, &rules::port(&name, port)).await?;
        let (inside, is_guest) = self.connect(port, of_machine, interface).await?;
        if is_guest {
            self.links.plug(&name, BRIDGE, self.network.mtu, false).await?;
            return self.links.place(&name, port.mac).await;
        }
        let own_ways = || no_probing(interface).and_then(|()| of_ipv6(interface, "accept_ra", "0"));
        of_machine.within(own_ways).map_err(kernel(format!("settings of {interface}")))?;
        let prefix = |ip: IpAddr| Some((ip, self.network.subnet_of(ip)?.prefix()));
        inside.bring_up(interface, self.network.mtu, port.addresses.iter().copied().filter_map(prefix)).await?;
        self.links.plug(&name, BRIDGE, self.network.mtu, false).await?;
        self.links.place(&name, port.mac).await?;
        if is_default {
            let gateways = self.network.subnets.iter().filter_map(|subnet| subnet.gateway());
            inside.route_by(interface, gateways).await?;
            self.lead_to_resolver(port, of_machine, &inside, interface).await?;
        }
        Ok(())
    }

    /// Does the slow part of [`Switch::attach`] ahead: the machine gets its interface, which leads nowhere yet.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn expect(&self, port: &Port, of_machine: &Netns, interface: &str) -> Result<(), SwitchError> {
        self.connect(port, of_machine, interface).await.map(drop)
    }

    /// Makes the pair of interfaces. Returns the machine's links, and whether it is a virtual one.
    async fn connect(&self, port: &Port, of_machine: &Netns, interface: &str) -> Result<(Links, bool), SwitchError> {
        let name = port.name();
        // The machine's end has a unique name until it is in the machine's namespace, where `interface` is free.
        let (inside, end) = (Links::inside(of_machine)?, name.replace(PORT, "e-"));
        let is_inside = inside.index(&end).await?.is_some() || inside.index(interface).await?.is_some();
        if self.links.index(&name).await?.is_none() || !is_inside {
            // An interface that leads elsewhere is from the machine's last run: an open connection keeps that namespace
            // alive.
            self.links.remove(&name).await?;
            self.links.make_pair(&name, &end, of_machine).await?;
        }
        let of_guest = guests::bridge_of(&inside, interface).await?;
        if inside.index(&end).await?.is_some() {
            inside.rename(&end, interface, if of_guest.is_some() { guests::OF_INTERFACE } else { port.mac }).await?;
        }
        if let Some(bridge) = &of_guest {
            inside.plug(interface, bridge, self.network.mtu, true).await?;
        }
        Ok((inside, of_guest.is_some()))
    }

    /// Makes the name server's second address lead to this network, if the machine has an IPv4 address in it.
    async fn lead_to_resolver(
        &self,
        port: &Port,
        of_machine: &Netns,
        inside: &Links,
        interface: &str,
    ) -> Result<(), SwitchError> {
        let ends = port.addresses.iter().find_map(|own| match (own, self.network.subnet_of(*own)?.gateway()?) {
            (IpAddr::V4(own), IpAddr::V4(gateway)) => Some((*own, gateway)),
            _ => None,
        });
        let Some((own, gateway)) = ends else { return Ok(()) };
        of_machine.within(|| of_loopback(interface)).map_err(kernel(format!("settings of {interface}")))?;
        inside.lead(interface, loopback::RESOLVER, gateway, own).await
    }

    /// Detaches a machine, if it is attached.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn detach(&self, machine: MachineId) -> Result<(), SwitchError> {
        let name = name_of(machine);
        if self.ports().await?.contains(&name) { self.unplug(&name).await } else { Ok(()) }
    }

    async fn unplug(&self, name: &str) -> Result<(), SwitchError> {
        self.links.remove(name).await?;
        nft(&self.namespace, &rules::without(name)).await
    }

    /// Names of the ports that have rules.
    async fn ports(&self) -> Result<Vec<String>, SwitchError> {
        rules::ports(&self.listing().await?).ok_or_else(|| SwitchError::Rules("its list of chains is none".into()))
    }

    async fn listing(&self) -> Result<Vec<u8>, SwitchError> {
        run_nft(&self.namespace, &["--json", "list", "table", "bridge", "smartnode"], "").await
    }

    /// Returns those of `ports` that lack their interface or their rules, because somebody removed them.
    ///
    /// # Errors
    /// When the rules of all ports, the bridge, or its port to other nodes are missing; [`Switch::open`] restores them.
    pub async fn lacking(&self, ports: &[Port]) -> Result<Vec<Port>, SwitchError> {
        // Without this setting, neither the firewall nor the addresses of services work.
        judging(&self.namespace).await?;
        let (ruled, there) = (self.ports().await?, self.links.names().await?);
        if let Some(name) = [BRIDGE, FABRIC].into_iter().find(|name| !there.iter().any(|it| it == name)) {
            return Err(SwitchError::Missing { name: name.to_owned() });
        }
        let is_whole = |port: &&Port| ruled.contains(&port.name()) && there.contains(&port.name());
        Ok(ports.iter().filter(|port| !is_whole(port)).cloned().collect())
    }

    /// Counts of dropped frames, by reason: those that the rules refused, and those for other nodes that the TAP device's
    /// queue had no room for.
    ///
    /// # Errors
    /// When the counters cannot be read.
    pub async fn dropped(&self) -> Result<Vec<(Reason, u64)>, SwitchError> {
        let counts = rules::counts(&self.listing().await?);
        let mut counts = counts.ok_or_else(|| SwitchError::Rules(format!("its list of {TABLE} is none")))?;
        counts.push((Reason::Congested, self.links.dropped(FABRIC).await?));
        Ok(counts)
    }

    /// Replaces the firewall rules of all machines here. Machines that are not in `guarded` have none.
    ///
    /// # Errors
    /// When the rules could not be set: the former ones stay in force.
    pub async fn guard(&self, guarded: &[Guarded], tagged: &Tagged) -> Result<(), SwitchError> {
        nft(&self.namespace, &firewall::rules(guarded, tagged)).await
    }

    /// Leads the addresses of these services to their machines, and no others.
    ///
    /// # Errors
    /// See [`SwitchError`]; another try completes it.
    pub async fn serve(&self, services: &[Service]) -> Result<(), SwitchError> {
        // An earlier daemon may have set the rules, so the kernel is asked which machines they know. Without rules, it
        // knows none.
        let listing = run_nft(&self.namespace, &[&["--json", "list", "set"][..], &services::KNOWN].concat(), "").await;
        let mut gone = listing.ok().and_then(|listing| services::known(&listing)).unwrap_or_default();
        nft(&self.namespace, &services::rules(services)).await?;
        let addresses = services.iter().flat_map(|service| &service.addresses).copied();
        let addresses = addresses.chain(resolver_of(&self.network)).collect();
        self.links.hold(BRIDGE, &addresses).await?;
        let there = services::marks(services);
        gone.retain(|mark| !there.contains(mark));
        // Otherwise clients that are connecting would wait for a machine that has gone, and those of UDP stay with it.
        let forget = || gone.iter().try_for_each(|mark| tracking::forget(*mark));
        if let Err(error) = self.namespace.within(forget) {
            tracing::debug!(network = %self.name, %error, "connections to machines that have gone time out");
        }
        Ok(())
    }

    /// Announces that a machine, which is about to be attached, brings open connections along from another node: the
    /// firewall here has not seen them begin. Cold moves end all connections, so this is only for machines that move while
    /// they run.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn welcome(&self, port: &Port) -> Result<(), SwitchError> {
        nft(&self.namespace, &firewall::moved(port)).await
    }

    /// Packets that the firewall has dropped.
    ///
    /// # Errors
    /// When the counters cannot be read.
    pub async fn denied(&self) -> Result<u64, SwitchError> {
        let mut all = 0;
        for table in [firewall::TABLE, firewall::PORTS] {
            let asked = ["--json", "list", "table"].into_iter().chain(table.split(' ')).collect::<Vec<_>>();
            let listing = run_nft(&self.namespace, &asked, "").await?;
            let counted = rules::packets(&listing, firewall::DENIED);
            all += counted.ok_or_else(|| SwitchError::Rules("it counts nothing".into()))?;
        }
        Ok(all)
    }

    /// Starts the name server at the network's gateways, and where programs expect one that know Docker's networks.
    ///
    /// # Errors
    /// When another program listens there.
    pub fn names(&self) -> Result<names::Server, SwitchError> {
        let addresses: Vec<IpAddr> = self.gateways().into_iter().chain(resolver_of(&self.network)).collect();
        names::Server::start(&self.namespace, &addresses).map_err(kernel("starting a network's name server"))
    }

    /// Listens at the network's gateways for requests of its machines to this node.
    ///
    /// # Errors
    /// When another program listens there.
    pub fn listen(&self, port: u16) -> Result<Vec<TcpListener>, SwitchError> {
        let listen = |address: IpAddr| {
            let listener = std::net::TcpListener::bind((address, port))?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let gateways = self.gateways();
        let listeners = self.namespace.within(|| gateways.into_iter().map(listen).collect());
        listeners.map_err(kernel(format!("listening on port {port} of a network's gateway")))
    }

    fn gateways(&self) -> Vec<IpAddr> {
        self.network.subnets.iter().filter_map(|subnet| subnet.gateway()).filter(speaks).collect()
    }

    /// Sorted names of the interfaces in the network's namespace.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub async fn interfaces(&self) -> Result<Vec<String>, SwitchError> {
        self.links.names().await
    }

    /// The TAP device at the bridge's port to other nodes: frames for them are read from it.
    pub fn tap(&self) -> Arc<Tap> {
        self.tap.clone()
    }

    /// Removes the network from this node, with all ports.
    ///
    /// # Errors
    /// See [`SwitchError`].
    pub fn close(self) -> Result<(), SwitchError> {
        Netns::remove(&self.name).map(drop).map_err(kernel(format!("removing the network namespace {}", self.name)))
    }
}

impl Bridge for Switch {
    fn deliver(&self, pieces: &[&[u8]]) {
        let pieces: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        if let Err(error) = self.tap.write(&pieces) {
            tracing::debug!(network = %self.name, reason = %error, "a frame was not taken");
        }
    }
}

/// The name server's second address; none in a network without IPv4.
fn resolver_of(network: &Network) -> Option<IpAddr> {
    let has_ipv4 = network.subnets.iter().filter_map(|subnet| subnet.gateway()).any(|gateway| gateway.is_ipv4());
    has_ipv4.then_some(loopback::RESOLVER.into())
}

/// Disables IPv6 on new interfaces of the namespace: as ports of the bridge they need no addresses.
fn quiet() -> io::Result<()> {
    of_ipv6("default", "disable_ipv6", "1")
}

/// Has `br_netfilter` pass the bridge's packets to the firewall.
async fn judging(namespace: &Netns) -> Result<(), SwitchError> {
    let judge = |whether: &str| {
        BRIDGED.into_iter().try_for_each(|kind| setting(&format!("bridge/bridge-nf-call-{kind}"), whether))
    };
    if namespace.within(|| judge("1")).is_ok() {
        return Ok(());
    }
    // The output is not needed: the next attempt reports whether the module is there.
    let _ = timeout(RULES_TIMEOUT, Command::new(programs::find("modprobe")).arg("br_netfilter").output()).await;
    namespace.within(|| judge("1")).map_err(kernel("the firewall needs the kernel module br_netfilter"))?;
    // Loading the module enabled this for the host's own bridges as well, which it should leave alone.
    judge("0").map_err(kernel("settings of this host's bridges"))
}

/// Configures the bridge for the gateway's addresses. No machine may have these, so duplicate address detection is off.
fn gateway() -> io::Result<()> {
    // The name server can listen at the addresses before the kernel has finished setting them up.
    setting("ipv4/ip_nonlocal_bind", "1")?;
    where_there_is(setting("ipv6/ip_nonlocal_bind", "1"))?;
    // Otherwise the kernel drops packets for services, although they stay within the bridge.
    setting("ipv4/ip_forward", "1")?;
    of_loopback(BRIDGE)?;
    of_ipv6(BRIDGE, "accept_ra", "0")?;
    no_probing(BRIDGE)?;
    of_ipv6(BRIDGE, "disable_ipv6", "0")
}

/// Lets an interface send and receive packets of the loopback's addresses.
fn of_loopback(interface: &str) -> io::Result<()> {
    setting(&format!("ipv4/conf/{interface}/route_localnet"), "1")
}

/// Turns duplicate address detection off: the ledger already assigns each address only once.
fn no_probing(interface: &str) -> io::Result<()> {
    of_ipv6(interface, "accept_dad", "0")
}

/// Sets an IPv6 option of an interface. Does nothing where the interface has no IPv6: its packets are smaller than 1,280
/// bytes (RFC 8200, 5), or the host was started without IPv6.
fn of_ipv6(interface: &str, name: &str, value: &str) -> io::Result<()> {
    where_there_is(setting(&format!("ipv6/conf/{interface}/{name}"), value))
}

/// Whether this host has the IP version of an address: it may have been started without IPv6.
fn speaks(ip: &IpAddr) -> bool {
    ip.is_ipv4() || value("ipv6/conf/all/disable_ipv6").is_ok()
}

fn where_there_is(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Writes a setting that the kernel's `ip-sysctl.rst` describes, in the network namespace of the calling thread.
fn setting(name: &str, value: &str) -> io::Result<()> {
    #[expect(clippy::disallowed_methods, reason = "a setting of the kernel, not a file")]
    let mut file = File::options().write(true).open(format!("/proc/sys/net/{name}"))?;
    file.write_all(value.as_bytes())
}

/// Reads a setting in the network namespace of the calling thread.
fn value(name: &str) -> io::Result<String> {
    #[expect(clippy::disallowed_methods, reason = "a setting of the kernel, not a file")]
    let value = std::fs::read_to_string(format!("/proc/sys/net/{name}"))?;
    Ok(value.trim_end().to_owned())
}

/// Names that have IPv6 settings in the network namespace of the calling thread: interfaces, `all` and `default`.
fn interfaces() -> io::Result<Vec<String>> {
    #[expect(clippy::disallowed_methods, reason = "settings of the kernel, not files")]
    let listing = std::fs::read_dir("/proc/sys/net/ipv6/conf")?;
    listing.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

async fn nft(namespace: &Netns, rules: &str) -> Result<(), SwitchError> {
    run_nft(namespace, &["--file", "-"], rules).await.map(drop)
}

/// Runs `nft` in a namespace and returns its output.
async fn run_nft(namespace: &Netns, arguments: &[&str], input: &str) -> Result<Vec<u8>, SwitchError> {
    let begin = || {
        let mut command = Command::new(programs::find("nft"));
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.kill_on_drop(true).spawn()
    };
    let failed = |error: io::Error| {
        let is_absent = error.kind() == io::ErrorKind::NotFound;
        SwitchError::Rules(if is_absent { "it is missing: apt install nftables".into() } else { error.to_string() })
    };
    let mut child = namespace.within(begin).map_err(failed)?;
    let talk = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let done = timeout(RULES_TIMEOUT, talk).await.map_err(|late| failed(late.into()))?.map_err(failed)?;
    if done.status.success() {
        return Ok(done.stdout);
    }
    let said = String::from_utf8_lossy(&done.stderr);
    Err(SwitchError::Rules(said.lines().next().unwrap_or("it failed and said nothing").to_owned()))
}

#[cfg(test)]
mod tests;
