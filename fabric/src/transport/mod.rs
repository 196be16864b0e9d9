//! Connections between nodes: QUIC with mutual TLS 1.3 on one UDP port.
//!
//! Seven protocols share the port:
//!
//! - `control` carries membership, gossip, Raft and requests; `bulk` images and moves; `session` streams that people
//!   hold open; `published` connections to machines' published ports; `data` overlay networks. Both ends of these five
//!   must be members with valid certificates, and none shares a connection with another, so that none can use up what
//!   another needs.
//! - `join` authenticates only the server.
//! - `renew` also accepts an expired certificate. Requests that must not touch a member's open connections use it, too
//!   ([`apart`]).
//!
//! A peer is dialled at its known address and must prove that it has the expected node id. Connections are opened when
//! they are needed and closed when they are unused. Where two members cannot reach each other, a third one relays the
//! packets of their overlay networks ([`relay`]), and all packets of a member behind NAT ([`nat`]). quinn's types stay inside
//! this module.

mod accept;
mod admission;
mod apart;
pub mod data;
mod dial;
mod doors;
mod endpoint;
mod fault;
mod given;
mod handlers;
pub mod join;
mod link;
mod nat;
mod pool;
mod protocols;
mod questions;
mod relay;
mod request;
mod serving;
mod shared;
mod socket;
mod stream;
mod tls;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::identity::{Credentials, IdentityError, SharedTrust};
use crate::ids::NodeId;
use crate::limits::*;
use crate::model::Hidden;
use crate::rpc::{CallError, Kind, Peer, Router, Rpc};
use crate::seams::Seams;
use fault::{CLOSE_REFUSED, CLOSE_REMOVED, CLOSE_SHUTDOWN};
use link::{InUse, Link};
use pool::{Pool, Way};
use request::{AskError, Tag, call_error};
use shared::Shared;
use socket::Relay;

pub use given::{GivenCertificate, GivenError};
pub use handlers::Handlers;
pub use protocols::Class;
pub use stream::{Stream, StreamReader, StreamRequest, StreamRouter, StreamWriter};

/// TLS for a client of an admin port on another host. It accepts every node with the role of a voter and a certificate
/// from these CAs.
pub fn admin_client_tls(clock: Arc<dyn crate::seams::Clock>, cas: crate::identity::Trust) -> Arc<rustls::ClientConfig> {
    Arc::new(tls::admin_client(clock, cas))
}

/// TLS for the first visit to an admin port, by a client that knows only the fingerprint of the cluster's CA. The CA itself
/// is the second certificate that the node shows.
pub fn admin_first_client_tls(
    clock: Arc<dyn crate::seams::Clock>,
    ca: crate::ids::Digest,
) -> Arc<rustls::ClientConfig> {
    Arc::new(tls::admin_first_client(clock, ca))
}

/// Address of the transport.
#[derive(Debug, Clone)]
pub struct TransportConfig {
    /// Address to bind; port 0 chooses a free one.
    pub listen: SocketAddr,
}

/// Why the transport cannot start.
#[derive(Debug, Error)]
pub enum TransportError {
    /// The socket cannot be bound.
    #[error("cannot listen on {listen}")]
    Bind {
        /// The address.
        listen: SocketAddr,
        /// Why.
        #[source]
        source: std::io::Error,
    },
}

/// Datagrams of peers, with their senders.
pub type Datagrams = mpsc::Receiver<(NodeId, Bytes)>;

/// An open connection, for people and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConnection {
    /// The peer.
    pub peer: Peer,
    /// Its address.
    pub address: SocketAddr,
    /// The connection's protocol.
    pub class: Class,
    /// Whether this node dialled, and not the peer.
    pub dialled: bool,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// The node that relays its packets; none for a direct connection.
    pub relay: Option<NodeId>,
}

/// A node's transport. Clones share it.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
    received: Arc<Mutex<Option<Datagrams>>>,
}

crate::declare_send_sync!(Transport);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transport({:?})", self.shared.me.id)
    }
}

impl Transport {
    /// Binds the port and begins to serve peers.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub fn start(
        config: &TransportConfig,
        seams: &Seams,
        credentials: &Credentials,
        trust: SharedTrust,
        handlers: Handlers,
    ) -> Result<Self, TransportError> {
        let shown = Arc::new(tls::Shown::new(credentials));
        let server = tls::server(seams.clock.clone(), trust.clone(), shown.clone());
        let unbound = |source| TransportError::Bind { listen: config.listen, source };
        let (relay, socket, parcels) = seams.udp.bind(config.listen).and_then(Relay::beside).map_err(unbound)?;
        let endpoint = endpoint::on(seams, socket, &credentials.key, Some(server)).map_err(unbound)?;
        let (datagrams, received) = mpsc::channel(DATAGRAMS_RECEIVED_MAX);
        let me = Peer { id: credentials.id(), role: credentials.role() };
        let Handlers { router, streams, join, renew, data } = handlers;
        let shared = Arc::new(Shared {
            me,
            seams: seams.clone(),
            endpoint,
            clients: endpoint::Clients::new(seams, &trust, &shown),
            trust,
            shown,
            key: credentials.key.clone(),
            router,
            streams,
            join,
            renew,
            apart: OnceLock::new(),
            pool: Mutex::new(Pool::new(me.id)),
            datagrams,
            data,
            memory: Arc::new(Semaphore::new(request::PERMITS)),
            doors: Arc::default(),
            joins: Arc::new(Semaphore::new(JOINS_MAX)),
            expelled: watch::Sender::new(false),
            relay,
            nat: Mutex::default(),
        });
        tokio::spawn(relay::run(Arc::downgrade(&shared), parcels));
        tokio::spawn(accept::run(shared.clone()));
        Ok(Transport { shared, received: Arc::new(Mutex::new(Some(received))) })
    }

    /// The bound address.
    ///
    /// # Errors
    /// When the socket does not report it.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// The id of this node.
    pub fn id(&self) -> NodeId {
        self.shared.me.id
    }

    /// Presents another certificate from now on (after a renewal). Open connections stay open.
    pub fn set_credentials(&self, credentials: &Credentials) {
        self.shared.shown.replace(credentials);
    }

    /// TLS for an admin port that other hosts reach. It uses the certificate of [`Transport::set_credentials`], and the
    /// given one for clients that ask for a host by name.
    pub fn admin_tls(&self, given: Option<Arc<GivenCertificate>>) -> Arc<rustls::ServerConfig> {
        let certificates = given::AdminCertificates { own: self.shared.shown.clone(), given };
        Arc::new(tls::admin_server(self.shared.seams.clock.clone(), Arc::new(certificates)))
    }

    /// Notes a node's address, which the next dial uses.
    pub fn learn(&self, node: NodeId, addr: SocketAddr) {
        self.shared.pool().learn(node, addr);
    }

    /// A peer has moved to another address: closes the connections that were dialled to its former address, which are
    /// dead.
    pub fn relocate(&self, node: NodeId, address: SocketAddr) {
        self.shared.pool().relocate(node, address);
    }

    /// This node has moved to another address: closes the connections that peers dialled to its former address, which
    /// are dead.
    pub fn depart(&self) {
        self.shared.pool().depart();
    }

    /// A node's address, if this node knows it.
    pub fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.shared.pool().address_of(node)
    }

    /// The address at which a node answers: for one behind NAT that from which its packets come.
    pub fn answers_at(&self, node: NodeId) -> Option<SocketAddr> {
        let is_hidden = self.shared.nat().hidden.contains_key(&node);
        let pool = self.shared.pool();
        pool.observed(node).filter(|_| is_hidden).or_else(|| pool.address_of(node))
    }

    /// The address from which this node's packets have lately come to peers, if they know it by another one.
    pub fn seen_at(&self) -> Option<SocketAddr> {
        self.shared.nat().seen_at(Instant::now())
    }

    /// Sets which nodes are behind NAT, this one included, and the witnesses, which may tell that as voters do.
    pub fn set_hidden(&self, hidden: BTreeMap<NodeId, Hidden>, witnesses: &[NodeId]) {
        let mut nat = self.shared.nat();
        (nat.hidden, nat.witnesses) = (hidden, witnesses.iter().copied().collect());
    }

    /// The receiver of peers' datagrams. Only the first call returns it.
    pub fn datagrams(&self) -> Option<Datagrams> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Sends a datagram of at most `DATAGRAM_BYTES_MAX`, or drops it: when it is too large, the peer cannot be reached,
    /// or too many wait for the connection to be made.
    pub fn send_datagram(&self, to: NodeId, datagram: Bytes) {
        if datagram.len() > DATAGRAM_BYTES_MAX {
            tracing::debug!(peer = ?to, bytes = datagram.len(), "a datagram was too large");
            return;
        }
        let mut pool = self.shared.pool();
        match pool.way(to, Class::Control) {
            Way::Ready(link) => {
                drop(pool);
                link.send_datagram(&datagram);
            }
            Way::Wait(..) => pool.wait(to, datagram),
            Way::Dial(attempt, address, _) => {
                pool.wait(to, datagram);
                drop(pool);
                tokio::spawn(dial::dial(self.shared.clone(), to, Class::Control, attempt, address));
            }
            Way::None(cause) => tracing::trace!(peer = ?to, cause, "a datagram was dropped"),
        }
    }

    /// Sends a one-way message of at most `GOSSIP_MESSAGE_BYTES_MAX`. Success means that it was handed to QUIC.
    ///
    /// # Errors
    /// [`CallError::Unreachable`] when it was not sent.
    pub async fn send_uni(&self, to: NodeId, kind: Kind, body: &[u8], timeout: Duration) -> Result<(), CallError> {
        self.bounded(to, body, GOSSIP_MESSAGE_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        let attempt = |link: Arc<Link>| async move {
            let _in_use = InUse::of(&link);
            request::send_message(&link.connection, kind, body, deadline).await
        };
        self.with_link(to, Class::Control, timeout, deadline, attempt).await
    }

    /// Opens a stream with a header of at most `STREAM_HEADER_BYTES_MAX`, and waits until the peer has accepted it.
    /// Streams never use the control connection, because long ones would take slots from requests that must not wait.
    ///
    /// # Errors
    /// Those of a call. The peer refuses with `busy` when it already serves `STREAMS_OPEN_MAX` on the connection.
    pub async fn open(
        &self,
        to: NodeId,
        class: Class,
        kind: Kind,
        header: Vec<u8>,
        timeout: Duration,
    ) -> Result<Stream, CallError> {
        self.bounded(to, &header, STREAM_HEADER_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        let header = &header[..];
        let attempt = |link: Arc<Link>| async move {
            let in_use = InUse::of(&link);
            let (send, mut recv) = request::open(&link.connection, Tag::Stream, kind, header, deadline).await?;
            request::read_answer(&mut recv, deadline, 0, false).await?;
            Ok(Stream::new(send, recv, Some(in_use)))
        };
        self.with_link(to, class, timeout, deadline, attempt).await
    }

    /// Asks a member for a new certificate. The present one may have expired.
    ///
    /// # Errors
    /// Those of a call.
    pub async fn renew(&self, to: NodeId, timeout: Duration) -> Result<join::RenewAnswer, CallError> {
        join::renew(&self.shared, to, timeout).await
    }

    /// Sets the router for requests by [`Transport::ask_at`]. Only the first call has an effect.
    pub fn answer_apart(&self, router: Router) {
        let _ = self.shared.apart.set(router);
    }

    /// Sends a request to the node `to` at an address, which need not be its known address. The node may be this one
    /// itself.
    ///
    /// # Errors
    /// Those of a call.
    pub async fn ask_at(
        &self,
        to: NodeId,
        address: SocketAddr,
        kind: Kind,
        body: &[u8],
        within: Duration,
    ) -> Result<Vec<u8>, CallError> {
        apart::ask(&self.shared, (to, address), kind, body, within).await
    }

    /// Returns once a member with a valid certificate has said that this node was removed from the cluster.
    pub async fn expelled(&self) {
        let mut news = self.shared.expelled.subscribe();
        // The sender lives as long as `self`.
        let _ = news.wait_for(|expelled| *expelled).await;
    }

    /// Closes all connections of a removed peer and refuses new ones at once.
    pub fn cut(&self, node: NodeId) {
        self.shared.pool().cut(node);
    }

    /// Verifies the certificates of all open connections again, after trust has changed.
    pub fn enforce_trust(&self) {
        let now = self.shared.seams.clock.wall();
        let links = self.shared.pool().links();
        for link in links {
            let judged =
                self.shared.trust.read().unwrap_or_else(PoisonError::into_inner).verify(&link.certificate, now);
            if let Err(error) = judged {
                let removed = matches!(error, IdentityError::Removed(_));
                link.close(if removed { CLOSE_REMOVED } else { CLOSE_REFUSED }, &error.to_string());
                self.shared.pool().remove(&link);
            }
            if self.shared.is_removed(link.peer.id) {
                self.cut(link.peer.id);
            }
        }
    }

    /// Closes connections that a retired CA had authenticated. Those of `members` stay open, since their handshakes proved
    /// keys that the ledger has admitted.
    pub fn close_untrusted(&self, members: &[Peer]) {
        let links = self.shared.pool().links();
        for link in links.iter().filter(|link| !members.contains(&link.peer)) {
            let verified =
                self.shared.trust.read().unwrap_or_else(PoisonError::into_inner).verify_any_age(&link.certificate);
            if matches!(verified, Err(IdentityError::Untrusted)) {
                link.close(CLOSE_REFUSED, "the certificate's CA was retired");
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
            relay: link.is_relayed().then(|| self.shared.relay.via(link.peer.id)).flatten(),
        };
        let links = self.shared.pool().links();
        links.into_iter().filter(|link| link.is_live()).map(describe).collect()
    }

    /// Round-trip times to the peers that are connected now.
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let control = self.peers().into_iter().filter(|open| open.class == Class::Control);
        control.map(|open| (open.peer.id, open.rtt)).collect()
    }

    /// Tells the peers that this node is shutting down, and waits a moment for their acknowledgement.
    pub async fn close(&self) {
        self.shared.pool().close();
        self.shared.endpoint.close(CLOSE_SHUTDOWN, b"the node shuts down");
        let _ = timeout(Duration::from_secs(1), self.shared.endpoint.wait_idle()).await;
    }

    fn bounded(&self, to: NodeId, body: &[u8], bytes_max: usize) -> Result<(), CallError> {
        let cause = || format!("{} bytes were to be sent, at most {bytes_max} are allowed", body.len());
        if body.len() <= bytes_max { Ok(()) } else { Err(CallError::Unreachable { node: to, cause: cause() }) }
    }

    /// Runs `attempt` on a connection. If the connection had died before it carried anything, runs it once more on
    /// another one.
    async fn with_link<T, F, Fut>(
        &self,
        to: NodeId,
        class: Class,
        timeout: Duration,
        deadline: Instant,
        attempt: F,
    ) -> Result<T, CallError>
    where
        F: Fn(Arc<Link>) -> Fut,
        Fut: Future<Output = Result<T, AskError>>,
    {
        let mut again = true;
        loop {
            let link = dial::connect(&self.shared, to, class, deadline).await;
            let link = link.map_err(|cause| CallError::Unreachable { node: to, cause })?;
            match attempt(link).await {
                Ok(done) => return Ok(done),
                Err(AskError::NotSent { dead: true, .. }) if again => again = false,
                Err(error) => return Err(call_error(to, timeout, error)),
            }
        }
    }
}

#[async_trait]
impl Rpc for Transport {
    async fn call(&self, to: NodeId, kind: Kind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CallError> {
        self.bounded(to, &body, FRAME_BYTES_MAX)?;
        let deadline = Instant::now() + timeout;
        if to == self.shared.me.id {
            let served = timeout_at(deadline, self.shared.router.serve(self.shared.me, kind, body)).await;
            return served.map_err(|_| CallError::Timeout { node: to, after: timeout })?.map_err(CallError::Refused);
        }
        let body = &body[..];
        let attempt = |link: Arc<Link>| async move {
            let _in_use = InUse::of(&link);
            request::ask(&link.connection, kind, body, deadline).await
        };
        self.with_link(to, Class::Control, timeout, deadline, attempt).await
    }
}

#[cfg(test)]
mod tests;
