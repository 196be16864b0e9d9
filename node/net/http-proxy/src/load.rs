//! Tracks the load that this ingress puts on each machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{FAILURE_PENALTY, READY_REPORT_TTL};

/// The load of one machine.
#[derive(Debug)]
pub struct Load {
    since: Instant,
    in_flight: AtomicUsize,
    requests: AtomicU64,
    /// Responses with a 5xx status, and all others, since [`Load::take_responses`].
    server_errors: AtomicU64,
    other_responses: AtomicU64,
    /// When the penalty for a failed request ends, in milliseconds after `since`.
    penalized_until_ms: AtomicU64,
    /// When the node's readiness report expires, in milliseconds after `since`.
    ready_until_ms: AtomicU64,
    is_awaited: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Responses {
    pub total: u64,
    /// Those with a 5xx status.
    pub errors: u64,
}

impl Default for Load {
    fn default() -> Self {
        Load {
            since: Instant::now(),
            in_flight: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
            server_errors: AtomicU64::new(0),
            other_responses: AtomicU64::new(0),
            penalized_until_ms: AtomicU64::new(0),
            ready_until_ms: AtomicU64::new(0),
            is_awaited: AtomicBool::new(false),
        }
    }
}

impl Load {
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub fn total_requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Counts the status of a request that reached the machine. A lost connection counts as 502.
    pub(crate) fn record_response(&self, status: u16) {
        let counter = if status >= 500 { &self.server_errors } else { &self.other_responses };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns and resets the response counts.
    pub fn take_responses(&self) -> Responses {
        let errors = self.server_errors.swap(0, Ordering::Relaxed);
        Responses { total: errors + self.other_responses.swap(0, Ordering::Relaxed), errors }
    }

    /// Whether the machine recently failed to accept a request.
    pub fn is_penalized(&self) -> bool {
        let until_ms = self.penalized_until_ms.load(Ordering::Relaxed);
        // Most machines never failed, so most requests need not read the clock.
        until_ms > 0 && until_ms > millis(self.since.elapsed())
    }

    /// Deprioritizes the machine for a while after it failed to accept a request.
    pub fn penalize(&self) {
        self.penalized_until_ms.store(millis(self.since.elapsed() + FAILURE_PENALTY), Ordering::Relaxed);
        self.ready_until_ms.store(0, Ordering::Relaxed);
    }

    /// Whether the machine's node recently reported it ready.
    pub fn is_reported_ready(&self) -> bool {
        self.ready_until_ms.load(Ordering::Relaxed) > millis(self.since.elapsed())
    }

    /// Starts waiting for the machine on behalf of all requests. `None` if another request is already waiting.
    pub fn try_begin_wait(self: &Arc<Self>) -> Option<WaitGuard> {
        (!self.is_awaited.swap(true, Ordering::Relaxed)).then(|| WaitGuard(self.clone()))
    }

    /// Counts a request until the returned value is dropped.
    pub fn begin_request(self: &Arc<Self>) -> InFlightGuard {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(self.clone())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Marks a machine as being watched for readiness until dropped.
#[derive(Debug)]
pub struct WaitGuard(Arc<Load>);

impl WaitGuard {
    /// Records the node's report that the machine is ready.
    pub fn mark_ready(&self) {
        self.0.penalized_until_ms.store(0, Ordering::Relaxed);
        self.0.ready_until_ms.store(millis(self.0.since.elapsed() + READY_REPORT_TTL), Ordering::Relaxed);
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.0.is_awaited.store(false, Ordering::Relaxed);
    }
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub struct InFlightGuard(Arc<Load>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}
