//! quinn configuration. All randomness comes from the injected entropy source, and all keys derive from the node key.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, VarInt};

use super::congestion::Congestion;
use super::protocols::Alpn;
use super::tls::{self, NodeCertificate, WallClock};
use crate::identity::{NodeKey, SharedTrust};
use crate::limits::*;
use crate::seams::{Clock, Entropy, Seams, random_bytes};

/// Length of the first connection id of a data connection; the default is 16. The accepting side must choose its
/// settings before it knows the ALPN protocol.
pub(super) const DATA_INITIAL_ID_BYTES: usize = 17;
/// The same for a connection to published ports, which runs on the traffic threads.
pub(super) const PUBLISHED_INITIAL_ID_BYTES: usize = 18;
/// Packets that a data connection may leave unacknowledged. QUIC's default of one would put the sending of an
/// acknowledgement before the delivery of every other frame.
const DATA_ACK_THRESHOLD: u32 = 9;
/// Pause before a data connection searches for a larger MTU again. Bursts of loss can look like a smaller one.
const DATA_MTU_COOLDOWN: Duration = Duration::from_secs(5);
/// Smallest step of the MTU search on other connections. It is just over half of the search range, so the first probe
/// has the full size, and a handshake on Ethernet is followed by one probe instead of four.
const STREAM_MTU_STEP: u16 = 127;

/// Connection ids of eight random bytes.
struct RandomIds(Arc<dyn Entropy>);

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&random_bytes::<8>(&*self.0))
    }
    fn cid_len(&self) -> usize {
        8
    }
    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

struct CongestionFactory {
    clock: Arc<dyn Clock>,
    has_lazy_acks: bool,
}

impl ControllerFactory for CongestionFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Congestion::new(now, self.clock.wall(), mtu, self.has_lazy_acks))
    }
}

/// Builds the endpoint configuration. The stateless reset key is derived from the node key, so it survives a restart. A
/// peer that still uses an old connection then gets a valid reset in reply to its first packet.
fn endpoint_config(seams: &Seams, key: &NodeKey) -> EndpointConfig {
    let reset = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key.derive_secret("smartnode stateless reset v1"));
    let mut config = EndpointConfig::new(Arc::new(reset));
    let entropy = seams.entropy.clone();
    config.cid_generator(move || Box::new(RandomIds(entropy.clone())));
    config.rng_seed(Some(random_bytes(&*seams.entropy)));
    // Do not rate-limit stateless resets. After a restart, a peer probes all its old connections at once, and quinn's
    // default 20 ms interval would reset only one of them. This is safe: a reset costs one HMAC and is smaller than the
    // packet that triggers it (RFC 9000, 10.3.3).
    config.min_reset_interval(Duration::ZERO);
    config
}

/// Configuration shared by all connections. quinn's keep-alive is off so that idle connections time out; `Link` keeps
/// active ones alive. quinn reserves memory for each of the `streams` that the peer may open.
fn transport_config(seams: &Seams, streams: u32, idle_timeout: Duration) -> Arc<quinn::TransportConfig> {
    let mut config = quinn::TransportConfig::default();
    let congestion = CongestionFactory { clock: seams.clock.clone(), has_lazy_acks: streams == 0 };
    let idle = IdleTimeout::try_from(idle_timeout).expect("the idle timeout is within QUIC's range");
    config
        .congestion_controller_factory(Arc::new(congestion))
        .max_idle_timeout(Some(idle))
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(streams))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(256 * 1024);
    let mut mtu = quinn::MtuDiscoveryConfig::default();
    if streams == 0 {
        let mut acks = quinn::AckFrequencyConfig::default();
        acks.ack_eliciting_threshold(DATA_ACK_THRESHOLD.into());
        mtu.black_hole_cooldown(DATA_MTU_COOLDOWN);
        config.ack_frequency_config(Some(acks));
    } else {
        mtu.minimum_change(STREAM_MTU_STEP);
    }
    config.mtu_discovery_config(Some(mtu));
    Arc::new(config)
}

pub(super) fn client_config(seams: &Seams, tls: QuicClientConfig) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    let entropy = seams.entropy.clone();
    config.transport_config(transport_config(seams, PEER_STREAMS_MAX, IDLE_TIMEOUT));
    config.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&random_bytes::<16>(&*entropy))));
    config.token_store(Arc::new(quinn::NoneTokenStore));
    config
}

/// Settings of a dialled connection that stays open while it is idle.
pub(super) fn long_lived_client_config(seams: &Seams, tls: QuicClientConfig) -> quinn::ClientConfig {
    let mut config = client_config(seams, tls);
    config.transport_config(transport_config(seams, PEER_STREAMS_MAX, CONTROL_IDLE_TIMEOUT));
    config
}

/// Settings of a dialled connection that carries only datagrams.
pub(super) fn datagram_client_config(seams: &Seams, tls: QuicClientConfig) -> quinn::ClientConfig {
    let mut config = client_config(seams, tls);
    config.transport_config(transport_config(seams, 0, IDLE_TIMEOUT));
    let entropy = seams.entropy.clone();
    config.initial_dst_cid_provider(Arc::new(move || {
        ConnectionId::new(&random_bytes::<DATA_INITIAL_ID_BYTES>(&*entropy))
    }));
    config
}

/// Settings of an accepted connection that carries only datagrams.
pub(super) fn datagram_server_config(seams: &Seams, key: &NodeKey, tls: QuicServerConfig) -> Arc<quinn::ServerConfig> {
    let mut config = server_config(seams, key, tls);
    config.transport_config(transport_config(seams, 0, IDLE_TIMEOUT));
    Arc::new(config)
}

/// The client configuration for each ALPN protocol.
pub(super) struct ClientConfigs {
    control: quinn::ClientConfig,
    bulk: quinn::ClientConfig,
    session: quinn::ClientConfig,
    published: quinn::ClientConfig,
    data: quinn::ClientConfig,
    renew: quinn::ClientConfig,
}

impl ClientConfigs {
    pub(super) fn new(seams: &Seams, trust: &SharedTrust, certificate: &Arc<NodeCertificate>) -> Self {
        let tls = |alpn| tls::client_config(seams.clock.clone(), trust.clone(), certificate.clone(), alpn);
        let client = |alpn| client_config(seams, tls(alpn));
        let (mut published, entropy) = (client(Alpn::Published), seams.entropy.clone());
        published.initial_dst_cid_provider(Arc::new(move || {
            ConnectionId::new(&random_bytes::<PUBLISHED_INITIAL_ID_BYTES>(&*entropy))
        }));
        ClientConfigs {
            control: long_lived_client_config(seams, tls(Alpn::Control)),
            bulk: client(Alpn::Bulk),
            session: client(Alpn::Session),
            published,
            data: datagram_client_config(seams, tls(Alpn::Data)),
            renew: client(Alpn::Renew),
        }
    }

    pub(super) fn get(&self, alpn: Alpn) -> quinn::ClientConfig {
        match alpn {
            Alpn::Control => &self.control,
            Alpn::Bulk => &self.bulk,
            Alpn::Session => &self.session,
            Alpn::Published => &self.published,
            Alpn::Data => &self.data,
            Alpn::Join | Alpn::Renew | Alpn::Site => &self.renew,
        }
        .clone()
    }
}

fn server_config(seams: &Seams, key: &NodeKey, tls: QuicServerConfig) -> quinn::ServerConfig {
    let salt = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, b"smartnode retry tokens v1");
    let token_key = salt.extract(&key.derive_secret("smartnode retry token v1"));
    let mut config = quinn::ServerConfig::new(Arc::new(tls), Arc::new(token_key));
    let mut tokens = quinn::ValidationTokenConfig::default();
    tokens.sent(0).log(Arc::new(quinn::NoneTokenLog));
    // The shorter idle timeout of the two ends applies, so the dialling end chooses it.
    config
        .transport_config(transport_config(seams, PEER_STREAMS_MAX, CONTROL_IDLE_TIMEOUT))
        .time_source(Arc::new(WallClock(seams.clock.clone())))
        .validation_token_config(tokens)
        .max_incoming(HANDSHAKES_MAX)
        .incoming_buffer_size(64 * 1024)
        .incoming_buffer_size_total(8 * 1024 * 1024);
    config
}

/// Binds an endpoint. Without `tls` it can only dial.
pub(super) fn bind(
    seams: &Seams,
    listen: SocketAddr,
    key: &NodeKey,
    tls: Option<QuicServerConfig>,
) -> io::Result<quinn::Endpoint> {
    from_socket(seams, seams.udp.bind(listen)?, key, tls)
}

/// An endpoint on an existing socket.
pub(super) fn from_socket(
    seams: &Seams,
    socket: Arc<dyn quinn::AsyncUdpSocket>,
    key: &NodeKey,
    tls: Option<QuicServerConfig>,
) -> io::Result<quinn::Endpoint> {
    let server = tls.map(|tls| server_config(seams, key, tls));
    let runtime = Arc::new(super::timer::Runtime);
    quinn::Endpoint::new_with_abstract_socket(endpoint_config(seams, key), server, socket, runtime)
}
