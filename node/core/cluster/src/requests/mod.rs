//! The steps that all API requests share.
//!
//! Reads use the local ledger replica (linearizable on request). Writes go to the leader and return once committed.

mod deletion_wait;
mod followers;
mod machines;
mod operations;
mod policies;
pub(crate) mod reads;
pub(crate) mod relay;
pub(crate) mod tenant_limits;
mod upgrade_hint;
pub(crate) mod writes;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fabric::model::{Name, Role};
use fabric::{NodeId, RateLimiter};
use smartnode_api::PeerApi;
use smartnode_api_types::backend::{Caller, Rights};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::operations::{ClusterOperations, Operations};

/// Burst window of the per-tenant write rate limit, and the longest that a throttled write waits.
const WRITE_BURST: Duration = Duration::from_secs(20);

/// Reads and writes the ledger on behalf of API clients. Cheap to clone.
#[derive(Clone)]
pub struct Requests {
    cluster: Cluster,
    operations: Arc<Operations>,
    /// Limits the write rate of each tenant.
    write_limiter: Arc<RateLimiter<Name>>,
    /// Serves the clients of other nodes. Unset until the admin port listens.
    admin_port: Arc<OnceLock<Weak<dyn PeerApi>>>,
    /// On a worker, the URL to which it refers clients.
    published_url: Arc<Mutex<Option<relay::CachedUrl>>>,
    /// The other nodes' operations, and when they arrived.
    pub(crate) peer_operations: Arc<Mutex<Option<(Instant, ClusterOperations)>>>,
}

impl Requests {
    pub fn new(cluster: Cluster) -> Self {
        let operations = Operations::new(cluster.me(), cluster.clock().clone(), cluster.seams().entropy.clone());
        operations.track_tenants(cluster.ledger().clone());
        Requests {
            cluster,
            operations,
            write_limiter: Arc::new(RateLimiter::new(WRITE_BURST, WRITE_BURST)),
            admin_port: Arc::default(),
            published_url: Arc::default(),
            peer_operations: Arc::default(),
        }
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn operations(&self) -> &Arc<Operations> {
        &self.operations
    }

    /// The identity of root on this node.
    pub fn root_caller(&self) -> Caller {
        let rights = match self.cluster.role() {
            Role::Voter => Rights::Operator,
            Role::Worker | Role::Witness => Rights::Node(self.cluster.me()),
        };
        Caller::new(format!("root@{}", self.cluster.name()), rights)
    }

    pub fn is_within_tenant(&self, tenant: &Name, root: &Name) -> bool {
        self.cluster.ledger().read(|state| state.is_within(tenant, root))
    }

    pub fn node_name(&self, node: NodeId) -> Option<Name> {
        self.cluster.ledger().read(|state| state.nodes.get(&node).map(|record| record.name.clone()))
    }
}
