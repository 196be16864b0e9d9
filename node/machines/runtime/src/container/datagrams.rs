//! Relays datagrams to machines' UDP ports. Each client gets its own socket in the machine's network namespace, so that
//! replies can be routed back to that client. The client's address is preserved where possible.
#![expect(clippy::disallowed_methods, reason = "reads kernel tables in a machine's network namespace")]

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};

use super::dial::{Destination, is_external};
use super::reply_routing::in_namespace;
use crate::client_ip;
use crate::protocol::Request;
use crate::{Duplex, RuntimeError};

/// Size of the largest datagram plus its 2-byte length prefix.
const FRAME_BYTES_MAX: usize = 2 + u16::MAX as usize;

impl Destination {
    /// Opens a stream of datagrams to a UDP port of a machine.
    pub(super) async fn connect_udp(
        &self,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        let (id, mut updates) = (self.id, self.status.clone());
        let pid = updates.borrow().line.pid;
        let namespace = self.request(Request::Network).await?;
        let refused = |source| RuntimeError::Connect { id, port, source };
        let is_external = client.is_some_and(is_external);
        let client = match self.preservable(client) {
            Some(client) if self.udp_rules.load(id, pid, &namespace).await => Some(client),
            _ => None,
        };
        let socket = match self.guest_address {
            Some(guest) => {
                in_namespace(&namespace, || connect_socket(SocketAddr::new(guest, port), None)).and_then(into_async)
            }
            None => connect_in(&namespace, port, client, is_external),
        };
        let socket = socket.map_err(refused)?;
        let (near, far) = tokio::io::duplex(FRAME_BYTES_MAX);
        tokio::spawn(async move {
            // Stop relaying when the machine exits. A client that only receives would never notice the exit, and its
            // socket would keep the machine's network namespace alive.
            let exited = async {
                let _ = updates.wait_for(|status| !status.up || status.line.pid != pid).await;
            };
            tokio::select! {
                biased;
                () = exited => {}
                _ = relay(far, socket) => {}
            }
        });
        Ok(Box::new(near))
    }
}

/// Connects a socket to a UDP port in a network namespace. Fails with [`io::ErrorKind::ConnectionRefused`] if nothing
/// listens there.
fn connect_in(
    namespace: &OwnedFd,
    port: u16,
    client: Option<SocketAddr>,
    is_external: bool,
) -> io::Result<tokio::net::UdpSocket> {
    let inside = || {
        let tables = ["udp", "udp6"].map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")));
        let tables: String = tables.into_iter().flatten().collect();
        let bound = bound_addresses(&tables, port);
        // A server bound to `::` may be IPv6-only and unable to serve IPv4 clients. Detect this by checking whether the
        // port can still be bound for IPv4.
        let is_free = || !bound.iter().any(IpAddr::is_ipv4) && UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
        let is_accepted = |source: &SocketAddr| source.is_ipv6() || !is_free();
        let preserved = client.filter(is_accepted).and_then(|client| {
            let unrouted = || client_ip::add_unrouted_reply_rule(client.ip(), port).ok();
            Some((client, reply_source_ip(client).or_else(unrouted)?))
        });
        let node = client_ip::NODE_ADDRESSES.into_iter().map(|ip| SocketAddr::new(ip, 0));
        let node = node.filter(|source| is_external && is_accepted(source) && client_ip::add_node_routes().is_ok());
        let node = node.filter_map(|source| Some((source, reply_source_ip(source)?)));
        let attempts = candidate_addresses(&bound, preserved.into_iter().chain(node));
        let mut sockets = attempts.filter_map(|(ip, client)| connect_socket(SocketAddr::new(ip, port), client).ok());
        sockets.next().ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))
    };
    into_async(in_namespace(namespace, inside)?)
}

fn into_async(socket: UdpSocket) -> io::Result<tokio::net::UdpSocket> {
    socket.set_nonblocking(true)?;
    tokio::net::UdpSocket::from_std(socket)
}

/// A socket connected to `to`, and bound to the client's address if given.
fn connect_socket(to: SocketAddr, client: Option<SocketAddr>) -> io::Result<UdpSocket> {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let fd = socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    if let Some(client) = client {
        client_ip::bind_as(&fd, client)?;
    }
    let fd = UdpSocket::from(fd);
    fd.connect(to)?;
    Ok(fd)
}

/// The source address of replies to `client` from a wildcard socket; `None` if there is no route to the client.
fn reply_source_ip(client: SocketAddr) -> Option<IpAddr> {
    Some(connect_socket(client, None).ok()?.local_addr().ok()?.ip())
}

/// Lists the server addresses to try, in order, for a server bound to `bound`. Each is paired with one of the `sources`
/// if that can be used. A source comes with the address from which a wildcard socket would reply to it.
fn candidate_addresses(
    bound: &[IpAddr],
    sources: impl Iterator<Item = (SocketAddr, IpAddr)>,
) -> impl Iterator<Item = (IpAddr, Option<SocketAddr>)> {
    let by_client = sources.flat_map(move |(client, local)| {
        let targets = bound.iter().filter_map(move |ip| match ip {
            IpAddr::V4(ip) if ip.is_unspecified() => Some(local).filter(IpAddr::is_ipv4),
            IpAddr::V6(ip) if ip.is_unspecified() => Some(local),
            ip => Some(*ip).filter(|ip| ip.is_ipv4() == client.is_ipv4()),
        });
        targets.map(move |ip| (ip, Some(client)))
    });
    let (v4, v6) = (IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST));
    let mut plain: Vec<IpAddr> = Vec::new();
    for ip in bound {
        match ip {
            _ if !ip.is_unspecified() => plain.push(*ip),
            IpAddr::V4(_) => plain.push(v4),
            // Also try IPv4: on a host without IPv6, a socket bound to `::` receives only IPv4.
            IpAddr::V6(_) => plain.extend([v6, v4]),
        }
    }
    plain.sort_by_key(|ip| !ip.is_loopback());
    by_client.chain(plain.into_iter().map(|ip| (ip, None)))
}

/// The addresses bound to a UDP port, from `/proc/net/udp` and `/proc/net/udp6`.
fn bound_addresses(tables: &str, port: u16) -> Vec<IpAddr> {
    let bound = tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, peer) = (fields.next()?.split_once(':')?, fields.next()?);
        // Skip connected sockets, which receive datagrams only from their peer.
        let is_match = u16::from_str_radix(local.1, 16) == Ok(port) && peer.ends_with(":0000");
        parse_proc_address(local.0).filter(|_| is_match)
    });
    bound.collect()
}

/// Parses an address as the kernel prints it: 32-bit words in host byte order.
fn parse_proc_address(digits: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(digits.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    match digits.len() {
        8 => Some(word(0)?.into()),
        32 => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?];
            let bytes: [u8; 16] = words.concat().try_into().ok()?;
            Some(IpAddr::from(bytes).to_canonical())
        }
        _ => None,
    }
}

/// Relays datagrams, length-prefixed on the stream, until either side fails. The socket fails once nothing listens on
/// the port.
async fn relay(stream: DuplexStream, socket: tokio::net::UdpSocket) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    tokio::try_join!(to_machine(reader, &socket), to_client(&socket, writer)).map(drop)
}

async fn to_machine(mut from: impl AsyncRead + Unpin, socket: &tokio::net::UdpSocket) -> io::Result<()> {
    loop {
        let mut datagram = vec![0; from.read_u16().await?.into()];
        from.read_exact(&mut datagram).await?;
        socket.send(&datagram).await?;
    }
}

async fn to_client(socket: &tokio::net::UdpSocket, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frame: Vec<u8> = Vec::with_capacity(FRAME_BYTES_MAX);
    loop {
        frame.clear();
        frame.extend([0; 2]);
        let length = socket.recv_buf(&mut frame).await? as u16;
        frame[..2].copy_from_slice(&length.to_be_bytes());
        to.write_all(&frame).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_follow_the_bound_addresses() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops
   33: 00000000:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 1580443 2 0 0
   34: 0100007F:0036 0700007F:BB66 01 00000000:00000000 00:00000000 00000000     0        0 1580504 2 0 0
   35: 0500090A:0037 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 1580504 2 0 0
   36: 0500090A:0038 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 1580504 2 0 0
   37: 00000000000000000000000000000000:0038 00000000000000000000000000000000:0000 07 00000000:00000000 0 0
   38: 0000000000000000FFFF00000500090A:0039 00000000000000000000000000000000:0000 07 00000000:00000000 0 0
";
        let found = |port, preserved: Option<(SocketAddr, IpAddr)>| {
            let bound = bound_addresses(table, port);
            let attempts = candidate_addresses(&bound, preserved.into_iter());
            let labels = attempts.map(|(ip, client)| if client.is_some() { format!("{ip}!") } else { ip.to_string() });
            labels.collect::<Vec<_>>().join(" ")
        };
        let all = ["127.0.0.1", "", "10.9.0.5", "::1 127.0.0.1 10.9.0.5", "10.9.0.5"];
        // The table is as little-endian hosts print it.
        let ports = [0x35, 0x36, 0x37, 0x38, 0x39];
        assert_eq!(ports.map(|port| found(port, None)), all.map(str::to_owned));

        // With a preserved client address, the server is reached at its reply address.
        let client = |client: &str, own: &str| -> Option<(SocketAddr, IpAddr)> {
            Some((client.parse().unwrap(), own.parse().unwrap()))
        };
        let v4 = client("192.0.2.7:5000", "10.9.0.5");
        let all = [
            "10.9.0.5! 127.0.0.1",
            "",
            "10.9.0.5! 10.9.0.5",
            "10.9.0.5! 10.9.0.5! ::1 127.0.0.1 10.9.0.5",
            "10.9.0.5! 10.9.0.5",
        ];
        assert_eq!(ports.map(|port| found(port, v4)), all.map(str::to_owned));
        let v6 = client("[2001:db8::7]:5000", "fd09::5");
        let all = ["127.0.0.1", "", "10.9.0.5", "fd09::5! ::1 127.0.0.1 10.9.0.5", "10.9.0.5"];
        assert_eq!(ports.map(|port| found(port, v6)), all.map(str::to_owned));
    }
}
