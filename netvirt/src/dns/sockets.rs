//! The sockets of name servers. Those of a network pass from process to process, so that its port never closes.
#![expect(clippy::disallowed_methods, reason = "real sockets, which the simulator does not use")]

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use nix::sys::socket::{setsockopt, sockopt};

use crate::netns::Netns;

pub(super) const PORT: u16 = 53;
/// Holds the bursts of several machines. The kernel doubles this size, and counts about 1 KiB per datagram.
const BUFFER_BYTES: usize = 2 << 20;

/// The non-blocking sockets at one address of a network.
#[derive(Debug)]
pub struct GatewaySockets {
    /// The inode of the network namespace. Networks may have the same addresses.
    pub namespace: u64,
    pub udp: UdpSocket,
    pub tcp: TcpListener,
}

impl GatewaySockets {
    pub(crate) fn reuse_or_bind(netns: &Netns, ip: IpAddr, open: &[Arc<Self>]) -> io::Result<Arc<Self>> {
        let (namespace, address) = (nix::sys::stat::fstat(netns)?.st_ino, SocketAddr::new(ip, PORT));
        if let Some(found) =
            open.iter().find(|it| it.namespace == namespace && it.udp.local_addr().ok() == Some(address))
        {
            return Ok(found.clone());
        }
        let (udp, tcp) = netns.within(|| bind(address))?;
        // Exceeding the host's limits is not permitted in a user namespace.
        setsockopt(&udp, sockopt::RcvBufForce, &BUFFER_BYTES)
            .or_else(|_| setsockopt(&udp, sockopt::RcvBuf, &BUFFER_BYTES))?;
        setsockopt(&udp, sockopt::SndBufForce, &BUFFER_BYTES)
            .or_else(|_| setsockopt(&udp, sockopt::SndBuf, &BUFFER_BYTES))?;
        Ok(Arc::new(GatewaySockets { namespace, udp, tcp }))
    }
}

pub(super) fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let (udp, tcp) = (UdpSocket::bind(address)?, TcpListener::bind(address)?);
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((udp, tcp))
}
