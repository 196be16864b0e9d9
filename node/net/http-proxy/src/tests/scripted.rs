//! An ingress between in-memory streams, whose test acts as both the clients and the machines. Needs paused time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::RouteOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::balancer::continue_rotations;
use crate::connection::Connection;
use crate::direct::{self, FirstRequest, Handover};
use crate::forwarded::TrustedProxies;
use crate::login::{AuthCheckV1, AuthVerdictV1};
use crate::server::Proxy;
use crate::stall::WriteTimeout;
use crate::table::{MachinePort, Table, Target, VirtualHost};
use crate::{Duplex, Upstreams};

pub(super) const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
pub(super) const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
pub(super) const HINT: &[u8] = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
pub(super) const STREAM_BUFFER_BYTES: usize = 1 << 18;

/// The code that a connection starts in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    Hyper,
}

pub(super) const PATHS: [Path; 2] = [Path::Direct, Path::Hyper];

struct Dialer(mpsc::UnboundedSender<DuplexStream>);

#[async_trait]
impl Upstreams for Dialer {
    async fn connect(&self, _: MachinePort) -> io::Result<Box<dyn Duplex>> {
        let (near, far) = duplex(STREAM_BUFFER_BYTES);
        self.0.send(far).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(near))
    }

    async fn connect_when_ready(&self, _: MachinePort) -> io::Result<Box<dyn Duplex>> {
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn wake(&self, _: &str, _: &str) {}

    async fn auth_check(&self, _: &str, _: &str, _: AuthCheckV1) -> AuthVerdictV1 {
        AuthVerdictV1::Refused
    }
}

/// Routes the host `a`, by default to one machine.
pub(super) struct Scripted {
    pub proxy: Proxy,
    pub tables: watch::Sender<Arc<Table>>,
    pub vhost: VirtualHost,
    pub target: Target,
    /// The machine's side of new connections. Closing it refuses them.
    pub dialed: mpsc::UnboundedReceiver<DuplexStream>,
    pub handovers: Arc<AtomicUsize>,
}

impl Scripted {
    pub(super) fn new() -> Self {
        Scripted::with_machine(false)
    }

    pub(super) fn with_machine(is_app: bool) -> Self {
        let target = Target { is_app, ..Target::numbered(0) };
        let vhost = VirtualHost { paths: [(String::new(), vec![target])].into(), ..VirtualHost::default() };
        Scripted::with_host(vhost, TrustedProxies::default())
    }

    pub(super) fn with_options(options: &str) -> Self {
        Scripted::with_routes(&[("", options)], 1)
    }

    /// Routes each path prefix, with its options, to the same machines.
    pub(super) fn with_routes(routes: &[(&str, &str)], machines: u8) -> Self {
        let mut vhost = VirtualHost::default();
        for &(prefix, options) in routes {
            let options = RouteOptions::parse(options).unwrap();
            let mut targets: Vec<_> = (0..machines).map(Target::numbered).collect();
            for target in &mut targets {
                target.endpoint.from_network = !options.is_from_loopback();
                target.options = Arc::new(options.clone());
            }
            vhost.paths.insert(prefix.to_owned(), targets);
            vhost.rules.push((prefix.to_owned(), options));
        }
        Scripted::with_host(vhost, TrustedProxies::default())
    }

    /// Makes the clients trusted proxies.
    pub(super) fn behind_proxy(self) -> Self {
        Scripted::with_host(self.vhost, TrustedProxies(vec!["192.0.2.0/24".parse().unwrap()]))
    }

    fn with_host(vhost: VirtualHost, trusted: TrustedProxies) -> Self {
        let target = vhost.paths.values().flatten().next().unwrap().clone();
        let mut table = Table { hosts: [("a".to_owned(), vhost.clone())].into(), ..Table::default() };
        continue_rotations(&mut table, &Table::default());
        let ((dialer, dialed), tables) = (mpsc::unbounded_channel(), watch::Sender::new(Arc::new(table)));
        let proxy = Proxy::new(Arc::new(Dialer(dialer)), tables.subscribe(), trusted).unwrap();
        Scripted { proxy, tables, vhost, target, dialed, handovers: Arc::default() }
    }

    pub(super) fn admit(&self) -> Connection {
        let client = Arc::new(self.proxy.clients.admit([192, 0, 2, 7].into()).unwrap());
        Connection { gateway: self.proxy.gateway.clone(), client, scheme: "http" }
    }

    pub(super) fn connect(&self, path: Path) -> DuplexStream {
        let ((near, far), conn, handovers) = (duplex(STREAM_BUFFER_BYTES), self.admit(), self.handovers.clone());
        tokio::spawn(async move {
            let stream = Box::new(WriteTimeout::new(far));
            if path == Path::Hyper {
                conn.serve_http1(Handover { stream, first: FirstRequest::Unsent }).await;
            } else if let Some(handover) = direct::serve(&conn.gateway, &conn.client, conn.scheme, stream).await {
                handovers.fetch_add(1, Ordering::Relaxed);
                conn.serve_http1(handover).await;
            }
        });
        near
    }

    /// Accepts a connection as the machine, and discards its request.
    pub(super) async fn accept(&mut self) -> DuplexStream {
        self.accept_request().await.0
    }

    /// Also returns the request, in lower case.
    pub(super) async fn accept_request(&mut self) -> (DuplexStream, String) {
        let mut machine = timeout(Duration::from_secs(1), self.dialed.recv()).await.unwrap().unwrap();
        let request = receive(&mut machine).await.text();
        assert!(!request.is_empty());
        (machine, request)
    }

    /// Connects a client that sends a request [`head`].
    pub(super) async fn send(&self, path: Path, line: &str, headers: &str) -> DuplexStream {
        let mut client = self.connect(path);
        client.write_all(&head(line, headers)).await.unwrap();
        client
    }
}

pub(super) fn head(method_and_target: &str, headers: &str) -> Vec<u8> {
    format!("{method_and_target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").into_bytes()
}

/// Writes on one side of the ingress, and returns the text that arrives on the other, in lower case.
pub(super) async fn relay(from: &mut DuplexStream, bytes: &[u8], to: &mut DuplexStream) -> String {
    from.write_all(bytes).await.unwrap();
    receive(to).await.text()
}

pub(super) struct Received {
    pub bytes: Vec<u8>,
    pub is_closed: bool,
}

impl Received {
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).to_lowercase()
    }
}

/// Reads until the stream ends or all tasks are idle, which is when paused time advances.
pub(super) async fn receive(stream: &mut DuplexStream) -> Received {
    let mut bytes = Vec::new();
    let is_closed = timeout(Duration::from_millis(1), stream.read_to_end(&mut bytes)).await.is_ok();
    Received { bytes, is_closed }
}
