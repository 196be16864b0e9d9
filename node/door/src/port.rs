//! Listens, and serves connections: plain ones by HTTP/1.1, those of TLS by HTTP/1.1 or HTTP/2.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use netvirt::proxy::{self, ProxyError};
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::Ways;
use crate::body::Reply;
use crate::certificates::{CertificateError, CertificateResolver};
use crate::clients::{Clients, Guest};
use crate::forwarded::TrustedProxies;
use crate::gateway::Gateway;
use crate::limits::*;
use crate::pool::Pool;
use crate::proxied;
use crate::table::{MachinePort, Table};

/// Protocols that TLS clients may choose.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Plain.
    Http,
    /// By TLS.
    Https,
}

/// A front door. Its ports are opened one by one.
#[derive(Clone)]
pub struct Door {
    gateway: Arc<Gateway>,
    pub(crate) clients: Clients,
    tls: TlsAcceptor,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// An open port. Dropping it closes the port, but not its connections.
#[derive(Debug)]
pub struct Listening {
    /// Where it listens.
    pub address: SocketAddr,
    _closes: DropGuard,
}

impl Door {
    /// Makes a front door that forwards requests by the newest table, and believes the trusted proxies before it.
    ///
    /// # Errors
    /// When no certificate can be made for clients that come without a name.
    pub fn new(
        ways: Arc<dyn Ways>,
        tables: watch::Receiver<Arc<Table>>,
        trusted: TrustedProxies,
    ) -> Result<Self, CertificateError> {
        let shown = Arc::new(CertificateResolver::new(tables.clone())?);
        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(shown);
        config.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
        let (stop, tasks, clients) = (CancellationToken::new(), TaskTracker::new(), Clients::default());
        let gateway = Gateway {
            ways,
            tables,
            trusted,
            clients: clients.clone(),
            pool: Pool::default(),
            logins: Default::default(),
            waiting: fabric::shares::Shares::new(CONNECTIONS_MAX, CONNECTIONS_MAX),
            turn: AtomicUsize::new(0),
            arrivals: watch::Sender::default(),
            changed: tasks.clone(),
            stop: stop.clone(),
        };
        let tls = TlsAcceptor::from(Arc::new(config));
        Ok(Door { gateway: Arc::new(gateway), clients, tls, stop, tasks })
    }

    /// Opens a port.
    ///
    /// # Errors
    /// When the port cannot be opened.
    pub fn listen(&self, address: SocketAddr, scheme: Scheme) -> Result<Listening, ProxyError> {
        let listener = proxy::listen(address)?;
        let address = listener.local_addr().unwrap_or(address);
        let closed = self.stop.child_token();
        self.tasks.spawn(self.clone().accept(listener, scheme, closed.clone()));
        Ok(Listening { address, _closes: closed.drop_guard() })
    }

    /// Closes idle connections to machines: those that are old, and all that lead to machines which are gone.
    pub fn tidy(&self, is_there: impl Fn(&MachinePort) -> bool) {
        self.gateway.pool.tidy(is_there);
    }

    /// Closes the ports, and waits a moment for requests under way.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        let _ = timeout(DRAIN, self.tasks.wait()).await;
    }

    async fn accept(self, listener: TcpListener, scheme: Scheme, closed: CancellationToken) {
        loop {
            let accepted = tokio::select! {
                biased;
                () = closed.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, client)) => {
                    // Nagle's algorithm would hold back small answers.
                    let _ = stream.set_nodelay(true);
                    let is_proxy = self.gateway.trusted.has(client.ip().to_canonical());
                    let admit = if is_proxy { Clients::admit_proxy } else { Clients::admit };
                    // A connection beyond the limits is closed here.
                    if let Some(guest) = admit(&self.clients, client.ip()) {
                        self.tasks.spawn(self.clone().serve(stream, guest, scheme));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "the front door cannot accept a connection");
                    sleep(ACCEPT_REST).await;
                }
            }
        }
    }

    async fn serve(self, mut stream: TcpStream, mut guest: Guest, scheme: Scheme) {
        if self.gateway.trusted.has(guest.address) {
            let named = timeout(HEAD_TIMEOUT, proxied::client_of(&mut stream)).await;
            let Ok(Ok(client)) = named else { return tracing::debug!("a proxy names no client") };
            if let Some(client) = client {
                let Some(client) = self.clients.admit(client) else { return };
                guest = client;
            }
        }
        if scheme == Scheme::Http {
            return self.serve_http1(stream, Arc::new(guest), "http").await;
        }
        let shaken = tokio::select! {
            biased;
            () = self.stop.cancelled() => return,
            shaken = timeout(HANDSHAKE_TIMEOUT, self.tls.accept(stream)) => shaken,
        };
        match shaken {
            Ok(Ok(stream)) if stream.get_ref().1.alpn_protocol() == Some(ALPN[0]) => {
                self.serve_http2(stream, Arc::new(guest)).await;
            }
            Ok(Ok(stream)) => self.serve_http1(stream, Arc::new(guest), "https").await,
            Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake at the front door failed"),
            Err(_) => tracing::debug!("a TLS handshake at the front door took too long"),
        }
    }

    async fn serve_http1<S>(self, stream: S, guest: Arc<Guest>, scheme: &'static str)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let gateway = self.gateway;
        let service = service_fn(move |request| answer(gateway.clone(), guest.clone(), scheme, request));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_header_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        tokio::pin!(served);
        let ended = tokio::select! {
            biased;
            ended = &mut served => ended,
            () = self.stop.cancelled() => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection to the front door ended early");
        }
    }

    async fn serve_http2<S>(self, stream: S, guest: Arc<Guest>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let gateway = self.gateway;
        let service = service_fn(move |request| answer(gateway.clone(), guest.clone(), "https", request));
        let served = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_EVERY)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(served);
        let ended = tokio::select! {
            biased;
            ended = &mut served => ended,
            () = self.stop.cancelled() => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection to the front door ended early");
        }
    }
}

async fn answer(
    gateway: Arc<Gateway>,
    guest: Arc<Guest>,
    scheme: &'static str,
    request: Request<Incoming>,
) -> Result<Response<Reply>, Infallible> {
    Ok(gateway.answer(&guest, scheme, request).await)
}
