//! The side of the ingress: decides when a connection should switch to TCP, and connects in the background.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fabric::{BoxFuture, NodeId, Shares};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use smartnode_runtime::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

use crate::handshake::{self, Endpoint, HANDSHAKE_TIMEOUT, Ticket, Tls};
use crate::tunnel::{Side, Tunnel};

/// A connection is worth a handshake after this much data, or after 32 small requests.
const BUSY_BYTES: u64 = 1024 * 1024;
const WRITE_COST_BYTES: u64 = BUSY_BYTES / 32;
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKES_PER_NODE_MAX: usize = 16;
/// The delay before another attempt to reach a node doubles between these bounds.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// After the QUIC stream has ended, this much data may still be read if it has already arrived.
const TAIL_BYTES_MAX: usize = 1024 * 1024;

/// Requests a node's endpoint over an authenticated channel. `None` means that TCP is not available.
pub type EndpointSource = Box<dyn Fn(NodeId) -> BoxFuture<io::Result<Option<Endpoint>>> + Send + Sync>;

pub struct Client {
    endpoints: EndpointSource,
    handshakes: Arc<Shares<NodeId>>,
    backoffs: Mutex<BTreeMap<NodeId, Backoff>>,
    connections: Family<[(&'static str, &'static str); 1], Gauge>,
    on_quic: Gauge,
    pub(crate) on_tcp: Gauge,
    pub(crate) failures: Counter,
}

struct Backoff {
    delay: Duration,
    retry_at: Instant,
}

impl Client {
    pub fn new(endpoints: EndpointSource) -> Arc<Self> {
        let connections = Family::<_, Gauge>::default();
        let [on_quic, on_tcp] = ["quic", "tcp"].map(|name| connections.get_or_create(&[("transport", name)]).clone());
        let handshakes = Shares::new(HANDSHAKES_MAX, HANDSHAKES_PER_NODE_MAX);
        let (backoffs, failures) = Default::default();
        Arc::new(Client { endpoints, handshakes, backoffs, connections, on_quic, on_tcp, failures })
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register("tunnel_connections", "Open ingress connections to other nodes", self.connections.clone());
        registry.register("tunnel_tcp_failures", "Failed attempts to switch to TCP", self.failures.clone());
    }

    /// Wraps a stream to `node`. Without a ticket it stays on QUIC. Writes must be flushed, and only one task at a time
    /// may use the result.
    pub fn wrap(self: &Arc<Self>, node: NodeId, ticket: Option<Ticket>, quic: Box<dyn Duplex>) -> impl Duplex + use<> {
        self.on_quic.inc();
        Connection {
            client: self.clone(),
            node,
            ticket,
            tunnel: Tunnel::new(Side::Client, quic),
            writes: 0,
            next_attempt_bytes: BUSY_BYTES,
            is_on_tcp: false,
            tail_bytes: 0,
        }
    }

    async fn connect(&self, node: NodeId, ticket: Ticket) -> Option<Tls> {
        let Ok(Ok(Some(endpoint))) = timeout(HANDSHAKE_TIMEOUT, (self.endpoints)(node)).await else {
            self.back_off(node);
            return None;
        };
        let connected = timeout(HANDSHAKE_TIMEOUT, handshake::connect(&endpoint, &ticket)).await;
        match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(tls) => {
                self.backoffs.lock().remove(&node);
                tls
            }
            Err(error) => {
                if self.back_off(node) {
                    tracing::info!(address = %endpoint.address, %error, "failed to open a TCP tunnel; using QUIC");
                }
                self.failures.inc();
                None
            }
        }
    }

    /// Returns whether this is the node's first recent failure. Concurrent failures count as one.
    fn back_off(&self, node: NodeId) -> bool {
        let (mut backoffs, now) = (self.backoffs.lock(), Instant::now());
        backoffs.retain(|_, backoff| now < backoff.retry_at + RETRY_DELAY_MAX);
        let delay = match backoffs.get(&node) {
            Some(backoff) if now < backoff.retry_at => return false,
            Some(backoff) => (2 * backoff.delay).min(RETRY_DELAY_MAX),
            None => RETRY_DELAY_MIN,
        };
        backoffs.insert(node, Backoff { delay, retry_at: now + delay }).is_none()
    }
}

struct Connection {
    client: Arc<Client>,
    node: NodeId,
    ticket: Option<Ticket>,
    tunnel: Tunnel,
    writes: u64,
    next_attempt_bytes: u64,
    /// Selects the gauge that counts this connection.
    is_on_tcp: bool,
    /// Bytes that were read after the QUIC stream ended.
    tail_bytes: usize,
}

impl Connection {
    fn switch_if_busy(&mut self) {
        let Some(ticket) = self.ticket else { return };
        if self.tunnel.writes_to_tcp() {
            (self.ticket, self.is_on_tcp) = (None, true);
            self.client.on_quic.dec();
            self.client.on_tcp.inc();
        }
        let load_bytes = self.tunnel.quic_bytes() + self.writes * WRITE_COST_BYTES;
        if load_bytes < self.next_attempt_bytes || !self.tunnel.can_start_handshake() {
            return;
        }
        self.next_attempt_bytes = load_bytes + BUSY_BYTES;
        let (client, node) = (self.client.clone(), self.node);
        let is_due = client.backoffs.lock().get(&node).is_none_or(|backoff| backoff.retry_at <= Instant::now());
        if is_due && let Some(slot) = client.handshakes.try_acquire(&node) {
            // An attempt that fails late has used up the ticket, so further ones must become rare.
            self.next_attempt_bytes = 2 * load_bytes;
            let result = self.tunnel.start_handshake();
            tokio::spawn(async move {
                if let Some(tls) = client.connect(node, ticket).await {
                    let _connection_closed = result.send(tls);
                }
                drop(slot);
            });
        }
    }

    fn fail_if_revoked<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match poll {
            Poll::Pending if self.tunnel.is_revoked(cx) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            poll => poll,
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let gauge = if self.is_on_tcp { &self.client.on_tcp } else { &self.client.on_quic };
        gauge.dec();
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.tail_bytes >= TAIL_BYTES_MAX {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        self.switch_if_busy();
        let space = buffer.remaining();
        let read = Pin::new(&mut self.tunnel).poll_read(cx, buffer);
        if read.is_ready() && self.tunnel.is_revoked(cx) {
            self.tail_bytes += space - buffer.remaining();
        }
        self.fail_if_revoked(cx, read)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.switch_if_busy();
        let written = Pin::new(&mut self.tunnel).poll_write_vectored(cx, parts);
        self.writes += u64::from(written.is_ready());
        self.fail_if_revoked(cx, written)
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.tunnel).poll_flush(cx);
        self.fail_if_revoked(cx, flushed)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.tunnel).poll_shutdown(cx);
        self.fail_if_revoked(cx, closed)
    }
}
