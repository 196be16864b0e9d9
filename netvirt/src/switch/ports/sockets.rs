//! Lists and aborts the sockets of a machine through `sock_diag(7)`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use fabric::model::PortKind;

use crate::switch::netlink::{Netlink, find};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_SKV6ONLY: u16 = 11;
/// Socket states, as bit masks.
const LISTENING: u32 = 1 << 10;
const UNCONNECTED: u32 = 1 << 7;
/// `ESTABLISHED`, `SYN_SENT`, `FIN_WAIT1` and `FIN_WAIT2`.
const AWAITING_PEER: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5;
/// Size of `inet_diag_sockid`, which starts with the local port, the remote port and the local address.
const ID_BYTES: usize = 48;
/// Size of `inet_diag_msg`, and the position of the id in it.
const MESSAGE_BYTES: usize = 72;
const ID_OFFSET: usize = 4;

/// Encodes an `inet_diag_req_v2`.
fn request(family: i32, kind: PortKind, states: u32, id: &[u8; ID_BYTES]) -> Vec<u8> {
    let protocol = if kind == PortKind::Udp { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };
    [&[family as u8, protocol as u8, 0, 0][..], &states.to_ne_bytes(), id].concat()
}

fn id_of(message: &[u8]) -> Option<&[u8; ID_BYTES]> {
    message.get(ID_OFFSET..)?.first_chunk()
}

/// Calls `visit` with each address that accepts new clients. A dual-stack socket has both wildcard addresses.
pub(super) fn listeners(diag: &Netlink, kind: PortKind, visit: &mut dyn FnMut(SocketAddr)) -> io::Result<()> {
    let states = if kind == PortKind::Udp { UNCONNECTED } else { LISTENING };
    for family in [libc::AF_INET, libc::AF_INET6] {
        diag.dump(SOCK_DIAG_BY_FAMILY, &request(family, kind, states, &[0; ID_BYTES]), &mut |message| {
            let Some(address) = local_address(family, message) else { return };
            visit(address);
            let v6_only = message.get(MESSAGE_BYTES..).and_then(|rest| find(rest, &[INET_DIAG_SKV6ONLY]));
            if address.ip().is_unspecified() && matches!(v6_only, Some([0])) {
                visit((Ipv4Addr::UNSPECIFIED, address.port()).into());
            }
        })?;
    }
    Ok(())
}

/// `None` for a socket that is bound to an interface, since it accepts nothing from the port link.
fn local_address(family: i32, message: &[u8]) -> Option<SocketAddr> {
    let id = id_of(message)?;
    let (port, address, interface) = (u16::from_be_bytes([id[0], id[1]]), &id[4..20], &id[36..40]);
    let ip = match family {
        libc::AF_INET => IpAddr::from(*address.first_chunk::<4>()?),
        _ => IpAddr::from(*address.first_chunk::<16>()?).to_canonical(),
    };
    (interface == [0; 4]).then_some(SocketAddr::new(ip, port))
}

/// Aborts the IPv4 TCP connections that wait for their peer. Needs `CONFIG_INET_DIAG_DESTROY`.
pub(super) fn abort_connections(diag: &Netlink) -> io::Result<()> {
    let select = |id: &[u8; ID_BYTES]| request(libc::AF_INET, PortKind::Tcp, AWAITING_PEER, id);
    let mut requests = Vec::new();
    diag.dump(SOCK_DIAG_BY_FAMILY, &select(&[0; ID_BYTES]), &mut |found| requests.extend(id_of(found).map(select)))?;
    let mut result = Ok(());
    for request in requests {
        match diag.execute(SOCK_DESTROY, &request) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => result = Err(error),
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use libc::NETLINK_SOCK_DIAG;

    use super::*;

    #[test]
    fn listener_is_listed_with_its_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut found = Vec::new();
        listeners(&Netlink::open(NETLINK_SOCK_DIAG).unwrap(), PortKind::Tcp, &mut |it| found.push(it)).unwrap();
        assert!(found.contains(&listener.local_addr().unwrap()), "{found:?}");
    }
}
