//! Ends forwarded connections whose machine or port is gone.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage};
use smoltcp::wire::TcpPacket;

use crate::switch::conntrack::{self, Flow};
use crate::switch::host_names::is_port_link_address;
use crate::switch::{SwitchError, host_namespace, kernel_error};

const TCP_HEADER_BYTES: u8 = 20;

/// Ends the flows to port links that `is_stale` selects. A UDP client's next datagram starts a new flow, and a TCP
/// connection is reset.
pub fn end_flows(is_stale: &(dyn Fn(&Flow) -> bool + Sync)) -> Result<(), SwitchError> {
    let end = || {
        let ended = conntrack::delete_flows(&|flow| is_port_link_address(flow.backend.ip()) && is_stale(flow))?;
        for flow in ended.iter().filter(|flow| flow.is_open) {
            if let Err(error) = provoke_reset(flow) {
                tracing::debug!(%error, client = %flow.client, "failed to reset a connection");
            }
        }
        Ok(())
    };
    host_namespace()?.within(end).map_err(kernel_error("delete conntrack entries"))
}

/// Resets the connection of a client that only waits for data.
///
/// A reset needs the exact sequence number, which conntrack does not reveal. The client acknowledges any SYN-ACK
/// (RFC 5961, 4.2), and this host responds to that acknowledgement with a valid reset.
fn provoke_reset(flow: &Flow) -> io::Result<()> {
    let mut segment = TcpPacket::new_unchecked([0; TCP_HEADER_BYTES as usize]);
    segment.set_src_port(flow.published.port());
    segment.set_dst_port(flow.client.port());
    segment.set_header_len(TCP_HEADER_BYTES);
    segment.set_syn(true);
    segment.set_ack(true);
    segment.fill_checksum(&flow.published.ip().into(), &flow.client.ip().into());
    let family = if flow.client.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let raw = socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Tcp)?;
    // A local machine may have contacted another node's address.
    socket::setsockopt(&raw, socket::sockopt::IpTransparent, &true).ok();
    let without_port = |address: SocketAddr| SockaddrStorage::from(SocketAddr::new(address.ip(), 0));
    socket::bind(raw.as_raw_fd(), &without_port(flow.published))?;
    socket::sendto(raw.as_raw_fd(), &segment.into_inner(), &without_port(flow.client), MsgFlags::MSG_DONTWAIT)?;
    Ok(())
}
