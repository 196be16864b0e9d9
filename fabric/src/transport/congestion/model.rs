//! Real QUIC connections over one modelled bottleneck, in virtual time.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use quinn_proto::congestion::{Controller, ControllerFactory};
use quinn_proto::{
    AckFrequencyConfig, ClientConfig, Connection, DatagramEvent, Dir, Endpoint, Event, ServerConfig, StreamId,
    TransportConfig,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::Congestion;
use crate::limits::STREAM_WINDOW_BYTES;

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
/// Ethernet, IP and UDP headers.
const HEADER_BYTES: usize = 42;
const DATAGRAM_BYTES: usize = 1_150;
/// The receiver answers each datagram, as tunnelled TCP does.
const INNER_ACK_BYTES: usize = 110;
static PAYLOAD: [u8; 1 << 16] = [0; 1 << 16];

#[derive(Debug, Clone, Copy)]
pub(super) struct Path {
    pub(super) mbit: f64,
    pub(super) rtt_ms: f64,
    pub(super) queue_ms: f64,
    pub(super) loss: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Load {
    Stream,
    /// A stream under quinn's CUBIC, like foreign TCP traffic.
    CubicStream,
    /// Datagrams whose rate doubles per round trip, like tunnelled TCP, up to this multiple of the link's rate.
    Datagrams(f64),
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Outcome {
    /// Each flow's received payload, as a share of the link's rate.
    pub(super) shares: Vec<f64>,
    pub(super) queue_max_ms: f64,
    /// Bytes that the full queue dropped, as a share of the link's rate.
    pub(super) overflow: f64,
}

impl Outcome {
    pub(super) fn total(&self) -> f64 {
        self.shares.iter().sum()
    }
}

struct Factory {
    origin: Instant,
    has_lazy_acks: bool,
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Congestion::new(now, now - self.origin, mtu, self.has_lazy_acks))
    }
}

/// The sender is at index 0, and the receiver at index 1.
struct Flow {
    load: Load,
    endpoints: [Endpoint; 2],
    connections: Vec<Connection>,
    streams: [Option<StreamId>; 2],
    datagram_rate: f64,
    datagram_credit: f64,
}

impl Flow {
    fn write(&mut self, path: Path, seconds: f64) {
        let sender = &mut self.connections[0];
        if sender.is_handshaking() {
            return;
        }
        if let Load::Datagrams(multiple) = self.load {
            let growth = (seconds * 1e3 / path.rtt_ms).exp2();
            self.datagram_rate = (self.datagram_rate * growth).min(multiple * path.mbit * 125e3);
            self.datagram_credit += self.datagram_rate * seconds;
            while self.datagram_credit > 0.0 {
                self.datagram_credit -= DATAGRAM_BYTES as f64;
                sender.datagrams().send(Bytes::from_static(&PAYLOAD[..DATAGRAM_BYTES]), true).unwrap();
            }
            return;
        }
        let id = *self.streams[0].get_or_insert_with(|| sender.streams().open(Dir::Uni).unwrap());
        while sender.send_stream(id).write_chunks(&mut [Bytes::from_static(&PAYLOAD)]).is_ok() {}
    }

    fn read(&mut self) -> usize {
        let Some(receiver) = self.connections.get_mut(1) else { return 0 };
        let mut bytes = 0;
        while let Some(datagram) = receiver.datagrams().recv() {
            bytes += datagram.len();
            receiver.datagrams().send(datagram.slice(..INNER_ACK_BYTES), true).unwrap();
        }
        self.streams[1] = self.streams[1].or_else(|| receiver.streams().accept(Dir::Uni));
        if let Some(id) = self.streams[1] {
            let mut stream = receiver.recv_stream(id);
            let mut chunks = stream.read(true).unwrap();
            while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
                bytes += chunk.bytes.len();
            }
            let _ = chunks.finalize();
        }
        bytes
    }

    fn deliver(&mut self, now: Instant, to: usize, packet: BytesMut) {
        match self.endpoints[to].handle(now, ADDRESS, None, None, packet, &mut Vec::new()) {
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connections[to].handle_event(event),
            Some(DatagramEvent::NewConnection(incoming)) => {
                self.connections.push(self.endpoints[to].accept(incoming, now, &mut Vec::new(), None).unwrap().1);
            }
            _ => {}
        }
    }
}

/// One direction of the link. Times are seconds since the start.
#[derive(Default)]
struct Wire {
    busy_until: f64,
    /// Arrival time, flow and content.
    packets: VecDeque<(f64, usize, BytesMut)>,
}

pub(super) struct Model {
    pub(super) path: Path,
    /// The hosts stall for a random time up to this, 20 times per second of running.
    pub(super) stall_ms: f64,
    origin: Instant,
    elapsed: f64,
    flows: Vec<Flow>,
    wires: [Wire; 2],
    rng: StdRng,
}

impl Model {
    #[expect(clippy::disallowed_methods, reason = "only the origin of virtual time")]
    pub(super) fn new(path: Path, loads: &[Load]) -> Self {
        let (origin, rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut model =
            Model { path, stall_ms: 0.0, origin, elapsed: 0.0, flows: Vec::new(), wires: Default::default(), rng };
        loads.iter().for_each(|load| model.add(*load));
        model
    }

    fn now(&self) -> Instant {
        self.origin + Duration::from_secs_f64(self.elapsed)
    }

    pub(super) fn add(&mut self, load: Load) {
        let mut transport = TransportConfig::default();
        transport.stream_receive_window(STREAM_WINDOW_BYTES.into()).datagram_send_buffer_size(256 << 10);
        let has_lazy_acks = matches!(load, Load::Datagrams(_));
        if load != Load::CubicStream {
            transport.congestion_controller_factory(Arc::new(Factory { origin: self.origin, has_lazy_acks }));
        }
        if has_lazy_acks {
            let mut acks = AckFrequencyConfig::default();
            acks.ack_eliciting_threshold(9_u32.into());
            transport.ack_frequency_config(Some(acks));
        }
        // Ed25519 signatures have a fixed length, so packet sizes do not depend on the key.
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = rcgen::CertificateParams::new(["model".to_owned()]).unwrap();
        params.serial_number = Some(1.into());
        let certificate = params.self_signed(&key).unwrap().der().clone();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let mut server = ServerConfig::with_single_cert(vec![certificate], key).unwrap();
        let mut client = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        server.transport = Arc::new(transport);
        client.transport_config(server.transport.clone());
        let mut endpoints =
            [None, Some(Arc::new(server))].map(|server| Endpoint::new(Arc::default(), server, true, Some([0; 32])));
        let connections = vec![endpoints[0].connect(self.now(), client, ADDRESS, "model").unwrap().1];
        let datagram_rate = 10.0 * DATAGRAM_BYTES as f64 * 1e3 / self.path.rtt_ms;
        self.flows.push(Flow { load, endpoints, connections, streams: [None; 2], datagram_rate, datagram_credit: 0.0 });
    }

    pub(super) fn run(&mut self, seconds: f64) -> Outcome {
        let step = (self.path.rtt_ms / 8e3).min(1e-3);
        let mut outcome = Outcome { shares: vec![0.0; self.flows.len()], ..Outcome::default() };
        let end = self.elapsed + seconds;
        while self.elapsed < end {
            let is_stalled = self.stall_ms > 0.0 && self.rng.random_bool(20.0 * step);
            let step = step + if is_stalled { self.rng.random_range(0.0..self.stall_ms) / 1e3 } else { 0.0 };
            self.elapsed += step;
            let now = self.now();
            for (from, wire) in self.wires.iter_mut().enumerate() {
                while let Some((_, flow, packet)) = wire.packets.pop_front_if(|(due, ..)| *due <= self.elapsed) {
                    self.flows[flow].deliver(now, 1 - from, packet);
                }
            }
            for flow in 0..self.flows.len() {
                self.flows[flow].write(self.path, step);
                outcome.shares[flow] += self.flows[flow].read() as f64 / (self.path.mbit * 125e3 * seconds);
                self.transmit(flow, &mut outcome);
            }
        }
        outcome.overflow /= seconds;
        outcome
    }

    fn transmit(&mut self, flow: usize, outcome: &mut Outcome) {
        let (now, mut packet) = (self.now(), Vec::new());
        for (connection, wire) in self.flows[flow].connections.iter_mut().zip(&mut self.wires) {
            connection.handle_timeout(now);
            while let Some(event) = connection.poll() {
                assert!(!matches!(event, Event::ConnectionLost { .. }), "{event:?}");
            }
            while connection.poll_transmit(now, 1, &mut packet).is_some() {
                wire.busy_until = wire.busy_until.max(self.elapsed);
                let queue_ms = (wire.busy_until - self.elapsed) * 1e3;
                let duration = (packet.len() + HEADER_BYTES) as f64 / (self.path.mbit * 125e3);
                outcome.queue_max_ms = outcome.queue_max_ms.max(queue_ms);
                if queue_ms > self.path.queue_ms {
                    outcome.overflow += duration;
                } else if !self.rng.random_bool(self.path.loss) {
                    wire.busy_until += duration;
                    wire.packets.push_back((wire.busy_until + self.path.rtt_ms / 2e3, flow, packet[..].into()));
                }
                packet.clear();
            }
        }
    }
}
