//! Idle connections to machines, kept for the next request.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::Duplex;
use crate::endpoint::MachinePort;
use crate::limits::{IDLE_PER_PORT_MAX, PRIVATE_IDLE_PER_PORT_MAX};
use crate::sender::Sender;
use crate::upload::UploadProgress;

/// Further threads share a shard.
const SHARDS: usize = 16;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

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
    keep_alive: Duration,
}

/// Aligned so that threads do not share a cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<BTreeMap<MachinePort, Vec<IdleConnection>>>);

impl Shard {
    fn pop(&self, endpoint: MachinePort) -> Option<IdleConnection> {
        self.0.lock().get_mut(&endpoint)?.pop()
    }
}

struct Shards {
    shards: Vec<Shard>,
    per_port_max: usize,
    /// Pruned together with this pool.
    private: Mutex<Vec<Weak<Shards>>>,
}

/// Idle connections by destination, reused in LIFO order. A thread takes another thread's only if it has none.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Shards>);

impl Default for Pool {
    fn default() -> Self {
        Pool::new(SHARDS, IDLE_PER_PORT_MAX)
    }
}

impl Pool {
    fn new(shards: usize, per_port_max: usize) -> Self {
        let shards = std::iter::repeat_with(Shard::default).take(shards).collect();
        Pool(Arc::new(Shards { shards, per_port_max, private: Mutex::default() }))
    }

    /// Creates a pool for one client. Dropping it closes its connections.
    pub(crate) fn new_private(&self) -> Self {
        let pool = Pool::new(1, PRIVATE_IDLE_PER_PORT_MAX);
        self.0.private.lock().push(Arc::downgrade(&pool.0));
        pool
    }

    pub(crate) fn is_same(&self, other: &Pool) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.0) == 1 && self.0.shards.iter().all(|shard| shard.0.lock().is_empty())
    }

    pub(crate) fn contains(&self, endpoint: MachinePort) -> bool {
        self.0.shards.iter().any(|shard| shard.0.lock().get(&endpoint).is_some_and(|idle| !idle.is_empty()))
    }

    fn own_shard(&self) -> usize {
        THREAD_NUMBER.with(|number| number % self.0.shards.len())
    }

    /// Takes a connection that has been idle for less than `max_idle`. An older one that is passed over is closed,
    /// since a server that handles one connection at a time would not accept the next.
    fn take(&self, endpoint: MachinePort, max_idle: Duration, now: Instant) -> Option<Connection> {
        let (before, rest) = self.0.shards.split_at(self.own_shard());
        for shard in rest.iter().chain(before) {
            // If the newest connection is too old, so are the others.
            while let Some(mut idle) = shard.pop(endpoint).filter(|newest| now - newest.since < max_idle) {
                if idle.connection.is_usable() {
                    return Some(idle.connection);
                }
            }
        }
        None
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
    pub(crate) fn put_stream(&self, endpoint: MachinePort, stream: Box<dyn Duplex>, keep_alive: Duration) {
        self.put(endpoint, Connection::Stream(stream), keep_alive);
    }

    fn put(&self, endpoint: MachinePort, connection: Connection, keep_alive: Duration) {
        let mut all = self.0.shards[self.own_shard()].0.lock();
        let idle = all.entry(endpoint).or_default();
        if idle.len() < self.0.per_port_max && !keep_alive.is_zero() {
            idle.push(IdleConnection { connection, since: Instant::now(), keep_alive });
        }
    }

    /// Closes connections to machines that are gone, and those that were idle for too long.
    pub(crate) fn prune(&self, exists: impl Fn(&MachinePort) -> bool) {
        let prune = |pool: &Shards| {
            for shard in &pool.shards {
                shard.0.lock().retain(|endpoint, idle| {
                    idle.retain_mut(|idle| idle.since.elapsed() < idle.keep_alive && idle.connection.is_usable());
                    !idle.is_empty() && exists(endpoint)
                });
            }
        };
        prune(&self.0);
        self.0.private.lock().retain(|pool| pool.upgrade().inspect(|pool| prune(pool)).is_some());
    }
}

/// A connection borrowed from the pool while it carries a response.
pub(crate) struct PooledConnection {
    pub pool: Pool,
    pub endpoint: MachinePort,
    /// `None` if the connection was already closing.
    pub sender: Option<Sender>,
    pub keep_alive: Duration,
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
        if let Some(sender) = self.sender
            && self.progress.has_ended()
            && !sender.http.is_closed()
        {
            self.pool.put(self.endpoint, Connection::Hyper(sender), self.keep_alive);
        }
    }
}
