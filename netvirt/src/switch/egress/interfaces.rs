//! Lists the interfaces of the calling thread's network namespace. Blocking.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use libc::NETLINK_ROUTE;

use crate::switch::netlink::{Netlink, find};

/// The sizes of `struct ifinfomsg` and `struct ifaddrmsg`.
const LINK_HEADER_BYTES: usize = 16;
const ADDRESS_HEADER_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct Interface {
    pub name: String,
    pub is_bridge: bool,
    /// Excludes link-local IPv6 addresses.
    pub addresses: Vec<IpAddr>,
}

/// The interface index and the attributes of a link, address or qdisc.
pub(super) fn split(body: &[u8], header_bytes: usize) -> Option<(u32, &[u8])> {
    Some((u32::from_ne_bytes(*body.get(4..)?.first_chunk::<4>()?), body.get(header_bytes..)?))
}

/// The interfaces by index.
pub(super) fn list() -> io::Result<BTreeMap<u32, Interface>> {
    let (netlink, mut interfaces) = (Netlink::open(NETLINK_ROUTE)?, BTreeMap::<u32, Interface>::new());
    netlink.dump(libc::RTM_GETLINK, &[0; LINK_HEADER_BYTES], &mut |body| interfaces.extend(parse_link(body)))?;
    netlink.dump(libc::RTM_GETADDR, &[0; ADDRESS_HEADER_BYTES], &mut |body| {
        if let Some((index, attributes)) = split(body, ADDRESS_HEADER_BYTES)
            && let Some(interface) = interfaces.get_mut(&index)
        {
            interface.addresses.extend(parse_address(attributes));
        }
    })?;
    Ok(interfaces)
}

fn parse_link(body: &[u8]) -> Option<(u32, Interface)> {
    let (index, attributes) = split(body, LINK_HEADER_BYTES)?;
    let name = String::from_utf8_lossy(find(attributes, &[libc::IFLA_IFNAME])?).trim_end_matches('\0').to_owned();
    let is_bridge = find(attributes, &[libc::IFLA_LINKINFO, libc::IFLA_INFO_KIND]) == Some(b"bridge\0".as_slice());
    Some((index, Interface { name, is_bridge, addresses: Vec::new() }))
}

fn parse_address(attributes: &[u8]) -> Option<IpAddr> {
    // On a point-to-point link, `IFA_ADDRESS` is the peer.
    let bytes = find(attributes, &[libc::IFA_LOCAL]).or_else(|| find(attributes, &[libc::IFA_ADDRESS]))?;
    match bytes.first_chunk::<16>() {
        Some(v6) => Some(Ipv6Addr::from(*v6)).filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6),
        None => Some(IpAddr::from(*bytes.first_chunk::<4>()?)),
    }
}
