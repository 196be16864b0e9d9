//! The listeners and connections of the admin port.
//!
//! hyper serves the accepted streams directly, since `axum::serve` has no header read timeout. Root, other users and
//! the TCP port have separate connection limits, so that root cannot be locked out.
#![expect(clippy::disallowed_methods, reason = "binds the admin socket's file, which no seam covers")]

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use fabric::{Code, CustomCertificate, NodeId, Refusal, Share, Shares};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use netvirt::proxy::{ProxyTimeouts, copy_bidirectional};
use rustls::ServerConfig;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::auth_failures::client_key;
use super::failure::Failure;
use super::gate::{Gate, PageHandler, Transport};
use super::metrics::HttpMetrics;
use super::shared::{HandlerState, RemoteAddress};
use super::types::Problem;
use crate::backend::{Caller, Duplex};
use crate::hooks::ApiHooks;
use crate::limits::*;
use crate::relay::{self, PASSED_CONNECTIONS_MAX, PeerApi, Relay};

/// The addresses to listen on, and their options.
#[derive(Debug, Clone, Default)]
pub struct PortConfig {
    /// `None` disables the Unix socket.
    pub socket: Option<PathBuf>,
    /// `None` disables the TCP port.
    pub listen: Option<SocketAddr>,
    /// TLS for remote clients. Required if `listen` is not a loopback address. Such a node also accepts the
    /// connections that workers pass.
    pub tls: Option<Arc<ServerConfig>>,
    /// The operator-provided certificate in `tls`. The host names that it covers need not be listed in `allowed_hosts`.
    pub custom_cert: Option<Arc<CustomCertificate>>,
    /// Additional names allowed in the Host header. The first one is advertised to users.
    pub allowed_hosts: Vec<String>,
    /// Serves the web console's files.
    pub page_handler: Option<PageHandler>,
    /// `None` if the node serves every request itself.
    pub relay: Option<Arc<dyn Relay>>,
}

/// Why the admin port cannot listen.
#[derive(Debug, Error)]
pub enum PortError {
    #[error("failed to create the admin socket {path}")]
    Socket { path: PathBuf, source: io::Error },
    #[error("admin socket {path} is in use by another daemon")]
    SocketInUse { path: PathBuf },
    #[error("failed to listen on admin address {address}")]
    Tcp { address: SocketAddr, source: io::Error },
    #[error("admin address {address} requires TLS, since it is not a loopback address")]
    NotLoopback { address: SocketAddr },
}

/// A running admin port. Dropping it stops listening; [`AdminPort::stop`] also waits for in-flight requests.
#[derive(Debug)]
pub struct AdminPort {
    tcp: Option<SocketAddr>,
    socket: Option<PathBuf>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl AdminPort {
    /// Binds the listeners and starts serving. If any bind fails, nothing is served.
    pub async fn start(config: PortConfig, hooks: Arc<ApiHooks>) -> Result<AdminPort, PortError> {
        let tls = config.tls.filter(|_| config.listen.is_some_and(|address| !address.ip().is_loopback()));
        let tcp = match config.listen {
            Some(address) => Some(bind_tcp(address, tls.is_some()).await?),
            None => None,
        };
        let unix = match &config.socket {
            Some(path) => Some(bind_unix(path).await?),
            None => None,
        };

        let bound = tcp.as_ref().and_then(|listener| listener.local_addr().ok());
        let remote = bound.filter(|_| tls.is_some());
        let remote =
            remote.map(|bound| RemoteAddress { host_name: config.allowed_hosts.first().cloned(), port: bound.port() });
        let mut shared = HandlerState::new(hooks, Arc::new(HttpMetrics::default()));
        shared.remote_address = remote;
        shared.tcp_url = bound.map(|bound| format!("{}://{bound}", if tls.is_some() { "https" } else { "http" }));
        let (page_handler, allowed_hosts, custom_cert) =
            (config.page_handler, config.allowed_hosts, config.custom_cert);
        let gate =
            Arc::new(Gate { page_handler, allowed_hosts, custom_cert, relay: config.relay, ..Gate::new(shared) });
        let port =
            AdminPort { tcp: bound, socket: config.socket, stop: CancellationToken::new(), tasks: TaskTracker::new() };
        let server = Server { gate, stop: port.stop.clone(), tasks: port.tasks.clone() };
        server.serve_peers(tls.clone().map(TlsAcceptor::from));
        if let Some(listener) = tcp {
            port.tasks.spawn(server.clone().accept_tcp(listener, tls.map(LimitedAcceptor::new)));
        }
        if let Some(listener) = unix {
            port.tasks.spawn(server.accept_unix(listener));
        }
        Ok(port)
    }

    /// The bound TCP address. Has the actual port if port 0 was configured.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        self.tcp
    }

    /// Stops listening, waits up to `API_DRAIN_TIMEOUT` for in-flight requests, and removes the socket.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        let _ = tokio::time::timeout(API_DRAIN_TIMEOUT, self.tasks.wait()).await;
        if let Some(path) = &self.socket {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Drop for AdminPort {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn bind_tcp(address: SocketAddr, tls: bool) -> Result<TcpListener, PortError> {
    if !address.ip().is_loopback() && !tls {
        return Err(PortError::NotLoopback { address });
    }
    TcpListener::bind(address).await.map_err(|source| PortError::Tcp { address, source })
}

/// Replaces a stale socket, but never one that a running daemon listens on.
pub(crate) async fn bind_unix(path: &Path) -> Result<UnixListener, PortError> {
    let socket_error = |source| PortError::Socket { path: path.to_owned(), source };
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        std::fs::create_dir_all(parent).map_err(socket_error)?;
    }
    if let Ok(existing) = std::fs::symlink_metadata(path) {
        // Never delete a file that is not a socket.
        if !existing.file_type().is_socket() {
            return Err(socket_error(std::io::ErrorKind::AlreadyExists.into()));
        }
        if tokio::net::UnixStream::connect(path).await.is_ok() {
            return Err(PortError::SocketInUse { path: path.to_owned() });
        }
        std::fs::remove_file(path).map_err(socket_error)?;
    }
    let listener = UnixListener::bind(path).map_err(socket_error)?;
    // Every user may connect; all but root need a token.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).map_err(socket_error)?;
    Ok(listener)
}

#[derive(Clone)]
struct Server {
    gate: Arc<Gate>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// Serves the clients of other nodes.
struct PeerServer {
    server: Server,
    /// `None` unless this node listens for remote clients.
    tls: Option<TlsAcceptor>,
    /// Passed connections per worker.
    slots: Arc<Shares<NodeId>>,
}

impl PeerServer {
    async fn serve(&self, stream: Duplex, transport: Transport, caller: Option<Caller>) {
        let Server { gate, stop, tasks } = &self.server;
        tasks.track_future(serve_connection(gate.clone(), stop.clone(), stream, transport, caller)).await;
    }
}

#[async_trait]
impl PeerApi for PeerServer {
    fn accepts_remote_clients(&self) -> bool {
        self.tls.is_some()
    }

    fn published_url(&self) -> Option<String> {
        let RemoteAddress { host_name, port } = self.server.gate.state.remote_address.as_ref()?;
        Some(format!("https://{}:{port}", host_name.as_ref()?))
    }

    async fn serve_passed(&self, worker: NodeId, client_ip: IpAddr, stream: Duplex) {
        let (Some(tls), Some(_slot)) = (&self.tls, self.slots.try_acquire(&worker)) else {
            self.server.gate.metrics.refused_connections.inc();
            return;
        };
        match timeout(API_HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => self.serve(Box::new(stream), Transport::Passed { worker, client_ip }, None).await,
            Ok(Err(error)) => tracing::debug!(%error, "admin port TLS handshake through a worker failed"),
            Err(_) => tracing::debug!("admin port TLS handshake through a worker timed out"),
        }
    }

    async fn serve_forwarded(&self, caller: Option<Caller>, client_ip: Option<IpAddr>, stream: Duplex) {
        self.serve(stream, Transport::Forwarded { client_ip }, caller).await;
    }
}

/// The result of a remote client's TLS hello.
enum Greeting {
    /// This node has completed the handshake.
    Local(Box<TlsStream<TcpStream>>),
    /// The client's unopened connection, a stream to a voter, and their slot.
    Passed(TcpStream, Duplex, Share<IpAddr>),
    /// The client was refused.
    Closed,
}

impl Server {
    /// Accepts the clients of other nodes until the port stops.
    fn serve_peers(&self, tls: Option<TlsAcceptor>) {
        let Some(relay) = &self.gate.relay else { return };
        let slots = Shares::new(API_TCP_CONNECTIONS_MAX, PASSED_CONNECTIONS_MAX);
        let peers: Arc<dyn PeerApi> = Arc::new(PeerServer { server: self.clone(), tls, slots });
        relay.attach(Arc::downgrade(&peers));
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.cancelled().await;
            drop(peers);
        });
    }

    /// Performs the TLS handshake, unless this node is a worker and the client asks for a voter. If no voter is
    /// available, the worker presents its own certificate, so that the client can report the cause.
    async fn greet(&self, stream: TcpStream, client_ip: IpAddr, tls: &LimitedAcceptor) -> io::Result<Greeting> {
        if let Some(voters) = &self.gate.relay
            && voters.is_worker()
            && relay::wants_voter(&stream).await
        {
            let Some(slot) = tls.passed.try_acquire(&client_key(client_ip)) else {
                self.gate.metrics.refused_connections.inc();
                return Ok(Greeting::Closed);
            };
            if let Some(voter) = voters.open_passed(client_ip).await {
                return Ok(Greeting::Passed(stream, voter, slot));
            }
        }
        let stream = tls_handshake(tls.acceptor.clone(), stream).await?;
        Ok(stream.map_or(Greeting::Closed, |stream| Greeting::Local(Box::new(stream))))
    }

    async fn accept_tcp(self, listener: TcpListener, tls: Option<LimitedAcceptor>) {
        let slots = Arc::new(Semaphore::new(API_TCP_CONNECTIONS_MAX));
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, client)) => {
                    // Disable Nagle's algorithm, so that small responses are not delayed.
                    let _ = stream.set_nodelay(true);
                    // Enable TCP keep-alive to detect dead clients. On an idle stream, such as a log without new lines,
                    // the connection would otherwise stay open forever.
                    let _ = nix::sys::socket::setsockopt(&stream, nix::sys::socket::sockopt::KeepAlive, &true);
                    match &tls {
                        None => self.spawn_connection(
                            stream,
                            Transport::Tcp(client.ip()),
                            slots.clone().try_acquire_owned().ok(),
                        ),
                        Some(tls) => self.spawn_tls_connection(stream, client.ip().to_canonical(), tls),
                    }
                }
                Err(error) => self.back_off(&error).await,
            }
        }
    }

    async fn accept_unix(self, listener: UnixListener) {
        let root_slots = Arc::new(Semaphore::new(API_ROOT_CONNECTIONS_MAX));
        let user_slots = Arc::new(Semaphore::new(API_USER_CONNECTIONS_MAX));
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, _)) => match stream.peer_cred() {
                    Ok(peer) => {
                        let slots = if peer.uid() == 0 { &root_slots } else { &user_slots };
                        let slot = slots.clone().try_acquire_owned().ok();
                        self.spawn_connection(stream, Transport::Unix { uid: peer.uid() }, slot);
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to identify the user connecting to the Unix socket; closed the connection")
                    }
                },
                Err(error) => self.back_off(&error).await,
            }
        }
    }

    /// Pauses after a failed accept. Most likely the process is out of file descriptors, and accepting again at once
    /// would spin.
    async fn back_off(&self, error: &io::Error) {
        tracing::warn!(%error, "failed to accept an admin port connection");
        tokio::time::sleep(API_ACCEPT_RETRY_DELAY).await;
    }

    /// Performs the TLS handshake in a new task, then serves the connection. Handshakes have their own slots and a
    /// short timeout, so that slow ones cannot exhaust the connection slots. No single host can take all slots of
    /// either kind.
    fn spawn_tls_connection(&self, stream: TcpStream, client_ip: IpAddr, tls: &LimitedAcceptor) {
        let (Ok(local), Some(slot)) = (stream.local_addr(), tls.handshakes.try_acquire(&client_key(client_ip))) else {
            self.gate.metrics.refused_connections.inc();
            return;
        };
        let (server, tls) = (self.clone(), tls.clone());
        self.tasks.spawn(async move {
            let handshake = tokio::select! {
                biased;
                () = server.stop.cancelled() => return,
                handshake = timeout(API_HANDSHAKE_TIMEOUT, server.greet(stream, client_ip, &tls)) => handshake,
            };
            drop(slot);
            match handshake {
                Ok(Ok(Greeting::Local(stream))) => {
                    server.spawn_connection(
                        stream,
                        Transport::Tls { client_ip, local_ip: local.ip().to_canonical() },
                        tls.connections.try_acquire(&client_key(client_ip)),
                    );
                }
                Ok(Ok(Greeting::Passed(client, voter, _slot))) => tokio::select! {
                    biased;
                    () = server.stop.cancelled() => {}
                    // Errors are expected: either end may close the connection at any time.
                    _ = copy_bidirectional(client, voter, ProxyTimeouts::DEFAULT) => {}
                },
                Ok(Ok(Greeting::Closed)) => {}
                Ok(Err(error)) => tracing::debug!(%error, "admin port TLS handshake failed"),
                Err(_) => tracing::debug!("admin port TLS handshake timed out"),
            }
        });
    }

    /// Serves the connection if it has a slot, and closes it otherwise.
    fn spawn_connection<S, P>(&self, stream: S, transport: Transport, slot: Option<P>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        P: Send + 'static,
    {
        let Some(slot) = slot else {
            self.gate.metrics.refused_connections.inc();
            return;
        };
        let (gate, stop) = (self.gate.clone(), self.stop.clone());
        self.tasks.spawn(async move {
            let _slot = slot;
            gate.metrics.connections.inc();
            serve_connection(gate.clone(), stop, Box::new(stream), transport, None).await;
            gate.metrics.connections.dec();
        });
    }
}

/// The TLS acceptor, with limits on handshakes and connections per client address.
#[derive(Clone)]
struct LimitedAcceptor {
    acceptor: TlsAcceptor,
    handshakes: Arc<Shares<IpAddr>>,
    connections: Arc<Shares<IpAddr>>,
    /// On a worker, the connections that it passes to voters.
    passed: Arc<Shares<IpAddr>>,
}

impl LimitedAcceptor {
    fn new(config: Arc<ServerConfig>) -> Self {
        LimitedAcceptor {
            acceptor: config.into(),
            handshakes: Shares::new(API_HANDSHAKES_MAX, API_HANDSHAKES_MAX),
            connections: Shares::new(API_TCP_CONNECTIONS_MAX, API_TCP_CONNECTIONS_MAX),
            passed: Shares::new(PASSED_CONNECTIONS_MAX, PASSED_CONNECTIONS_MAX),
        }
    }
}

/// First byte of a TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// Performs the TLS handshake. A plain HTTP client gets a plain HTTP error, and the result is `None`.
async fn tls_handshake(acceptor: TlsAcceptor, mut stream: TcpStream) -> io::Result<Option<TlsStream<TcpStream>>> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_HANDSHAKE {
        let refusal = Refusal::new(Code::TlsRequired, "received a plain HTTP request on an HTTPS port");
        let problem = Problem::from(&Failure::from(refusal.hint("use https://, and pass the cluster's CA with --ca")));
        let body = serde_json::to_string(&Problem { status: 400, ..problem })?;
        let head = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close\r\n";
        stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
        stream.shutdown().await?;
        // Drain the request: closing a socket with unread data sends a reset, which may make the client lose the
        // response.
        let _ = tokio::io::copy(&mut stream.take(API_HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await;
        return Ok(None);
    }
    acceptor.accept(stream).await.map(Some)
}

/// `caller` is the identity of all requests from another site, or forwarded by another node.
pub(crate) async fn serve_connection(
    gate: Arc<Gate>,
    stop: CancellationToken,
    stream: Duplex,
    transport: Transport,
    caller: Option<Caller>,
) {
    let service = service_fn(|mut request: hyper::Request<_>| {
        caller.iter().for_each(|caller| _ = request.extensions_mut().insert(caller.clone()));
        let gate = gate.clone();
        async move { Ok::<_, Infallible>(gate.serve(transport, request).await) }
    });
    let conn = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(API_HEAD_TIMEOUT)
        .max_buf_size(API_HEAD_BYTES_MAX)
        .max_headers(64)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::pin!(conn);
    let result = tokio::select! {
        biased;
        result = &mut conn => result,
        () = stop.cancelled() => {
            conn.as_mut().graceful_shutdown();
            conn.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, ?transport, "admin port connection closed unexpectedly");
    }
}
