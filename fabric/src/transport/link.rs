//! One authenticated connection, and its keep-alive while it is in use.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use super::congestion::Congestion;
use super::credit::Credits;
use super::last_packet::LastPacket;
use super::mtu_probe::MtuProbe;
use super::protocols::ConnectionClass;
use super::{close_reason, request, socket};
use crate::limits::{
    ACK_TIMEOUT, IDLE_TIMEOUT, PEER_STREAMS_MAX, PUBLISHED_STREAMS_MAX, STREAMING_WINDOW_BYTES, STREAMS_OPEN_MAX,
};
use crate::model::Name;
use crate::rpc::Peer;
use crate::shares::Shares;
use crate::timer_grid::TimerGrid;

/// First byte of a keep-alive datagram. These are never delivered to handlers.
pub(crate) const KEEPALIVE: u8 = 0;
/// First byte of a datagram with content.
pub(super) const DATAGRAM_CONTENT: u8 = 1;
/// A silent peer is checked at least this many times before its connection is closed.
const MISSED_CHECKS_MAX: u32 = 4;
/// How much earlier the peer's idle timeout may end. Covers a round trip, a delayed acknowledgement and a slow host.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);
/// quinn does not signal an acknowledgement.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A connection with an authenticated peer.
#[derive(derive_more::Debug)]
#[debug("Link({:?} {:?} dialled={})", self.peer.id, self.class, self.dialled)]
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) peer: Peer,
    pub(super) class: ConnectionClass,
    /// Whether this node initiated the connection.
    pub(super) dialled: bool,
    pub(super) opened_at: Instant,
    /// The peer's certificate, which is verified again when trust changes.
    pub(super) certificate: Vec<u8>,
    /// Number of this node's requests and streams on the connection.
    use_count: AtomicUsize,
    /// Whether anything was sent since the last keep-alive check. `activity` is notified when this is set.
    has_sent: AtomicBool,
    activity: Notify,
    /// Notified when a keep-alive check finds no new acknowledgement. Only for [`ConnectionClass::Published`].
    pub(super) missed_check: Notify,
    /// [`Link::received_packets`] at the last send. Only for [`ConnectionClass::Control`].
    packets_at_send: AtomicU64,
    last_packet: Mutex<LastPacket>,
    /// Number of datagrams that were received.
    received_count: AtomicU64,
    /// Slots for streams that the peer holds open on the connection.
    pub(super) stream_permits: Arc<Semaphore>,
    /// Divides the inbound stream slots fairly among tenants. Has the same capacity as `stream_permits`.
    pub(super) shares: Arc<Shares<Option<Name>>>,
    /// This connection's memory budget for request bodies. It stops a peer from exhausting the node's budget by
    /// announcing large bodies that it never sends.
    pub(super) memory: Arc<Semaphore>,
    /// Only for [`ConnectionClass::Published`].
    pub(super) credits: Option<Arc<Credits>>,
}

/// Keeps a connection alive until this is dropped.
#[derive(Debug)]
pub(super) struct LinkGuard(Arc<Link>);

impl LinkGuard {
    pub(super) fn new(link: &Arc<Link>) -> Self {
        link.use_count.fetch_add(1, Ordering::Relaxed);
        link.touch();
        LinkGuard(link.clone())
    }
}

impl Drop for LinkGuard {
    fn drop(&mut self) {
        self.0.use_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Link {
    pub(super) fn new(
        connection: Connection,
        peer: Peer,
        class: ConnectionClass,
        dialled: bool,
        certificate: Vec<u8>,
    ) -> Self {
        let (uses, has_sent, activity, received_count) = Default::default();
        if class == ConnectionClass::Data {
            // Data connections carry only datagrams, so disallow streams.
            connection.set_max_concurrent_bi_streams(VarInt::from_u32(0));
            connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
        }
        if matches!(class, ConnectionClass::Bulk | ConnectionClass::Session | ConnectionClass::Published) {
            connection.set_receive_window(VarInt::from_u32(STREAMING_WINDOW_BYTES));
        }
        let streams_max = if class == ConnectionClass::Published { PUBLISHED_STREAMS_MAX } else { STREAMS_OPEN_MAX };
        if class == ConnectionClass::Published {
            // Set the QUIC limit above `streams_max`, so that excess streams get an error response instead of blocking.
            connection.set_max_concurrent_bi_streams(VarInt::from_u32(streams_max as u32 + PEER_STREAMS_MAX));
        }
        Link {
            credits: (class == ConnectionClass::Published).then(|| Credits::new(connection.clone())),
            connection,
            peer,
            class,
            dialled,
            opened_at: Instant::now(),
            certificate,
            use_count: uses,
            has_sent,
            activity,
            missed_check: Notify::new(),
            packets_at_send: AtomicU64::new(0),
            last_packet: Mutex::new(LastPacket::new(Instant::now())),
            received_count,
            stream_permits: Arc::new(Semaphore::new(streams_max)),
            shares: Shares::new(streams_max, streams_max),
            memory: Arc::new(Semaphore::new(request::PERMITS_PER_LINK)),
        }
    }

    /// Marks the link as active, so that the keep-alive checks the peer.
    pub(super) fn touch(&self) {
        if self.class == ConnectionClass::Control {
            self.packets_at_send.store(self.received_packets(), Ordering::Relaxed);
        }
        if !self.has_sent.swap(true, Ordering::Relaxed) {
            self.activity.notify_one();
        }
    }

    /// How long the peer may go without acknowledging data. Short for control and data connections, whose traffic is
    /// urgent and can be resent on a new connection. Longer for the others, because closing them aborts migrations and
    /// interactive sessions.
    fn ack_timeout(&self) -> Duration {
        match self.class {
            ConnectionClass::Control | ConnectionClass::Data => ACK_TIMEOUT,
            ConnectionClass::Bulk | ConnectionClass::Session | ConnectionClass::Published => IDLE_TIMEOUT,
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Whether the peer may drop this idle connection before a new stream reaches it. Frequent calls make the result
    /// more precise. Control connections last far longer, and data connections have no streams.
    pub(super) fn may_expire(&self) -> bool {
        !matches!(self.class, ConnectionClass::Control | ConnectionClass::Data)
            && self.last_packet.lock().age_max(self.received_packets(), Instant::now()) >= IDLE_TIMEOUT - EXPIRY_MARGIN
    }

    /// Restarts the peer's idle timeout. Returns once the peer has responded, or the connection has closed.
    pub(super) async fn refresh(self: &Arc<Self>) {
        let _in_use = LinkGuard::new(self);
        self.send_keepalive();
        while self.is_live() && self.may_expire() {
            sleep(ACK_POLL_INTERVAL).await;
        }
    }

    pub(super) fn loss_ppm(&self) -> u32 {
        self.connection.congestion_state().into_any().downcast_ref().map_or(0, Congestion::loss_ppm)
    }

    pub(super) fn is_used(&self) -> bool {
        self.use_count.load(Ordering::Relaxed) > 0
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Whether another node relays its packets.
    pub(super) fn is_relayed(&self) -> bool {
        socket::is_relayed(self.address())
    }

    pub(super) fn close(&self, code: VarInt, reason: &str) {
        self.connection.close(code, reason.as_bytes());
    }

    /// Sends a datagram that the peer must acknowledge. Skipped if the send buffer is full, since it would evict queued
    /// datagrams.
    pub(super) fn send_keepalive(&self) {
        if self.connection.datagram_send_buffer_space() > 0 {
            let _ = self.connection.send_datagram(Bytes::from_static(&[KEEPALIVE]));
        }
    }

    /// Sends a datagram as it is. Drops it if the send buffer is full, since it would evict queued datagrams.
    pub(super) fn send_if_space(&self, datagram: Bytes) {
        self.touch();
        if self.connection.datagram_send_buffer_space() >= datagram.len() {
            let _ = self.connection.send_datagram(datagram);
        }
    }

    /// Counts a received datagram.
    pub(super) fn count_received(&self) {
        self.received_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of received datagrams.
    pub(super) fn received_count(&self) -> u64 {
        self.received_count.load(Ordering::Relaxed)
    }

    pub(super) fn received_packets(&self) -> u64 {
        self.connection.stats().udp_rx.datagrams
    }

    /// Changes only while the path works in both directions. A peer that receives nothing still repeats old ACK frames.
    pub(super) fn acked_bytes(&self) -> u64 {
        self.connection.congestion_state().into_any().downcast_ref().map_or(0, Congestion::acked_bytes)
    }

    /// Sends a datagram, or drops it.
    pub(super) fn send_datagram(&self, content: &[u8]) {
        let mut datagram = BytesMut::with_capacity(1 + content.len());
        datagram.put_u8(DATAGRAM_CONTENT);
        datagram.put_slice(content);
        self.touch();
        if let Err(error) = self.connection.send_datagram(datagram.freeze()) {
            tracing::trace!(peer = ?self.peer.id, %error, "dropped a datagram");
        }
    }

    /// Monitors the link while it is in use: sends a keep-alive if no packet has arrived since the last check, and
    /// closes the connection if the peer stays silent. QUIC's own idle timeout is too slow for this. It is at least
    /// three probe timeouts (RFC 9000, 10.1), which can be minutes after congestion.
    pub(super) async fn keep_alive<T>(&self, grid: TimerGrid) -> T {
        let (mut silence, ack_timeout) = (SilenceTimer::default(), self.ack_timeout());
        let is_published = self.class == ConnectionClass::Published;
        // Clients wait while a failed path goes unnoticed.
        let interval = if is_published { ACK_TIMEOUT } else { ack_timeout } / MISSED_CHECKS_MAX;
        let mut mtu_probe = MtuProbe::default();
        loop {
            // A control connection would outlive its peer by minutes, so it is checked until there is a result.
            let is_in_doubt = self.class == ConnectionClass::Control && !silence.0.is_zero();
            if !self.is_used() && !is_in_doubt {
                self.activity.notified().await;
            }
            self.has_sent.store(false, Ordering::Relaxed);
            let (before, deadline) = (self.received_packets(), Instant::now() + interval);
            let has_responded =
                self.class == ConnectionClass::Control && before > self.packets_at_send.load(Ordering::Relaxed);
            if has_responded && !self.is_used() && !is_in_doubt {
                continue;
            }
            let acked = is_published.then(|| self.acked_bytes());
            sleep_until(grid.floor(deadline)).await;
            if self.received_packets() == before {
                sleep_until(deadline).await;
            }
            let has_received = self.received_packets() != before;
            if silence.tick(has_received, interval, ack_timeout) {
                self.close(close_reason::CLOSE_SILENT, "connection timed out");
            }
            if self.class == ConnectionClass::Data {
                mtu_probe.send_if_due(&self.connection, KEEPALIVE);
            }
            if !has_received {
                self.send_keepalive();
            }
            if acked.is_some_and(|acked| acked == self.acked_bytes()) {
                self.missed_check.notify_one();
            }
        }
    }
}

/// Sends keep-alives and returns once the peer has acknowledged nothing for `ACK_TIMEOUT`.
pub(super) async fn wait_unresponsive(connection: &Connection) {
    let (mut silence, interval) = (SilenceTimer::default(), ACK_TIMEOUT / MISSED_CHECKS_MAX);
    loop {
        let before = connection.stats().udp_rx.datagrams;
        let _ = connection.send_datagram(Bytes::from_static(&[KEEPALIVE]));
        sleep(interval).await;
        if silence.tick(connection.stats().udp_rx.datagrams != before, interval, ACK_TIMEOUT) {
            return;
        }
    }
}

/// How long consecutive checks have found no packet from the peer.
#[derive(Default)]
struct SilenceTimer(Duration);

impl SilenceTimer {
    /// Records a check after `interval`. Returns whether the peer has been silent for `ack_timeout`.
    fn tick(&mut self, has_received: bool, interval: Duration, ack_timeout: Duration) -> bool {
        self.0 = if has_received { Duration::ZERO } else { self.0 + interval };
        self.0 >= ack_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_times_out_after_consecutive_missed_checks() {
        let mut silence = SilenceTimer::default();
        let interval = ACK_TIMEOUT / MISSED_CHECKS_MAX;
        for _ in 1..MISSED_CHECKS_MAX {
            assert!(!silence.tick(false, interval, ACK_TIMEOUT));
        }
        assert!(silence.tick(false, interval, ACK_TIMEOUT));
        assert!(!silence.tick(true, interval, ACK_TIMEOUT) && !silence.tick(false, interval, ACK_TIMEOUT));
    }
}
