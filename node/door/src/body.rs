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

use crate::limits::ANSWER_TIMEOUT;
use crate::load::Busy;
use crate::pool::Lent;

/// How far a request has come on its way to a machine.
#[derive(Debug)]
pub struct Progress {
    since: Instant,
    /// When data moved last, milliseconds after `since`.
    moved: AtomicU64,
    ended: AtomicBool,
}

impl Progress {
    fn new(ended: bool) -> Arc<Self> {
        Arc::new(Progress { since: Instant::now(), moved: AtomicU64::new(0), ended: AtomicBool::new(ended) })
    }

    fn moves(&self, ended: bool) {
        self.moved.store(self.since.elapsed().as_millis() as u64, Ordering::Relaxed);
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
        self.since + Duration::from_millis(self.moved.load(Ordering::Relaxed)) + ANSWER_TIMEOUT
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
    is_held_back: bool,
}

impl Upload {
    /// The body that a client sends with a request.
    pub fn new(request: &Parts, body: Incoming) -> Self {
        let (is_http2, is_held_back) = (request.version >= Version::HTTP_2, request.headers.contains_key(EXPECT));
        let progress = Progress::new(body.is_end_stream());
        Upload { body: Some(body), progress, is_http2, is_held_back }
    }

    /// An empty body.
    pub fn empty() -> Self {
        Upload { body: None, progress: Progress::new(true), is_http2: false, is_held_back: false }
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
        self.is_held_back = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let mut frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        // Some servers merge trailers into the headers.
        if let Some(trailers) = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.trailers_mut()) {
            crate::headers::remove_identity_claims(trailers);
        }
        let ended = frame.is_none() || body.is_end_stream();
        self.progress.moves(ended);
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
        let is_coming = !self.is_http2 && !self.is_held_back && !self.progress.has_ended();
        let (Some(mut body), Ok(runtime)) = (self.body.take().filter(|_| is_coming), Handle::try_current()) else {
            return;
        };
        runtime.spawn(async move {
            let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
            let _late = timeout(LINGER_MAX, discarding).await;
        });
    }
}

/// The body of an answer.
#[derive(Debug)]
pub enum Reply {
    /// A short text of the front door itself.
    Words(Option<Bytes>),
    /// The answer of a machine.
    Machine {
        /// The body.
        body: Incoming,
        /// The connection that it comes on, to be reused for the next request.
        lent: Option<Lent>,
        /// Counts the request as load of the machine.
        busy: Option<Busy>,
    },
}

impl Reply {
    /// The answer that a machine sends on a connection.
    pub fn of(body: Incoming, lent: Lent, busy: Busy) -> Self {
        let mut reply = Reply::Machine { body, lent: Some(lent), busy: Some(busy) };
        reply.settle();
        reply
    }

    /// Returns the connection to the pool once the answer is complete.
    fn settle(&mut self) {
        if let Reply::Machine { body, lent, busy } = self
            && body.is_end_stream()
        {
            drop(busy.take());
            if let Some(lent) = lent.take() {
                lent.give_back();
            }
        }
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let body = match &mut *self {
            Reply::Words(words) => return Poll::Ready(words.take().map(|words| Ok(Frame::data(words)))),
            Reply::Machine { body, .. } => body,
        };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match (&frame, &mut *self) {
            (None, Reply::Machine { lent, busy, .. }) => {
                drop(busy.take());
                if let Some(lent) = lent.take() {
                    lent.give_back();
                }
            }
            (Some(Ok(_)), reply) => reply.settle(),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Reply::Words(words) => words.is_none(),
            Reply::Machine { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Words(words) => SizeHint::with_exact(words.as_ref().map_or(0, |words| words.len() as u64)),
            Reply::Machine { body, .. } => body.size_hint(),
        }
    }
}
