//! The simulated network: UDP between hosts, with loss, delay, duplication, reordering, bandwidth limits and
//! partitions.
//!
//! A packet takes at least one quantum (simulation step) to arrive, so hosts can be stepped one after another. Packets
//! in flight belong to the network, not to a socket: a packet sent before its destination crashed is delivered to
//! whichever process listens there afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use fabric::Udp;
use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::clock::HostClock;
use crate::ids::HostId;
use crate::limits::{PACKET_BYTES_MAX, PACKETS_TO_SOCKET_MAX, QUANTUM_US};
use crate::power::PowerSupply;
use crate::report::tally;
use crate::routers::Routers;
use crate::trace::{PacketOutcome, Trace};

/// First port given to a socket that asks for any port.
const EPHEMERAL_PORT_MIN: u16 = 32_768;
/// Maximum queueing delay on a host's uplink, in microseconds. Packets that would wait longer are dropped.
const UPLINK_QUEUE_US: u64 = 50_000;
/// The first bytes of every packet in a relay channel.
const CHANNEL_PREFIX: [u8; 2] = [0xc0, 0x53];

/// The address of a host: 10.x.y.z, from its number.
pub fn address(host: HostId) -> IpAddr {
    let [.., b, c, d] = host.0.to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(10, b, c, d))
}

fn host_of(address: IpAddr) -> Option<HostId> {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            (a == 10).then(|| HostId(u64::from_be_bytes([0, 0, 0, 0, 0, b, c, d])))
        }
        IpAddr::V6(_) => None,
    }
}

/// The current behaviour of all links.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkConditions {
    /// Probability that a packet is lost.
    pub loss: f64,
    /// Probability that a packet arrives twice.
    pub duplicate: f64,
    /// Probability that a packet is delayed behind later ones.
    pub reorder: f64,
    /// Time from host to host, in microseconds; at least one quantum.
    pub latency_us: Range<u64>,
    /// Outgoing bandwidth of each host.
    pub uplink_bytes_per_s: u64,
}

impl Default for LinkConditions {
    fn default() -> Self {
        let latency_us = QUANTUM_US..QUANTUM_US + 200;
        LinkConditions { loss: 0.0, duplicate: 0.0, reorder: 0.0, latency_us, uplink_bytes_per_s: 125_000_000 }
    }
}

/// The path from one site to another. Faults of single links apply in addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WanState {
    /// Packets take this many microseconds longer.
    Delayed(u64),
    Cut,
}

#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    ecn: Option<EcnCodepoint>,
    bytes: Vec<u8>,
}

/// The packets in flight to one address, in order of arrival.
#[derive(Debug, Default)]
struct Port {
    socket: Weak<Socket>,
    in_flight: BTreeMap<(u64, u64), Packet>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct Links {
    conditions: LinkConditions,
    /// Pairs (from, to) whose packets are dropped.
    cut_links: BTreeSet<(HostId, HostId)>,
    /// Hosts whose packets are dropped in both directions.
    isolated: BTreeSet<HostId>,
    /// Extra latency of pairs (from, to), in microseconds.
    link_delay_us: BTreeMap<(HostId, HostId), u64>,
    /// Extra latency of all packets to a host, in microseconds.
    inbound_delay_us: BTreeMap<HostId, u64>,
    /// Pairs (from, to) at different sites.
    wan: BTreeMap<(HostId, HostId), WanState>,
    /// Time at which a host's uplink has sent all its packets.
    uplink_free_us: BTreeMap<HostId, u64>,
    ports: BTreeMap<SocketAddr, Port>,
    routers: Routers,
    /// When a relay channel's packet last passed each host's NAT router on the way in.
    relayed_us: BTreeMap<HostId, u64>,
    packet_sequence: u64,
    counts: PacketCounts,
    rng: StdRng,
    trace: Trace,
}

#[derive(Debug, Clone, Copy, Default)]
struct PacketCounts {
    lost: u64,
    duplicated: u64,
    reordered: u64,
}

/// The simulator's control handle for the network.
#[derive(Debug, Clone)]
pub struct Net {
    links: Arc<Mutex<Links>>,
}

impl Net {
    /// A network without faults.
    pub fn new(rng: StdRng, trace: Trace) -> Self {
        let links = Links {
            conditions: LinkConditions::default(),
            cut_links: BTreeSet::new(),
            isolated: BTreeSet::new(),
            link_delay_us: BTreeMap::new(),
            inbound_delay_us: BTreeMap::new(),
            wan: BTreeMap::new(),
            uplink_free_us: BTreeMap::new(),
            ports: BTreeMap::new(),
            routers: Routers::default(),
            relayed_us: BTreeMap::new(),
            packet_sequence: 0,
            counts: PacketCounts::default(),
            rng,
            trace,
        };
        Net { links: Arc::new(Mutex::new(links)) }
    }

    /// How many packets were lost, arrived twice, or were delayed behind later ones.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let PacketCounts { lost, duplicated, reordered } = self.links.lock().counts;
        tally([("packets-lost", lost), ("packets-doubled", duplicated), ("packets-held", reordered)])
    }

    pub fn set_conditions(&self, conditions: LinkConditions) {
        assert!(
            conditions.latency_us.start >= QUANTUM_US,
            "latency must be at least one simulation step for deterministic replay"
        );
        self.links.lock().conditions = conditions;
    }

    /// Puts a host behind NAT permanently.
    pub fn enable_nat(&self, host: HostId) {
        self.links.lock().routers.enable_nat(address(host));
    }

    /// Whether a relay has forwarded a packet over a channel to this host behind NAT since the given time.
    pub fn has_relayed_to(&self, host: HostId, since_us: u64) -> bool {
        self.links.lock().relayed_us.get(&host).is_some_and(|at_us| *at_us >= since_us)
    }

    /// Drops all packets to and from a host.
    pub fn isolate(&self, host: HostId) {
        self.links.lock().isolated.insert(host);
    }

    /// Delays all packets to a host. [`Net::heal`] does not end this.
    pub fn delay_inbound(&self, host: HostId, extra_us: u64) {
        self.links.lock().inbound_delay_us.insert(host, extra_us);
    }

    /// Undoes [`Net::isolate`] and [`Net::delay_inbound`].
    pub fn reconnect(&self, host: HostId) {
        let mut links = self.links.lock();
        links.isolated.remove(&host);
        links.inbound_delay_us.remove(&host);
    }

    /// Drops all packets from one host to another.
    pub fn cut(&self, from: HostId, to: HostId) {
        self.links.lock().cut_links.insert((from, to));
    }

    /// Undoes [`Net::cut`] and [`Net::delay_link`].
    pub fn heal(&self) {
        let mut links = self.links.lock();
        links.cut_links.clear();
        links.link_delay_us.clear();
    }

    /// Delays all packets from one host to another.
    pub fn delay_link(&self, from: HostId, to: HostId, extra_us: u64) {
        self.links.lock().link_delay_us.insert((from, to), extra_us);
    }

    /// Sets the path from the hosts of one site to those of another. [`Net::heal`] does not change it.
    pub fn set_wan(&self, from: &[HostId], to: &[HostId], state: WanState) {
        self.links.lock().wan.extend(from.iter().flat_map(|from| to.iter().map(move |to| ((*from, *to), state))));
    }

    /// Creates the NIC for one boot of a host.
    pub fn attach(&self, host: HostId, clock: HostClock, supply: PowerSupply) -> Arc<Nic> {
        Arc::new(Nic { host, net: self.clone(), clock, supply })
    }
}

impl Links {
    fn send(&mut self, now_us: u64, from: (HostId, SocketAddr), transmit: &Transmit<'_>) {
        let (host, source) = from;
        let Some((source, destination)) = self.routers.translate(now_us, source, transmit.destination) else { return };
        let is_relayed = destination != transmit.destination && transmit.contents.starts_with(&CHANNEL_PREFIX);
        let transmit = &Transmit { destination, ..transmit.clone() };
        let Some(to) = host_of(transmit.destination.ip()) else { return };
        if is_relayed {
            self.relayed_us.insert(to, now_us);
        }
        let outcome = self.decide_outcome(now_us, host, to, transmit);
        self.trace.packet(now_us, host, to, outcome, transmit.contents);
        let arrivals = match outcome {
            PacketOutcome::Arrives(at) => [Some(at), None],
            PacketOutcome::ArrivesTwice(first, second) => [Some(first), Some(second)],
            PacketOutcome::Lost | PacketOutcome::Cut | PacketOutcome::Dropped => [None, None],
        };
        let port = self.ports.entry(transmit.destination).or_default();
        for at in arrivals.into_iter().flatten() {
            self.packet_sequence += 1;
            let packet = Packet { from: source, ecn: transmit.ecn, bytes: transmit.contents.to_vec() };
            port.in_flight.insert((at, self.packet_sequence), packet);
            if let Some(waker) = port.waker.take() {
                waker.wake(); // it looks at its queue again in its own next step
            }
        }
    }

    fn decide_outcome(&mut self, now_us: u64, from: HostId, to: HostId, transmit: &Transmit<'_>) -> PacketOutcome {
        let conditions = &self.conditions;
        // Draw the same number of random values for every packet, so that cutting a link does not change what happens
        // to other packets.
        let (lost, duplicated) = (self.rng.random_bool(conditions.loss), self.rng.random_bool(conditions.duplicate));
        let (reordered, reorder_us) = (self.rng.random_bool(conditions.reorder), self.rng.random_range(0..30_000));
        let latency = self.rng.random_range(conditions.latency_us.clone());
        let second_latency = self.rng.random_range(conditions.latency_us.clone());
        if self.cut_links.contains(&(from, to)) || self.isolated.contains(&from) || self.isolated.contains(&to) {
            return PacketOutcome::Cut;
        }
        let wan_us = match self.wan.get(&(from, to)) {
            Some(WanState::Cut) => return PacketOutcome::Cut,
            Some(WanState::Delayed(delay_us)) => *delay_us,
            None => 0,
        };
        let full = |port: &Port| port.in_flight.len() >= PACKETS_TO_SOCKET_MAX;
        if transmit.contents.len() > PACKET_BYTES_MAX || self.ports.get(&transmit.destination).is_some_and(full) {
            return PacketOutcome::Dropped;
        }
        let free_us = self.uplink_free_us.entry(from).or_default();
        let departure_us = now_us.max(*free_us);
        if departure_us > now_us + UPLINK_QUEUE_US {
            return PacketOutcome::Dropped;
        }
        *free_us = departure_us + transmit.contents.len() as u64 * 1_000_000 / conditions.uplink_bytes_per_s.max(1);
        if lost {
            self.counts.lost += 1;
            return PacketOutcome::Lost;
        }
        self.counts.duplicated += u64::from(duplicated);
        self.counts.reordered += u64::from(reordered);
        let reorder_us = if reordered { reorder_us } else { 0 };
        let delays = [self.link_delay_us.get(&(from, to)), self.inbound_delay_us.get(&to)];
        let base_us = departure_us + reorder_us + wan_us + delays.into_iter().flatten().sum::<u64>();
        match duplicated {
            true => PacketOutcome::ArrivesTwice(base_us + latency, base_us + second_latency),
            false => PacketOutcome::Arrives(base_us + latency),
        }
    }

    fn free_port(&self, ip: IpAddr) -> Option<SocketAddr> {
        let bound = |at: &SocketAddr| self.ports.get(at).is_some_and(|port| port.socket.strong_count() > 0);
        (EPHEMERAL_PORT_MIN..=u16::MAX).map(|port| SocketAddr::new(ip, port)).find(|at| !bound(at))
    }
}

/// A host's NIC, valid for one boot.
#[derive(Debug)]
pub struct Nic {
    host: HostId,
    net: Net,
    clock: HostClock,
    supply: PowerSupply,
}

impl Udp for Nic {
    fn bind(&self, listen: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let host_ip = address(self.host);
        if !listen.ip().is_unspecified() && listen.ip() != host_ip {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let mut links = self.net.links.lock();
        let local = match listen.port() {
            0 => links.free_port(host_ip).ok_or(io::ErrorKind::AddrInUse)?,
            port => SocketAddr::new(host_ip, port),
        };
        let now_us = self.clock.world_us();
        let port = links.ports.entry(local).or_default();
        // Sockets of an earlier boot may not be dropped yet, but have no power.
        if port.socket.upgrade().is_some_and(|socket| socket.supply.is_on()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        port.in_flight = port.in_flight.split_off(&(now_us, 0)); // earlier packets found no socket
        let socket = Arc::new(Socket {
            host: self.host,
            local,
            net: self.net.clone(),
            clock: self.clock.clone(),
            supply: self.supply.clone(),
            timer: Mutex::new(None),
        });
        port.socket = Arc::downgrade(&socket);
        Ok(socket)
    }
}

#[derive(Debug)]
struct Socket {
    host: HostId,
    local: SocketAddr,
    net: Net,
    clock: HostClock,
    supply: PowerSupply,
    /// Fires when the next packet arrives.
    timer: Mutex<Option<Pin<Box<Sleep>>>>,
}

impl Socket {
    /// Waits until simulator time `at_us`, converted to this host's clock. Checking the simulator's clock too would be
    /// a bug: rounding could make a packet due on only one clock, and the task would spin forever.
    fn poll_due(&self, cx: &mut Context<'_>, at_us: u64) -> Poll<()> {
        let due = self.clock.to_local(at_us);
        let mut timer = self.timer.lock();
        if due <= Instant::now() {
            *timer = None;
            return Poll::Ready(());
        }
        let sleep = timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if sleep.deadline() != due {
            sleep.as_mut().reset(due);
        }
        sleep.as_mut().poll(cx)
    }

    /// The next packet, if it has arrived. Otherwise `cx` is woken when it does.
    fn take_due(&self, cx: &mut Context<'_>, port: &mut Port) -> Option<Packet> {
        let (&(at_us, _), _) = port.in_flight.first_key_value()?;
        if !self.supply.is_on() || self.poll_due(cx, at_us).is_pending() {
            return None;
        }
        port.in_flight.pop_first().map(|(_, packet)| packet)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // No packet leaves a host without power, whatever its tasks still do in this step.
        if self.supply.is_on() {
            let now_us = self.clock.world_us();
            self.net.links.lock().send(now_us, (self.host, self.local), transmit);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (Some(buffer), Some(meta)) = (buffers.first_mut(), meta.first_mut()) else { return Poll::Ready(Ok(0)) };
        let mut links = self.net.links.lock();
        let Some(port) = links.ports.get_mut(&self.local) else { return Poll::Pending };
        if let Some(packet) = self.take_due(cx, port) {
            let length = packet.bytes.len().min(buffer.len());
            buffer[..length].copy_from_slice(&packet.bytes[..length]);
            *meta = RecvMeta { addr: packet.from, len: length, stride: length, ecn: packet.ecn, ..RecvMeta::default() };
            return Poll::Ready(Ok(1));
        }
        port.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}
