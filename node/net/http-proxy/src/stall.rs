//! Detects clients that stop reading, which would otherwise hold buffers and connections to machines forever.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::body::ResponseBody;
use crate::clients::PendingRequest;
use crate::limits::CLIENT_STALL_TIMEOUT;

/// A stream whose writes fail after [`CLIENT_STALL_TIMEOUT`] without progress.
pub(crate) struct WriteTimeout<S> {
    stream: S,
    /// Exists only while a write is blocked.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeout<S> {
    pub(crate) fn new(stream: S) -> Self {
        WriteTimeout { stream, timer: None }
    }

    fn check(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.timer = None;
            return written;
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(CLIENT_STALL_TIMEOUT)));
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // rustls always writes vectors, but `send` is cheaper than `writev`.
        if let [part] = parts {
            return self.poll_write(cx, part);
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.check(cx, written)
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

/// The progress of an HTTP/2 connection. Its client can stall responses by flow control while it still reads the socket
/// and responds to pings.
#[derive(Default)]
pub(crate) struct Activity {
    /// Streams that wait for a machine.
    waiting: AtomicUsize,
    has_progressed: AtomicBool,
}

impl Activity {
    pub(crate) fn wait_for_machine(self: &Arc<Self>) -> MachineWait {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        MachineWait(self.clone())
    }

    /// Returns once the connection has waited only for its client during a whole `period`.
    pub(crate) async fn stalled(&self, period: Duration) {
        loop {
            sleep(period).await;
            if self.waiting.load(Ordering::Acquire) == 0 && !self.has_progressed.swap(false, Ordering::Relaxed) {
                return;
            }
        }
    }
}

/// Keeps a connection from counting as stalled until dropped.
pub(crate) struct MachineWait(Arc<Activity>);

impl Drop for MachineWait {
    fn drop(&mut self) {
        self.0.has_progressed.store(true, Ordering::Relaxed);
        self.0.waiting.fetch_sub(1, Ordering::Release);
    }
}

/// An HTTP/2 response body that reports its progress, and counts towards its client's request limit.
pub(crate) struct TrackedBody {
    body: ResponseBody,
    activity: Arc<Activity>,
    wait: Option<MachineWait>,
    _request: Option<PendingRequest>,
}

impl TrackedBody {
    pub(crate) fn new(body: ResponseBody, activity: Arc<Activity>, request: Option<PendingRequest>) -> Self {
        TrackedBody { body, activity, wait: None, _request: request }
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = <ResponseBody as Body>::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let wait = self.activity.wait_for_machine();
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        self.wait = frame.is_pending().then_some(wait);
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
