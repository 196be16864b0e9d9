//! Holds the lines of each tenant and the counters of each route until they are collected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use fabric::{Clock, KernelClock};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::line::{push_number, route_label};

/// Each tenant can buffer this much, whatever the others use.
const RESERVED_BYTES: usize = 8 << 10;
pub(super) const TENANT_BYTES_MAX: usize = 4 << 20;
/// Limit on all buffers beyond their reserved sizes.
pub(super) const SHARED_BYTES_MAX: usize = 16 << 20;
/// The timestamp and the separators of a line.
const FRAMING_BYTES: usize = 22;
/// A timestamp further in the past is a step of the clock, and not a race between threads.
const CLOCK_STEP_US: u64 = 1_000_000;
pub const LATENCY_BUCKETS: usize = 20;
const FIRST_BOUND_US: u64 = 250;

/// The exclusive upper bound of a latency bucket. The last bucket also holds all slower requests.
pub fn latency_bound_us(bucket: usize) -> u64 {
    FIRST_BOUND_US << bucket
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    pub tenant: Arc<str>,
    /// The host and the path prefix.
    pub route: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouteCounts {
    pub client_errors: u64,
    pub server_errors: u64,
    /// All requests, by their time to the first response byte.
    pub latency: [u64; LATENCY_BUCKETS],
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    client_errors: AtomicU64,
    server_errors: AtomicU64,
    latency: [AtomicU64; LATENCY_BUCKETS],
}

impl Counters {
    pub(super) fn record(&self, status: u16, latency: Duration) {
        let bucket = (latency.as_micros() as u64 / FIRST_BOUND_US).checked_ilog2().map_or(0, |log| log as usize + 1);
        self.latency[bucket.min(LATENCY_BUCKETS - 1)].fetch_add(1, Relaxed);
        if status >= 400 {
            let errors = if status >= 500 { &self.server_errors } else { &self.client_errors };
            errors.fetch_add(1, Relaxed);
        }
    }

    fn take(&self) -> RouteCounts {
        RouteCounts {
            client_errors: self.client_errors.swap(0, Relaxed),
            server_errors: self.server_errors.swap(0, Relaxed),
            latency: self.latency.each_ref().map(|count| count.swap(0, Relaxed)),
        }
    }
}

/// A tenant's lines, each in the form `UNIX-MICROSECONDS ROUTE TEXT`.
#[derive(Debug, Default)]
pub struct Batch {
    pub text: Vec<u8>,
    pub lines: u64,
    /// Lines that did not fit into the buffer.
    pub dropped: u64,
}

#[derive(Debug, Default)]
struct Pending {
    batch: Batch,
    /// The part of [`SHARED_BYTES_MAX`] that the batch holds.
    borrowed_bytes: usize,
    last_us: u64,
}

#[derive(Debug, Default)]
struct Shared {
    borrowed_bytes: AtomicUsize,
    has_lines: Notify,
}

#[derive(Debug)]
pub(super) struct Buffer {
    pending: Mutex<Pending>,
    shared: Arc<Shared>,
}

impl Buffer {
    pub(super) fn append(&self, start: &[u8], end: &[u8]) {
        let now_us = KernelClock.wall().as_micros() as u64;
        let pending = &mut *self.pending.lock();
        if pending.batch.text.is_empty() {
            pending.batch.text.reserve_exact(RESERVED_BYTES);
            self.shared.has_lines.notify_one();
        }
        let needed = pending.batch.text.len() + start.len() + end.len() + FRAMING_BYTES;
        if needed > RESERVED_BYTES + pending.borrowed_bytes && !self.grow(pending) {
            pending.batch.dropped += 1;
            return;
        }
        // Distinct timestamps let a search resume at any line.
        let is_behind = (now_us..now_us + CLOCK_STEP_US).contains(&pending.last_us);
        pending.last_us = if is_behind { pending.last_us + 1 } else { now_us };
        let text = &mut pending.batch.text;
        push_number(text, pending.last_us);
        text.push(b' ');
        text.extend_from_slice(start);
        text.extend_from_slice(end);
        text.push(b'\n');
        pending.batch.lines += 1;
    }

    /// Doubles the buffer if the limits allow it.
    fn grow(&self, pending: &mut Pending) -> bool {
        let size = RESERVED_BYTES + pending.borrowed_bytes;
        if 2 * size > TENANT_BYTES_MAX {
            return false;
        }
        if self.shared.borrowed_bytes.fetch_add(size, Relaxed) + size > SHARED_BYTES_MAX {
            self.shared.borrowed_bytes.fetch_sub(size, Relaxed);
            return false;
        }
        pending.borrowed_bytes += size;
        pending.batch.text.reserve_exact(2 * size - pending.batch.text.len());
        true
    }

    fn take(&self) -> Batch {
        let mut pending = self.pending.lock();
        self.shared.borrowed_bytes.fetch_sub(std::mem::take(&mut pending.borrowed_bytes), Relaxed);
        std::mem::take(&mut pending.batch)
    }
}

#[derive(Debug)]
pub(super) struct RouteLog {
    /// `None` for the requests that match no route.
    prefix: Option<String>,
    pub label: Vec<u8>,
    pub counters: Option<Arc<Counters>>,
    /// `None` if the access log is off.
    pub buffer: Option<Arc<Buffer>>,
}

/// Records the requests of one domain. The default records nothing.
#[derive(Debug, Clone, Default)]
pub struct HostLog {
    /// Sorted by prefix.
    routes: Vec<Arc<RouteLog>>,
}

impl HostLog {
    pub(super) fn route(&self, prefix: Option<&str>) -> Option<&Arc<RouteLog>> {
        self.routes.binary_search_by(|route| route.prefix.as_deref().cmp(&prefix)).ok().map(|at| &self.routes[at])
    }
}

/// The buffers and counters of all routes. They outlive a routing table.
#[derive(Debug, Default)]
pub struct Recorder {
    buffers: Mutex<BTreeMap<Arc<str>, Arc<Buffer>>>,
    counters: Mutex<BTreeMap<RouteKey, Arc<Counters>>>,
    shared: Arc<Shared>,
}

impl Recorder {
    /// `routes` maps each path prefix to whether its requests are logged.
    pub fn for_host(&self, tenant: &Arc<str>, host: &str, routes: &BTreeMap<&str, bool>) -> HostLog {
        let create = || Arc::new(Buffer { pending: Mutex::default(), shared: self.shared.clone() });
        let buffer = self.buffers.lock().entry(tenant.clone()).or_insert_with(create).clone();
        let route_log = |prefix: Option<&str>, is_logged: bool| {
            let key = prefix.map(|prefix| RouteKey { tenant: tenant.clone(), route: format!("{host}{prefix}") });
            Arc::new(RouteLog {
                prefix: prefix.map(str::to_owned),
                label: route_label(host, prefix.unwrap_or_default()),
                counters: key.map(|key| self.counters.lock().entry(key).or_default().clone()),
                buffer: is_logged.then(|| buffer.clone()),
            })
        };
        let mut logs = vec![route_log(None, routes.values().any(|is_logged| *is_logged))];
        logs.extend(routes.iter().map(|(prefix, is_logged)| route_log(Some(*prefix), *is_logged)));
        HostLog { routes: logs }
    }

    /// Waits until a buffer has received its first line.
    pub async fn wait_for_lines(&self) {
        self.shared.has_lines.notified().await;
    }

    /// Empties the buffers, and returns their lines by tenant.
    pub fn take_lines(&self) -> Vec<(Arc<str>, Batch)> {
        let mut taken = Vec::new();
        self.buffers.lock().retain(|tenant, buffer| {
            let (is_in_use, batch) = (Arc::strong_count(buffer) > 1, buffer.take());
            if batch.lines > 0 {
                taken.push((tenant.clone(), batch));
            }
            is_in_use
        });
        taken
    }

    /// Resets the counters, and returns those of the routes that had requests.
    pub fn take_counts(&self) -> Vec<(RouteKey, RouteCounts)> {
        let mut taken = Vec::new();
        self.counters.lock().retain(|key, counters| {
            let (is_in_use, counts) = (Arc::strong_count(counters) > 1, counters.take());
            if counts != RouteCounts::default() {
                taken.push((key.clone(), counts));
            }
            is_in_use
        });
        taken
    }
}
