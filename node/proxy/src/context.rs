//! Access to machines and to the daemon from within the proxy process.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use fabric::{MachineId, NodeId, wire};
use netvirt::budget::Budgets;
use parking_lot::Mutex;
use smartnode_runtime::container::MachineDialer;
use tokio::sync::OnceCell;

use crate::protocol::{self, CALL, CONNECT, ConnectV1, HEALTH};
use crate::relayed_stream::RelayedStream;
use crate::socket::{self, RELAY_SOCKET};

/// The cache of healthy machines is cleared at this size, which also drops the deleted ones.
const HEALTH_QUERIES_MAX: usize = 16_384;

/// Concurrent clients of a machine share one query.
type HealthQuery = Arc<OnceCell<Option<bool>>>;

/// Shared by the published ports and the ingress.
pub struct Context {
    pub node: NodeId,
    /// Connects to this node's machines.
    pub machines: Arc<MachineDialer>,
    pub budgets: Arc<Budgets>,
    pub(crate) data_dir: PathBuf,
    /// Queries that are running, or that found the machine healthy.
    health_queries: Mutex<BTreeMap<(NodeId, MachineId), HealthQuery>>,
}

impl Context {
    pub fn new(data_dir: PathBuf, node: NodeId) -> Arc<Self> {
        let machines = MachineDialer::new(data_dir.clone());
        Arc::new(Context { node, machines, budgets: Budgets::for_proxy(), data_dir, health_queries: Mutex::default() })
    }

    /// Confirms the health of a machine that a table lists as ready. Returns `None` if its node does not respond.
    ///
    /// Gossip lists only unready machines, so a new one looks ready until its first report arrives. A remote machine is
    /// queried until it has been healthy once. Gossip reports later failures.
    pub async fn confirm_health(&self, node: NodeId, machine: MachineId) -> Option<bool> {
        if node == self.node {
            return Some(self.machines.is_healthy(machine).await);
        }
        let query = {
            let mut queries = self.health_queries.lock();
            if queries.len() >= HEALTH_QUERIES_MAX {
                queries.clear();
            }
            queries.entry((node, machine)).or_default().clone()
        };
        let run = || async move {
            let is_healthy = self.query_health(node, machine).await.ok();
            if is_healthy != Some(true) {
                self.health_queries.lock().remove(&(node, machine));
            }
            is_healthy
        };
        *query.get_or_init(run).await
    }

    async fn query_health(&self, node: NodeId, machine: MachineId) -> io::Result<bool> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await?;
        let body = [&node.0[..], &machine.0[..]].concat();
        Ok(protocol::request(&mut stream, HEALTH, &body, None).await? == [1])
    }

    /// Connects to a machine on another node. Fails immediately while the daemon is down.
    pub async fn connect_remote(&self, request: &ConnectV1) -> io::Result<RelayedStream> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await?;
        protocol::request(&mut stream, CONNECT, &wire::encode(request), None).await?;
        Ok(RelayedStream::new(stream))
    }

    /// Sends a request to [`Backend::call`](crate::Backend::call).
    pub async fn call_daemon(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await?;
        protocol::request(&mut stream, CALL, request, None).await
    }
}
