//! Reusable HTTPS and HTTP/2 connections to machines.
//!
//! They are kept per domain, because a server may reject a request whose host differs from the TLS server name.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::BackendProtocol;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Duplex;
use crate::body::RequestBody;
use crate::limits::{HEAD_BYTES_MAX, IDLE_MAX};
use crate::pool::Pool;
use crate::table::{MachinePort, Target};

/// Concurrent requests per HTTP/2 connection. Far below the usual limit of servers, so that long streams never make a
/// request wait.
const STREAMS_MAX: u32 = 16;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// An HTTP/2 connection. Each request holds a reference until its response ends.
pub(crate) struct Http2Connection {
    pub sender: SendRequest<RequestBody>,
    endpoint: MachinePort,
    protocol: BackendProtocol,
}

struct HostConnections {
    https: Pool,
    /// Each with the start of its latest request.
    http2: Vec<(Arc<Http2Connection>, Instant)>,
    used: Instant,
}

#[derive(Default)]
pub(crate) struct Backends(Mutex<BTreeMap<String, HostConnections>>);

impl Backends {
    fn with_host<T>(&self, host: &str, action: impl FnOnce(&mut HostConnections) -> T) -> T {
        let (mut hosts, used) = (self.0.lock(), Instant::now());
        let empty = || HostConnections { https: Pool::default(), http2: Vec::new(), used };
        let connections = hosts.entry(host.to_owned()).or_insert_with(empty);
        connections.used = used;
        action(connections)
    }

    pub(crate) fn https_pool(&self, host: &str) -> Pool {
        self.with_host(host, |connections| connections.https.clone())
    }

    /// An open connection that can take another request.
    pub(crate) fn find_http2(&self, host: &str, target: &Target) -> Option<Arc<Http2Connection>> {
        self.with_host(host, |connections| {
            let (found, used) = connections.http2.iter_mut().find(|(it, _)| {
                (it.endpoint, it.protocol) == (target.endpoint, target.options.protocol)
                    && Arc::strong_count(it) <= STREAMS_MAX as usize
                    && !it.sender.is_closed()
            })?;
            *used = connections.used;
            Some(found.clone())
        })
    }

    pub(crate) async fn open_http2(
        &self,
        host: &str,
        target: &Target,
        stream: Box<dyn Duplex>,
    ) -> Option<Arc<Http2Connection>> {
        let mut builder = Builder::new(MeteredExecutor);
        // The connection window covers all streams, so that a slow client cannot stall the others.
        builder
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(STREAM_WINDOW_BYTES * STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32);
        let (sender, driver) = builder.handshake(TokioIo::new(stream)).await.ok()?;
        netvirt::budget::spawn(async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "HTTP/2 connection to the machine failed");
            }
        });
        let opened = Arc::new(Http2Connection { sender, endpoint: target.endpoint, protocol: target.options.protocol });
        self.with_host(host, |connections| connections.http2.push((opened.clone(), connections.used)));
        Some(opened)
    }

    /// Sends no further requests on a connection. Its open streams continue.
    pub(crate) fn retire_http2(&self, host: &str, connection: &Arc<Http2Connection>) {
        self.with_host(host, |connections| connections.http2.retain(|(it, _)| !Arc::ptr_eq(it, connection)));
    }

    /// Drops the connections to machines that are gone, and those that had no recent request.
    pub(crate) fn prune(&self, exists: &dyn Fn(&MachinePort) -> bool) {
        self.0.lock().retain(|_, connections| {
            connections.https.prune(exists);
            connections
                .http2
                .retain(|(it, used)| used.elapsed() < IDLE_MAX && !it.sender.is_closed() && exists(&it.endpoint));
            connections.used.elapsed() < IDLE_MAX
        });
    }
}

/// Charges hyper's tasks to the tenant whose request started them.
#[derive(Clone)]
pub(crate) struct MeteredExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for MeteredExecutor {
    fn execute(&self, task: F) {
        netvirt::budget::spawn(task);
    }
}
