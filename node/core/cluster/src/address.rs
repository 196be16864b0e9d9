//! The address at which peers reach this node.
//!
//! An operator may set the address (`--advertise`, which is persisted) or an interface (`--listen`). Otherwise the node
//! derives it from the routes to its peers, at startup and while running, since a host's address may change at any
//! time. Peers learn a new address first through membership, and then reconnect.

pub(crate) mod tracking;

use std::cmp::Reverse;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fabric::model::{NatInfo, NodeState};
use fabric::{Seams, Udp};
use smartnode_settings::cluster_file::{ClusterFile, HostRecord};
use smartnode_settings::config::NodeOptions;
use smartnode_settings::error::{CliError, Exit};
use tokio::sync::watch;

use crate::host::Host;
use crate::start::{NodeConfig, StartError, known_peers, parse_address};

/// Maximum number of peers whose routes are checked.
const ROUTES_MAX: usize = 8;
/// Documentation addresses (RFC 5737, RFC 3849), used to look up the default routes. Nothing is sent to them.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The current address at which peers reach this node. Shared between clones.
#[derive(Debug, Clone)]
pub struct AdvertisedAddress {
    address: watch::Sender<SocketAddr>,
    reachable: watch::Sender<bool>,
    nat: watch::Sender<Option<NatInfo>>,
}

impl fmt::Display for AdvertisedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.current())
    }
}

impl AdvertisedAddress {
    /// The address is initially assumed to be reachable.
    pub fn new(address: SocketAddr) -> Self {
        AdvertisedAddress {
            address: watch::Sender::new(address),
            reachable: watch::Sender::new(true),
            nat: watch::Sender::new(None),
        }
    }

    pub fn current(&self) -> SocketAddr {
        *self.address.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<SocketAddr> {
        self.address.subscribe()
    }

    /// Records whether peers can connect to the address. Returns whether that changed.
    pub fn set_reachable(&self, reachable: bool) -> bool {
        self.reachable.send_replace(reachable) != reachable
    }

    /// How this node is reached, if it is behind NAT.
    pub fn nat(&self) -> Option<NatInfo> {
        self.nat.borrow().clone()
    }

    /// Records the NAT state. Returns whether the public IP changed.
    pub fn set_nat(&self, nat: Option<NatInfo>) -> bool {
        let ip = nat.as_ref().map(|nat| nat.address.ip());
        self.nat.send_replace(nat).map(|before| before.address.ip()) != ip
    }

    /// The address to gossip. Port 0 signals that no peer can connect to this node.
    pub fn for_gossip(&self) -> SocketAddr {
        let address = self.current();
        let port = if *self.reachable.borrow() { address.port() } else { 0 };
        SocketAddr::new(address.ip(), port)
    }
}

/// Whether a node gossips that no peer can connect to it.
pub fn reports_unreachable(state: &NodeState) -> bool {
    state.address.port() == 0
}

/// This node's address and host identity at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartupAddress {
    pub address: SocketAddr,
    /// The address from the previous run.
    pub previous: SocketAddr,
    /// The listen address, if the advertised address should follow changes to the host's IP address. `None` if the
    /// operator has fixed the address.
    pub tracking_listen: Option<SocketAddr>,
    /// The host has rebooted, or the data directory is a copy.
    pub host_changed: bool,
    /// The host record to save for the next start; `None` if it is unchanged.
    pub host_record: Option<HostRecord>,
}

/// Determines the address to advertise, and whether the host has rebooted or the data directory was copied since the
/// last start.
///
/// # Errors
/// Fails if the recorded address is invalid and none is configured.
pub fn address_at_start(
    seams: &Seams,
    config: &NodeConfig,
    file: &ClusterFile,
    host: &dyn Host,
) -> Result<StartupAddress, StartError> {
    let previous = parse_address(&file.advertise).or_else(|error| config.advertise.ok_or(error))?;
    let Some(location) = seams.disk.instance_id() else {
        let address = config.advertise.unwrap_or(previous);
        return Ok(StartupAddress { address, previous, tracking_listen: None, host_changed: false, host_record: None });
    };
    let saved = HostRecord::load(&*seams.disk);
    let pinned = pinned_address(config.advertise, saved.as_ref(), (previous, config.listen), &host.addresses());
    let address = pinned.unwrap_or_else(|| {
        let peers = known_peers(file).into_iter().map(|(_, address)| address);
        select_address(previous.ip(), config.listen, &route_sources(&*seams.udp, config.listen, peers))
    });
    let host_changed = saved.as_ref().is_none_or(|saved| saved.location != location);
    let host_record =
        Some(HostRecord { location, advertise: pinned }).filter(|host_record| saved.as_ref() != Some(host_record));
    let track_on = Some(config.listen).filter(|listen| pinned.is_none() && listen.ip().is_unspecified());
    Ok(StartupAddress { address, previous, tracking_listen: track_on, host_changed, host_record })
}

/// The address that the operator set with `--advertise`, now or at an earlier start.
///
/// Versions before 0.3 did not record whether an address was pinned, so it is inferred: an address that the node could
/// have detected itself is unpinned. Any other address, such as that of a NAT router, must have come from the operator.
fn pinned_address(
    configured: Option<SocketAddr>,
    saved: Option<&HostRecord>,
    (recorded, listen): (SocketAddr, SocketAddr),
    local_ips: &[IpAddr],
) -> Option<SocketAddr> {
    let detectable = if listen.ip().is_unspecified() {
        local_ips.contains(&recorded.ip()) && recorded.port() == listen.port()
    } else {
        recorded == listen
    };
    let previous = saved.map_or((!detectable).then_some(recorded), |saved| saved.advertise);
    configured.or(previous)
}

/// Selects the address to advertise when none is pinned. `sources` are the source IPs of the routes to peers. Keeps
/// `current` if any route still uses it, and otherwise picks the most common source.
fn select_address(current: IpAddr, listen: SocketAddr, sources: &[IpAddr]) -> SocketAddr {
    if !listen.ip().is_unspecified() {
        return listen;
    }
    let uses = |ip: IpAddr| sources.iter().filter(|source| **source == ip).count();
    let best = sources.iter().copied().max_by_key(|ip| (*ip == current, uses(*ip), Reverse(*ip)));
    SocketAddr::new(best.unwrap_or(current), listen.port())
}

/// Source addresses of the routes to peers, excluding those that peers could not reply to.
fn route_sources(udp: &dyn Udp, listen: SocketAddr, peers: impl Iterator<Item = SocketAddr>) -> Vec<IpAddr> {
    let mut sources: Vec<_> = peers.take(ROUTES_MAX).map(|peer| route_source(udp, peer)).collect();
    if sources.is_empty() {
        sources.push(default_source(udp));
    }
    sources.into_iter().flatten().filter(|ip| ip.is_ipv4() || listen.is_ipv6()).collect()
}

fn route_source(udp: &dyn Udp, destination: SocketAddr) -> Option<IpAddr> {
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let is_usable = |ip: &IpAddr| !ip.is_loopback() && (!is_link_local(ip) || is_link_local(&destination.ip()));
    udp.source_address(destination).filter(is_usable)
}

/// The source address of the default route. It is an IPv6 address only if there is no such route for IPv4.
pub fn default_source(udp: &dyn Udp) -> Option<IpAddr> {
    DEFAULT_ROUTE_PROBES.into_iter().find_map(|ip| route_source(udp, SocketAddr::new(ip, 9)))
}

/// The address for bootstrapping or joining: the configured one, else the listen address, else the source address of
/// the route to the peer.
pub fn initial_address(udp: &dyn Udp, options: &NodeOptions, peer: Option<SocketAddr>) -> Result<SocketAddr, CliError> {
    let port = options.listen.port();
    let configured = options.advertise.or(Some(options.listen).filter(|listen| !listen.ip().is_unspecified()));
    let detect = || peer.map_or_else(|| default_source(udp), |peer| route_source(udp, peer));
    let Some(address) = configured.or_else(|| Some(SocketAddr::new(detect()?, port))) else {
        return Err(CliError::new(
            Exit::Usage,
            "failed to detect the advertise address: this host has no usable route",
        )
        .hint("set the address with --advertise IP:PORT"));
    };
    if address.is_ipv6() && options.saved.listen.is_some_and(|listen| listen.is_ipv4()) {
        let message = format!("cannot advertise the IPv6 address {address} while listening on {}", options.listen);
        return Err(CliError::new(Exit::Usage, message).hint(format!("use --listen [::]:{port}")));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(last: u8, port: u16) -> SocketAddr {
        ([10, 0, 0, last], port).into()
    }

    const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7420);

    #[test]
    fn unpinned_address_follows_the_routes() {
        let routes = |to: &[u8]| -> Vec<IpAddr> { to.iter().map(|last| addr(*last, 0).ip()).collect() };
        let current = addr(5, 0).ip();
        assert_eq!(select_address(current, ANY, &routes(&[])), addr(5, 7420), "no route says nothing");
        assert_eq!(select_address(current, ANY, &routes(&[9, 9, 5])), addr(5, 7420), "it is one of several");
        assert_eq!(select_address(current, ANY, &routes(&[8, 9, 9])), addr(9, 7420), "it is gone");
        assert_eq!(select_address(current, addr(7, 1), &routes(&[9])), addr(7, 1), "one interface was named");
    }

    #[test]
    fn pinned_address_persists_until_replaced() {
        let record = |advertise| HostRecord { location: String::new(), advertise };
        let (own, recorded) = ([addr(5, 0).ip()], (addr(5, 7420), ANY));
        assert_eq!(pinned_address(Some(addr(1, 1)), Some(&record(Some(addr(2, 2)))), recorded, &own), Some(addr(1, 1)));
        assert_eq!(pinned_address(None, Some(&record(Some(addr(2, 2)))), recorded, &own), Some(addr(2, 2)));
        assert_eq!(pinned_address(None, Some(&record(None)), (addr(9, 9), ANY), &own), None);
    }

    #[test]
    fn legacy_address_is_pinned_unless_detectable() {
        let own = [addr(5, 0).ip()];
        let pinned = |recorded, listen| pinned_address(None, None, (recorded, listen), &own);
        assert_eq!(pinned(addr(5, 7420), ANY), None);
        assert_eq!(pinned(addr(5, 30_000), ANY), Some(addr(5, 30_000)), "a forwarded port");
        assert_eq!(pinned(addr(99, 7420), ANY), Some(addr(99, 7420)), "a router's address");
        assert_eq!(pinned(addr(6, 1), addr(6, 1)), None);
        assert_eq!(pinned(addr(5, 7420), addr(6, 1)), Some(addr(5, 7420)));
    }

    #[test]
    fn unreachable_node_gossips_port_zero() {
        let advertised = AdvertisedAddress::new(addr(5, 7420));
        assert_eq!((advertised.for_gossip(), advertised.to_string()), (addr(5, 7420), "10.0.0.5:7420".into()));
        assert!(advertised.set_reachable(false) && !advertised.set_reachable(false));
        assert_eq!((advertised.for_gossip(), advertised.current()), (addr(5, 0), addr(5, 7420)));
    }
}
