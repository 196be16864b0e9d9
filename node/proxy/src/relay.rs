//! Serves the proxy's requests in the daemon, which alone has the ledger and the connections to other nodes.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{MachineId, NodeId};
use netvirt::proxy::{ProxyTimeouts, copy_bidirectional};
use smartnode_runtime::Duplex;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::protocol::{self, CALL, CONNECT, ConnectV1, HEALTH, OK, StreamKindV1};
use crate::relayed_stream::RelayedStream;
use crate::socket::{self, RELAY_SOCKET};

/// How long ingress requests to other nodes may take when the daemon stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The daemon's services for the proxy.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Opens a stream to a machine on another node. The calling task then copies its data.
    async fn connect(&self, request: &ConnectV1) -> io::Result<Box<dyn Duplex>>;

    /// Whether a machine on another node runs and passes its health check, if it has one.
    async fn is_healthy(&self, node: NodeId, machine: MachineId) -> io::Result<bool>;

    /// Handles a request of the ingress.
    async fn call(&self, request: &[u8]) -> io::Result<Vec<u8>>;
}

struct Shared {
    backend: Arc<dyn Backend>,
    /// The open connections of the ingress.
    upstreams: TaskTracker,
    stop: CancellationToken,
}

pub(crate) struct Relay {
    shared: Arc<Shared>,
    accept_task: Option<AbortOnDropHandle<()>>,
}

impl Relay {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Self {
        let shared = Shared { backend, upstreams: TaskTracker::new(), stop: CancellationToken::new() };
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
        CONNECT => message.decode()?,
        _ => return Err(message.unexpected()),
    };
    let mut machine = tokio::select! {
        biased;
        machine = shared.backend.connect(&request) => machine?,
        () = protocol::closed(&mut proxy) => return Ok(()),
    };
    protocol::send(&mut proxy, OK, &[], None).await?;
    if request.kind != StreamKindV1::Client {
        let _upstream = (request.kind != StreamKindV1::Datagrams).then(|| shared.upstreams.token());
        return copy_bidirectional(RelayedStream::new(proxy), machine, ProxyTimeouts::DEFAULT).await;
    }
    let mut message = protocol::receive(&mut proxy).await?;
    let client = TcpStream::from_std(message.take_descriptor()?.into())?;
    machine.write_all(&message.body).await?;
    tokio::select! {
        biased;
        result = copy_bidirectional(client, machine, ProxyTimeouts::DEFAULT) => result,
        // The port is no longer published.
        () = protocol::closed(&mut proxy) => Ok(()),
    }
}
