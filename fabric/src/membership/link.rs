//! The transport traits used by membership and gossip, and their implementations. The traits let tests run without
//! QUIC.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::ids::NodeId;
use crate::rpc::{CallError, Rpc, RpcKind};
use crate::transport::Transport;

/// Kind of the one-way messages that gossip sends.
pub const GOSSIP: RpcKind = 20;
/// Gossip messages not handed to QUIC within this time are dropped; the next round resends the data.
pub(crate) const GOSSIP_SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Unreliable messages of at most `DATAGRAM_BYTES_MAX` to an authenticated peer.
///
/// Incoming messages arrive on a bounded channel of `(authenticated sender, bytes)`; when it is full, the transport
/// drops them.
pub trait DatagramSender: Debug + Send + Sync {
    /// Sends or drops the message without blocking. Dials `address` if there is no connection; the peer there must
    /// authenticate as `to`.
    fn send(&self, to: NodeId, address: SocketAddr, bytes: Bytes);
    /// The measured round trip to a connected peer.
    fn round_trip(&self, to: NodeId) -> Option<Duration>;
    /// Tests the connection to a peer that has failed or restarted, so that no later request is lost on it.
    fn check_connection(&self, to: NodeId);
}

/// One-way reliable messages of at most `GOSSIP_MESSAGE_BYTES_MAX` to an authenticated peer.
#[async_trait]
pub trait MessageSender: Debug + Send + Sync {
    /// Returns once the transport has accepted the message. The caller must apply a timeout.
    async fn send(&self, to: NodeId, bytes: Bytes) -> Result<(), CallError>;
}

impl DatagramSender for Transport {
    fn send(&self, to: NodeId, address: SocketAddr, bytes: Bytes) {
        // Membership detects address changes first, so pass them on to the transport.
        if self.address_of(to) != Some(address) {
            self.set_peer_address(to, address);
        }
        self.send_datagram(to, bytes);
    }

    fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.round_trip_to(to)
    }

    fn check_connection(&self, to: NodeId) {
        self.check_control_link(to);
    }
}

#[async_trait]
impl MessageSender for Transport {
    async fn send(&self, to: NodeId, bytes: Bytes) -> Result<(), CallError> {
        self.send_uni(to, GOSSIP, &bytes, GOSSIP_SEND_TIMEOUT).await
    }
}
