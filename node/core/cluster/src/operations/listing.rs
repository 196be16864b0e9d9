//! Lists the operations of all nodes. The other nodes' lists are cached briefly, so that the number of clients does not
//! multiply the requests to them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Name, Role};
use fabric::{NodeId, Peer, Refusal, RpcKind, RpcRouter, wire};
use futures_util::{StreamExt, stream};
use smartnode_api_types::backend::{OperationState, OperationView};
use smartnode_api_types::types::Operation;
use tokio::time::Instant;

use super::remote::OperationResponseV1;
use super::{ClusterOperations, NODE_PREFIX_BYTES};
use crate::cluster::Cluster;
use crate::requests::Requests;
use crate::rpc;
use crate::starting::{Starting, require_started};

/// Lists a node's operations. The request is empty, and the response is an [`OperationResponseV1`] with a JSON array.
const LIST_OPERATIONS: RpcKind = 1124;

const CACHE_TTL: Duration = Duration::from_secs(1);
/// Timeout for the lists of all nodes together.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_CALLS_MAX: usize = 64;
/// Maximum size of one node's list, in JSON.
const LIST_BYTES_MAX: usize = 256 << 10;

impl ClusterOperations {
    /// A deployment that another node has taken over is listed by both. The running one wins.
    fn add(&mut self, view: OperationView) {
        if self.by_id.get(&view.id).is_none_or(|earlier| earlier.state != OperationState::Running) {
            self.by_id.insert(view.id, view);
        }
    }
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Requests>) {
    router.on_with(LIST_OPERATIONS, starting, serve);
}

async fn serve(starting: Starting<Requests>, peer: Peer, _: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    rpc::require_voter(peer)?;
    let json = encode_list(require_started(&starting)?.operations().list(), LIST_BYTES_MAX);
    Ok(wire::encode(&OperationResponseV1 { json }))
}

/// A JSON array of as many operations as fit: the running ones, then the newest.
fn encode_list(mut views: Vec<OperationView>, bytes_max: usize) -> Vec<u8> {
    views.sort_by_key(|view| (view.state != OperationState::Running, Reverse(view.created_ms)));
    let (mut items, mut bytes) = (Vec::new(), "[]".len());
    for item in views.into_iter().filter_map(|view| serde_json::to_string(&Operation::from(view)).ok()) {
        if bytes + item.len() < bytes_max {
            bytes += item.len() + 1;
            items.push(item);
        }
    }
    format!("[{}]", items.join(",")).into_bytes()
}

/// Decodes a node's list. A worker may report only operations with its own ID prefix.
fn decode_list(json: &[u8], node: NodeId, role: Role) -> Option<Vec<OperationView>> {
    let json = Some(json).filter(|json| json.len() <= LIST_BYTES_MAX)?;
    let views = serde_json::from_slice::<Vec<Operation>>(json).ok()?.into_iter().filter_map(Operation::into_view);
    let is_own = |view: &OperationView| view.id.0[..NODE_PREFIX_BYTES] == node.0[..NODE_PREFIX_BYTES];
    Some(views.filter(|view| role == Role::Voter || is_own(view)).collect())
}

async fn fetch(cluster: &Cluster, node: NodeId, role: Role, deadline: Instant) -> Option<Vec<OperationView>> {
    let remaining = deadline.checked_duration_since(Instant::now())?;
    let response = cluster.call(node, LIST_OPERATIONS, Vec::new(), remaining).await.ok()?;
    let OperationResponseV1 { json } = rpc::decode_message(&response).ok()?;
    decode_list(&json, node, role)
}

/// Queries the other nodes. A worker may not, and gets an empty list.
async fn fetch_all(cluster: &Cluster) -> ClusterOperations {
    let mut all = ClusterOperations { by_id: BTreeMap::new(), unreachable: Vec::new(), read_at: Instant::now() };
    if cluster.role() != Role::Voter {
        return all;
    }
    let (alive, deadline) = (cluster.membership().active(), all.read_at + LIST_TIMEOUT);
    let nodes: Vec<(NodeId, Role, Name)> = cluster.ledger().read(|state| {
        let others = state.nodes.values().filter(|node| node.id != cluster.me());
        others.map(|node| (node.id, node.role, node.name.clone())).collect()
    });
    let mut calls = Vec::new();
    for (node, role, name) in nodes {
        if alive.contains_key(&node) {
            calls.push(async move { (name, fetch(cluster, node, role, deadline).await) });
        } else {
            all.unreachable.push(name);
        }
    }
    let mut responses = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS_MAX);
    while let Some((name, views)) = responses.next().await {
        match views {
            Some(views) => views.into_iter().for_each(|view| all.add(view)),
            None => all.unreachable.push(name),
        }
    }
    all.unreachable.sort();
    all
}

impl Requests {
    /// The running and recent operations of all nodes. On a worker, only its own.
    pub async fn cluster_operations(&self) -> ClusterOperations {
        let asked_at = Instant::now();
        let mut cache = self.peer_operations.lock().await;
        let mut all = match cache.as_ref().filter(|(fetched_at, _)| asked_at < *fetched_at + CACHE_TTL) {
            Some((_, cached)) => cached.clone(),
            None => {
                let fetched = fetch_all(self.cluster()).await;
                *cache = Some((Instant::now(), fetched.clone()));
                fetched
            }
        };
        self.operations().list().into_iter().for_each(|view| all.add(view));
        all
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fabric::{KernelClock, KernelEntropy};

    use super::*;
    use crate::operations::Operations;

    #[test]
    fn list_prefers_running_operations_and_a_worker_reports_only_its_own() {
        let (node, other) = (NodeId([7; 32]), NodeId([8; 32]));
        let operations = Operations::new(node, Arc::new(KernelClock), Arc::new(KernelEntropy));
        let running = operations.begin("move", None, "web").unwrap();
        operations.begin("move", None, "db").unwrap().succeed();
        let whole = encode_list(operations.list(), LIST_BYTES_MAX);
        assert_eq!(decode_list(&whole, node, Role::Worker).unwrap().len(), 2);
        assert_eq!(decode_list(&whole, other, Role::Voter).unwrap().len(), 2);
        assert!(decode_list(&whole, other, Role::Worker).unwrap().is_empty());
        let cut = decode_list(&encode_list(operations.list(), whole.len() - 1), node, Role::Voter).unwrap();
        assert_eq!(cut.iter().map(|view| view.id).collect::<Vec<_>>(), [running.id()]);
    }
}
