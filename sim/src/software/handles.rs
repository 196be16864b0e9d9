//! The components of a running node that operators use and invariants inspect.

use std::sync::Arc;

use bytes::Bytes;
use smartnode_api_types::backend::{LocalApi, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{Call, JsonOperation};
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

pub(crate) fn root_write(node: &Node) -> Write {
    Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run: false }
}

/// Sends a request to the node's admin API as root, and returns the response body.
pub(crate) async fn send_to_api<O>(node: &Node, call: Call<O>) -> Result<Bytes> {
    let caller = node.requests().root_caller();
    node.api().request(&caller, call.method(), call.target(), call.http_body(), None).await
}

pub(crate) async fn call_api<O: JsonOperation>(node: &Node, call: Call<O>) -> Result<O::Output> {
    let body = send_to_api(node, call).await?;
    serde_json::from_slice(&body).map_err(|error| Failure::internal(format!("failed to parse API response: {error}")))
}
