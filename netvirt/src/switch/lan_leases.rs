//! The DHCP leases of guests on a LAN. Each guest has an nftables set of the addresses that it may use.
//!
//! A rule in `lan_rules` adds each address that a server acknowledges, so guests get and renew leases without the
//! daemon. Rules cannot parse DHCP options, so the daemon then sets the lease time and removes the previous address.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::Mac;
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};
use parking_lot::Mutex;
use serde_json::Value;
use smoltcp::wire::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpPacket, Ipv4Packet, UdpPacket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

use super::nftables::{Batch, Nftables};
use super::rules::TABLE;
use super::{PORT_PREFIX, Port};

/// Also the duration of a lease whose time is unknown.
pub(super) const LEASE_DAYS_MAX: u64 = 3_650;
const LEASE_MAX: Duration = Duration::from_secs(LEASE_DAYS_MAX * 86_400);
/// The kernel treats a timeout of zero as none.
const LEASE_MIN: Duration = Duration::from_secs(1);
/// Bounds the work that a flood of DHCP messages causes.
const UPDATE_PAUSE: Duration = Duration::from_millis(2);
const PACKET_BYTES_MAX: usize = 9_216;
/// The offset of the options in a DHCP message, their codes, and the message types (RFC 2132).
const OPTIONS_OFFSET: usize = 240;
const LEASE_TIME: u8 = 51;
const MESSAGE_TYPE: u8 = 53;
const OFFER: u8 = 2;
const DECLINE: u8 = 4;
const RELEASE: u8 = 7;

/// An address that the LAN's DHCP server has given to a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DhcpLease {
    pub address: Ipv4Addr,
    pub remaining: Duration,
}

#[derive(Debug)]
struct Guest {
    mac: Mac,
    /// The address and its expiry.
    lease: Option<(Ipv4Addr, Instant)>,
}

/// The leases in one network's namespace.
#[derive(Debug)]
pub(super) struct Leases {
    nftables: Arc<Nftables>,
    /// By port name.
    guests: Mutex<BTreeMap<String, Guest>>,
}

/// Includes the MAC, which the next daemon needs.
pub(super) fn set_name(port: &str, mac: Mac) -> String {
    format!("{port}-{}", mac.to_string().replace(':', ""))
}

impl Leases {
    /// Adopts the leases in the output of `nft --json list sets`.
    pub(super) fn load(nftables: Arc<Nftables>, listing: &[u8]) -> io::Result<Self> {
        let (leases, listing) =
            (Leases { nftables, guests: Mutex::default() }, serde_json::from_slice::<Value>(listing)?);
        for (port, mac, lease) in listing["nftables"].as_array().into_iter().flatten().filter_map(parse_set) {
            leases.guests.lock().insert(port.to_owned(), Guest { mac, lease: None });
            leases.set(port, lease)?;
        }
        Ok(leases)
    }

    /// The guest's set must exist.
    pub(super) fn track(&self, port: &Port) {
        self.guests.lock().entry(port.name()).or_insert(Guest { mac: port.mac, lease: None });
    }

    /// Deletes the guest's set, if it has one. No rule may refer to it.
    pub(super) fn untrack(&self, port: &str) -> io::Result<()> {
        let Some(guest) = self.guests.lock().remove(port) else { return Ok(()) };
        let mut batch = Batch::new(TABLE);
        batch.delete_set(&set_name(port, guest.mac));
        self.nftables.commit(batch)
    }

    pub(super) fn get(&self, port: &str) -> Option<DhcpLease> {
        let (address, expires_at) = self.guests.lock().get(port)?.lease?;
        Some(DhcpLease { address, remaining: expires_at.checked_duration_since(Instant::now())? })
    }

    /// Replaces the lease of a tracked guest.
    pub(super) fn set(&self, port: &str, lease: Option<DhcpLease>) -> io::Result<()> {
        let mut guests = self.guests.lock();
        let guest = guests.get_mut(port).ok_or(io::ErrorKind::NotFound)?;
        let lease = lease.map(|it| (it.address, it.remaining.clamp(LEASE_MIN, LEASE_MAX)));
        let (mut batch, set) = (Batch::new(TABLE), set_name(port, guest.mac));
        batch.flush_set(&set);
        if let Some((address, remaining)) = lease {
            batch.add_expiring_element(&set, &address.octets(), remaining.as_millis() as u64);
        }
        self.nftables.commit(batch)?;
        guest.lease = lease.map(|(address, remaining)| (address, Instant::now() + remaining));
        Ok(())
    }

    /// Applies the messages from a [`listen`] socket.
    pub(super) async fn follow(self: Arc<Self>, listener: AsyncFd<OwnedFd>) {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        loop {
            let receive =
                |fd: &OwnedFd| socket::recv(fd.as_raw_fd(), &mut packet, MsgFlags::empty()).map_err(io::Error::from);
            let length = match listener.async_io(Interest::READABLE, receive).await {
                Ok(length) => length,
                Err(error) => {
                    tracing::warn!(%error, "stopped tracking the DHCP leases on a LAN");
                    return;
                }
            };
            let Some((mac, lease)) = parse_change(&packet[..length]) else { continue };
            let port = self.guests.lock().iter().find(|(_, guest)| guest.mac == mac).map(|(port, _)| port.clone());
            let Some(port) = port else { continue };
            if let Err(error) = self.set(&port, lease) {
                tracing::warn!(%error, %mac, "failed to record a DHCP lease");
            }
            tokio::time::sleep(UPDATE_PAUSE).await;
        }
    }
}

/// The port, MAC and latest lease of a listed set.
fn parse_set(item: &Value) -> Option<(&str, Mac, Option<DhcpLease>)> {
    let (port, mac) = item["set"]["name"].as_str().filter(|name| name.starts_with(PORT_PREFIX))?.rsplit_once('-')?;
    let [_, _, mac @ ..] = u64::from_str_radix(mac, 16).ok()?.to_be_bytes();
    let leases = item["set"]["elem"].as_array().into_iter().flatten().filter_map(|it| {
        let remaining = Duration::from_secs(it["elem"]["expires"].as_u64()?);
        Some(DhcpLease { address: it["elem"]["val"].as_str()?.parse().ok()?, remaining })
    });
    Some((port, Mac(mac), leases.max_by_key(|lease| lease.remaining)))
}

/// The client and its new lease, if an IPv4 packet grants or ends one. Accepts the same replies as the rule.
fn parse_change(packet: &[u8]) -> Option<(Mac, Option<DhcpLease>)> {
    let datagram = UdpPacket::new_checked(Ipv4Packet::new_checked(packet).ok()?.payload()).ok()?;
    let is_offer = datagram.payload().get(OPTIONS_OFFSET..)?.starts_with(&[MESSAGE_TYPE, 1, OFFER]);
    let message = DhcpPacket::new_checked(datagram.payload()).ok()?;
    let option = |kind: u8| message.options().find(|it| it.kind == kind).map(|it| it.data);
    let (mac, address) = (Mac(message.client_hardware_address().0), message.your_ip());
    match (datagram.src_port(), datagram.dst_port()) {
        (DHCP_SERVER_PORT, DHCP_CLIENT_PORT) if !is_offer && !address.is_unspecified() => {
            let seconds = option(LEASE_TIME)
                .and_then(|data| data.first_chunk::<4>().copied())
                .map_or(u32::MAX, u32::from_be_bytes);
            Some((mac, Some(DhcpLease { address, remaining: Duration::from_secs(seconds.into()) })))
        }
        (_, DHCP_SERVER_PORT) if matches!(option(MESSAGE_TYPE), Some([DECLINE | RELEASE, ..])) => Some((mac, None)),
        _ => None,
    }
}

/// A socket filter (`filter.rst`) for outgoing IPv4 packets to a DHCP port. These have passed the rules.
fn dhcp_filter() -> Vec<libc::sock_filter> {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
    let statement = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let skip_if = |k: u32, jt: u8| libc::sock_filter { jt, ..statement(BPF_JMP | BPF_JEQ, k) };
    let require = |size: u32, offset: i32, value: u32| {
        [statement(BPF_LD | size | BPF_ABS, offset as u32), skip_if(value, 1), statement(BPF_RET, 0)]
    };
    [
        require(BPF_B, libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE, libc::PACKET_OUTGOING.into()),
        require(BPF_H, libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL, libc::ETH_P_IP as u32),
        require(BPF_B, 9, libc::IPPROTO_UDP as u32),
        // Skip fragments, whose data could pose as a UDP header.
        [
            statement(BPF_LD | BPF_H | BPF_ABS, 6),
            libc::sock_filter { jf: 1, ..statement(BPF_JMP | libc::BPF_JSET, 0x3fff) },
            statement(BPF_RET, 0),
        ],
        // Load the destination port.
        [
            statement(BPF_LDX | BPF_B | BPF_MSH, 0),
            statement(BPF_LD | BPF_H | BPF_IND, 2),
            skip_if(DHCP_SERVER_PORT.into(), 2),
        ],
        [skip_if(DHCP_CLIENT_PORT.into(), 1), statement(BPF_RET, 0), statement(BPF_RET, u32::MAX)],
    ]
    .concat()
}

/// Opens a socket for the DHCP messages that the bridges in this thread's namespace forward.
#[expect(unsafe_code, reason = "nix cannot attach socket filters")]
pub(super) fn listen() -> io::Result<AsyncFd<OwnedFd>> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket::socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll)?;
    let mut filter = dhcp_filter();
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let (value, length) = ((&raw const program).cast(), size_of_val(&program) as libc::socklen_t);
    // SAFETY: `program` and its instructions outlive the call, which copies them.
    let result = unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, value, length) };
    Errno::result(result)?;
    // Packets from before the filter may not have passed the rules.
    while socket::recv(fd.as_raw_fd(), &mut [0], MsgFlags::empty()).is_ok() {}
    // SAFETY: an `OwnedFd` keeps its descriptor until it is dropped, and is never replaced.
    let listener = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
    Ok(listener)
}
