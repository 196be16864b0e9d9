//! Network operations inside a machine's network namespace.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::BorrowedFd;
use std::time::Duration;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sched::{CloneFlags, setns};

use crate::client_ip;
use crate::limits::ADDRESSES_TRIED_MAX;

/// Maximum length of an HTTP status line.
const STATUS_BYTES_MAX: u64 = 1_024;

/// A bounded list of the current network namespace's routable addresses.
pub(crate) fn addresses() -> Vec<IpAddr> {
    let Ok(interfaces) = getifaddrs() else { return vec![] };
    interfaces.filter_map(|interface| routable_address(&interface)).take(ADDRESSES_TRIED_MAX).collect()
}

fn routable_address(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address.as_ref()?;
    let v4 = address.as_sockaddr_in().map(|v4| v4.ip()).filter(|ip| !ip.is_loopback() && !ip.is_link_local());
    let v6 = address.as_sockaddr_in6().map(|v6| v6.ip());
    let v6 = v6.filter(|ip| !ip.is_loopback() && !ip.is_unicast_link_local());
    v4.map(IpAddr::from).or(v6.map(IpAddr::from))
}

/// Sets up client address preservation in another network namespace. Returns the namespace's [`addresses`] and the
/// result of the setup.
///
/// # Panics
/// Panics if switching back fails: a supervisor must not keep running in a machine's network.
pub(crate) fn set_up_return_routes(
    namespace: BorrowedFd<'_>,
    host_namespace: BorrowedFd<'_>,
) -> (Vec<IpAddr>, io::Result<()>) {
    if let Err(errno) = setns(namespace, CloneFlags::CLONE_NEWNET) {
        return (vec![], Err(errno.into()));
    }
    let (ips, prepared) = (addresses(), client_ip::add_return_routes());
    setns(host_namespace, CloneFlags::CLONE_NEWNET).expect("the host network namespace is open");
    (ips, prepared)
}

/// Connects to `port` on the guest if one is given, otherwise on each local address in turn. Returns the last error if
/// all fail.
pub(crate) fn dial((guest, port): (Option<IpAddr>, u16), timeout: Duration) -> io::Result<TcpStream> {
    if let Some(guest) = guest {
        return TcpStream::connect_timeout(&SocketAddr::new(guest, port), timeout);
    }
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)];
    let mut last: io::Result<TcpStream> = Err(io::ErrorKind::ConnectionRefused.into());
    for ip in loopback.into_iter().chain(addresses()) {
        last = TcpStream::connect_timeout(&SocketAddr::new(ip, port), timeout);
        if last.is_ok() {
            break;
        }
    }
    last
}

/// Sends an HTTP GET and succeeds on a status of 200 to 399.
pub(crate) fn http_check(target: (Option<IpAddr>, u16), path: &str, timeout: Duration) -> io::Result<()> {
    let mut stream = dial(target, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: smartnode\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream.take(STATUS_BYTES_MAX)).read_line(&mut line)?;
    match parse_status(&line) {
        Some(200..=399) => Ok(()),
        Some(_) => Err(io::Error::other(line.trim_end().to_owned())),
        None => Err(io::Error::other("invalid HTTP response")),
    }
}

fn parse_status(line: &str) -> Option<u16> {
    line.strip_prefix("HTTP/")?.split(' ').nth(1)?.trim_end().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_status_line_is_parsed() {
        let parsed = ["HTTP/1.1 204 No Content\r\n", "HTTP/1.0 500\r\n", "SSH-2.0-OpenSSH\r\n", "HTTP/1.1", ""]
            .map(parse_status);
        assert_eq!(parsed, [Some(204), Some(500), None, None, None]);
    }
}
