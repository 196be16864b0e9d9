//! The components of a running node that operators use and invariants inspect.

use std::sync::Arc;

use smartnode_api::Backends;
use smartnode_api_types::backend::Write;
use smartnode_cluster::{Cluster, Operations};
use smartnode_daemon::Node;
use smartnode_migration::Migrator;
use smartnode_network::Network;

#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub cluster: Cluster,
    pub operations: Arc<Operations>,
    pub migrator: Arc<Migrator>,
    pub network: Arc<Network>,
}

impl NodeHandles {
    pub(crate) fn of(node: &Node) -> Self {
        NodeHandles {
            cluster: node.cluster().clone(),
            operations: node.requests().operations().clone(),
            migrator: node.migrator().clone(),
            network: node.network().clone(),
        }
    }
}

/// Whether this node has a valid lease but may not thaw machines until its ledger view catches up.
pub(crate) fn has_stale_view(node: &Node) -> bool {
    let (lease, now) = (node.agent().lease().current(), node.cluster().clock().boottime());
    let view = node.cluster().ledger().read_at(|index, _| index);
    lease.may_thaw(now, u64::MAX, true) && !lease.may_thaw(now, view, true)
}

pub(crate) fn root_write(backends: &Backends) -> Write {
    Write { caller: backends.auth.root_caller(), idempotency: None, if_revision: None, dry_run: false }
}
