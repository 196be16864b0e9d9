//! Idle connections to machines, kept for the next request.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::Duplex;
use crate::body::UploadProgress;
use crate::limits::{IDLE_MAX, IDLE_PER_PORT_MAX};
use crate::sender::Sender;
use crate::table::MachinePort;

/// A connection in the form in which it was last used.
enum Connection {
    Stream(Box<dyn Duplex>),
    Hyper(Sender),
}

impl Connection {
    fn is_usable(&mut self) -> bool {
        match self {
            Connection::Stream(stream) => is_silent(stream),
            Connection::Hyper(sender) => !sender.http.is_closed(),
        }
    }
}

/// Whether the machine has neither closed an idle connection nor sent data on it. This needs no system call, since
/// Tokio tracks readiness.
fn is_silent(stream: &mut Box<dyn Duplex>) -> bool {
    unconstrained(stream.read(&mut [0])).now_or_never().is_none()
}

struct IdleConnection {
    connection: Connection,
    since: Instant,
}

/// Idle connections by destination, reused in LIFO order.
#[derive(Default, Clone)]
pub(crate) struct Pool(Arc<Mutex<BTreeMap<MachinePort, Vec<IdleConnection>>>>);

impl Pool {
    /// Takes a connection that has been idle for at most `max_idle`.
    fn take(&self, endpoint: MachinePort, max_idle: Duration, now: Instant) -> Option<Connection> {
        let mut all = self.0.lock();
        let idle = all.get_mut(&endpoint)?;
        loop {
            // If the newest connection is too old, so are the others.
            let mut connection = idle.pop_if(|newest| now - newest.since <= max_idle)?.connection;
            if connection.is_usable() {
                return Some(connection);
            }
        }
    }

    /// Takes a connection for the direct path.
    pub(crate) fn take_stream(
        &self,
        endpoint: MachinePort,
        max_idle: Duration,
        now: Instant,
    ) -> Option<Box<dyn Duplex>> {
        match self.take(endpoint, max_idle, now)? {
            Connection::Stream(stream) => Some(stream),
            Connection::Hyper(sender) => sender.into_stream().take_if(is_silent),
        }
    }

    /// Takes a connection for hyper.
    pub(crate) async fn take_sender(&self, endpoint: MachinePort, max_idle: Duration) -> Option<Sender> {
        match self.take(endpoint, max_idle, Instant::now())? {
            Connection::Stream(stream) => Sender::start(stream).await,
            Connection::Hyper(sender) => Some(sender),
        }
    }

    /// Keeps a connection for the next request.
    pub(crate) fn put_stream(&self, endpoint: MachinePort, stream: Box<dyn Duplex>) {
        self.put(endpoint, Connection::Stream(stream));
    }

    fn put(&self, endpoint: MachinePort, connection: Connection) {
        let mut all = self.0.lock();
        let idle = all.entry(endpoint).or_default();
        if idle.len() < IDLE_PER_PORT_MAX {
            idle.push(IdleConnection { connection, since: Instant::now() });
        }
    }

    /// Closes connections to machines that are gone, and those that were idle for too long.
    pub(crate) fn prune(&self, exists: impl Fn(&MachinePort) -> bool) {
        self.0.lock().retain(|endpoint, idle| {
            idle.retain_mut(|idle| idle.since.elapsed() < IDLE_MAX && idle.connection.is_usable());
            !idle.is_empty() && exists(endpoint)
        });
    }
}

/// A connection borrowed from the pool while it carries a response.
pub(crate) struct PooledConnection {
    pub pool: Pool,
    pub endpoint: MachinePort,
    pub sender: Sender,
    /// Progress of the request.
    pub progress: Arc<UploadProgress>,
}

impl fmt::Debug for PooledConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lent({:?})", self.endpoint)
    }
}

impl PooledConnection {
    /// Returns the connection to the pool, unless the machine responded before reading the whole request.
    pub(crate) fn release(self) {
        if self.progress.has_ended() && !self.sender.http.is_closed() {
            self.pool.put(self.endpoint, Connection::Hyper(self.sender));
        }
    }
}
