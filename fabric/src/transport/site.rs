//! Connections to other clusters.
//!
//! TLS encrypts them but authenticates no peer, so no CA of another cluster is ever trusted. Instead, both ends prove
//! that they have their link's key, over [`SiteConnection::binding`], before they use a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::time::{sleep, timeout};

use super::close_reason::{self, CLOSE_SHUTDOWN};
use super::link::KEEPALIVE;
use super::shared::Shared;
use super::write_pacer::WritePacer;
use super::{Stream, endpoint, tls};
use crate::limits::{HANDSHAKE_TIMEOUT, STREAMING_WINDOW_BYTES};
use crate::rpc::BoxFuture;

const BINDING_LABEL: &[u8] = b"EXPORTER-smartnode-site-v1";
/// Concurrent streams that an authenticated peer may open on one connection.
const STREAMS_MAX: u32 = 1_024;
/// A connection is closed after this many keep-alive intervals without a packet.
const SILENT_INTERVALS_MAX: u32 = 3;

/// Authenticates an incoming connection. Until it returns, the connection counts as a handshake.
pub(crate) type SiteHandler = Arc<dyn Fn(SiteConnection) -> BoxFuture<()> + Send + Sync>;

/// A connection to a node of another cluster. Clones share it.
#[derive(Debug, Clone)]
pub struct SiteConnection(Connection);

fn lost(error: &quinn::ConnectionError) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, close_reason::describe(error))
}

impl SiteConnection {
    /// A secret that only the two ends of this connection know. A proof over it cannot be replayed or relayed.
    pub fn binding(&self) -> io::Result<[u8; 32]> {
        let mut out = [0; 32];
        let exported = self.0.export_keying_material(&mut out, BINDING_LABEL, b"");
        exported.map(|()| out).map_err(|_| io::Error::other("failed to export TLS keying material"))
    }

    /// Lifts the limits that apply to unauthenticated peers.
    pub fn admit(&self) {
        self.0.set_max_concurrent_bi_streams(VarInt::from_u32(STREAMS_MAX));
        self.0.set_receive_window(VarInt::from_u32(STREAMING_WINDOW_BYTES));
    }

    fn stream(&self, (send, recv): (SendStream, RecvStream)) -> Stream {
        Stream::new(send, recv, WritePacer::unlimited(self.0.clone()), None, None)
    }

    pub async fn open_stream(&self) -> io::Result<Stream> {
        self.0.open_bi().await.map(|halves| self.stream(halves)).map_err(|error| lost(&error))
    }

    pub async fn accept_stream(&self) -> io::Result<Stream> {
        self.0.accept_bi().await.map(|halves| self.stream(halves)).map_err(|error| lost(&error))
    }

    pub fn remote_address(&self) -> SocketAddr {
        self.0.remote_address()
    }

    pub fn round_trip(&self) -> Duration {
        self.0.rtt()
    }

    /// UDP payload bytes sent so far.
    pub fn sent_bytes(&self) -> u64 {
        self.0.stats().udp_tx.bytes
    }

    pub fn received_bytes(&self) -> u64 {
        self.0.stats().udp_rx.bytes
    }

    pub fn is_open(&self) -> bool {
        self.0.close_reason().is_none()
    }

    pub fn close(&self, reason: &str) {
        self.0.close(CLOSE_SHUTDOWN, reason.as_bytes());
    }

    /// Keeps the connection and any NAT mapping alive, and closes it once the peer is silent. Returns why it ended.
    pub async fn keep_alive(&self, interval: Duration) -> String {
        let monitor = async {
            let mut silent = 0;
            while silent < SILENT_INTERVALS_MAX {
                let before = self.0.stats().udp_rx.datagrams;
                let _ = self.0.send_datagram(Bytes::from_static(&[KEEPALIVE]));
                sleep(interval).await;
                silent = if self.0.stats().udp_rx.datagrams == before { silent + 1 } else { 0 };
            }
        };
        let closed = async {
            loop {
                if let Err(error) = self.0.read_datagram().await {
                    return close_reason::describe(&error);
                }
            }
        };
        tokio::select! {
            biased;
            reason = closed => reason,
            () = monitor => {
                self.close("connection timed out");
                "connection timed out".to_owned()
            }
        }
    }
}

/// Connects from the node's own port, so that a NAT between the sites needs only one mapping.
pub(super) async fn dial(shared: &Shared, address: SocketAddr) -> io::Result<SiteConnection> {
    let config = endpoint::long_lived_client_config(&shared.seams, tls::site_client_config(shared.seams.clock.clone()));
    let connecting = shared.endpoint.connect_with(config, address, "site.smartnode").map_err(io::Error::other)?;
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(connected) => connected.map(SiteConnection).map_err(|error| lost(&error)),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
    }
}

pub(super) async fn serve(shared: &Shared, connection: Connection) {
    let connection = SiteConnection(connection);
    let Some(handler) = &shared.site else { return connection.close("this node does not accept site links") };
    handler(connection).await;
}
