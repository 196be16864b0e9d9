//! Pauses between the writes of a stream, for the operator's transfer rate limit and for fairness between streams.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::Connection;
use tokio::time::{Instant, Sleep, sleep_until};

use super::link::Link;
use super::protocols::Class;

/// One write takes at most this long at the limited rate. An equal amount of unused time is saved for late timers.
const TURN: Duration = Duration::from_millis(20);
/// Bounds of the pause after a write that filled a flow control window. Shorter pauses are skipped, because they occur
/// on links where windows reopen quickly.
const YIELD_MIN: Duration = Duration::from_millis(10);
const YIELD_MAX: Duration = Duration::from_millis(40);

#[derive(Debug)]
struct Schedule {
    bytes_per_s: f64,
    busy_until: Instant,
}

/// A limit on the total rate of a node's outgoing transfers. Unlimited by default.
#[derive(Debug, Default)]
pub(super) struct RateLimit(Mutex<Option<Schedule>>);

impl RateLimit {
    fn schedule(&self) -> MutexGuard<'_, Option<Schedule>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Zero removes the limit.
    pub(super) fn set(&self, bytes_per_s: u64, now: Instant) {
        *self.schedule() = (bytes_per_s > 0).then_some(Schedule { bytes_per_s: bytes_per_s as f64, busy_until: now });
    }

    fn turn_bytes(&self) -> Option<usize> {
        self.schedule().as_ref().map(|schedule| (schedule.bytes_per_s * TURN.as_secs_f64()).ceil() as usize)
    }

    /// Charges a write, and returns how long its stream must pause.
    fn charge(&self, bytes: usize, now: Instant) -> Duration {
        let Some(schedule) = &mut *self.schedule() else { return Duration::ZERO };
        let cost = Duration::from_secs_f64(bytes as f64 / schedule.bytes_per_s);
        schedule.busy_until = schedule.busy_until.max(now) + cost;
        schedule.busy_until.saturating_duration_since(now + TURN)
    }
}

#[derive(Debug)]
pub(super) struct WritePacer {
    connection: Connection,
    limit: Option<Arc<RateLimit>>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl WritePacer {
    pub(super) fn new(link: &Link, transfer_limit: &Arc<RateLimit>) -> Self {
        let limit = (link.class == Class::Bulk).then(|| transfer_limit.clone());
        WritePacer { connection: link.connection.clone(), limit, pause: None }
    }

    /// Waits for the end of a pause, and returns how many of the `wanted` bytes may be written.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<usize> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(self.limit.as_ref().and_then(|limit| limit.turn_bytes()).map_or(wanted, |turn| turn.min(wanted)))
    }

    pub(super) fn record_write(&mut self, offered: usize, written: usize) {
        let mut pause = self.limit.as_ref().map_or(Duration::ZERO, |limit| limit.charge(written, Instant::now()));
        if written < offered {
            // quinn gives all freed buffer space to the first stream that asks. On a slow link, a busy stream would
            // keep others from even opening. The pause costs no throughput, since a full window is already queued.
            let half_rtt = self.connection.rtt() / 2;
            if half_rtt >= YIELD_MIN {
                pause = pause.max(half_rtt.min(YIELD_MAX));
            }
        }
        if !pause.is_zero() {
            self.pause = Some(Box::pin(sleep_until(Instant::now() + pause)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_share_the_rate_and_idle_time_is_not_saved() {
        let (limit, start, second) = (RateLimit::default(), Instant::now(), Duration::from_secs(1));
        limit.set(1_000, start);
        assert_eq!(limit.turn_bytes(), Some(20));
        assert_eq!([limit.charge(1_000, start), limit.charge(1_000, start)], [second - TURN, 2 * second - TURN]);
        assert_eq!(limit.charge(1_000, start + 60 * second), second - TURN);
        limit.set(0, start);
        assert_eq!((limit.turn_bytes(), limit.charge(1 << 30, start)), (None, Duration::ZERO));
    }
}
