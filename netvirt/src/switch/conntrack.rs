//! Lists and deletes the conntrack entries of the calling thread's network namespace. The constants are from
//! `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use fabric::model::PortKind;
use libc::NETLINK_NETFILTER;

use super::netlink::{Netlink, attribute, find};

const MSG_CT_GET: u16 = 1 << 8 | 1;
const MSG_CT_DELETE: u16 = 1 << 8 | 2;
/// The `nfgenmsg` header: address family, version and resource id. Family zero matches both IPv4 and IPv6.
const ALL_FAMILIES: [u8; 4] = [0; 4];

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_MARK: u16 = 8;
const CTA_MARK_MASK: u16 = 21;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// `CTA_PROTOINFO`, `CTA_PROTOINFO_TCP`, `CTA_PROTOINFO_TCP_STATE`.
const TCP_STATE_PATH: [u16; 3] = [4, 1, 1];
/// `TCP_CONNTRACK_ESTABLISHED`, `FIN_WAIT` and `CLOSE_WAIT`.
const TCP_OPEN_STATES: [u8; 3] = [3, 4, 5];
const TCP_CONNTRACK_SYN_SENT: u8 = 1;
const IPS_DST_NAT: u32 = 1 << 5;

/// The attributes that describe one end of a tuple.
struct End {
    v4: u16,
    v6: u16,
    port: u16,
}
const SOURCE: End = End { v4: 1, v6: 3, port: 2 };
const DESTINATION: End = End { v4: 2, v6: 4, port: 3 };

/// A TCP connection or UDP flow whose destination was translated.
#[derive(Debug, Clone, Copy)]
pub struct Flow {
    pub kind: PortKind,
    pub client: SocketAddr,
    /// The address that the client contacted.
    pub published: SocketAddr,
    pub backend: SocketAddr,
    /// Whether this is a TCP connection on which the client may be waiting.
    pub is_open: bool,
    /// Whether this is a TCP handshake that the machine has not answered.
    pub is_connecting: bool,
}

/// Deletes the entries with this mark. Their next packets are treated as new connections.
pub(super) fn delete_by_mark(mark: u32) -> io::Result<()> {
    let filter = [attribute(CTA_MARK, &mark.to_be_bytes()), attribute(CTA_MARK_MASK, &[0xff; 4])].concat();
    Netlink::open(NETLINK_NETFILTER)?.execute(MSG_CT_DELETE, &[&ALL_FAMILIES[..], &filter].concat())
}

/// Deletes and returns the flows that `is_stale` selects.
pub(super) fn delete_flows(is_stale: &dyn Fn(&Flow) -> bool) -> io::Result<Vec<Flow>> {
    let (lister, deleter) = (Netlink::open(NETLINK_NETFILTER)?, Netlink::open(NETLINK_NETFILTER)?);
    let request = [&ALL_FAMILIES[..], &attribute(CTA_STATUS, &IPS_DST_NAT.to_be_bytes())].concat();
    let mut deleted = Vec::new();
    lister.dump(MSG_CT_GET, &request, &mut |entry| {
        // A listed entry is a valid request for its own deletion, which fails if it has expired meanwhile.
        deleted
            .extend(parse_flow(entry).filter(|flow| is_stale(flow) && deleter.execute(MSG_CT_DELETE, entry).is_ok()));
    })?;
    Ok(deleted)
}

fn parse_flow(entry: &[u8]) -> Option<Flow> {
    let attributes = entry.get(ALL_FAMILIES.len()..)?;
    let (original, reply) = (find(attributes, &[CTA_TUPLE_ORIG])?, find(attributes, &[CTA_TUPLE_REPLY])?);
    let kind = match i32::from(*find(original, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM])?.first()?) {
        libc::IPPROTO_TCP => PortKind::Tcp,
        libc::IPPROTO_UDP => PortKind::Udp,
        _ => return None,
    };
    let is_open = matches!(find(attributes, &TCP_STATE_PATH), Some([state]) if TCP_OPEN_STATES.contains(state));
    let is_connecting = matches!(find(attributes, &TCP_STATE_PATH), Some([TCP_CONNTRACK_SYN_SENT]));
    let (published, backend) = (parse_end(original, DESTINATION)?, parse_end(reply, SOURCE)?);
    // Kernels before 5.15 ignore the status filter.
    (published != backend).then_some(Flow {
        kind,
        client: parse_end(original, SOURCE)?,
        published,
        backend,
        is_open,
        is_connecting,
    })
}

fn parse_end(tuple: &[u8], end: End) -> Option<SocketAddr> {
    let ip = match find(tuple, &[CTA_TUPLE_IP, end.v4]) {
        Some(v4) => IpAddr::from(*v4.first_chunk::<4>()?),
        None => IpAddr::from(*find(tuple, &[CTA_TUPLE_IP, end.v6])?.first_chunk::<16>()?),
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*find(tuple, &[CTA_TUPLE_PROTO, end.port])?.first_chunk()?)))
}
