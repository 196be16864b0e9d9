//! Serves the proxy's requests in the daemon, which alone has the ledger and the connections to other nodes.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{MachineId, NodeId};
use netvirt::proxy::{ProxyTimeouts, ResetOnDrop, copy_bidirectional, copy_with_resets};
use smartnode_runtime::Duplex;
use smartnode_tcp_tunnel::{Endpoint, Ticket, new_ticket};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::protocol::{self, CALL, CONNECT, ConnectV1, HEALTH, OK, StreamKindV1, TCP_ENDPOINT, UNREACHABLE};
use crate::relayed_stream::RelayedStream;
use crate::socket::{self, RELAY_SOCKET};

/// How long requests to other nodes may take when the daemon stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The destination of a stream that the proxy has requested.
pub enum Upstream {
    /// The relay copies the data to and from this stream.
    Relayed(Box<dyn Duplex>),
    /// A server in the daemon, which takes the proxy's connection and so saves the copies.
    Daemon(Box<dyn FnOnce(RelayedStream) + Send>),
}

/// The daemon's services for the proxy.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Opens a stream to a machine on another node, or to the registry.
    async fn connect(&self, request: &ConnectV1, ticket: Option<Ticket>) -> io::Result<Upstream>;

    /// The listener at which the tickets of streams to a node are valid.
    async fn tcp_endpoint(&self, node: NodeId) -> io::Result<Option<Endpoint>>;

    /// Whether a machine on another node runs and passes its health check, if it has one.
    async fn is_healthy(&self, node: NodeId, machine: MachineId) -> io::Result<bool>;

    /// The nodes that should get no new requests from this one.
    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>>;

    /// Handles a request of the ingress.
    async fn call(&self, request: &[u8]) -> io::Result<Vec<u8>>;
}

struct Shared {
    backend: Arc<dyn Backend>,
    /// The open connections of the ingress, and recent ones of published ports.
    upstreams: TaskTracker,
    stop: CancellationToken,
    /// The daemon's main runtime.
    runtime: Handle,
}

pub(crate) struct Relay {
    shared: Arc<Shared>,
    accept_task: Option<AbortOnDropHandle<()>>,
}

impl Relay {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Self {
        let (upstreams, stop) = (TaskTracker::new(), CancellationToken::new());
        let shared = Shared { backend, upstreams, stop, runtime: Handle::current() };
        Relay { shared: Arc::new(shared), accept_task: None }
    }

    /// Creates the socket on the first call.
    pub(crate) fn listen(&mut self, data_dir: &Path) -> io::Result<()> {
        if self.accept_task.is_none() {
            let _runtime = fabric::enter_traffic_threads();
            let listener = UnixListener::from_std(socket::bind(data_dir, RELAY_SOCKET)?)?;
            let task = tokio::spawn(accept_loop(self.shared.clone(), listener));
            self.accept_task = Some(AbortOnDropHandle::new(task));
        }
        Ok(())
    }

    /// Refuses new requests and waits for the ingress, which closes its connections as they become idle.
    pub(crate) async fn stop(self) {
        drop(self.accept_task);
        self.shared.upstreams.close();
        let _timed_out = timeout(STOP_TIMEOUT, self.shared.upstreams.wait()).await;
        self.shared.stop.cancel();
    }
}

async fn accept_loop(shared: Arc<Shared>, listener: UnixListener) {
    loop {
        let (stream, shared) = (socket::accept(&listener).await, shared.clone());
        netvirt::budget::spawn(async move {
            if let Some(Err(error)) = shared.stop.run_until_cancelled(serve(&shared, stream)).await {
                tracing::debug!(%error, "failed to serve a request of the proxy process");
            }
        });
    }
}

async fn serve(shared: &Shared, mut proxy: UnixStream) -> io::Result<()> {
    let message = protocol::receive(&mut proxy).await?;
    let request: ConnectV1 = match message.tag {
        CALL => return protocol::send(&mut proxy, OK, &shared.backend.call(&message.body).await?, None).await,
        HEALTH => {
            let (node, machine) = message.decode_ids().ok_or_else(|| message.unexpected())?;
            let is_healthy = shared.backend.is_healthy(node, machine).await?;
            return protocol::send(&mut proxy, OK, &[u8::from(is_healthy)], None).await;
        }
        TCP_ENDPOINT => {
            let node = NodeId(message.body.as_slice().try_into().map_err(|_| message.unexpected())?);
            let body = shared.backend.tcp_endpoint(node).await?.as_ref().map(Endpoint::encode).unwrap_or_default();
            return protocol::send(&mut proxy, OK, &body, None).await;
        }
        UNREACHABLE => return send_unreachable(shared.backend.unreachable_nodes(), proxy).await,
        CONNECT => message.decode()?,
        _ => return Err(message.unexpected()),
    };
    let ticket =
        if matches!(request.kind, StreamKindV1::Client | StreamKindV1::Datagrams) { None } else { new_ticket() };
    let upstream = tokio::select! {
        biased;
        upstream = shared.backend.connect(&request, ticket) => match upstream {
            Ok(upstream) => upstream,
            Err(error) => return Err(protocol::send_error(&mut proxy, error).await),
        },
        () = protocol::closed(&mut proxy) => return Ok(()),
    };
    let in_flight = (request.kind != StreamKindV1::Datagrams).then(|| shared.upstreams.token());
    if shared.upstreams.is_closed() {
        return Err(io::Error::other("the daemon is stopping"));
    }
    protocol::send(&mut proxy, OK, ticket.as_slice().as_flattened(), None).await?;
    let mut machine = match upstream {
        Upstream::Relayed(machine) => machine,
        Upstream::Daemon(accept) => return RelayedStream::hand_over(proxy, &shared.runtime, in_flight).map(accept),
    };
    if request.kind != StreamKindV1::Client {
        let machine = fabric::UntilUpgrade::new(machine, in_flight);
        return copy_bidirectional(RelayedStream::new(proxy), machine, ProxyTimeouts::DEFAULT).await;
    }
    let mut message = protocol::receive(&mut proxy).await?;
    let client = ResetOnDrop::new(TcpStream::from_std(message.take_descriptor()?.into())?)?;
    machine.write_all(&message.body).await?;
    let expire = async move {
        // An older connection is probably a session, which would only delay the stop.
        sleep(STOP_TIMEOUT).await;
        drop(in_flight);
        std::future::pending::<io::Result<()>>().await
    };
    tokio::select! {
        biased;
        result = copy_with_resets(client, machine) => result,
        // The port is no longer published.
        () = protocol::closed(&mut proxy) => Ok(()),
        never = expire => never,
    }
}

async fn send_unreachable(mut nodes: watch::Receiver<BTreeSet<NodeId>>, mut proxy: UnixStream) -> io::Result<()> {
    loop {
        let ids: Vec<u8> = nodes.borrow_and_update().iter().flat_map(|node| node.0).collect();
        protocol::send(&mut proxy, OK, &ids, None).await?;
        tokio::select! {
            biased;
            () = protocol::closed(&mut proxy) => return Ok(()),
            Ok(()) = nodes.changed() => {}
        }
    }
}
