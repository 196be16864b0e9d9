//! State that all tasks of a transport share.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quinn::Endpoint;
use tokio::sync::{Semaphore, mpsc, watch};

use super::admission::{JoinHandler, RenewHandler};
use super::endpoint::ClientConfigs;
use super::handlers::DataService;
use super::handshake_limit::HandshakeLimiter;
use super::nat::NatState;
use super::pool::Pool;
use super::site::SiteHandler;
use super::socket::Relay;
use super::stream::StreamRouter;
use super::tls::NodeCertificate;
use super::write_pacer::RateLimit;
use crate::identity::{NodeKey, SharedTrust};
use crate::ids::NodeId;
use crate::rpc::{Peer, RpcRouter};
use crate::seams::Seams;
use crate::timer_grid::TimerGrid;

/// The state of a transport: its settings, its connections and its handlers.
pub(super) struct Shared {
    pub(super) me: Peer,
    pub(super) seams: Seams,
    pub(super) endpoint: Endpoint,
    pub(super) trust: SharedTrust,
    pub(super) certificate: Arc<NodeCertificate>,
    pub(super) clients: ClientConfigs,
    pub(super) data_server: Arc<quinn::ServerConfig>,
    pub(super) key: NodeKey,
    pub(super) router: RpcRouter,
    pub(super) streams: StreamRouter,
    pub(super) join: Option<JoinHandler>,
    pub(super) renew: Option<RenewHandler>,
    pub(super) site: Option<SiteHandler>,
    /// Handlers of requests that do not use the pool's connections.
    pub(super) unpooled_router: OnceLock<RpcRouter>,
    pub(super) pool: Mutex<Pool>,
    pub(super) datagrams: mpsc::Sender<(NodeId, Bytes)>,
    pub(super) data: Option<Arc<dyn DataService>>,
    /// Memory for requests of peers, in units of `request::PERMIT_BYTES`.
    pub(super) memory: Arc<Semaphore>,
    pub(super) handshakes: Arc<HandshakeLimiter>,
    pub(super) joins: Arc<Semaphore>,
    /// Set when a member reports that this node was removed.
    pub(super) self_removed: watch::Sender<bool>,
    /// Peers whose last dial failed because their certificate is from a CA that this node does not trust.
    pub(super) untrusted: Mutex<BTreeSet<NodeId>>,
    pub(super) relay: Arc<Relay>,
    pub(super) nat: Mutex<NatState>,
    pub(super) transfer_limit: Arc<RateLimit>,
    pub(super) timer_grid: TimerGrid,
}

impl Shared {
    pub(super) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    pub(super) fn nat(&self) -> MutexGuard<'_, NatState> {
        self.nat.lock()
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.trust.read().is_removed(node)
    }
}
