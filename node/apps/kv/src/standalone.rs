//! A single replica without a cluster, so that `app dev` offers the same store behaviour as production.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{CallError, Clock, Code, Disk, NodeId, Refusal, Rpc, RpcKind};

use crate::replica::{Replica, ReplicaEnv};

const ME: NodeId = NodeId([0; 32]);

struct SingleNode {
    clock: Arc<dyn Clock>,
}

#[async_trait]
impl ReplicaEnv for SingleNode {
    fn node(&self) -> NodeId {
        ME
    }
    fn now_ms(&self) -> u64 {
        self.clock.wall().as_millis() as u64
    }
    fn replica_nodes(&self) -> Vec<NodeId> {
        vec![ME]
    }
    fn is_alive(&self, _: NodeId) -> bool {
        true
    }
    fn has_disk_space(&self) -> bool {
        true
    }
    fn store_exists(&self, _: &str) -> bool {
        true
    }
    async fn call_large(&self, _: NodeId, _: RpcKind, _: &[u8]) -> Result<Vec<u8>, Refusal> {
        Err(Refusal::new(Code::Unreachable, "there are no other nodes"))
    }
}

#[async_trait]
impl Rpc for SingleNode {
    async fn call(&self, node: NodeId, _: RpcKind, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, CallError> {
        Err(CallError::Unreachable { node, cause: "there are no other nodes".to_owned() })
    }
}

/// Opens a replica on this disk that has no peers.
pub fn standalone(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>) -> Replica {
    let env = Arc::new(SingleNode { clock });
    Replica::new(env.clone(), env, disk)
}
