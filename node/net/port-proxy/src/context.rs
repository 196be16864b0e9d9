//! Access to machines and to the daemon from within the proxy process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::{MachineId, NodeId, wire};
use netvirt::budget::Budgets;
use parking_lot::Mutex;
use smartnode_runtime::Duplex;
use smartnode_runtime::container::MachineDialer;
use smartnode_tcp_tunnel::{Client, Endpoint, Ticket};
use tokio::sync::{OnceCell, watch};

use crate::protocol::{self, CALL, CONNECT, ConnectV1, HEALTH, TCP_ENDPOINT, UNREACHABLE};
use crate::relayed_stream::RelayedStream;
use crate::socket::{self, RELAY_SOCKET};

/// The cache of healthy machines is cleared at this size, which also drops the deleted ones.
const HEALTH_QUERIES_MAX: usize = 16_384;
/// Delay between attempts to subscribe to a daemon that is down.
const SUBSCRIBE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Concurrent clients of a machine share one query.
type HealthQuery = Arc<OnceCell<Option<bool>>>;

/// Shared by the published ports and the ingress.
pub struct Context {
    pub node: NodeId,
    /// Connects to this node's machines.
    pub machines: Arc<MachineDialer>,
    pub budgets: Arc<Budgets>,
    pub data_dir: PathBuf,
    pub tunnels: Arc<Client>,
    unreachable: watch::Sender<BTreeSet<NodeId>>,
    /// Connection attempts that failed because the daemon was down, or a daemon on the path was stopping.
    pub(crate) daemon_misses: AtomicU64,
    /// Queries that are running, or that found the machine healthy.
    health_queries: Mutex<BTreeMap<(NodeId, MachineId), HealthQuery>>,
}

async fn query_endpoint(data_dir: PathBuf, node: NodeId) -> io::Result<Option<Endpoint>> {
    let mut stream = socket::connect(&data_dir, RELAY_SOCKET).await?;
    Ok(Endpoint::decode(&protocol::request(&mut stream, TCP_ENDPOINT, &node.0, None).await?))
}

impl Context {
    pub fn new(data_dir: PathBuf, node: NodeId) -> Arc<Self> {
        let machines = MachineDialer::new(data_dir.clone());
        let (unreachable, daemon_misses, health_queries) = Default::default();
        let dir = data_dir.clone();
        Arc::new(Context {
            tunnels: Client::new(Box::new(move |node| Box::pin(query_endpoint(dir.clone(), node)))),
            node,
            machines,
            budgets: Budgets::for_proxy(),
            data_dir,
            unreachable,
            daemon_misses,
            health_queries,
        })
    }

    /// False for a node whose daemon is stopping, or that this node reaches neither directly nor through a relay.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        !self.unreachable.borrow().contains(&node)
    }

    pub fn watch_unreachable(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.unreachable.subscribe()
    }

    /// Copies the unreachable nodes from each successive daemon. Never returns.
    pub(crate) async fn follow_unreachable(&self) {
        loop {
            let _daemon_down = self.receive_unreachable().await;
            self.set_unreachable(BTreeSet::new());
            tokio::time::sleep(SUBSCRIBE_RETRY_DELAY).await;
        }
    }

    async fn receive_unreachable(&self) -> io::Result<()> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await?;
        protocol::send(&mut stream, UNREACHABLE, &[], None).await?;
        loop {
            let ids = protocol::receive(&mut stream).await?.body;
            self.set_unreachable(ids.as_chunks::<32>().0.iter().map(|id| NodeId(*id)).collect());
        }
    }

    fn set_unreachable(&self, nodes: BTreeSet<NodeId>) {
        self.unreachable.send_if_modified(|current| std::mem::replace(current, nodes) != *current);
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
        Ok(self.open_stream(request).await?.0)
    }

    /// Like [`Self::connect_remote`], for the ingress. The connection switches to TCP once it is busy.
    pub async fn connect_upstream(&self, request: &ConnectV1) -> io::Result<impl Duplex + use<>> {
        let (stream, ticket) = self.open_stream(request).await?;
        Ok(self.tunnels.wrap(request.node, ticket, Box::new(stream)))
    }

    async fn open_stream(&self, request: &ConnectV1) -> io::Result<(RelayedStream, Option<Ticket>)> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await.inspect_err(|_| {
            self.daemon_misses.fetch_add(1, Ordering::Relaxed);
        })?;
        let ticket =
            protocol::request(&mut stream, CONNECT, &wire::encode(request), None).await.inspect_err(|error| {
                self.daemon_misses.fetch_add(u64::from(error.kind() == io::ErrorKind::ResourceBusy), Ordering::Relaxed);
            })?;
        Ok((RelayedStream::new(stream), ticket.try_into().ok()))
    }

    /// Sends a request to [`Backend::call`](crate::Backend::call).
    pub async fn call_daemon(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = socket::connect(&self.data_dir, RELAY_SOCKET).await?;
        protocol::request(&mut stream, CALL, request, None).await
    }
}
