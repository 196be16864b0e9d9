//! Distinguishes an HTTP/1 client that has only finished sending from one that has disconnected.
//!
//! Both cause an end of file, but only the second one resets the connection when it receives data. While a response is
//! late, its first bytes, which never vary, are therefore sent ahead one at a time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::Duplex;
use crate::limits::{HALF_CLOSE_PROBE_INTERVAL, HALF_CLOSED_SILENCE_MAX};

const RESPONSE_START: &[u8] = b"HTTP/1.";

/// A client's connection. Writes skip the bytes that were sent ahead.
pub(crate) struct ClientStream {
    stream: Box<dyn Duplex>,
    sent_ahead: usize,
    is_half_closed: bool,
    /// Exists once a response is open after the end of the client's input.
    probe: Option<Probe>,
}

struct Probe {
    timer: Pin<Box<Sleep>>,
    /// Intervals since the last write.
    intervals: u32,
}

impl ClientStream {
    pub(crate) fn new(stream: Box<dyn Duplex>) -> Self {
        ClientStream { stream, sent_ahead: 0, is_half_closed: false, probe: None }
    }

    /// Records that the input has ended before the response started.
    pub(crate) fn mark_half_closed(&mut self) {
        self.is_half_closed = true;
    }

    /// After an end of file, completes if the client has disconnected. `awaits_head` promises that the next write
    /// starts a response.
    #[cold]
    pub(crate) fn poll_disconnected(&mut self, cx: &mut Context<'_>, awaits_head: bool) -> Poll<()> {
        self.is_half_closed |= awaits_head;
        // Clients half-close right after their request. One that closes during the body has probably left.
        let silence_max = if self.is_half_closed { HALF_CLOSED_SILENCE_MAX } else { 2 * HALF_CLOSE_PROBE_INTERVAL };
        let start = || Probe { timer: Box::pin(sleep(HALF_CLOSE_PROBE_INTERVAL)), intervals: 0 };
        let probe = self.probe.get_or_insert_with(start);
        // Even an empty write reports a reset, except through TLS.
        let mut bytes: &[u8] = &[];
        loop {
            match Pin::new(&mut self.stream).poll_write(cx, bytes) {
                Poll::Ready(Ok(count)) => self.sent_ahead += count,
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => {}
            }
            if matches!(Pin::new(&mut self.stream).poll_flush(cx), Poll::Ready(Err(_))) {
                return Poll::Ready(());
            }
            ready!(probe.timer.as_mut().poll(cx));
            probe.timer.as_mut().reset(Instant::now() + HALF_CLOSE_PROBE_INTERVAL);
            probe.intervals += 1;
            if !awaits_head && probe.intervals * HALF_CLOSE_PROBE_INTERVAL >= silence_max {
                return Poll::Ready(());
            }
            let is_due = awaits_head && probe.intervals.is_power_of_two();
            bytes = RESPONSE_START.get(self.sent_ahead..self.sent_ahead + usize::from(is_due)).unwrap_or_default();
        }
    }
}

/// The first part of a vectored write that has data.
pub(crate) fn first_part<'a>(parts: &'a [IoSlice<'_>]) -> &'a [u8] {
    parts.iter().map(|part| &part[..]).find(|part| !part.is_empty()).unwrap_or_default()
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(probe) = &mut self.probe {
            probe.intervals = 0;
            let skipped = self.sent_ahead.min(bytes.len());
            if skipped > 0 {
                self.sent_ahead -= skipped;
                return Poll::Ready(Ok(skipped));
            }
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.probe.is_some() {
            return self.poll_write(cx, first_part(parts));
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
