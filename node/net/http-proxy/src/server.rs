//! Accepts connections, limits their number and terminates TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::bulk_read::{JoinedRecords, ReadAhead};
use crate::certificates::{CertificateError, CertificateResolver};
use crate::clients::{ClientConnection, ClientLimiter};
use crate::connection::Connection;
use crate::forwarded::TrustedProxies;
use crate::gateway::Gateway;
use crate::limits::*;
use crate::pool::Pool;
use crate::proxy_protocol;
use crate::stall::WriteTimeout;
use crate::table::{MachinePort, Table};
use crate::{Duplex, Upstreams};

/// Protocols that TLS clients may choose.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

/// The ingress server. Ports are opened individually with [`Self::serve_listener`].
#[derive(Clone)]
pub struct Proxy {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) clients: ClientLimiter,
    tls: TlsAcceptor,
    tasks: TaskTracker,
}

/// An open port. Dropping it closes the port, but not its connections.
#[derive(Debug)]
pub struct ListenerHandle {
    pub address: SocketAddr,
    _guard: DropGuard,
}

impl Proxy {
    /// Creates an ingress that routes by the latest table and accepts forwarding headers from `trusted` proxies.
    ///
    /// # Errors
    /// Fails if the fallback certificate cannot be generated.
    pub fn new(
        upstreams: Arc<dyn Upstreams>,
        tables: watch::Receiver<Arc<Table>>,
        trusted: TrustedProxies,
    ) -> Result<Self, CertificateError> {
        let resolver = Arc::new(CertificateResolver::new(tables.clone())?);
        let builder = ServerConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions()?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(resolver);
        config.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
        let (tasks, clients) = (TaskTracker::new(), ClientLimiter::default());
        let gateway = Gateway {
            upstreams,
            tables,
            trusted,
            clients: clients.clone(),
            pool: Pool::default(),
            backends: Default::default(),
            compressions: fabric::Shares::new(COMPRESSIONS_MAX, COMPRESSIONS_MAX),
            logins: Default::default(),
            in_flight: fabric::Shares::new(CONNECTIONS_MAX, CONNECTIONS_MAX),
            access: Default::default(),
            spool: Default::default(),
            became_ready: watch::Sender::default(),
            upgraded: tasks.clone(),
            draining: CancellationToken::new(),
        };
        let tls = TlsAcceptor::from(Arc::new(config));
        Ok(Proxy { gateway: Arc::new(gateway), clients, tls, tasks })
    }

    #[cfg(test)]
    pub(crate) fn listen(
        &self,
        address: SocketAddr,
        scheme: Scheme,
    ) -> Result<ListenerHandle, netvirt::proxy::ProxyError> {
        Ok(self.serve_listener(netvirt::proxy::listen(address)?, scheme))
    }

    /// Accepts connections on a listener, which other processes may share.
    pub fn serve_listener(&self, listener: TcpListener, scheme: Scheme) -> ListenerHandle {
        let address = listener.local_addr().unwrap_or(SocketAddr::from(([0; 4], 0)));
        let closed = self.gateway.draining.child_token();
        self.tasks.spawn(netvirt::budget::metered(self.clone().accept_loop(listener, scheme, closed.clone())));
        ListenerHandle { address, _guard: closed.drop_guard() }
    }

    /// Closes idle upstream connections that have expired or whose machine no longer exists, and frees
    /// expired rate limit entries.
    pub fn prune(&self, exists: impl Fn(&MachinePort) -> bool) {
        self.gateway.access.prune();
        self.gateway.backends.prune(&exists);
        self.gateway.pool.prune(exists);
    }

    /// Stops accepting, and waits without a time limit until all connections have ended. An HTTP/1 connection closes
    /// after its next response, because closing it while it is idle would race with the client's next request.
    pub async fn drain(&self) {
        self.gateway.draining.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn accept_loop(self, listener: TcpListener, scheme: Scheme, closed: CancellationToken) {
        loop {
            let accepted = tokio::select! {
                biased;
                () = closed.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, client)) => {
                    // Nagle's algorithm would delay small responses.
                    let _ = stream.set_nodelay(true);
                    let is_proxy = self.gateway.trusted.contains(client.ip().to_canonical());
                    let admit = if is_proxy { ClientLimiter::admit_proxy } else { ClientLimiter::admit };
                    // If a connection limit is reached, the stream is dropped, which closes it.
                    if let Some(conn) = admit(&self.clients, client.ip()) {
                        self.tasks.spawn(netvirt::budget::metered(self.clone().serve(stream, conn, scheme)));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an ingress connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn serve(self, mut stream: TcpStream, mut conn: ClientConnection, scheme: Scheme) {
        let mut used_tls = false;
        if self.gateway.trusted.contains(conn.address) {
            let header = timeout(self.gateway.idle_timeout(&conn), proxy_protocol::read_client(&mut stream)).await;
            let Ok(Ok(client)) = header else { return tracing::debug!("failed to read the PROXY protocol header") };
            if let Some(client) = client {
                let Some(admitted) = self.clients.admit(client.address) else { return };
                (conn, used_tls) = (admitted, client.used_tls);
                conn.is_proxied = true;
            }
        }
        let evicted = conn.evicted();
        let served = async {
            let stream = WriteTimeout::new(stream);
            let (stream, scheme): (Box<dyn Duplex>, _) = match scheme {
                Scheme::Http => (Box::new(stream), if used_tls { "https" } else { "http" }),
                Scheme::Https => (Box::pin(self.accept_tls(stream)).await?, "https"),
            };
            Connection { gateway: self.gateway.clone(), client: Arc::new(conn), scheme }.serve(stream).await;
            Some(())
        };
        tokio::select! {
            biased;
            () = evicted => tracing::debug!("closed an ingress connection to admit another client"),
            _ = served => {}
        }
    }

    async fn accept_tls(&self, stream: WriteTimeout<TcpStream>) -> Option<Box<dyn Duplex>> {
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.tls.accept(ReadAhead::new(stream))).await;
        let handshake = handshake.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let mut stream = handshake.inspect_err(|error| tracing::debug!(%error, "ingress TLS handshake failed")).ok()?;
        // One read from a machine then takes one write to the client.
        stream.get_mut().1.set_buffer_limit(Some(RESPONSE_BUFFER_BYTES));
        Some(Box::new(JoinedRecords::new(stream)))
    }
}
