//! A DHCP server (RFC 2131) that assigns a guest NIC its IPv4 address. The guest is alone on its bridge, and leases
//! never expire. For a NIC without addresses, the LAN's server responds, and this one only logs the address.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;

use fabric::model::{GUEST_FACING_IP, GuestNic};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use smoltcp::wire::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr};
use tokio::net::UdpSocket;

use crate::plan::Plan;

/// DHCP option codes (RFC 2132) that are sent as additional options in `DhcpRepr`.
const NAME_SERVERS: u8 = 6;
const HOST_NAME: u8 = 12;
const DOMAIN: u8 = 15;
const MTU: u8 = 26;
/// Replies are padded to this size, because some clients ignore shorter messages (RFC 1542).
const REPLY_BYTES_MIN: usize = 300;

/// Listens on a NIC's bridge.
pub(crate) fn listen(number: usize) -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket::socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    socket::setsockopt(&fd, sockopt::BindToDevice, &OsString::from(format!("br{number}")))?;
    socket::setsockopt(&fd, sockopt::Broadcast, &true)?;
    socket::bind(fd.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, DHCP_SERVER_PORT)))?;
    UdpSocket::from_std(fd.into())
}

pub(crate) async fn serve(socket: UdpSocket, plan: Plan, nic: GuestNic) {
    let mut bytes = [0; 1_500];
    let mut logged = None;
    while let Ok(length) = socket.recv(&mut bytes).await {
        if nic.addresses.is_empty()
            && let Some(address) = requested_address(&bytes[..length])
            && logged.replace(address) != Some(address)
        {
            eprintln!("smartnode: the guest requested {address} from the LAN's DHCP server");
        }
        if let Some(reply) = respond(&bytes[..length], &plan, &nic) {
            // The guest retries if this fails.
            let _ = socket.send_to(&reply, (Ipv4Addr::BROADCAST, DHCP_CLIENT_PORT)).await;
        }
    }
}

fn requested_address(bytes: &[u8]) -> Option<Ipv4Addr> {
    let packet = DhcpPacket::new_checked(bytes).ok()?;
    let request = DhcpRepr::parse(&packet).ok()?;
    request.requested_ip.filter(|_| request.message_type == DhcpMessageType::Request)
}

fn v4(ip: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(ip) = ip { Some(ip) } else { None }
}

fn respond(bytes: &[u8], plan: &Plan, nic: &GuestNic) -> Option<Vec<u8>> {
    let packet = DhcpPacket::new_checked(bytes).ok()?;
    let (request, address) = (DhcpRepr::parse(&packet).ok()?, nic.v4()?);
    let assigned = v4(address.ip)?;
    let message_type = match request.message_type {
        DhcpMessageType::Discover => DhcpMessageType::Offer,
        DhcpMessageType::Request if request.requested_ip.unwrap_or(request.client_ip) == assigned => {
            DhcpMessageType::Ack
        }
        // The guest requests a different address, e.g. one cached on a disk that came from another machine.
        DhcpMessageType::Request => DhcpMessageType::Nak,
        _ => return None,
    };
    let servers: Vec<u8> = plan.resolvers.iter().copied().filter_map(v4).flat_map(|ip| ip.octets()).collect();
    let mtu = nic.mtu.to_be_bytes();
    let options = [
        (NAME_SERVERS, &servers[..]),
        (HOST_NAME, plan.name.as_bytes()),
        (DOMAIN, plan.domain.as_bytes()),
        (MTU, &mtu),
    ];
    let options = options.into_iter().filter(|(_, data)| !data.is_empty());
    let options: Vec<DhcpOption<'_>> = options.map(|(kind, data)| DhcpOption { kind, data }).collect();
    let reply = DhcpRepr {
        message_type,
        your_ip: if message_type == DhcpMessageType::Nak { Ipv4Addr::UNSPECIFIED } else { assigned },
        router: address.gateway.and_then(v4),
        subnet_mask: Some(Ipv4Addr::from(!u32::MAX.checked_shr(address.prefix.into()).unwrap_or(0))),
        server_identifier: Some(GUEST_FACING_IP),
        lease_duration: Some(u32::MAX),
        additional_options: &options,
        requested_ip: None,
        client_identifier: None,
        parameter_request_list: None,
        max_size: None,
        dns_servers: None,
        ..request
    };
    let mut bytes = vec![0; reply.buffer_len().max(REPLY_BYTES_MIN)];
    reply.emit(&mut DhcpPacket::new_unchecked(&mut bytes[..])).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::sample;

    /// A message of this type, with further options.
    fn message(kind: u8, options: &[u8]) -> Vec<u8> {
        [&[1, 1, 6][..], &[0; 233], &[99, 130, 83, 99, 53, 1, kind], options, &[255]].concat()
    }

    #[test]
    fn guest_is_only_given_its_assigned_address() {
        let plan = sample();
        let reply = |bytes: &[u8]| {
            let bytes = respond(bytes, &plan, &plan.hardware.cards[0])?;
            let packet = DhcpPacket::new_checked(&bytes[..]).unwrap();
            let reply = DhcpRepr::parse(&packet).unwrap();
            Some((reply.message_type, reply.your_ip.octets(), reply.subnet_mask?.octets()))
        };
        assert_eq!(reply(&message(1, &[])), Some((DhcpMessageType::Offer, [10, 1, 0, 5], [255, 255, 0, 0])));
        assert_eq!(reply(&message(3, &[50, 4, 10, 1, 0, 5])).unwrap().0, DhcpMessageType::Ack);
        assert_eq!(reply(&message(3, &[50, 4, 10, 1, 0, 6])).unwrap().0, DhcpMessageType::Nak);
        let whole = message(1, &[50, 200]);
        (0..=whole.len()).for_each(|length| _ = reply(&whole[..length]));
    }
}
