//! Pauses between the writes of a stream, for the operator's transfer rate limit and for fairness between streams.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, SendStream};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

use super::link::Link;
use super::protocols::ConnectionClass;
use crate::shares::LeakyBucket;

/// One write takes at most this long at the limited rate. An equal amount of unused time is saved for late timers.
const TURN: Duration = Duration::from_millis(20);
/// The longest backoff of a blocked stream. Connections with a shorter round trip need none: their windows reopen so
/// quickly that no stream waits for long.
const BACKOFF_MAX: Duration = Duration::from_millis(20);
/// The largest write on a connection with backoff, and on any other. quinn frees the buffer space of a write only when
/// all of it is acknowledged, so large writes would leave blocked streams few chances.
const SLOW_WRITE_BYTES: usize = 16 * 1024;
const FAST_WRITE_BYTES: usize = 128 * 1024;

#[derive(Debug)]
struct Schedule {
    bytes_per_s: f64,
    bucket: LeakyBucket<Instant>,
}

/// A limit on the total rate of a node's outgoing transfers. Unlimited by default.
#[derive(Debug, Default)]
pub(super) struct RateLimit(Mutex<Option<Schedule>>);

impl RateLimit {
    /// Zero removes the limit.
    pub(super) fn set(&self, bytes_per_s: u64) {
        *self.0.lock() =
            (bytes_per_s > 0).then_some(Schedule { bytes_per_s: bytes_per_s as f64, bucket: LeakyBucket::default() });
    }

    fn turn_bytes(&self) -> Option<usize> {
        self.0.lock().as_ref().map(|schedule| (schedule.bytes_per_s * TURN.as_secs_f64()).ceil() as usize)
    }

    /// Charges a write, and returns how long its stream must pause.
    fn charge(&self, bytes: usize, now: Instant) -> Duration {
        let Some(schedule) = &mut *self.0.lock() else { return Duration::ZERO };
        let cost = Duration::from_secs_f64(bytes as f64 / schedule.bytes_per_s);
        schedule.bucket.charge(cost, now).saturating_duration_since(now + TURN)
    }
}

#[derive(Debug)]
pub(super) struct WritePacer {
    connection: Connection,
    limit: Option<Arc<RateLimit>>,
    pause: Option<Pin<Box<Sleep>>>,
    /// Whether the last write found a flow control window full.
    was_blocked: bool,
    backoff_count: u64,
}

impl WritePacer {
    pub(super) fn new(link: &Link, transfer_limit: &Arc<RateLimit>) -> Self {
        let limit = (link.class == ConnectionClass::Bulk).then(|| transfer_limit.clone());
        WritePacer { limit, ..WritePacer::unlimited(link.connection.clone()) }
    }

    pub(super) fn unlimited(connection: Connection) -> Self {
        WritePacer { connection, limit: None, pause: None, was_blocked: false, backoff_count: 0 }
    }

    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        send: &mut SendStream,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_paced(cx, send, bytes.len(), |cx, send, len| {
            AsyncWrite::poll_write(Pin::new(send), cx, &bytes[..len])
        })
    }

    /// Calls `write` with the number of bytes, at most `len`, that the stream may write now.
    pub(super) fn poll_paced(
        &mut self,
        cx: &mut Context<'_>,
        send: &mut SendStream,
        len: usize,
        write: impl FnOnce(&mut Context<'_>, &mut SendStream, usize) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.was_blocked) && self.connection.rtt() > BACKOFF_MAX {
            self.back_off(send.id().into());
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let is_fast = len > SLOW_WRITE_BYTES && self.connection.rtt() <= BACKOFF_MAX;
        let turn = self.limit.as_ref().and_then(|limit| limit.turn_bytes()).unwrap_or(usize::MAX);
        let allowed = turn.min(if is_fast { FAST_WRITE_BYTES } else { SLOW_WRITE_BYTES });
        let result = write(cx, send, allowed.min(len));
        self.was_blocked = result.is_pending();
        if let (Poll::Ready(Ok(written)), Some(limit)) = (&result, &self.limit) {
            self.pause_for(limit.charge(*written, Instant::now()));
        }
        result
    }

    /// quinn wakes blocked streams in a fixed order, and the first takes all freed buffer space. On a slow link, the
    /// others would time out. A pseudo-random backoff gives each the same chance, and lets new streams open at once.
    fn back_off(&mut self, stream: u64) {
        self.backoff_count += 1;
        let draw = blake3::hash([stream, self.backoff_count].map(u64::to_le_bytes).as_flattened()).as_bytes()[0];
        self.pause_for(BACKOFF_MAX * u32::from(draw) / 256);
    }

    fn pause_for(&mut self, time: Duration) {
        self.pause = (!time.is_zero()).then(|| Box::pin(sleep(time)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_share_the_rate_and_idle_time_is_not_saved() {
        let (limit, start, second) = (RateLimit::default(), Instant::now(), Duration::from_secs(1));
        limit.set(1_000);
        assert_eq!(limit.turn_bytes(), Some(20));
        assert_eq!([limit.charge(1_000, start), limit.charge(1_000, start)], [second - TURN, 2 * second - TURN]);
        assert_eq!(limit.charge(1_000, start + 60 * second), second - TURN);
        limit.set(0);
        assert_eq!((limit.turn_bytes(), limit.charge(1 << 30, start)), (None, Duration::ZERO));
    }
}
