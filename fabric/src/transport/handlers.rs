//! The handlers that a transport gets when it starts. They serve the requests, streams and messages of peers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::admission::{JoinHandler, RenewHandler};
use super::site::SiteHandler;
use super::stream::StreamRouter;
use crate::ids::NodeId;
use crate::rpc::RpcRouter;

#[derive(Default, Clone)]
pub struct TransportHandlers {
    pub router: RpcRouter,
    /// Streams and one-way messages.
    pub streams: StreamRouter,
    /// Handler of join requests; without one, joins are refused.
    pub join: Option<JoinHandler>,
    /// Handler of certificate renewals; without one, renewals are refused.
    pub renew: Option<RenewHandler>,
    /// Handler of connections from other clusters; without one, they are refused.
    pub site: Option<SiteHandler>,
    /// Handler of datagrams of overlay networks; without one, they are dropped.
    pub data: Option<Arc<dyn DataService>>,
}

impl fmt::Debug for TransportHandlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handlers").field("router", &self.router).field("streams", &self.streams).finish_non_exhaustive()
    }
}

/// Receives datagrams of overlay networks.
pub trait DataService: Send + Sync {
    /// Creates the handler for one connection with `peer`.
    fn new_handler(&self, peer: NodeId) -> Box<dyn DatagramHandler>;
}

/// Receives the datagrams of one connection.
pub trait DatagramHandler: Send {
    /// Handles one datagram. Must not wait, since nothing else is read from this connection meanwhile.
    fn handle(&mut self, datagram: Bytes);
    /// Called after all pending datagrams are handled. Returns a delay if it must be called again even when no datagram
    /// arrives. A zero delay requests another call as soon as any new datagrams have been handled.
    fn on_idle(&mut self) -> Option<Duration>;
}
