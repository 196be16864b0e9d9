//! Access to operations on other nodes. An operation runs on the node that received the request, but clients can follow
//! or cancel it through any node.

use fabric::limits::CALL_TIMEOUT;
use fabric::{Code, NodeId, OperationId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::{OperationState, OperationView};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::Operation;

use super::{NODE_PREFIX_BYTES, Operations};
use crate::cluster::Cluster;
use crate::requests::Requests;
use crate::rpc;
use crate::starting::{Starting, require_started};

/// Gets or cancels one of a node's operations.
pub(crate) const OPERATION: RpcKind = 345;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct OperationRequestV1 {
    pub id: OperationId,
    pub cancel: bool,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct OperationResponseV1 {
    /// The operation in the API's JSON format, so that newer versions can add fields.
    pub json: Vec<u8>,
}

records!(OperationRequestV1 = (340, 1), OperationResponseV1 = (341, 1));

/// Registers the operation RPC handler.
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Requests>) {
    router.on_with(OPERATION, starting, serve);
}

async fn serve(starting: Starting<Requests>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    rpc::require_voter(peer)?;
    let request: OperationRequestV1 = rpc::decode_message(&body)?;
    let view = find_local(require_started(&starting)?.operations(), request)?;
    let json = serde_json::to_vec(&Operation::from(view)).map_err(|error| Refusal::internal(error.to_string()))?;
    Ok(wire::encode(&OperationResponseV1 { json }))
}

fn not_found(id: OperationId) -> Refusal {
    *Failure::not_found("operation", id).refusal
}

/// An operation of this node.
fn find_local(
    operations: &Operations,
    OperationRequestV1 { id, cancel }: OperationRequestV1,
) -> Result<OperationView, Refusal> {
    operations.detach_deleted_tenants();
    let view = operations.get(id).ok_or_else(|| not_found(id))?;
    if cancel {
        if view.state != OperationState::Running {
            return Err(Refusal::new(Code::Conflict, format!("the operation has already finished ({})", view.phase)));
        }
        operations.cancel(id);
    }
    Ok(view)
}

/// Finds an operation on any node, and optionally cancels it.
///
/// # Errors
/// Fails if it does not exist, has finished before it could be cancelled, or its node does not respond.
pub async fn find_operation(
    cluster: &Cluster,
    operations: &Operations,
    id: OperationId,
    cancel: bool,
) -> Result<OperationView, Refusal> {
    let request = OperationRequestV1 { id, cancel };
    let is_owner = |node: &&NodeId| node.0[..NODE_PREFIX_BYTES] == id.0[..NODE_PREFIX_BYTES];
    let owner = cluster.ledger().read(|state| state.nodes.keys().find(is_owner).copied());
    find_operation_on(cluster, operations, owner.unwrap_or(cluster.me()), request, CALL_TIMEOUT).await
}

/// Like [`find_operation`], on a given node.
pub async fn find_operation_on(
    cluster: &Cluster,
    operations: &Operations,
    owner: NodeId,
    request: OperationRequestV1,
    timeout: std::time::Duration,
) -> Result<OperationView, Refusal> {
    if owner == cluster.me() {
        return find_local(operations, request);
    }
    let response = cluster.call(owner, OPERATION, wire::encode(&request), timeout).await?;
    let OperationResponseV1 { json } = rpc::decode_message(&response)?;
    let decoded = serde_json::from_slice::<Operation>(&json).ok().and_then(Operation::into_view);
    let decoded =
        decoded.map(|view| OperationView { error: view.error.map(|refusal| cluster.with_node_names(refusal)), ..view });
    decoded.ok_or_else(|| Refusal::internal("failed to decode the operation status from another node"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fabric::{KernelClock, KernelEntropy};

    use super::*;

    #[test]
    fn operation_id_has_node_prefix_and_cancel_needs_running_state() {
        let node = NodeId([7; 32]);
        let operations = Operations::new(node, Arc::new(KernelClock), Arc::new(KernelEntropy));
        let progress = operations.begin("move", None, "web").unwrap();
        let id = progress.id();
        assert_eq!(id.short(), node.short());
        assert!(
            find_local(&operations, OperationRequestV1 { id, cancel: false }).is_ok()
                && !progress.cancelled.is_cancelled()
        );
        find_local(&operations, OperationRequestV1 { id, cancel: true }).unwrap();
        assert!(progress.cancelled.is_cancelled());
        progress.succeed();
        assert_eq!(find_local(&operations, OperationRequestV1 { id, cancel: true }).unwrap_err().code, Code::Conflict);
        let other = OperationId([9; 16]);
        assert_eq!(
            find_local(&operations, OperationRequestV1 { id: other, cancel: false }).unwrap_err().code,
            Code::NotFound
        );
    }
}
