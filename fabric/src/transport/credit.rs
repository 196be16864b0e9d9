//! Adaptive flow control for streams to published ports.
//!
//! quinn gives every stream the same window, which must be large enough for a long path. A few slow clients would fill
//! the connection's window with theirs, and block all other streams. Here each stream starts with a small window that
//! is always available, and borrows more from a pool while its reader keeps up.
//!
//! Each node sends its grants on one unidirectional stream, as pairs of little-endian `u64`: a stream id, and the total
//! number of bytes that may be written to that stream.
//!
//! A pair whose stream id has [`RESET_FLAG`] set announces a reset after that number of bytes. QUIC's own reset would
//! discard the data that is still unread.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::close_reason::CLOSE_REFUSED;
use crate::limits::PUBLISHED_STREAMS_MAX;

/// The initial and smallest window of a stream. Part of the protocol.
const BASE_BYTES: u64 = 64 << 10;
/// The total that the streams of one connection may borrow.
const POOL_BYTES: u64 = 128 << 20;
/// A stream may borrow the free part of the pool divided by this value.
const SHARE_DIVISOR: u64 = 12;
/// A window need not exceed one round trip at 8 Gbit/s.
const BYTES_PER_MICROSECOND: u64 = 1_000;
/// On shorter paths, scheduling delays determine the window that a stream needs.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);
/// A window grows if a quarter of it is read within this many round trips, and shrinks otherwise.
const GROWTH_ROUND_TRIPS: u32 = 6;
/// The sum of all windows when both nodes have opened all their streams.
const UNREAD_BYTES_MAX: u64 = POOL_BYTES + 2 * PUBLISHED_STREAMS_MAX as u64 * BASE_BYTES;
/// Only a peer that does not read its grants reaches this limit.
const UNSENT_BYTES_MAX: usize = 4 << 20;
/// A grant for no stream. Version 0.6 limits its writers only once it has received a grant.
const GREETING: [u8; 16] = [0xff; 16];

/// QUIC stream ids have 62 bits.
const RESET_FLAG: u64 = 1 << 62;
/// The window of a stream whose reader waits for data, as between HTTP responses. A typical response then needs no grant
/// in its middle.
const WAITING_BYTES: u64 = 8 * BASE_BYTES;
/// Such windows are granted only while less than this is borrowed, which leaves the pool to bulk streams.
const WAITING_POOL_BYTES: u64 = POOL_BYTES / 4;

/// The receive window of one stream. Pure.
#[derive(Debug)]
struct Window {
    bytes: u64,
    /// The number of bytes that had been read at the last grant.
    start: u64,
    granted_at: Option<Instant>,
    /// Whether the reader has run out of data since the last grant.
    has_waited: bool,
}

impl Window {
    const INITIAL: Window = Window { bytes: BASE_BYTES, start: 0, granted_at: None, has_waited: false };

    fn is_grant_due(&self, read: u64) -> bool {
        read - self.start >= self.bytes / 4
    }

    /// Moves and resizes the window, and returns the writer's new limit. `borrowed` is the pool's total.
    fn advance(&mut self, read: u64, borrowed: &mut u64, round_trip: Duration, now: Instant) -> u64 {
        let round_trip = round_trip.max(ROUND_TRIP_MIN);
        let keeps_up = self.granted_at.is_none_or(|at| now - at < GROWTH_ROUND_TRIPS * round_trip);
        let floor = if self.has_waited && *borrowed < WAITING_POOL_BYTES { WAITING_BYTES } else { BASE_BYTES };
        let wanted = if keeps_up { self.bytes * 8 } else { floor };
        *borrowed -= self.bytes - BASE_BYTES;
        let share = BASE_BYTES + (POOL_BYTES - *borrowed) / SHARE_DIVISOR;
        let useful = round_trip.as_micros() as u64 * BYTES_PER_MICROSECOND;
        // A grant cannot be revoked.
        let promised = (self.start + self.bytes).saturating_sub(read);
        *self = Window {
            bytes: wanted.min(share).min(useful).max(promised),
            start: read,
            granted_at: Some(now),
            has_waited: false,
        };
        *borrowed += self.bytes - BASE_BYTES;
        read + self.bytes
    }
}

#[derive(Debug)]
struct Writer {
    stream: u64,
    limit: u64,
    waker: Option<Waker>,
    /// The offset at which the peer has reset its direction of the stream.
    peer_reset_at: Option<u64>,
    read_waker: Option<Waker>,
}

#[derive(Debug, Default)]
struct State {
    /// Sorted by stream.
    writers: Vec<Writer>,
    borrowed: u64,
    unsent: Vec<u8>,
}

impl State {
    fn position(&self, stream: u64) -> usize {
        self.writers.partition_point(|writer| writer.stream < stream)
    }

    fn writer(&mut self, stream: u64) -> Option<&mut Writer> {
        let at = self.position(stream);
        self.writers.get_mut(at).filter(|writer| writer.stream == stream)
    }
}

/// The flow control state of one connection.
#[derive(Debug)]
pub(super) struct Credits {
    connection: Connection,
    state: Mutex<State>,
    has_unsent: Notify,
}

impl Credits {
    pub(super) fn new(connection: Connection) -> Arc<Self> {
        let state = Mutex::new(State { unsent: GREETING.into(), ..State::default() });
        Arc::new(Credits { connection, state, has_unsent: Notify::new() })
    }

    /// Sends grants until the connection closes.
    pub(super) async fn send_grants(self: Arc<Self>) {
        let Ok(mut send) = self.connection.open_uni().await else { return };
        let _ = send.set_priority(1);
        loop {
            let grants = std::mem::take(&mut self.state.lock().unsent);
            // This fails only when the connection closes.
            let _ = send.write_all(&grants).await;
            tokio::select! {
                biased;
                () = self.has_unsent.notified() => {}
                _ = self.connection.closed() => return,
            }
        }
    }

    pub(super) async fn receive_grants(self: Arc<Self>, mut recv: RecvStream) {
        // quinn announces freed space only in steps of an eighth of the window.
        self.connection.set_receive_window(VarInt::from_u32((UNREAD_BYTES_MAX / 7 * 8) as u32));
        let mut grant = [[0u8; 8]; 2];
        while recv.read_exact(grant.as_flattened_mut()).await.is_ok() {
            let [stream, limit] = grant.map(u64::from_le_bytes);
            let mut state = self.state.lock();
            let Some(writer) = state.writer(stream & !RESET_FLAG) else { continue };
            if stream & RESET_FLAG != 0 {
                writer.peer_reset_at = Some(limit);
                writer.read_waker.take().into_iter().for_each(Waker::wake);
            } else {
                writer.limit = limit;
                writer.waker.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    pub(super) fn register(self: Arc<Self>, stream: u64) -> (ReadCredit, WriteCredit) {
        let mut state = self.state.lock();
        let at = state.position(stream);
        state
            .writers
            .insert(at, Writer { stream, limit: BASE_BYTES, waker: None, peer_reset_at: None, read_waker: None });
        drop(state);
        let reader = ReadCredit { credits: self.clone(), stream, read: 0, window: Window::INITIAL };
        (reader, WriteCredit { credits: self, stream, written: 0, stopped: None })
    }
}

#[derive(Debug)]
pub(super) struct ReadCredit {
    credits: Arc<Credits>,
    stream: u64,
    read: u64,
    window: Window,
}

impl ReadCredit {
    /// Called when no data is available. Ready if the peer has announced a reset at this offset.
    pub(super) fn poll_reset(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.window.has_waited = true;
        let mut state = self.credits.state.lock();
        let Some(writer) = state.writer(self.stream) else { return Poll::Pending };
        if writer.peer_reset_at.is_some_and(|offset| offset <= self.read) {
            return Poll::Ready(());
        }
        writer.read_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn record(&mut self, bytes: usize) {
        self.read += bytes as u64;
        if !self.window.is_grant_due(self.read) {
            return;
        }
        let round_trip = self.credits.connection.rtt();
        let mut state = self.credits.state.lock();
        if state.unsent.len() >= UNSENT_BYTES_MAX {
            return self.credits.connection.close(CLOSE_REFUSED, b"too many unread flow control grants");
        }
        let limit = self.window.advance(self.read, &mut state.borrowed, round_trip, Instant::now());
        state.unsent.extend_from_slice([self.stream, limit].map(u64::to_le_bytes).as_flattened());
        self.credits.has_unsent.notify_one();
    }
}

impl Drop for ReadCredit {
    fn drop(&mut self) {
        self.credits.state.lock().borrowed -= self.window.bytes - BASE_BYTES;
    }
}

#[derive(derive_more::Debug)]
#[debug("WriteCredit(written={})", self.written)]
pub(super) struct WriteCredit {
    credits: Arc<Credits>,
    stream: u64,
    written: u64,
    stopped: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl WriteCredit {
    /// Announces a reset that follows the data written so far.
    pub(super) fn announce_reset(&self) {
        let mut state = self.credits.state.lock();
        // Leave space for grants, whose overflow closes the connection.
        if state.unsent.len() < UNSENT_BYTES_MAX / 2 {
            state
                .unsent
                .extend_from_slice([self.stream | RESET_FLAG, self.written].map(u64::to_le_bytes).as_flattened());
            self.credits.has_unsent.notify_one();
        }
    }

    /// Returns the number of bytes that may be written. A closed stream is unlimited, so that the write fails.
    pub(super) fn poll_available(&mut self, cx: &mut Context<'_>, send: &SendStream) -> Poll<usize> {
        let mut state = self.credits.state.lock();
        let Some(writer) = state.writer(self.stream) else { return Poll::Ready(usize::MAX) };
        if writer.limit > self.written {
            return Poll::Ready(usize::try_from(writer.limit - self.written).unwrap_or(usize::MAX));
        }
        writer.waker = Some(cx.waker().clone());
        drop(state);
        let stopped = self.stopped.get_or_insert_with(|| {
            let stopped = send.stopped();
            Box::pin(async move { drop(stopped.await) })
        });
        std::task::ready!(stopped.as_mut().poll(cx));
        self.stopped = None;
        Poll::Ready(usize::MAX)
    }

    pub(super) fn record(&mut self, bytes: usize) {
        self.written += bytes as u64;
    }
}

impl Drop for WriteCredit {
    fn drop(&mut self) {
        let mut state = self.credits.state.lock();
        let at = state.position(self.stream);
        state.writers.remove(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(160);

    fn read_quarters(window: &mut Window, borrowed: &mut u64, count: usize, interval: Duration) {
        for _ in 0..count {
            let (limit, now) = (window.start + window.bytes, window.granted_at.unwrap_or_else(Instant::now) + interval);
            assert!(window.advance(window.start + window.bytes / 4, borrowed, ROUND_TRIP, now) >= limit);
        }
    }

    #[test]
    fn window_follows_the_speed_of_its_reader() {
        let (mut window, mut borrowed) = (Window::INITIAL, 0);
        read_quarters(&mut window, &mut borrowed, 3, ROUND_TRIP);
        assert!(window.bytes > u64::from(crate::limits::STREAM_WINDOW_BYTES));
        read_quarters(&mut window, &mut borrowed, 20, 10 * ROUND_TRIP);
        assert_eq!((window.bytes, borrowed), (BASE_BYTES, 0));
    }

    #[test]
    fn waiting_reader_keeps_a_larger_window_while_the_pool_has_space() {
        for (mut borrowed, expected) in [(0, WAITING_BYTES), (WAITING_POOL_BYTES, BASE_BYTES)] {
            let mut window = Window { granted_at: Some(Instant::now()), has_waited: true, ..Window::INITIAL };
            read_quarters(&mut window, &mut borrowed, 1, 10 * ROUND_TRIP);
            assert_eq!(window.bytes, expected);
        }
    }

    #[test]
    fn stalled_streams_stay_within_the_pool() {
        let (mut borrowed, mut total) = (0, 0);
        for _ in 0..2 * PUBLISHED_STREAMS_MAX {
            let mut window = Window::INITIAL;
            read_quarters(&mut window, &mut borrowed, 4, ROUND_TRIP);
            assert!(window.bytes >= BASE_BYTES);
            total += window.bytes;
        }
        assert!(total <= UNREAD_BYTES_MAX);
    }
}
