//! Overlay network datagrams. They use a dedicated connection per peer, because QUIC sends datagrams before streams and
//! tenant traffic must not delay cluster traffic.
//!
//! Sending waits for buffer space: quinn would otherwise drop the oldest datagram, which TCP inside the overlay would
//! mistake for congestion. The connection's task handles received datagrams in order. If it falls behind, quinn drops
//! the oldest ones, counted in [`PathState::dropped`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::SendDatagramError;
use thiserror::Error;
use tokio::time::Instant;

use super::link::{Link, LinkGuard};
use super::protocols::ConnectionClass;
use super::shared::Shared;
use super::socket::Relay;
use super::{Transport, close_reason, dial};
use crate::ids::NodeId;
use crate::rpc::CallError;

pub use super::handlers::{DataService, DatagramHandler};

/// Why a datagram was not sent.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum DataError {
    /// The datagram no longer fits into a packet of this path.
    #[error("datagram exceeds the path MTU")]
    TooBig,
    /// The connection was closed for this reason.
    #[error("data connection closed: {0}")]
    Closed(String),
}

impl From<SendDatagramError> for DataError {
    fn from(error: SendDatagramError) -> Self {
        match error {
            SendDatagramError::TooLarge => DataError::TooBig,
            SendDatagramError::ConnectionLost(error) => DataError::Closed(close_reason::describe(&error)),
            other => DataError::Closed(other.to_string()),
        }
    }
}

/// State of a data connection, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathState {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// The shortest round-trip time since the connection began.
    pub min_rtt: Duration,
    /// The congestion window.
    pub window_bytes: u64,
    /// Current maximum datagram size.
    pub datagram_bytes: usize,
    /// Packets sent since the connection began.
    pub sent_packets: u64,
    pub lost_packets: u64,
    /// Datagrams that were received and dropped because they were not handled in time.
    pub dropped: u64,
    /// The node that relays packets; none for a direct connection.
    pub relay: Option<NodeId>,
}

/// A data connection with a peer. Clones share it.
#[derive(Debug, Clone)]
pub struct DataPath {
    link: Arc<Link>,
    relay: Arc<Relay>,
    /// Prevents the pool from evicting the connection.
    _in_use: Arc<LinkGuard>,
}

impl DataPath {
    fn new(link: Arc<Link>, shared: &Shared) -> Self {
        let in_use = Arc::new(LinkGuard::new(&link));
        DataPath { link, relay: shared.relay.clone(), _in_use: in_use }
    }

    /// The node at the other end.
    pub fn peer(&self) -> NodeId {
        self.link.peer.id
    }

    /// Whether the connection is still open.
    pub fn is_live(&self) -> bool {
        self.link.is_live()
    }

    /// Current maximum datagram size, which follows path MTU discovery.
    pub fn datagram_bytes(&self) -> usize {
        self.link.connection.max_datagram_size().unwrap_or(0)
    }

    /// Bytes that can be sent now without waiting.
    pub fn send_buffer_space(&self) -> usize {
        self.link.connection.datagram_send_buffer_space()
    }

    pub fn state(&self) -> PathState {
        let stats = self.link.connection.stats();
        let datagram_bytes = self.datagram_bytes();
        PathState {
            rtt: stats.path.rtt,
            min_rtt: stats.path.min_rtt,
            window_bytes: stats.path.cwnd,
            datagram_bytes,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            dropped: stats.frame_rx.datagram.saturating_sub(self.link.received_count()),
            relay: self.link.is_relayed().then(|| self.relay.relay_for(self.peer())).flatten(),
        }
    }

    /// Waits for buffer space and sends a datagram. Its first byte must not be 0, which marks a keepalive.
    pub async fn send(&self, datagram: Bytes) -> Result<(), DataError> {
        self.link.touch();
        let connection = &self.link.connection;
        // Fast path: the buffer usually has space, which avoids the cost of a future and its wakers.
        if connection.datagram_send_buffer_space() >= datagram.len() {
            return Ok(connection.send_datagram(datagram)?);
        }
        Ok(connection.send_datagram_wait(datagram).await?)
    }
}

impl Transport {
    /// Returns the data connection to a peer, dialing if needed.
    ///
    /// # Errors
    /// [`CallError::Unreachable`] if no connection is established within `timeout`.
    pub async fn data_path(&self, to: NodeId, timeout: Duration) -> Result<DataPath, CallError> {
        let link = dial::connect(&self.shared, to, ConnectionClass::Data, Instant::now() + timeout).await;
        let link = link.map_err(|error| CallError::Unreachable { node: to, cause: error.to_string() })?;
        if link.is_relayed() {
            let retry = self.shared.pool().retry_direct_if_due(to, ConnectionClass::Data);
            if let Some((attempt, address)) = retry {
                tokio::spawn(dial::dial_directly(self.shared.clone(), to, ConnectionClass::Data, attempt, address));
            }
        }
        Ok(DataPath::new(link, &self.shared))
    }

    /// The data connection with a peer, if one is open now.
    pub fn existing_data_path(&self, to: NodeId) -> Option<DataPath> {
        let link = self.shared.pool().live_link(to, ConnectionClass::Data)?;
        Some(DataPath::new(link, &self.shared))
    }
}
