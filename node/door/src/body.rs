//! Bodies of requests on their way to a machine, and of answers on their way to a client.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use hyper::{Error, Version};
use netvirt::limits::LINGER_MAX;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use crate::limits::RESPONSE_TIMEOUT;
use crate::load::BusyGuard;
use crate::pool::PooledConnection;

/// How far a request has come on its way to a machine.
#[derive(Debug)]
pub struct Progress {
    since: Instant,
    /// When data moved last, milliseconds after `since`.
    last_sent_ms: AtomicU64,
    ended: AtomicBool,
}

impl Progress {
    fn new(ended: bool) -> Arc<Self> {
        Arc::new(Progress { since: Instant::now(), last_sent_ms: AtomicU64::new(0), ended: AtomicBool::new(ended) })
    }

    fn record(&self, ended: bool) {
        self.last_sent_ms.store(self.since.elapsed().as_millis() as u64, Ordering::Relaxed);
        if ended {
            self.ended.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the whole request was sent.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// When the next piece of the request, or the answer, counts as late.
    pub fn deadline(&self) -> Instant {
        self.since + Duration::from_millis(self.last_sent_ms.load(Ordering::Relaxed)) + RESPONSE_TIMEOUT
    }
}

/// The body of a request. If it is dropped before its end, because the answer has come early, the rest is discarded for a
/// while: a connection that is closed with unread data is reset, and the client might lose the answer.
#[derive(Debug)]
pub struct Upload {
    body: Option<Incoming>,
    progress: Arc<Progress>,
    /// By HTTP/2, the client is told to stop, so nothing has to be discarded.
    is_http2: bool,
    /// The client waits until it is asked for the body (`Expect: 100-continue`).
    awaits_continue: bool,
}

impl Upload {
    /// The body that a client sends with a request.
    pub fn new(request: &Parts, body: Incoming) -> Self {
        let (is_http2, awaits_continue) = (request.version >= Version::HTTP_2, request.headers.contains_key(EXPECT));
        let progress = Progress::new(body.is_end_stream());
        Upload { body: Some(body), progress, is_http2, awaits_continue }
    }

    /// An empty body.
    pub fn empty() -> Self {
        Upload { body: None, progress: Progress::new(true), is_http2: false, awaits_continue: false }
    }

    /// Its progress, for time-outs while it is being sent.
    pub fn progress(&self) -> Arc<Progress> {
        self.progress.clone()
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        // Whoever reads the body asks for it.
        self.awaits_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let mut frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        // Some servers merge trailers into the headers.
        if let Some(trailers) = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.trailers_mut()) {
            crate::headers::remove_identity_claims(trailers);
        }
        let ended = frame.is_none() || body.is_end_stream();
        self.progress.record(ended);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let must_drain = !self.is_http2 && !self.awaits_continue && !self.progress.has_ended();
        let (Some(mut body), Ok(runtime)) = (self.body.take().filter(|_| must_drain), Handle::try_current()) else {
            return;
        };
        runtime.spawn(async move {
            let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
            let _timed_out = timeout(LINGER_MAX, discarding).await;
        });
    }
}

/// The body of an answer.
#[derive(Debug)]
pub enum Reply {
    /// A short text of the front door itself.
    Text(Option<Bytes>),
    /// The answer of a machine.
    Machine {
        /// The body.
        body: Incoming,
        /// The connection that it comes on, to be reused for the next request.
        connection: Option<PooledConnection>,
        /// Counts the request as load of the machine.
        busy: Option<BusyGuard>,
    },
}

impl Reply {
    /// The answer that a machine sends on a connection.
    pub fn from_machine(body: Incoming, connection: PooledConnection, busy: BusyGuard) -> Self {
        let mut reply = Reply::Machine { body, connection: Some(connection), busy: Some(busy) };
        reply.release_if_done();
        reply
    }

    /// Returns the connection to the pool once the answer is complete.
    fn release_if_done(&mut self) {
        if let Reply::Machine { body, connection, busy } = self
            && body.is_end_stream()
        {
            drop(busy.take());
            if let Some(connection) = connection.take() {
                connection.release();
            }
        }
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let body = match &mut *self {
            Reply::Text(text) => return Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Reply::Machine { body, .. } => body,
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match (&frame, &mut *self) {
            (None, Reply::Machine { connection, busy, .. }) => {
                drop(busy.take());
                if let Some(connection) = connection.take() {
                    connection.release();
                }
            }
            (Some(Ok(_)), reply) => reply.release_if_done(),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Reply::Text(text) => text.is_none(),
            Reply::Machine { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Reply::Machine { body, .. } => body.size_hint(),
        }
    }
}
