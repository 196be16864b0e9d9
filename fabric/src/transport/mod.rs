//! Connections between nodes: QUIC with mutual TLS 1.3 on one UDP port.
//!
//! Eight ALPN protocols share the port:
//!
//! - `control`: membership, gossip, Raft and RPCs.
//! - `bulk`: image transfers and migrations.
//! - `session`: interactive streams.
//! - `published`: connections to published ports.
//! - `data`: overlay network traffic.
//! - `join`: joining the cluster. Only the server is authenticated.
//! - `renew`: certificate renewal and [`unpooled`] requests. Expired certificates are accepted.
//! - `site`: links to other clusters, which authenticate with a shared key ([`site`]).
//!
//! The first five require valid node certificates on both ends. Each uses its own connection, so that none can starve
//! another.
//!
//! A peer is dialed at its known address and must prove that it has the expected node id. Connections are opened on
//! demand and closed when idle. When two nodes cannot reach each other, a third relays their `data` and `published`
//! packets ([`relay`]), or all their packets if either is behind NAT ([`nat`]). quinn's types are not exposed.
//!
//! Overlay traffic also uses quinn. Running quinn-proto on dedicated threads was no faster, since a small packet spends
//! most of its time in the kernel's bridge, firewall and sockets (`make bench-overlay`).

mod accept;
mod admission;
mod browser_cert;
mod channel;
mod close_reason;
mod congestion;
mod credit;
mod custom_cert;
pub(crate) mod data;
mod dial;
mod endpoint;
mod expiry;
mod handlers;
mod handshake_limit;
mod inbound;
pub(crate) mod join;
mod last_packet;
mod link;
mod mtu_probe;
mod nat;
mod pool;
mod protocols;
mod relay;
mod request;
mod serving;
mod shared;
mod site;
mod socket;
mod stream;
mod timer;
mod tls;
mod unpooled;
mod until_upgrade;
mod write_pacer;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::identity::{Credentials, IdentityError, SharedTrust};
use crate::ids::NodeId;
use crate::limits::*;
use crate::model::NatInfo;
use crate::rpc::{CallError, Peer, Rpc, RpcKind, RpcRouter};
use crate::seams::Seams;
use crate::timer_grid::TimerGrid;
use close_reason::{CLOSE_REFUSED, CLOSE_REMOVED, CLOSE_SHUTDOWN};
use link::{Link, LinkGuard};
use pool::{Checkout, Pool};
use request::{RequestError, Tag, call_error};
use shared::Shared;
use socket::Relay;

pub use browser_cert::BROWSER_CERT_FILE;
pub use custom_cert::CustomCertificate;
pub use handlers::TransportHandlers;
pub use protocols::ConnectionClass;
pub use site::SiteConnection;
pub use stream::{Stream, StreamReader, StreamRequest, StreamRouter, StreamWriter};
pub use tls::{ADMIN_VOTER_ALPN, crypto_provider};
pub use until_upgrade::UntilUpgrade;

/// TLS configuration for a remote admin API client. The server must present a voter certificate issued by one of `cas`.
pub fn admin_client_tls(clock: Arc<dyn crate::seams::Clock>, cas: crate::identity::Trust) -> Arc<rustls::ClientConfig> {
    Arc::new(tls::admin_client(clock, cas))
}

/// TLS configuration for a client's first connection to an admin port, when it only has the CA fingerprint. The CA is
/// the second certificate in the node's chain.
pub fn admin_pinned_client_tls(
    clock: Arc<dyn crate::seams::Clock>,
    ca: crate::ids::Digest,
) -> Arc<rustls::ClientConfig> {
    Arc::new(tls::admin_pinned_client(clock, ca))
}

#[derive(Debug, Clone)]
pub struct TransportConfig {
    /// Address to bind; port 0 chooses a free one.
    pub listen: SocketAddr,
}

/// Why the transport cannot start.
#[derive(Debug, Error)]
pub enum TransportError {
    /// The socket cannot be bound.
    #[error("failed to listen on {listen}")]
    Bind {
        listen: SocketAddr,
        #[source]
        source: std::io::Error,
    },
}

/// Receives datagrams from peers, each with its sender.
pub(crate) type Datagrams = mpsc::Receiver<(NodeId, Bytes)>;

/// Describes an open connection, for status output and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConnection {
    pub peer: Peer,
    pub address: SocketAddr,
    /// The connection's protocol.
    pub class: ConnectionClass,
    /// Whether this node initiated the connection.
    pub dialled: bool,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Lost packets per million that this node has sent recently.
    pub loss_ppm: u32,
    /// The node that relays its packets; none for a direct connection.
    pub relay: Option<NodeId>,
}

/// A node's transport. Clones share it.
#[derive(Clone, derive_more::Debug)]
#[debug("Transport({:?})", self.shared.me.id)]
pub struct Transport {
    shared: Arc<Shared>,
    datagram_receiver: Arc<Mutex<Option<Datagrams>>>,
}

impl Transport {
    /// Binds the port and begins to serve peers.
    pub fn start(
        config: &TransportConfig,
        seams: &Seams,
        credentials: &Credentials,
        trust: SharedTrust,
        handlers: TransportHandlers,
    ) -> Result<Self, TransportError> {
        let certificate = Arc::new(tls::NodeCertificate::new(credentials));
        let server = || tls::server_config(seams.clock.clone(), trust.clone(), certificate.clone());
        let bind_error = |source| TransportError::Bind { listen: config.listen, source };
        let (relay, socket, relay_queue) = seams.udp.bind(config.listen).and_then(Relay::wrap).map_err(bind_error)?;
        let endpoint = endpoint::from_socket(seams, socket, &credentials.key, Some(server())).map_err(bind_error)?;
        let (datagrams, received) = mpsc::channel(DATAGRAMS_RECEIVED_MAX);
        let me = Peer { id: credentials.id(), role: credentials.role() };
        let TransportHandlers { router, streams, join, renew, site, data } = handlers;
        let shared = Arc::new(Shared {
            me,
            seams: seams.clone(),
            endpoint,
            clients: endpoint::ClientConfigs::new(seams, &trust, &certificate),
            data_server: endpoint::datagram_server_config(seams, &credentials.key, server()),
            trust,
            certificate,
            key: credentials.key.clone(),
            router,
            streams,
            join,
            renew,
            site,
            unpooled_router: OnceLock::new(),
            pool: Mutex::new(Pool::new(me.id)),
            datagrams,
            data,
            memory: Arc::new(Semaphore::new(request::PERMITS_TOTAL)),
            handshakes: Arc::default(),
            joins: Arc::new(Semaphore::new(JOINS_MAX)),
            self_removed: watch::Sender::new(false),
            untrusted: Mutex::default(),
            relay,
            nat: Mutex::default(),
            transfer_limit: Arc::default(),
            timer_grid: TimerGrid::starting_now(),
        });
        tokio::spawn(expiry::run(Arc::downgrade(&shared), shared.timer_grid));
        tokio::spawn(relay::run(Arc::downgrade(&shared), relay_queue));
        tokio::spawn(accept::run(shared.clone()));
        Ok(Transport { shared, datagram_receiver: Arc::new(Mutex::new(Some(received))) })
    }

    /// The bound address.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    pub fn id(&self) -> NodeId {
        self.shared.me.id
    }

    /// Presents another certificate from now on (after a renewal). Open connections stay open.
    pub fn set_credentials(&self, credentials: &Credentials) {
        self.shared.certificate.replace(credentials);
    }

    /// TLS configuration for a remote admin port. Serves the certificate from [`Transport::set_credentials`], or
    /// `custom` to clients that send SNI. Without `custom`, browsers get a self-signed certificate.
    pub fn admin_tls(&self, custom: Option<Arc<CustomCertificate>>) -> Arc<rustls::ServerConfig> {
        let browser = custom.clone().or_else(|| browser_cert::load_or_generate(&*self.shared.seams.disk).map(Arc::new));
        let certificates = custom_cert::AdminCertificates { node: self.shared.certificate.clone(), custom, browser };
        Arc::new(tls::admin_server_config(self.shared.seams.clock.clone(), Arc::new(certificates)))
    }

    /// Sets the address for future dials to `node`.
    pub fn set_peer_address(&self, node: NodeId, addr: SocketAddr) {
        self.shared.pool().set_peer_address(node, addr);
    }

    /// Updates a peer's address and closes the connections that were dialed to its old address.
    pub fn relocate(&self, node: NodeId, address: SocketAddr) {
        self.shared.pool().relocate(node, address);
    }

    /// Closes direct inbound connections. Call this after this node's address has changed, which breaks them.
    pub fn close_inbound(&self) {
        self.shared.pool().close_inbound();
    }

    /// A node's address, if this node knows it.
    pub fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.shared.pool().address_of(node)
    }

    /// The address at which a node is reachable. For a node behind NAT, this is the source address of its connections;
    /// otherwise it is the advertised address.
    pub fn reachable_address(&self, node: NodeId) -> Option<SocketAddr> {
        let is_behind_nat = self.shared.nat().nodes.contains_key(&node);
        let pool = self.shared.pool();
        pool.observed_address(node).filter(|_| is_behind_nat).or_else(|| pool.address_of(node))
    }

    /// This node's source address as recently observed by peers, if it differs from the advertised one.
    pub fn observed_address(&self) -> Option<SocketAddr> {
        self.shared.nat().observed_address(Instant::now())
    }

    /// Sets the nodes that are behind NAT, which may include this one. Also sets the witnesses: besides voters, only
    /// they are trusted to report this node's public address.
    pub fn set_nat_nodes(&self, nodes: BTreeMap<NodeId, NatInfo>, witnesses: &[NodeId]) {
        let mut nat = self.shared.nat();
        (nat.nodes, nat.witnesses) = (nodes, witnesses.iter().copied().collect());
    }

    /// Restarts the idle timeout of the control connection to a peer, if one is open. Far cheaper than a handshake.
    pub fn keep_open(&self, peer: NodeId) {
        let link = self.shared.pool().live_link(peer, ConnectionClass::Control);
        link.iter().for_each(|link| link.send_keepalive());
    }

    /// Tests the control connection to a peer, if one is open. It closes unless the peer still has its end.
    pub(crate) fn check_control_link(&self, peer: NodeId) {
        let link = self.shared.pool().live_link(peer, ConnectionClass::Control);
        if let Some(link) = link {
            link.touch();
            link.send_keepalive();
        }
    }

    /// The ticks that this node's periodic tasks share.
    pub fn timer_grid(&self) -> TimerGrid {
        self.shared.timer_grid
    }

    /// The receiver of peers' datagrams. Only the first call returns it.
    pub fn take_datagram_receiver(&self) -> Option<Datagrams> {
        self.datagram_receiver.lock().take()
    }

    /// Sends a datagram of at most `DATAGRAM_BYTES_MAX`. It is dropped if it is too large, the peer is unreachable, or
    /// the queue overflows while connecting.
    pub fn send_datagram(&self, to: NodeId, datagram: Bytes) {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            tracing::debug!(peer = ?to, bytes = datagram.len(), "dropped an oversized datagram");
            return;
        }
        let mut pool = self.shared.pool();
        match pool.checkout(to, ConnectionClass::Control) {
            Checkout::Ready(link) => {
                drop(pool);
                link.send_datagram(&datagram);
            }
            Checkout::Wait(..) => pool.queue_datagram(to, datagram),
            Checkout::Dial(attempt, address, _) => {
                pool.queue_datagram(to, datagram);
                drop(pool);
                tokio::spawn(dial::dial(self.shared.clone(), to, ConnectionClass::Control, attempt, address));
            }
            Checkout::Unavailable(cause) => tracing::trace!(peer = ?to, cause, "dropped a datagram"),
        }
    }

    /// Sends a one-way message of at most `GOSSIP_MESSAGE_BYTES_MAX`. Success means that it was handed to QUIC.
    ///
    /// # Errors
    /// [`CallError::Unreachable`] when it was not sent.
    pub async fn send_uni(&self, to: NodeId, kind: RpcKind, body: &[u8], timeout: Duration) -> Result<(), CallError> {
        self.check_size(to, body, GOSSIP_MESSAGE_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        let attempt = |link: Arc<Link>| async move {
            let _in_use = LinkGuard::new(&link);
            request::send_message(&link.connection, kind, body, deadline).await
        };
        self.with_link(to, ConnectionClass::Control, timeout, deadline, attempt).await
    }

    /// Opens a stream with a header of at most `STREAM_HEADER_BYTES_MAX` and waits for the peer to accept it. Streams
    /// never use the control connection, where they would take slots from urgent requests.
    ///
    /// # Errors
    /// The peer returns `busy` if it already serves `STREAMS_OPEN_MAX` streams on the connection.
    pub async fn open_stream(
        &self,
        to: NodeId,
        class: ConnectionClass,
        kind: RpcKind,
        header: Vec<u8>,
        timeout: Duration,
    ) -> Result<Stream, CallError> {
        self.check_size(to, &header, STREAM_HEADER_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        let header = &header[..];
        let attempt = |link: Arc<Link>| async move {
            let in_use = LinkGuard::new(&link);
            let (send, mut recv) =
                request::open_and_send(&link.connection, Tag::Stream, kind, header, deadline).await?;
            request::read_response(&mut recv, deadline, 0, false).await?;
            let pacer = write_pacer::WritePacer::new(&link, &self.shared.transfer_limit);
            Ok(Stream::new(send, recv, pacer, link.credits.clone(), Some(in_use)))
        };
        self.with_link(to, class, timeout, deadline, attempt).await
    }

    /// Requests a new certificate from a member. The current one may have expired.
    pub async fn renew(&self, to: NodeId, timeout: Duration) -> Result<join::RenewResponse, CallError> {
        join::renew(&self.shared, to, timeout).await
    }

    /// Connects to a node of another cluster. The caller must authenticate it.
    pub async fn dial_site(&self, address: SocketAddr) -> std::io::Result<SiteConnection> {
        site::dial(&self.shared, address).await
    }

    /// Sets the router for [`Transport::call_at`] requests. Only the first call has an effect.
    pub fn set_unpooled_router(&self, router: RpcRouter) {
        let _ = self.shared.unpooled_router.set(router);
    }

    /// Sends a request to node `to` at an explicit address, bypassing the pool. `to` may be this node's own id.
    pub async fn call_at(
        &self,
        to: NodeId,
        address: SocketAddr,
        kind: RpcKind,
        body: &[u8],
        time_limit: Duration,
    ) -> Result<Vec<u8>, CallError> {
        unpooled::call(&self.shared, (to, address), kind, body, time_limit).await
    }

    /// Returns once an authenticated member reports that this node was removed from the cluster.
    pub async fn wait_removed(&self) {
        let mut receiver = self.shared.self_removed.subscribe();
        // The sender lives as long as `self`.
        let _ = receiver.wait_for(|is_removed| *is_removed).await;
    }

    /// The peers whose last dial failed because their certificate is from a CA that this node does not trust. Only for
    /// diagnostics: such a peer is not authenticated.
    pub fn untrusted_peers(&self) -> Vec<NodeId> {
        self.shared.untrusted.lock().iter().copied().collect()
    }

    /// Closes all connections of a removed peer and refuses new ones at once.
    pub fn block_peer(&self, node: NodeId) {
        self.shared.pool().block_peer(node);
    }

    /// Verifies the certificates of all open connections again, after trust has changed.
    pub fn enforce_trust(&self) {
        let now = self.shared.seams.clock.wall();
        let links = self.shared.pool().links();
        for link in links {
            let verified = self.shared.trust.read().verify(&link.certificate, now);
            if let Err(error) = verified {
                let removed = matches!(error, IdentityError::Removed(_));
                link.close(if removed { CLOSE_REMOVED } else { CLOSE_REFUSED }, &error.to_string());
                self.shared.pool().remove(&link);
            }
            if self.shared.is_removed(link.peer.id) {
                self.block_peer(link.peer.id);
            }
        }
    }

    /// Closes connections whose certificate was issued by a retired CA. Connections to `members` stay open, because the
    /// ledger still lists the keys with which those peers authenticated.
    pub fn close_untrusted(&self, members: &[Peer]) {
        let links = self.shared.pool().links();
        for link in links.iter().filter(|link| !members.contains(&link.peer)) {
            let verified = self.shared.trust.read().verify_allow_expired(&link.certificate);
            if matches!(verified, Err(IdentityError::Untrusted)) {
                link.close(CLOSE_REFUSED, "the certificate's CA was retired");
                self.shared.pool().remove(link);
            }
        }
    }

    /// Closes connections whose certificate no longer gives the role with which they were opened.
    pub fn close_demoted(&self) {
        let (links, trust) = (self.shared.pool().links(), &self.shared.trust);
        for link in links.iter().filter(|link| link.peer.role == crate::model::Role::Voter) {
            let verified = trust.read().verify_allow_expired(&link.certificate);
            if verified.is_ok_and(|peer| peer != link.peer) {
                link.close(CLOSE_REFUSED, "the node was demoted");
                self.shared.pool().remove(link);
            }
        }
    }

    /// The open connections, in order of peer and class.
    pub fn peers(&self) -> Vec<PeerConnection> {
        let describe = |link: Arc<Link>| PeerConnection {
            peer: link.peer,
            address: link.address(),
            class: link.class,
            dialled: link.dialled,
            rtt: link.connection.rtt(),
            loss_ppm: link.loss_ppm(),
            relay: link.is_relayed().then(|| self.shared.relay.relay_for(link.peer.id)).flatten(),
        };
        let links = self.shared.pool().links();
        links.into_iter().filter(|link| link.is_live()).map(describe).collect()
    }

    /// Limits the total rate at which this node writes to [`ConnectionClass::Bulk`] streams. Zero removes the limit.
    pub fn set_transfer_rate(&self, bytes_per_s: u64) {
        self.shared.transfer_limit.set(bytes_per_s);
    }

    /// Round-trip times to the peers that are connected now.
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let control = self.peers().into_iter().filter(|open| open.class == ConnectionClass::Control);
        control.map(|open| (open.peer.id, open.rtt)).collect()
    }

    /// Closes all connections and waits briefly for peers to acknowledge.
    pub async fn close(&self) {
        self.shared.pool().close();
        self.shared.endpoint.close(CLOSE_SHUTDOWN, b"the node is shutting down");
        let _ = timeout(Duration::from_secs(1), self.shared.endpoint.wait_idle()).await;
    }

    fn check_size(&self, to: NodeId, body: &[u8], bytes_max: usize) -> Result<(), CallError> {
        let cause = || format!("request of {} bytes exceeds the limit of {bytes_max} bytes", body.len());
        if body.len() <= bytes_max { Ok(()) } else { Err(CallError::Unreachable { node: to, cause: cause() }) }
    }

    /// Runs `attempt` on a pooled connection. Retries once on a new connection if the first one was dead and nothing
    /// was sent.
    async fn with_link<T, F, Fut>(
        &self,
        to: NodeId,
        class: ConnectionClass,
        timeout: Duration,
        deadline: Instant,
        attempt: F,
    ) -> Result<T, CallError>
    where
        F: Fn(Arc<Link>) -> Fut,
        Fut: Future<Output = Result<T, RequestError>>,
    {
        let mut can_retry = true;
        loop {
            let link = dial::connect(&self.shared, to, class, deadline).await;
            let link = link.map_err(|error| CallError::Unreachable { node: to, cause: error.to_string() })?;
            match attempt(link).await {
                Ok(done) => return Ok(done),
                Err(RequestError::NotSent { retryable: true, .. }) if can_retry => can_retry = false,
                Err(error) => return Err(call_error(to, timeout, error)),
            }
        }
    }
}

#[async_trait]
impl Rpc for Transport {
    fn round_trip_to(&self, node: NodeId) -> Option<Duration> {
        let link = self.shared.pool().live_link(node, ConnectionClass::Control)?;
        Some(link.connection.rtt())
    }

    async fn call(&self, to: NodeId, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CallError> {
        self.check_size(to, &body, FRAME_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        if to == self.shared.me.id {
            let served = timeout_at(deadline, self.shared.router.serve(self.shared.me, kind, body)).await;
            return served.map_err(|_| CallError::Timeout { node: to, after: timeout })?.map_err(CallError::Refused);
        }
        let body = &body[..];
        let attempt = |link: Arc<Link>| async move {
            let _in_use = LinkGuard::new(&link);
            request::call(&link.connection, kind, body, deadline).await
        };
        self.with_link(to, ConnectionClass::Control, timeout, deadline, attempt).await
    }
}

#[cfg(test)]
mod tests;
