//! Adds what hyper's HTTP/1 server lacks: informational responses, trailers for clients that send no `TE`, and
//! half-closed clients whose requests are still cancelled when they disconnect.
//!
//! hyper flushes the stream whenever its task runs, and only when its own buffer is empty. Bytes that are added at a
//! flush therefore follow everything that hyper has encoded.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::HeaderName;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::body::ResponseBody;
use crate::half_close::{ClientStream, first_part};
use crate::{Duplex, headers, interim};

const LAST_CHUNK: &[u8] = b"0\r\n";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    AwaitingHead,
    SendingBody,
    /// The response is complete, but may still be in hyper's buffer.
    Flushing,
}

enum Addition {
    Interim(Bytes),
    /// Replaces [`LAST_CHUNK`], if that is what hyper writes next.
    LastChunk(Bytes),
}

#[derive(Default)]
struct State {
    phase: Phase,
    addition: Option<Addition>,
}

/// Controls a [`ServerStream`] from the task that serves it.
#[derive(Default, Clone)]
pub(super) struct Responder(Arc<Mutex<State>>);

impl Responder {
    /// Must be called before hyper reads past the request's head.
    pub(super) fn begin_request(&self) {
        self.0.lock().phase = Phase::AwaitingHead;
    }

    pub(super) async fn send_interim(&self, response: Response<()>) {
        self.0.lock().addition = Some(Addition::Interim(interim::encode(&response).into()));
        poll_fn(|_| self.poll_added()).await;
    }

    /// Needs no waker, since the stream wakes the task when it takes the addition.
    fn poll_added(&self) -> Poll<()> {
        if self.0.lock().addition.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    pub(super) fn respond(self, response: Response<ResponseBody>) -> Response<ServerBody> {
        self.0.lock().phase = Phase::SendingBody;
        let declared = headers::declared_trailers(response.headers());
        response.map(|body| ServerBody { body, responder: self, declared, has_trailers: false, error: None })
    }
}

pub(super) struct ServerBody {
    body: ResponseBody,
    responder: Responder,
    declared: Vec<HeaderName>,
    has_trailers: bool,
    /// Delayed by one poll, since hyper discards unflushed data when a body fails.
    error: Option<hyper::Error>,
}

impl Body for ServerBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if self.has_trailers {
            return self.responder.poll_added().map(|()| None);
        }
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose() {
            Ok(frame) => frame,
            Err(error) => {
                self.error = Some(error);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        };
        let Some(trailers) = frame.as_ref().and_then(Frame::trailers_ref) else { return Poll::Ready(frame.map(Ok)) };
        let mut bytes = LAST_CHUNK.to_vec();
        headers::encode(trailers.iter().filter(|(name, _)| self.declared.contains(name)), &mut bytes);
        self.responder.0.lock().addition = Some(Addition::LastChunk(bytes.into()));
        self.has_trailers = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        !self.has_trailers && self.error.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ServerBody {
    fn drop(&mut self) {
        let mut state = self.responder.0.lock();
        // A pipelined request may already have started.
        if state.phase == Phase::SendingBody {
            state.phase = Phase::Flushing;
        }
    }
}

pub(super) struct ServerStream {
    stream: ClientStream,
    responder: Responder,
    /// Precedes hyper's next bytes.
    unsent: Bytes,
    last_chunk: Option<Bytes>,
    /// The client's end of file is hidden until the response is complete.
    hides_end: bool,
}

impl ServerStream {
    pub(super) fn new(stream: Box<dyn Duplex>, responder: Responder) -> Self {
        let stream = ClientStream::new(stream);
        ServerStream { stream, responder, unsent: Bytes::new(), last_chunk: None, hides_end: false }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let free = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let phase = if free > 0 && buffer.remaining() == free { self.responder.0.lock().phase } else { Phase::Idle };
        let hides_end = phase != Phase::Idle;
        if phase == Phase::AwaitingHead {
            self.stream.mark_half_closed();
        }
        self.hides_end = hides_end;
        if hides_end { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        if let Some(bytes) = self.last_chunk.take().filter(|_| first_part(parts).starts_with(LAST_CHUNK)) {
            self.unsent = bytes;
            return Poll::Ready(Ok(LAST_CHUNK.len()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        ready!(Pin::new(&mut this.stream).poll_flush(cx))?;
        let mut state = this.responder.0.lock();
        if let Some(addition) = state.addition.take() {
            match addition {
                Addition::Interim(bytes) => this.unsent = bytes,
                Addition::LastChunk(bytes) => this.last_chunk = Some(bytes),
            }
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if state.phase == Phase::Flushing {
            state.phase = Phase::Idle;
            if std::mem::take(&mut this.hides_end) {
                cx.waker().wake_by_ref();
            }
        }
        if this.hides_end && this.stream.poll_disconnected(cx, state.phase == Phase::AwaitingHead).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
