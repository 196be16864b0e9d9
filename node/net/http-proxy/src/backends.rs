//! Reusable HTTPS and HTTP/2 connections to machines.
//!
//! They are kept per domain, because a server may reject a request whose host differs from the TLS server name.
//! Routes that verify certificates differently never share a connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{BackendProtocol, BackendVerify};
use hyper::Request;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Duplex;
use crate::body::RequestBody;
use crate::limits::HEAD_BYTES_MAX;
use crate::pool::Pool;
use crate::rules::keep_alive;
use crate::sender::SendResult;
use crate::table::{MachinePort, Target};

/// Concurrent requests per HTTP/2 connection. Far below the usual limit of servers, so that long streams never make a
/// request wait.
const STREAMS_MAX: u32 = 16;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// An HTTP/2 connection. Each request holds a reference until its response ends.
pub(crate) struct Http2Connection {
    /// The only sender, which is dropped when the connection ends. A request that enters hyper's queue while another
    /// thread closes it is returned only once no sender is left.
    sender: Mutex<Option<SendRequest<RequestBody>>>,
}

struct SharedHttp2 {
    connection: Arc<Http2Connection>,
    endpoint: MachinePort,
    protocol: BackendProtocol,
    /// The start of the latest request.
    used: Instant,
    keep_alive: Duration,
}

struct HostConnections {
    verify: Option<BackendVerify>,
    https: Pool,
    http2: Vec<SharedHttp2>,
}

#[derive(Default)]
pub(crate) struct Backends(Mutex<BTreeMap<String, Vec<HostConnections>>>);

impl Http2Connection {
    pub(crate) async fn open(stream: Box<dyn Duplex>) -> Option<Arc<Self>> {
        let mut builder = Builder::new(MeteredExecutor);
        // The connection window covers all streams, so that a slow client cannot stall the others.
        builder
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(STREAM_WINDOW_BYTES * STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32);
        let (sender, driver) = builder.handshake(TokioIo::new(stream)).await.ok()?;
        let connection = Arc::new(Http2Connection { sender: Mutex::new(Some(sender)) });
        let weak = Arc::downgrade(&connection);
        netvirt::budget::spawn(async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "HTTP/2 connection to the machine failed");
            }
            if let Some(connection) = weak.upgrade() {
                *connection.sender.lock() = None;
            }
        });
        Some(connection)
    }

    /// Returns `None` if the connection has ended.
    pub(crate) fn send(&self, request: Request<RequestBody>) -> Option<impl Future<Output = SendResult> + use<>> {
        self.sender.lock().as_mut().map(|sender| sender.try_send_request(request))
    }

    fn is_closed(&self) -> bool {
        self.sender.lock().as_ref().is_none_or(SendRequest::is_closed)
    }
}

impl Backends {
    fn with_host<T>(&self, host: &str, target: &Target, action: impl FnOnce(&mut HostConnections) -> T) -> T {
        let (mut hosts, verify) = (self.0.lock(), &target.options.verify);
        if let Some(found) = hosts.get_mut(host).and_then(|all| all.iter_mut().find(|it| it.verify == *verify)) {
            return action(found);
        }
        let mut added = HostConnections { verify: verify.clone(), https: Pool::default(), http2: Vec::new() };
        let result = action(&mut added);
        hosts.entry(host.to_owned()).or_default().push(added);
        result
    }

    pub(crate) fn https_pool(&self, host: &str, target: &Target) -> Pool {
        self.with_host(host, target, |connections| connections.https.clone())
    }

    /// An open connection that can take another request.
    pub(crate) fn find_http2(&self, host: &str, target: &Target) -> Option<Arc<Http2Connection>> {
        let (now, keep_alive) = (Instant::now(), keep_alive(&target.options));
        self.with_host(host, target, |connections| {
            let found = connections.http2.iter_mut().find(|it| {
                (it.endpoint, it.protocol) == (target.endpoint, target.options.protocol)
                    && Arc::strong_count(&it.connection) <= STREAMS_MAX as usize
                    && !it.connection.is_closed()
            })?;
            (found.used, found.keep_alive) = (now, keep_alive);
            Some(found.connection.clone())
        })
    }

    /// Offers a new connection to other requests.
    pub(crate) fn share_http2(&self, host: &str, target: &Target, connection: Arc<Http2Connection>) {
        let (protocol, keep_alive) = (target.options.protocol, keep_alive(&target.options));
        let shared = SharedHttp2 { connection, endpoint: target.endpoint, protocol, used: Instant::now(), keep_alive };
        self.with_host(host, target, |connections| connections.http2.push(shared));
    }

    /// Sends no further requests on a connection. Its open streams continue.
    pub(crate) fn retire_http2(&self, host: &str, target: &Target, connection: &Arc<Http2Connection>) {
        self.with_host(host, target, |all| all.http2.retain(|it| !Arc::ptr_eq(&it.connection, connection)));
    }

    /// Drops the connections to machines that are gone, and those that had no recent request.
    pub(crate) fn prune(&self, exists: &dyn Fn(&MachinePort) -> bool) {
        self.0.lock().retain(|_, all| {
            all.retain_mut(|connections| {
                connections.https.prune(exists);
                connections.http2.retain(|it| {
                    it.used.elapsed() < it.keep_alive && !it.connection.is_closed() && exists(&it.endpoint)
                });
                !connections.http2.is_empty() || !connections.https.is_unused()
            });
            !all.is_empty()
        });
    }
}

/// Charges hyper's tasks to the tenant whose request started them.
#[derive(Clone)]
struct MeteredExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for MeteredExecutor {
    fn execute(&self, task: F) {
        netvirt::budget::spawn(task);
    }
}
