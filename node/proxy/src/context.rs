//! Access to machines and to the daemon from within the proxy process.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use fabric::{NodeId, wire};
use netvirt::budget::Budgets;
use smartnode_runtime::container::MachineDialer;

use crate::protocol::{self, CALL, CONNECT, ConnectV1};
use crate::relayed_stream::RelayedStream;
use crate::socket::{self, RELAY_SOCKET};

/// Shared by the published ports and the ingress.
pub struct Context {
    pub node: NodeId,
    /// Connects to this node's machines.
    pub machines: Arc<MachineDialer>,
    pub budgets: Arc<Budgets>,
    pub(crate) data_dir: PathBuf,
}

impl Context {
    pub fn new(data_dir: PathBuf, node: NodeId) -> Arc<Self> {
        let machines = MachineDialer::new(data_dir.clone());
        Arc::new(Context { node, machines, budgets: Budgets::for_proxy(), data_dir })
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
