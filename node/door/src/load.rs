//! The load of each machine, as far as it comes from this front door.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{AVOID_FOR, READY_REPORT_TTL};

/// The load of one machine.
#[derive(Debug)]
pub struct Load {
    since: Instant,
    busy: AtomicUsize,
    requests: AtomicU64,
    /// Milliseconds after `since`.
    avoided_until: AtomicU64,
    /// The same.
    ready_until: AtomicU64,
    is_awaited: AtomicBool,
}

impl Default for Load {
    fn default() -> Self {
        Load {
            since: Instant::now(),
            busy: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
            avoided_until: AtomicU64::new(0),
            ready_until: AtomicU64::new(0),
            is_awaited: AtomicBool::new(false),
        }
    }
}

impl Load {
    /// Requests under way.
    pub fn busy(&self) -> usize {
        self.busy.load(Ordering::Relaxed)
    }

    /// Requests so far.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether the machine did not accept a request a moment ago.
    pub fn is_avoided(&self) -> bool {
        self.avoided_until.load(Ordering::Relaxed) > millis(self.since.elapsed())
    }

    /// Notes that the machine did not accept a request: others come first for a while.
    pub fn avoid(&self) {
        self.avoided_until.store(millis(self.since.elapsed() + AVOID_FOR), Ordering::Relaxed);
        self.ready_until.store(0, Ordering::Relaxed);
    }

    /// Whether its node has reported a moment ago that it is ready.
    pub fn is_reported_ready(&self) -> bool {
        self.ready_until.load(Ordering::Relaxed) > millis(self.since.elapsed())
    }

    /// Begins to wait for the machine on behalf of all requests; none if another request has begun already.
    pub fn wait(self: &Arc<Self>) -> Option<WaitGuard> {
        (!self.is_awaited.swap(true, Ordering::Relaxed)).then(|| WaitGuard(self.clone()))
    }

    /// Counts a request until the returned value is dropped.
    pub fn begin(self: &Arc<Self>) -> BusyGuard {
        self.busy.fetch_add(1, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        BusyGuard(self.clone())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A machine that requests wait for, until this is dropped.
#[derive(Debug)]
pub struct WaitGuard(Arc<Load>);

impl WaitGuard {
    /// Notes its node's report that it is ready.
    pub fn mark_ready(&self) {
        self.0.avoided_until.store(0, Ordering::Relaxed);
        self.0.ready_until.store(millis(self.0.since.elapsed() + READY_REPORT_TTL), Ordering::Relaxed);
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.0.is_awaited.store(false, Ordering::Relaxed);
    }
}

/// A request that is under way.
#[derive(Debug)]
pub struct BusyGuard(Arc<Load>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.busy.fetch_sub(1, Ordering::Relaxed);
    }
}
