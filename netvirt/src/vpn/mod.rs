//! Laptops and phones in networks, by WireGuard. A client is an endpoint like a machine: it has a port at the bridge of its
//! gateway, so the same rules, names and services hold for it. [`Tunnels`] speaks the protocol, and [`card`] turns packets into
//! frames.
//!
//! A stock client knows one address for a peer, and follows whoever shows the peer's key. So all gateways share the *main* key, and
//! a gateway that takes a client over speaks first. To get through the client's NAT it needs a way in, so the client has one more
//! peer for each gateway, with a key of that gateway alone: a *beacon*, which carries nothing but keep-alives.

pub mod nic;
mod tunnels;

use std::io;
use std::net::SocketAddr;

use boringtun::x25519::{PublicKey, StaticSecret};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::UdpSocket;

pub use self::tunnels::{Key, PACKET_BYTES_MAX, TunnelAction, Tunnels};

/// The public key of a private one.
pub fn public_key(private: Key) -> Key {
    PublicKey::from(&StaticSecret::from(private)).to_bytes()
}

/// The socket of a gateway, with buffers of so many bytes if the host allows that.
///
/// # Errors
/// When the address is in use.
#[expect(clippy::disallowed_methods, reason = "simulated hosts have no VPN clients")]
pub fn bind(address: SocketAddr, buffer_bytes: usize) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &buffer_bytes);
    let _ = setsockopt(&socket, sockopt::SndBufForce, &buffer_bytes);
    UdpSocket::from_std(socket)
}
