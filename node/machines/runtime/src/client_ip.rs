//! Preserves client addresses at machines' published ports.
//!
//! A node connects to a machine from a socket bound to the client's address. Replies to that address must return to
//! this socket instead of leaving the machine. The socket's packets therefore carry a mark, which the kernel copies to
//! replies, and a route in the machine's network namespace sends marked packets back. The machine only sees one or two
//! more lines in `ip rule`.
//!
//! The kernel does not mark UDP replies. [`UDP_REPLY_RULES`] does that for machines with UDP clients.
//!
//! If an external client's address cannot be preserved, the node connects from [`NODE_ADDRESSES`], so that the client
//! does not look local.
#![expect(clippy::disallowed_methods, reason = "accesses sysctls, not the data directory")]

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use fabric::model::GUEST_FACING_IP;
use nix::errno::Errno;
use nix::sys::socket::{self, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, setsockopt, sockopt};
use rtnetlink::packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage};

use crate::sys;

/// The fwmark of packets between a node's socket and a machine. The value is "sn" in ASCII.
const MARK: u32 = 0x736e;
/// The routing table for marked packets.
const TABLE: u32 = 7374;
/// The routing table of the link on which the host's kernel delivers published ports.
const PORT_LINK_TABLE: u32 = 7375;
/// The routing table for UDP replies that have no other route. Its rules follow those of the main table.
const UNROUTED_TABLE: u32 = 7376;
const UNROUTED_PRIORITY: u32 = 40_000;
/// Interface index of `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;
/// Buffer size for one netlink response, which echoes the request on error.
const RESPONSE_BYTES: usize = 1_024;
/// The kernel sends a listing in datagrams of at most this size.
const LISTING_BYTES: usize = 32 * 1_024;

/// The source addresses that stand in for external clients. VMs see the same IPv4 address.
pub(crate) const NODE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(GUEST_FACING_IP), IpAddr::V6(Ipv6Addr::new(0xfd73, 0x6d61, 0x7274, 0, 0, 0, 0, 1))];
/// Destinations that reach only wildcard listeners, even without a network. They differ from the source, because some
/// servers treat a client with their own address as local.
pub(crate) const WILDCARD_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(169, 254, 0, 2)), IpAddr::V6(Ipv6Addr::new(0xfd73, 0x6d61, 0x7274, 0, 0, 0, 0, 2))];
pub(crate) const LOOPBACK_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Selects the address with the IP version of `other`.
pub(crate) fn same_version([v4, v6]: [IpAddr; 2], other: IpAddr) -> IpAddr {
    if other.is_ipv4() { v4 } else { v6 }
}

/// nftables rules that mark UDP replies to recent clients. A client stays in the nftables set for longer than the node
/// tracks it. Datagrams to other hosts must not loop back on the reply routes. The rules can be reloaded at any time.
pub(crate) const UDP_REPLY_RULES: &str = "
add table inet smartnode-clients
add set inet smartnode-clients v4 { type ipv4_addr . inet_service; size 65535; flags dynamic, timeout; timeout 130s; }
add set inet smartnode-clients v6 { type ipv6_addr . inet_service; size 65535; flags dynamic, timeout; timeout 130s; }
add chain inet smartnode-clients answers { type route hook output priority -150; }
flush chain inet smartnode-clients answers
add rule inet smartnode-clients answers meta l4proto != udp accept
add rule inet smartnode-clients answers meta mark 0x736e update @v4 { ip saddr . udp sport } accept
add rule inet smartnode-clients answers meta mark 0x736e update @v6 { ip6 saddr . udp sport } accept
add rule inet smartnode-clients answers ip daddr . udp dport @v4 meta mark set 0x736e accept
add rule inet smartnode-clients answers ip6 daddr . udp dport @v6 meta mark set 0x736e accept
add rule inet smartnode-clients answers ip saddr 127.0.0.1 fib daddr type { unicast, unreachable } drop
add rule inet smartnode-clients answers ip6 saddr ::1 fib daddr type { unicast, unreachable } drop
";

/// The client address to present to a machine. `None` for addresses such as loopback or link-local ones, which are
/// meaningless in another network namespace.
pub(crate) fn routable(client: SocketAddr) -> Option<SocketAddr> {
    let ip = client.ip().to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(_) => false,
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_routable = !is_link_local && !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast();
    is_routable.then(|| SocketAddr::new(ip, client.port()))
}

/// Binds a socket in a machine's network to a client's address, using another port if the client's is taken.
pub(crate) fn bind_as(fd: &impl AsFd, client: SocketAddr) -> io::Result<()> {
    setsockopt(fd, sockopt::Mark, &MARK)?;
    // `IP_TRANSPARENT` also applies to IPv6 sockets.
    setsockopt(fd, sockopt::IpTransparent, &true)?;
    let bind = |port| {
        let address = SockaddrStorage::from(SocketAddr::new(client.ip(), port));
        socket::bind(fd.as_fd().as_raw_fd(), &address)
    };
    match bind(client.port()) {
        Err(Errno::EADDRINUSE) => Ok(bind(0)?),
        bound => Ok(bound?),
    }
}

/// Binds a TCP socket in a machine's network to the node's address, for a connection to `to`.
pub(crate) fn bind_as_node(fd: &impl AsFd, to: IpAddr) -> io::Result<()> {
    // Only IPv4 accepts a local route in place of an address.
    setsockopt(fd, sockopt::IpFreebind, &to.is_ipv6())?;
    // A port that `bind` chooses cannot be reused during TIME_WAIT.
    setsockopt(fd, sockopt::IpBindAddressNoPort, &true)?;
    let address = SockaddrStorage::from(SocketAddr::new(same_version(NODE_ADDRESSES, to), 0));
    Ok(socket::bind(fd.as_fd().as_raw_fd(), &address)?)
}

/// Makes [`NODE_ADDRESSES`] and [`WILDCARD_ADDRESSES`] local in the calling thread's network namespace, without adding
/// them to an interface. Idempotent.
pub(crate) fn add_node_routes() -> io::Result<()> {
    let route = |ip: &IpAddr| {
        let mut route = local_route(family_of(*ip), libc::RT_TABLE_LOCAL.into());
        route.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        route.attributes.push(RouteAttribute::Destination((*ip).into()));
        RouteNetlinkMessage::NewRoute(route)
    };
    // The IPv4 source comes last, so a concurrent connection that can bind to it finds all other routes.
    let addresses: Vec<IpAddr> = NODE_ADDRESSES.into_iter().chain(WILDCARD_ADDRESSES).rev().collect();
    let results = send_batch(addresses.iter().map(route).collect())?;
    // IPv6 may be disabled.
    addresses.iter().zip(results).filter(|(ip, _)| ip.is_ipv4()).try_for_each(|(_, result)| result)
}

/// Lets a UDP server on `port` reply to a client to which the machine has no route. Other sockets still fail at once,
/// and fall back to another IP version. Returns the source address of the replies.
pub(crate) fn add_unrouted_reply_rule(client: IpAddr, port: u16) -> io::Result<IpAddr> {
    let source = same_version(LOOPBACK_ADDRESSES, client);
    let mut route = local_route(family_of(client), UNROUTED_TABLE);
    route.attributes.push(RouteAttribute::PrefSource(source.into()));
    let mut rule = table_rule(family_of(client), UNROUTED_TABLE, UNROUTED_PRIORITY);
    rule.attributes.extend([
        RuleAttribute::IifName("lo".to_owned()),
        RuleAttribute::IpProtocol(IpProtocol::Udp),
        RuleAttribute::SourcePortRange(RulePortRange::new(port, port)),
    ]);
    let results = send_batch(vec![RouteNetlinkMessage::NewRoute(route), RouteNetlinkMessage::NewRule(rule)])?;
    results.into_iter().collect::<io::Result<()>>().map(|()| source)
}

/// The address of the port link in the calling thread's network namespace, in the IP version of `client`.
pub(crate) fn port_link_address(client: IpAddr) -> io::Result<Option<IpAddr>> {
    let mut filter = RuleMessage::default();
    filter.header.family = family_of(client);
    let kernel = send(vec![RouteNetlinkMessage::GetRule(filter)], NLM_F_DUMP)?;
    // Rules are listed by priority, so the link's rule is in the first datagram.
    let mut bytes = vec![0; LISTING_BYTES];
    let length = socket::recv(kernel.as_raw_fd(), &mut bytes, MsgFlags::MSG_DONTWAIT)?;
    let mut rest = &bytes[..length];
    while let Ok(message) = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest) {
        rest = rest.get(message.header.length as usize..).unwrap_or_default();
        let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRule(rule)) = message.payload else { break };
        let source = |it: &RuleAttribute| if let RuleAttribute::Source(ip) = it { Some(*ip) } else { None };
        let source = rule.attributes.iter().find_map(source);
        if source.is_some() && rule.attributes.contains(&RuleAttribute::Table(PORT_LINK_TABLE)) {
            return Ok(source);
        }
    }
    Ok(None)
}

fn family_of(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// Sets up return routing for client addresses in the calling thread's network namespace. Idempotent.
pub(crate) fn add_return_routes() -> io::Result<()> {
    let set = |name: &str| std::fs::write(format!("/proc/sys/net/{name}"), "1");
    // The route requires the loopback interface to be up.
    sys::loopback_up()?;
    // Accepted connections inherit the mark. Resets belong to no connection, so they need `fwmark_reflect`.
    set("ipv4/tcp_fwmark_accept")?;
    set("ipv4/fwmark_reflect")?;
    let marked = |family| {
        let mut rule = table_rule(family, TABLE, 0);
        rule.attributes.push(RuleAttribute::FwMark(MARK));
        RouteNetlinkMessage::NewRule(rule)
    };
    let (v4, v6) = (AddressFamily::Inet, AddressFamily::Inet6);
    let route = |family| RouteNetlinkMessage::NewRoute(local_route(family, TABLE));
    let results = send_batch(vec![route(v4), marked(v4), route(v6), marked(v6)])?;
    // Ignore IPv6 failures, since the host may have IPv6 disabled.
    let _ = set("ipv6/fwmark_reflect");
    results.into_iter().take(2).collect()
}

/// Adds return routing for UDP servers that listen only on 127.0.0.1. The fwmark rule does not cover them, because the
/// kernel rejects packets from a loopback address to other addresses before it checks the mark.
pub(crate) fn add_loopback_rule() -> io::Result<()> {
    let mut rule = table_rule(AddressFamily::Inet, TABLE, 0);
    rule.header.src_len = 8;
    rule.attributes.push(RuleAttribute::Source([127, 0, 0, 0].into()));
    rule.attributes.push(RuleAttribute::IifName("lo".to_owned()));
    send_batch(vec![RouteNetlinkMessage::NewRule(rule)])?.into_iter().collect()
}

/// A route that delivers all packets locally.
fn local_route(family: AddressFamily, table: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family;
    route.header.protocol = RouteProtocol::Kernel;
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;
    route.attributes = vec![RouteAttribute::Table(table), RouteAttribute::Oif(LOOPBACK_INDEX)];
    route
}

/// A routing rule that selects `table`. Priority 0 puts it before the rules of any VPN client in the machine. Its
/// protocol is `kernel`, so that network managers do not remove it as a foreign rule.
fn table_rule(family: AddressFamily, table: u32, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Table(table),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    rule
}

/// Sends netlink requests, and returns the socket that has the responses.
fn send(messages: Vec<RouteNetlinkMessage>, flags: u16) -> io::Result<OwnedFd> {
    let family = socket::AddressFamily::Netlink;
    let kernel = socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let mut batch = Vec::new();
    for message in messages {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        request.emit(&mut batch).map_err(io::Error::other)?;
    }
    socket::send(kernel.as_raw_fd(), &batch, MsgFlags::empty())?;
    Ok(kernel)
}

/// Creates routes and rules in one batch, and returns each result. `EEXIST` counts as success.
fn send_batch(messages: Vec<RouteNetlinkMessage>) -> io::Result<Vec<io::Result<()>>> {
    let count = messages.len();
    let kernel = send(messages, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?;
    let response = |_| -> io::Result<()> {
        let mut bytes = [0; RESPONSE_BYTES];
        // The kernel has responded by the time `send` returns.
        let length = socket::recv(kernel.as_raw_fd(), &mut bytes, MsgFlags::MSG_DONTWAIT)?;
        let response =
            NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes[..length]).map_err(io::Error::other)?;
        match response.payload {
            NetlinkPayload::Error(error) if ![0, -libc::EEXIST].contains(&error.code) => Err(error.to_io()),
            _ => Ok(()),
        }
    };
    Ok((0..count).map(response).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routable_client_addresses_are_preserved() {
        let shown = |client: &str| routable(client.parse().unwrap()).map(|client| client.to_string());
        assert_eq!(shown("[::ffff:192.0.2.7]:5000").as_deref(), Some("192.0.2.7:5000"));
        assert_eq!(shown("[2001:db8::7]:5000").as_deref(), Some("[2001:db8::7]:5000"));
        for local in ["127.0.0.1:1", "[::1]:1", "[fe80::1]:1", "0.0.0.0:1", "[::]:1", "224.0.0.1:1", "[ff02::1]:1"] {
            assert_eq!(shown(local), None, "{local}");
        }
    }

    #[test]
    fn nft_rules_use_the_socket_mark() {
        assert_eq!(UDP_REPLY_RULES.matches(&format!("{MARK:#x}")).count(), 4);
    }
}
