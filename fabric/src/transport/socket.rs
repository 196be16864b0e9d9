//! The endpoint's socket, which carries both direct and relayed packets.
//!
//! quinn sees a relayed peer at a virtual address. Packets to it are sent over its `channel`, or else queued for the
//! task in `relay`. Other nodes' channels are forwarded here, in whole batches and without reaching quinn.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::channel::{self, Allocations, ChannelEnd, ChannelId, Hop, ID_BYTES, NodeTag};
use crate::ids::NodeId;
use crate::limits::{ADDRESSES_MAX, RELAY_FALLBACK_DELAY, RELAY_PACKETS_MAX};

/// First byte of a datagram that asks the receiver to relay a packet. It is followed by the destination's [`NodeTag`]
/// and the packet. `RELAY_FROM` is the counterpart for the second hop, and carries the source's tag.
pub(super) const RELAY_TO: u8 = 0xf0;
pub(super) const RELAY_FROM: u8 = 0xf1;
/// First bytes of the two halves of a split relay datagram. A 1,200-byte QUIC packet, the minimum, cannot be tunneled
/// whole over a path with an MTU of 1,280.
pub(super) const RELAY_HALVES: [u8; 2] = [0xf2, 0xf3];
/// Start of the virtual addresses for relayed peers, in a reserved range (RFC 1112, 4).
const VIRTUAL_BASE: u32 = 0xf000_0000;
const VIRTUAL_PORT: u16 = 1;
/// Set in the first byte of QUIC's handshake packets.
const LONG_HEADER: u8 = 0x80;

pub(super) fn node_tag(node: NodeId) -> NodeTag {
    let mut tag = NodeTag::default();
    tag.copy_from_slice(&node.0[..16]);
    tag
}

/// The relayed peer number encoded in a virtual address.
fn peer_number(address: SocketAddr) -> Option<usize> {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) if address.port() == VIRTUAL_PORT => {
            u32::from(ip).checked_sub(VIRTUAL_BASE).map(|number| number as usize)
        }
        _ => None,
    }
}

/// Whether an address stands for a relayed peer.
pub(super) fn is_relayed(address: SocketAddr) -> bool {
    peer_number(address).is_some()
}

/// Reassembles split datagrams and passes others through. Mismatched halves yield a packet that QUIC drops.
pub(super) fn reassemble(first: &mut Option<Bytes>, datagram: Bytes) -> Option<Bytes> {
    match datagram.first() {
        Some(kind) if *kind == RELAY_HALVES[0] => first.replace(datagram).and(None),
        Some(kind) if *kind == RELAY_HALVES[1] => Some([&first.take()?[1..], &datagram[1..]].concat().into()),
        _ => Some(datagram),
    }
}

pub(super) enum RelayPacket {
    /// Sent by this node.
    Local {
        to: NodeTag,
        packet: Bytes,
    },
    /// Sent by one peer to another.
    Transit {
        from: NodeId,
        to: NodeTag,
        packet: Bytes,
    },
    ChannelRequest {
        relay: NodeId,
        peer: NodeTag,
    },
}

#[derive(Debug)]
struct RelayedPeer {
    tag: NodeTag,
    /// The current relay, and when it last delivered a packet.
    relay: Option<(NodeId, Instant)>,
    channel: ChannelEnd,
}

impl RelayedPeer {
    /// Switches to another relay only if the current one has been silent, so that no node can hijack a working path.
    fn record_delivery(&mut self, by: NodeId, now: Instant) {
        if self.relay.is_none_or(|(relay, at)| relay == by || now.duration_since(at) > RELAY_FALLBACK_DELAY) {
            self.relay = Some((by, now));
        }
    }
}

/// Assigns each relayed peer a number, which determines its virtual address.
#[derive(Debug, Default)]
struct RelayedPeers {
    numbers: BTreeMap<NodeTag, usize>,
    peers: Vec<RelayedPeer>,
    /// Number of relayed connection attempts so far. Used to rotate through relay candidates.
    dial_count: usize,
}

impl RelayedPeers {
    fn get_or_assign(&mut self, tag: NodeTag) -> Option<usize> {
        if let Some(number) = self.numbers.get(&tag) {
            return Some(*number);
        }
        let number = self.peers.len();
        (number < ADDRESSES_MAX).then(|| {
            self.peers.push(RelayedPeer { tag, relay: None, channel: ChannelEnd::default() });
            self.numbers.insert(tag, number);
            number
        })
    }
}

/// State that the endpoint's socket shares with the task that relays packets.
#[derive(derive_more::Debug)]
#[debug("Relay")]
pub(super) struct Relay {
    outbound: mpsc::Sender<RelayPacket>,
    inbound: mpsc::Sender<(RecvMeta, Bytes)>,
    peer_table: Mutex<RelayedPeers>,
    allocations: Mutex<Allocations>,
    /// On a dual-stack socket, IPv4 addresses appear as IPv4-mapped IPv6.
    is_dual_stack: bool,
}

/// The outbound queue, drained by the relay task once the endpoint exists.
pub(super) struct RelayQueue(pub(super) mpsc::Receiver<RelayPacket>);

impl Relay {
    /// Wraps a socket to add relay support.
    pub(super) fn wrap(socket: Arc<dyn AsyncUdpSocket>) -> io::Result<(Arc<Self>, Arc<Socket>, RelayQueue)> {
        let (outbound, queue) = mpsc::channel(RELAY_PACKETS_MAX);
        let (inbound, inbound_rx) = mpsc::channel(RELAY_PACKETS_MAX);
        let is_dual_stack = socket.local_addr()?.is_ipv6();
        let (peer_table, allocations) = Default::default();
        let relay = Arc::new(Relay { outbound, inbound, peer_table, allocations, is_dual_stack });
        let socket = Socket { inner: socket, relay: relay.clone(), inbound: Mutex::new(inbound_rx) };
        Ok((relay, Arc::new(socket), RelayQueue(queue)))
    }

    /// Starts a relayed dial: clears the peer's current relay and returns the virtual address for quinn to connect to.
    pub(super) fn prepare_dial(&self, peer: NodeId) -> Option<SocketAddr> {
        let mut peer_table = self.peer_table.lock();
        let number = peer_table.get_or_assign(node_tag(peer))?;
        peer_table.peers[number].relay = None;
        peer_table.dial_count += 1;
        Some(SocketAddr::new(Ipv4Addr::from(VIRTUAL_BASE + number as u32).into(), VIRTUAL_PORT))
    }

    /// Sends a packet that the peer will ignore. The first hop that has no data connection opens one.
    pub(super) fn open_next_hop(&self, peer: NodeId) {
        let _full = self.outbound.try_send(RelayPacket::Local { to: node_tag(peer), packet: Bytes::from_static(&[0]) });
    }

    /// The node that relays packets of a peer.
    pub(super) fn relay_for(&self, peer: NodeId) -> Option<NodeId> {
        self.relay_for_tag(node_tag(peer))
    }

    pub(super) fn relay_for_tag(&self, tag: NodeTag) -> Option<NodeId> {
        let peer_table = self.peer_table.lock();
        peer_table.peers[*peer_table.numbers.get(&tag)?].relay.map(|(relay, _)| relay)
    }

    /// Number of relayed connection attempts so far.
    pub(super) fn dial_count(&self) -> usize {
        self.peer_table.lock().dial_count
    }

    pub(super) fn allocations(&self) -> MutexGuard<'_, Allocations> {
        self.allocations.lock()
    }

    /// Returns whether the response opened a channel.
    pub(super) fn handle_channel_response(&self, from: Hop, peer: NodeTag, id: Option<ChannelId>) -> bool {
        let mut peer_table = self.peer_table.lock();
        let number = peer_table.numbers.get(&peer).copied();
        number.is_some_and(|number| peer_table.peers[number].channel.handle_response(from, id))
    }

    /// Ends the channels that depend on a closed connection.
    pub(super) fn close_channels(&self, connection: usize) {
        self.allocations().close(connection);
        self.peer_table.lock().peers.iter_mut().for_each(|peer| peer.channel.close(connection));
    }

    /// Describes `len` bytes of packets from a relayed peer, each of `stride` bytes.
    fn virtual_meta(&self, number: usize, len: usize, stride: usize) -> RecvMeta {
        let ip = Ipv4Addr::from(VIRTUAL_BASE + number as u32);
        let addr =
            SocketAddr::new(if self.is_dual_stack { ip.to_ipv6_mapped().into() } else { ip.into() }, VIRTUAL_PORT);
        RecvMeta { addr, len, stride, ..RecvMeta::default() }
    }

    /// Handles a relay datagram from `peer`; returns `false` for any other datagram. Relayed packets are accepted only
    /// from nodes that pass `is_member`.
    pub(super) fn handle(&self, peer: NodeId, datagram: &Bytes, is_member: impl FnOnce(&NodeTag) -> bool) -> bool {
        let Some((&kind, rest)) = datagram.split_first().filter(|(kind, _)| [RELAY_TO, RELAY_FROM].contains(kind))
        else {
            return false;
        };
        let Some((&other, _)) = rest.split_first_chunk::<16>() else { return true };
        let packet = datagram.slice(1 + other.len()..);
        if kind == RELAY_TO {
            let _full = self.outbound.try_send(RelayPacket::Transit { from: peer, to: other, packet });
        } else if is_member(&other) {
            let mut peer_table = self.peer_table.lock();
            if let Some(number) = peer_table.get_or_assign(other) {
                peer_table.peers[number].record_delivery(peer, Instant::now());
                let _full = self.inbound.try_send((self.virtual_meta(number, packet.len(), packet.len()), packet));
            }
        }
        true
    }
}

/// The endpoint's socket, which also carries packets of relayed peers.
#[derive(Debug)]
pub(super) struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    relay: Arc<Relay>,
    inbound: Mutex<mpsc::Receiver<(RecvMeta, Bytes)>>,
}

impl Socket {
    fn send_relayed(&self, number: usize, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut peer_table = self.relay.peer_table.lock();
        let Some(peer) = peer_table.peers.get_mut(number) else { return Ok(()) };
        if let Some((relay, _)) = peer.relay
            && peer.channel.request_if_due(relay, Instant::now())
        {
            let _full = self.relay.outbound.try_send(RelayPacket::ChannelRequest { relay, peer: peer.tag });
        }
        let (to, channel) = (peer.tag, peer.channel.granted);
        drop(peer_table);
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        let packets = transmit.contents.chunks(stride);
        // Handshakes are tunneled: they select the relay, and must reach a peer that lost the channel in a restart.
        let is_handshake = transmit.contents.first().is_some_and(|first| first & LONG_HEADER != 0);
        let Some((id, hop)) = channel.filter(|_| !is_handshake) else {
            for packet in packets {
                let _full =
                    self.relay.outbound.try_send(RelayPacket::Local { to, packet: Bytes::copy_from_slice(packet) });
            }
            return Ok(());
        };
        let mut batch = Vec::with_capacity(transmit.contents.len() + packets.len() * ID_BYTES);
        for packet in packets {
            batch.extend_from_slice(&id);
            batch.extend_from_slice(packet);
        }
        self.send_to(hop, &batch, stride + ID_BYTES)
    }

    fn send_to(&self, hop: Hop, packets: &[u8], stride: usize) -> io::Result<()> {
        packets.chunks(stride * self.inner.max_transmit_segments()).try_for_each(|contents| {
            let segment_size = (contents.len() > stride).then_some(stride);
            self.inner.try_send(&Transmit {
                destination: hop.address,
                ecn: None,
                contents,
                segment_size,
                src_ip: hop.local_ip,
            })
        })
    }

    /// Handles the channel packets in a received batch, and leaves in it only what quinn should see. The kernel
    /// batches by address, so packets of several channels and of direct connections may be mixed.
    fn demultiplex(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        let (received, stride) = (*meta, meta.stride.max(1));
        let mut start = 0;
        meta.len = 0;
        while start < received.len {
            let ids = buffer[start..received.len].chunks(stride).map(channel::id_of);
            let id = ids.clone().next().flatten();
            let end = received.len.min(start + stride * ids.take_while(|next| *next == id).count());
            let run = &mut buffer[start..end];
            let kept = match id {
                None => Some(RecvMeta { len: run.len(), ..received }),
                Some(id) => self.receive_on_channel(id, received.addr, run, stride),
            };
            match kept {
                Some(kept) if start == 0 => *meta = kept,
                Some(kept) => drop(self.relay.inbound.try_send((kept, Bytes::copy_from_slice(&run[..kept.len])))),
                None => {}
            }
            start = end;
        }
    }

    /// Forwards or drops the packets of one channel. If it ends at this node, strips their ids and describes the rest.
    fn receive_on_channel(
        &self,
        id: ChannelId,
        source: SocketAddr,
        packets: &mut [u8],
        stride: usize,
    ) -> Option<RecvMeta> {
        let now = Instant::now();
        let next_hop = self.relay.allocations().next_hop(id, source, now);
        if let Some(hop) = next_hop {
            // Like a router, drop what the uplink cannot take.
            let _full = self.send_to(hop, packets, stride);
            return None;
        }
        let number = self.relay.peer_table.lock().peers.iter_mut().position(|peer| {
            let channel = peer.channel.granted.filter(|(own, hop)| *own == id && hop.address == source);
            channel.inspect(|(_, hop)| peer.record_delivery(hop.node, now)).is_some()
        })?;
        let mut length = 0;
        for start in (0..packets.len()).step_by(stride) {
            let content = start + ID_BYTES..packets.len().min(start + stride);
            packets.copy_within(content.clone(), length);
            length += content.len();
        }
        Some(self.relay.virtual_meta(number, length, stride - ID_BYTES))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match peer_number(transmit.destination) {
            Some(number) => self.send_relayed(number, transmit),
            None => self.inner.try_send(transmit),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbound = self.inbound.lock();
        let mut count = 0;
        while count < buffers.len().min(meta.len())
            && let Poll::Ready(Some((queued, packet))) = inbound.poll_recv(cx)
        {
            let length = packet.len().min(buffers[count].len());
            buffers[count][..length].copy_from_slice(&packet[..length]);
            meta[count] = RecvMeta { len: length, ..queued };
            count += 1;
        }
        drop(inbound);
        if count == 0 {
            count = ready!(self.inner.poll_recv(cx, buffers, meta))?;
            buffers.iter_mut().zip(meta).take(count).for_each(|(buffer, meta)| self.demultiplex(buffer, meta));
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use super::channel::tests::hop;
    use super::*;
    use crate::seams::Udp;
    use crate::seams::real::HostUdp;

    #[tokio::test]
    async fn mixed_batch_is_split_by_channel() {
        let (relay, socket, _queue) = HostUdp.bind(([127, 0, 0, 1], 0).into()).and_then(Relay::wrap).unwrap();
        let (via, peer, id) = (hop(1), hop(2).node, *b"\xc0\x53secret");
        let virtual_address = relay.prepare_dial(peer).unwrap();
        relay.peer_table.lock().peers[0].channel.granted = Some((id, via));
        let batch = [&id[..], b"ab", &id, b"cd", b"\xc0\x53otherxef", b"plain QUIC", &id, b"g"].concat();
        let receive = |addr| {
            let mut buffer = batch.clone();
            let mut meta = RecvMeta { addr, len: buffer.len(), stride: 10, ..RecvMeta::default() };
            socket.demultiplex(&mut buffer, &mut meta);
            let queued = std::iter::from_fn(|| socket.inbound.lock().try_recv().ok());
            let all = std::iter::once((meta, Bytes::from(buffer))).chain(queued).filter(|(meta, _)| meta.len > 0);
            all.map(|(meta, bytes)| (meta.addr, meta.stride, bytes.slice(..meta.len))).collect::<Vec<_>>()
        };
        let (first, plain, last) = (Bytes::from("abcd"), Bytes::from("plain QUIC"), Bytes::from("g"));
        assert_eq!(receive(hop(3).address), [(hop(3).address, 10, plain.clone())], "only the relay may use the id");
        assert_eq!(
            receive(via.address),
            [(virtual_address, 2, first), (via.address, 10, plain), (virtual_address, 2, last)]
        );
    }

    #[test]
    fn only_virtual_addresses_count_as_relayed() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(peer_number(address("240.0.0.7:1")), Some(7));
        assert_eq!(peer_number(address("[::ffff:240.0.1.0]:1")), Some(256));
        for real in ["192.0.2.1:1", "240.0.0.7:7420", "[2001:db8::1]:1", "127.0.0.1:7420"] {
            assert!(!is_relayed(address(real)), "{real}");
        }
    }

    #[test]
    fn peer_numbers_are_stable_and_bounded() {
        let mut peer_table = RelayedPeers::default();
        let tag_of = |n: u32| node_tag(NodeId([n.to_be_bytes(); 8].concat().try_into().unwrap()));
        assert_eq!([3, 4, 3].map(|n| peer_table.get_or_assign(tag_of(n))), [Some(0), Some(1), Some(0)]);
        for n in 5..5 + ADDRESSES_MAX as u32 {
            peer_table.get_or_assign(tag_of(n));
        }
        assert_eq!((peer_table.peers.len(), peer_table.get_or_assign(tag_of(1))), (ADDRESSES_MAX, None));
    }
}
