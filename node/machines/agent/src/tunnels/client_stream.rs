//! The stream between nodes that carries one TCP client of a published port, or one connection of an ingress.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use fabric::{Stream, StreamWriter};
use netvirt::proxy::ProxyTimeouts;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// Shorter than the time after which [`StreamWriter::reset_after_data`] discards unread data.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

/// If it is dropped without a shutdown, the peer reads the data and then a reset, as on a TCP connection.
pub(super) struct ClientStream {
    stream: Option<Stream>,
    is_upstream: bool,
    _admission: Option<AbortOnDropHandle<()>>,
}

impl ClientStream {
    pub(super) fn new(stream: Stream) -> Self {
        ClientStream { stream: Some(stream), is_upstream: false, _admission: None }
    }

    /// A stream to an ingress.
    pub(super) fn upstream(stream: Stream) -> Self {
        ClientStream { stream: Some(stream), is_upstream: true, _admission: None }
    }

    /// A stream that delays a stop of the daemon.
    pub(super) fn admitted(stream: Stream, admission: AbortOnDropHandle<()>) -> Self {
        ClientStream { stream: Some(stream), is_upstream: false, _admission: Some(admission) }
    }

    pub(super) fn inner(&mut self) -> &mut Stream {
        self.stream.as_mut().expect("only `drop` takes the stream")
    }
}

/// Announces the reset and then keeps the stream open, since a slow client may still be reading a complete response.
async fn reset_after_response(writer: StreamWriter) {
    let abandoned = writer.abandoned();
    let mut reset = pin!(writer.reset_after_data());
    if timeout(ANNOUNCE_TIMEOUT, reset.as_mut()).await.is_err() {
        let _ = timeout(ProxyTimeouts::DEFAULT.stalled, abandoned).await;
    }
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        if let (Some(stream), Ok(runtime)) = (self.stream.take(), Handle::try_current()) {
            if self.is_upstream {
                runtime.spawn(reset_after_response(stream.writer));
            } else {
                runtime.spawn(stream.writer.reset_after_data());
            }
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.inner()).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.inner()).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.inner()).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.inner()).poll_shutdown(cx)
    }
}
