//! Copies between a tunnel and a machine.
//!
//! The rules are those of [`netvirt::proxy::copy_bidirectional`]. This version holds no buffer while it waits for data,
//! and sets a timer only for a blocked or half-closed connection.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use netvirt::proxy::ProxyTimeouts;
use smartnode_runtime::Duplex;
use tokio::time::sleep;

use crate::buffer::Buffer;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Reading,
    Writing,
    ShuttingDown,
    /// The receiver has stopped reading.
    Discarding,
    Finished,
}

#[derive(Default)]
struct Direction {
    state: State,
    buffer: Buffer,
    written: u64,
}

impl Direction {
    fn poll_copy(&mut self, cx: &mut Context<'_>, from: &mut dyn Duplex, to: &mut dyn Duplex) -> Poll<io::Result<()>> {
        loop {
            self.state = match self.state {
                State::Reading => match ready!(self.buffer.poll_fill(cx, from))? {
                    0 => State::ShuttingDown,
                    _ => State::Writing,
                },
                State::Writing => ready!(self.poll_write(cx, to)).map_or(State::Discarding, |()| State::Reading),
                State::ShuttingDown => {
                    // All data has been written, so an error does not matter.
                    let _ = ready!(Pin::new(&mut *to).poll_shutdown(cx));
                    State::Finished
                }
                State::Discarding => {
                    self.buffer.consume(self.buffer.data().len());
                    if ready!(self.buffer.poll_fill(cx, from))? == 0 { State::Finished } else { State::Discarding }
                }
                State::Finished => return Poll::Ready(Ok(())),
            };
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, to: &mut dyn Duplex) -> Poll<io::Result<()>> {
        while !self.buffer.data().is_empty() {
            let written = ready!(Pin::new(&mut *to).poll_write(cx, self.buffer.data()))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.buffer.consume(written);
            self.written += written as u64;
        }
        Pin::new(to).poll_flush(cx)
    }
}

/// How long the connection may stay in these states without forwarding data. Zero ends it normally.
fn time_limit(upload: State, download: State, timeouts: ProxyTimeouts) -> Option<Duration> {
    use State::{Discarding, Finished, Reading, ShuttingDown, Writing};
    match (upload, download) {
        (Reading, Reading) => None,
        (Writing | ShuttingDown, _) | (_, Writing | ShuttingDown) => Some(timeouts.stalled),
        (Reading, _) | (_, Reading) => Some(timeouts.half_closed),
        (Discarding, Finished) => Some(timeouts.linger),
        (Finished, _) | (_, Discarding) => Some(Duration::ZERO),
    }
}

pub(crate) async fn copy(client: &mut dyn Duplex, machine: &mut dyn Duplex, timeouts: ProxyTimeouts) -> io::Result<()> {
    let (mut upload, mut download) = (Direction::default(), Direction::default());
    let (mut timer, mut timer_set_for, mut is_upload_first) = (pin!(sleep(Duration::ZERO)), None, false);
    poll_fn(|cx| {
        // The first direction may use up the task's time slice.
        is_upload_first = !is_upload_first;
        for is_upload in [is_upload_first, !is_upload_first] {
            if !is_upload {
                let _ = download.poll_copy(cx, machine, client)?;
            } else if let Poll::Ready(Err(error)) = upload.poll_copy(cx, client, machine) {
                if error.kind() == io::ErrorKind::ConnectionReset {
                    // The machine should still receive the earlier data.
                    let _ = Pin::new(&mut *machine).poll_shutdown(cx);
                }
                return Poll::Ready(Err(error));
            }
        }
        let Some(limit) = time_limit(upload.state, download.state, timeouts) else {
            timer_set_for = None;
            return Poll::Pending;
        };
        if limit.is_zero() {
            return Poll::Ready(Ok(()));
        }
        let progress = (limit, upload.written + download.written);
        if timer_set_for.replace(progress) != Some(progress) {
            timer.set(sleep(limit));
        }
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    })
    .await
}
