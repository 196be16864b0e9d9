//! The address at which peers reach this node.
//!
//! An operator may name the address (`--advertise`), which is remembered, or one interface (`--listen`). Otherwise the node
//! works its address out from the routes to its peers, at each start and while it runs, since a host may be given another one
//! at any time. Peers hear of a new address by membership, before anything else, and make their connections anew.

mod following;

use std::cmp::Reverse;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use fabric::model::{Hidden, NodeState};
use fabric::seams::{Seams, Udp};
use smartnode_settings::config::NodeOptions;
use smartnode_settings::dir::{ClusterFile, HostNote};
use smartnode_settings::error::{CliError, Exit};
use tokio::sync::watch;

use crate::host::Host;
use crate::start::{NodeConfig, StartError, known_peers, parse_address};

pub use following::{follow, follow_peers};

/// Most peers whose routes are looked at.
const ROUTES_MAX: usize = 8;
/// An address for documentation (RFC 5737). The route to it is that to any other host.
const ANY_HOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// The present address at which peers reach this node. Clones share it.
#[derive(Debug, Clone)]
pub struct Advertised {
    address: watch::Sender<SocketAddr>,
    reached: watch::Sender<bool>,
    hidden: watch::Sender<Option<Hidden>>,
}

impl fmt::Display for Advertised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.now())
    }
}

impl Advertised {
    /// The address at the node's start. It counts as reachable.
    pub fn new(address: SocketAddr) -> Self {
        Advertised {
            address: watch::Sender::new(address),
            reached: watch::Sender::new(true),
            hidden: watch::Sender::new(None),
        }
    }

    /// The address.
    pub fn now(&self) -> SocketAddr {
        *self.address.borrow()
    }

    /// The address whenever it changes.
    pub fn changes(&self) -> watch::Receiver<SocketAddr> {
        self.address.subscribe()
    }

    /// Notes whether peers can open connections to it. Returns whether that has changed.
    pub fn set_reached(&self, reached: bool) -> bool {
        self.reached.send_replace(reached) != reached
    }

    /// How this node is reached, if it is behind NAT.
    pub fn hidden(&self) -> Option<Hidden> {
        self.hidden.borrow().clone()
    }

    /// Notes that. Returns whether its public address has changed.
    pub fn set_hidden(&self, hidden: Option<Hidden>) -> bool {
        let ip = hidden.as_ref().map(|hidden| hidden.address.ip());
        self.hidden.send_replace(hidden).map(|before| before.address.ip()) != ip
    }

    /// The address as this node gossips it: without a port while no peer can open a connection to it.
    pub fn told(&self) -> SocketAddr {
        let address = self.now();
        let port = if *self.reached.borrow() { address.port() } else { 0 };
        SocketAddr::new(address.ip(), port)
    }
}

/// Whether a node says by gossip that no peer can open a connection to it.
pub fn says_unreached(said: &NodeState) -> bool {
    said.address.port() == 0
}

/// This node's address and host, as a start finds them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// Where peers reach it.
    pub address: SocketAddr,
    /// Where peers reached it before.
    pub before: SocketAddr,
    /// The address that the node listens on, if the operator has chosen none: the node then follows changes of its
    /// host's address.
    pub follows: Option<SocketAddr>,
    /// The host has started anew, or the directory is a copy.
    pub elsewhere: bool,
    /// The note for the next start; none if it would not change.
    pub note: Option<HostNote>,
}

/// Finds out the node's address, and whether its host or directory may be another one.
///
/// # Errors
/// When the recorded address is invalid, and the operator names none.
pub fn at_start(
    seams: &Seams,
    config: &NodeConfig,
    file: &ClusterFile,
    host: &dyn Host,
) -> Result<Standing, StartError> {
    let before = parse_address(&file.advertise).or_else(|error| config.advertise.ok_or(error))?;
    let Some(place) = seams.disk.place() else {
        let address = config.advertise.unwrap_or(before);
        return Ok(Standing { address, before, follows: None, elsewhere: false, note: None });
    };
    let noted = HostNote::load(&*seams.disk);
    let chosen = chosen(config.advertise, noted.as_ref(), (before, config.listen), &host.addresses());
    let address = chosen.unwrap_or_else(|| {
        let peers = known_peers(file).into_iter().map(|(_, address)| address);
        work_out(before.ip(), config.listen, &sources(&*seams.udp, config.listen, peers))
    });
    let elsewhere = noted.as_ref().is_none_or(|noted| noted.place != place);
    let note = Some(HostNote { place, advertise: chosen }).filter(|note| noted.as_ref() != Some(note));
    let follows = Some(config.listen).filter(|listen| chosen.is_none() && listen.ip().is_unspecified());
    Ok(Standing { address, before, follows, elsewhere, note })
}

/// The address that the operator has chosen, now or at an earlier start.
///
/// Versions before 0.3 did not record whether the operator had chosen the address. If the node could have worked it out
/// itself, it follows the host from now on. Any other address was named by the operator: that of a router in front of
/// the host, for example.
fn chosen(
    named: Option<SocketAddr>,
    noted: Option<&HostNote>,
    (recorded, listen): (SocketAddr, SocketAddr),
    own: &[IpAddr],
) -> Option<SocketAddr> {
    let worked_out = if listen.ip().is_unspecified() {
        own.contains(&recorded.ip()) && recorded.port() == listen.port()
    } else {
        recorded == listen
    };
    let before = noted.map_or(Some(recorded).filter(|_| !worked_out), |noted| noted.advertise);
    named.or(before)
}

/// The address of a node for which none was chosen. It keeps the present one while packets to any peer go out from it: a host
/// may have several.
fn work_out(present: IpAddr, listen: SocketAddr, sources: &[IpAddr]) -> SocketAddr {
    if !listen.ip().is_unspecified() {
        return listen;
    }
    let uses = |ip: IpAddr| sources.iter().filter(|source| **source == ip).count();
    let best = sources.iter().copied().max_by_key(|ip| (*ip == present, uses(*ip), Reverse(*ip)));
    SocketAddr::new(best.unwrap_or(present), listen.port())
}

/// The addresses from which packets to peers go out, without those at which peers could not answer.
fn sources(udp: &dyn Udp, listen: SocketAddr, peers: impl Iterator<Item = SocketAddr>) -> Vec<IpAddr> {
    let mut towards: Vec<SocketAddr> = peers.take(ROUTES_MAX).collect();
    if towards.is_empty() {
        towards.push(ANY_HOST);
    }
    let answered = |ip: &IpAddr| !ip.is_loopback() && (ip.is_ipv4() || listen.is_ipv6());
    towards.into_iter().filter_map(|peer| udp.source(peer)).filter(answered).collect()
}

/// The address of a node that founds or joins: as named, or the one that it listens on, or the source address of the route to
/// the peer.
///
/// # Errors
/// When there is no such route.
pub fn first(udp: &dyn Udp, options: &NodeOptions, peer: Option<SocketAddr>) -> Result<SocketAddr, CliError> {
    if let Some(named) = options.advertise {
        return Ok(named);
    }
    if !options.listen.ip().is_unspecified() {
        return Ok(options.listen);
    }
    match udp.source(peer.unwrap_or(ANY_HOST)) {
        Some(ip) if !ip.is_loopback() => Ok(SocketAddr::new(ip, options.listen.port())),
        _ => Err(CliError::new(Exit::Usage, "this host has no route that says at which address peers reach it")
            .hint("name it: --advertise IP:PORT")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(last: u8, port: u16) -> SocketAddr {
        ([10, 0, 0, last], port).into()
    }

    const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7420);

    #[test]
    fn an_address_that_nobody_chose_follows_the_routes() {
        let routes = |to: &[u8]| -> Vec<IpAddr> { to.iter().map(|last| at(*last, 0).ip()).collect() };
        let present = at(5, 0).ip();
        assert_eq!(work_out(present, ANY, &routes(&[])), at(5, 7420), "no route says nothing");
        assert_eq!(work_out(present, ANY, &routes(&[9, 9, 5])), at(5, 7420), "it is one of several");
        assert_eq!(work_out(present, ANY, &routes(&[8, 9, 9])), at(9, 7420), "it is gone");
        assert_eq!(work_out(present, at(7, 1), &routes(&[9])), at(7, 1), "one interface was named");
    }

    #[test]
    fn a_choice_is_remembered_until_there_is_another() {
        let note = |advertise| HostNote { place: String::new(), advertise };
        let (own, recorded) = ([at(5, 0).ip()], (at(5, 7420), ANY));
        assert_eq!(chosen(Some(at(1, 1)), Some(&note(Some(at(2, 2)))), recorded, &own), Some(at(1, 1)));
        assert_eq!(chosen(None, Some(&note(Some(at(2, 2)))), recorded, &own), Some(at(2, 2)));
        assert_eq!(chosen(None, Some(&note(None)), (at(9, 9), ANY), &own), None);
    }

    #[test]
    fn what_an_earlier_program_recorded_was_chosen_if_the_node_could_not_have_found_it() {
        let own = [at(5, 0).ip()];
        let chosen = |recorded, listen| chosen(None, None, (recorded, listen), &own);
        assert_eq!(chosen(at(5, 7420), ANY), None);
        assert_eq!(chosen(at(5, 30_000), ANY), Some(at(5, 30_000)), "a forwarded port");
        assert_eq!(chosen(at(99, 7420), ANY), Some(at(99, 7420)), "a router's address");
        assert_eq!(chosen(at(6, 1), at(6, 1)), None);
        assert_eq!(chosen(at(5, 7420), at(6, 1)), Some(at(5, 7420)));
    }

    #[test]
    fn a_node_that_no_peer_reaches_says_so() {
        let advertised = Advertised::new(at(5, 7420));
        assert_eq!((advertised.told(), advertised.to_string()), (at(5, 7420), "10.0.0.5:7420".into()));
        assert!(advertised.set_reached(false) && !advertised.set_reached(false));
        assert_eq!((advertised.told(), advertised.now()), (at(5, 0), at(5, 7420)));
    }
}
