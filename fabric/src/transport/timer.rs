//! quinn's runtime: tokio, with timers that are cheap to move.
//!
//! A connection moves its deadline back and forth with almost every packet. Moving a tokio timer earlier locks the
//! timer wheel and may cost a system call, so the underlying timer here stays at the earliest deadline until it fires.
//! The exception is a control connection that becomes idle, where that would be a wasted wake-up after every probe.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket};
use tokio::time::{Sleep, sleep_until};

use crate::limits::CONTROL_IDLE_TIMEOUT;

#[derive(Debug)]
pub(super) struct Runtime;

impl quinn::Runtime for Runtime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(LazyTimer {
            deadline,
            armed_for: deadline,
            sleep: Box::pin(sleep_until(deadline.into())),
            waker: None,
        })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(future);
    }

    fn wrap_udp_socket(&self, _: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Sockets come from `seams::Udp`.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

#[derive(Debug)]
struct LazyTimer {
    deadline: Instant,
    /// The deadline of `sleep`. Never later than `deadline`.
    armed_for: Instant,
    sleep: Pin<Box<Sleep>>,
    /// The waker that `sleep` holds.
    waker: Option<Waker>,
}

impl LazyTimer {
    fn arm(&mut self) {
        (self.armed_for, self.waker) = (self.deadline, None);
        Sleep::reset(self.sleep.as_mut(), self.deadline.into());
    }
}

impl AsyncTimer for LazyTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.deadline = deadline;
        if deadline < self.armed_for {
            self.arm();
        } else if deadline > self.armed_for + CONTROL_IDLE_TIMEOUT / 2 {
            // A timer that is merely postponed still wakes tokio's driver at its old deadline.
            (self.armed_for, self.waker) = (deadline, None);
            self.sleep.set(sleep_until(deadline.into()));
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) && !self.sleep.is_elapsed() {
            return Poll::Pending;
        }
        // Without budget, `Sleep` would return `Pending` and not keep the waker.
        while Pin::new(&mut tokio::task::coop::unconstrained(self.sleep.as_mut())).poll(cx).is_ready() {
            if self.armed_for == self.deadline {
                return Poll::Ready(());
            }
            self.arm();
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use quinn::Runtime as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_fires_at_its_last_deadline() {
        let start = Runtime.now();
        let mut timer = Runtime.new_timer(start + Duration::from_secs(5));
        for deadlines in [[2, 9], [30, 12], [13, 13], [14, 400]] {
            for seconds in deadlines {
                timer.as_mut().reset(start + Duration::from_secs(seconds));
                assert!(poll_fn(|cx| Poll::Ready(timer.as_mut().poll(cx))).await.is_pending());
            }
            poll_fn(|cx| timer.as_mut().poll(cx)).await;
            assert_eq!((Runtime.now() - start).as_secs(), deadlines[1]);
        }
    }
}
