//! hyper's HTTP/1.1 client, on a connection that the direct path can take back between requests.
//!
//! Both paths must share their connections. A server that handles one connection at a time would otherwise block on
//! the idle connection of the other path.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Duplex;
use crate::early_response::EarlyResponseStream;
use crate::limits::{HEAD_BYTES_MAX, HEADERS_MAX};
use crate::upload::RequestBody;

pub(crate) type SendResult = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

pub(crate) struct Sender {
    pub http: SendRequest<RequestBody>,
    slot: Weak<Mutex<Slot>>,
}

struct Slot {
    stream: Option<Box<dyn Duplex>>,
    /// False while hyper may still buffer the end of a request to which the machine responded early.
    is_flushed: bool,
}

impl Sender {
    pub(crate) async fn start(stream: Box<dyn Duplex>) -> Option<Self> {
        let is_vectored = stream.is_write_vectored();
        let shared = Arc::new(Mutex::new(Slot { stream: Some(stream), is_flushed: true }));
        let slot = Arc::downgrade(&shared);
        // Older servers depend on the case of header names, and send header syntax that is now obsolete.
        let result = Builder::new()
            .writev(is_vectored)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .handshake(TokioIo::new(EarlyResponseStream::new(SharedStream(shared))))
            .await;
        let (http, connection) = result.ok()?;
        netvirt::budget::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a machine failed");
            }
        });
        Some(Sender { http, slot })
    }

    /// Ends the client. Returns its connection if that is between two requests.
    pub(crate) fn into_stream(self) -> Option<Box<dyn Duplex>> {
        let shared = self.slot.upgrade()?;
        let mut slot = shared.lock();
        if slot.is_flushed && self.http.is_ready() { slot.stream.take() } else { None }
    }
}

/// Behaves like a closed connection once the stream has been taken back.
struct SharedStream(Arc<Mutex<Slot>>);

impl SharedStream {
    fn poll<T: Default>(
        &self,
        operation: impl FnOnce(Pin<&mut Box<dyn Duplex>>, &mut bool) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Slot { stream, is_flushed } = &mut *self.0.lock();
        stream.as_mut().map_or(Poll::Ready(Ok(T::default())), |stream| operation(Pin::new(stream), is_flushed))
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream, _| stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(|stream, is_flushed| {
            *is_flushed = false;
            stream.poll_write_vectored(cx, parts)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream, is_flushed| stream.poll_flush(cx).map_ok(|()| *is_flushed = true))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream, _| stream.poll_shutdown(cx))
    }
}
