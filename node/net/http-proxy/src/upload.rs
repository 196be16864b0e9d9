//! Request bodies, from the client to a machine.

mod client;
mod progress;
mod rewind;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{io, mem};

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, SizeHint};
use hyper::http::request::Parts;
use netvirt::limits::LINGER_MAX;
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep, timeout};

pub(crate) use self::client::ClientBody;
pub(crate) use self::progress::UploadProgress;
pub(crate) use self::rewind::Rewind;
use crate::headers;
use crate::limits::{CONTINUE_TIMEOUT, HTTP2_LINGER_MAX};

#[derive(Debug)]
enum Source {
    Ended,
    Client(ClientBody),
    Boxed(UnsyncBoxBody<Bytes, io::Error>),
}

/// A request body. If it is dropped before its end, the rest is read and discarded for up to `LINGER_MAX`. Closing a
/// socket with unread data causes a TCP reset, which could make the client lose the response.
#[derive(Debug)]
pub(crate) struct RequestBody {
    /// Frames that precede the rest of `source`.
    unread: VecDeque<Frame<Bytes>>,
    source: Source,
    progress: Arc<UploadProgress>,
    /// How much more data `source` may return.
    allowed_bytes: u64,
    /// Runs while the body waits for the machine's `100 Continue`.
    continue_timer: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    fn with_source(source: Source, progress: Arc<UploadProgress>) -> Self {
        RequestBody { unread: VecDeque::new(), source, progress, allowed_bytes: u64::MAX, continue_timer: None }
    }

    pub(crate) fn new(request: &Parts, body: ClientBody) -> Self {
        let awaits_continue = body.interim.is_some() && headers::expects_continue(&request.headers);
        let progress = UploadProgress::new(body.is_end_stream(), awaits_continue);
        Self::with_source(Source::Client(body), progress)
    }

    pub(crate) fn empty() -> Self {
        Self::with_source(Source::Ended, UploadProgress::new(true, false))
    }

    /// A body that the ingress has stored.
    pub(crate) fn stored(body: UnsyncBoxBody<Bytes, io::Error>) -> Self {
        let progress = UploadProgress::new(body.is_end_stream(), false);
        Self::with_source(Source::Boxed(body), progress)
    }

    /// Makes the body fail before it exceeds `bytes`. Returns false if its declared length already does.
    pub(crate) fn limit(&mut self, bytes: u64) -> bool {
        self.allowed_bytes = self.allowed_bytes.min(bytes);
        self.size_hint().lower() <= bytes
    }

    /// Delays the body until [`UploadProgress::allow_body`], but not for long, since some servers ignore `Expect`.
    pub(crate) fn wait_for_continue(&mut self) {
        self.continue_timer = Some(Box::pin(sleep(CONTINUE_TIMEOUT)));
    }

    pub(crate) fn progress(&self) -> Arc<UploadProgress> {
        self.progress.clone()
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        let next = match &mut self.source {
            Source::Ended => None,
            Source::Client(body) => ready!(Pin::new(body).poll_frame(cx)),
            Source::Boxed(body) => ready!(Pin::new(body).poll_frame(cx)),
        };
        let mut frame = next.transpose()?;
        // Filter trailers too, since some servers merge them into the headers.
        if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
            headers::remove_proxy_headers(trailers);
        }
        match frame.as_ref().and_then(Frame::data_ref).map(|data| data.len() as u64) {
            Some(bytes) if bytes > self.allowed_bytes => {
                self.progress.set_too_large();
                return Poll::Ready(Err(io::ErrorKind::FileTooLarge.into()));
            }
            Some(bytes) => self.allowed_bytes -= bytes,
            None => self.source = Source::Ended,
        }
        Poll::Ready(Ok(frame))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if this.continue_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending()) {
            ready!(this.progress.poll_allowed(cx));
        }
        this.continue_timer = None;
        this.progress.allow_body();
        let frame = match this.unread.pop_front() {
            None => ready!(this.poll_source(cx))?,
            frame => frame,
        };
        this.progress.record_frame(this.is_end_stream() || this.size_hint().exact() == Some(0));
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.unread.is_empty()
            && match &self.source {
                Source::Ended => true,
                Source::Client(body) => body.is_end_stream(),
                Source::Boxed(body) => body.is_end_stream(),
            }
    }

    fn size_hint(&self) -> SizeHint {
        let rest = match &self.source {
            Source::Ended => Some(0),
            Source::Client(body) => body.size_hint().exact(),
            Source::Boxed(body) => body.size_hint().exact(),
        };
        let unread: usize = self.unread.iter().filter_map(Frame::data_ref).map(Bytes::len).sum();
        rest.map(|rest| SizeHint::with_exact(rest + unread as u64)).unwrap_or_default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Source::Client(mut body) = mem::replace(&mut self.source, Source::Ended) else { return };
        let was_delayed = self.continue_timer.is_some();
        let linger = if body.is_http1() { LINGER_MAX } else { HTTP2_LINGER_MAX };
        if body.is_end_stream() || (self.progress.awaits_continue() && !was_delayed) {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            if was_delayed {
                // The client may not have waited. Reading before the response is written would send `100 Continue`.
                sleep(CONTINUE_TIMEOUT).await;
            }
            let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
            let _timed_out = timeout(linger, discarding).await;
        });
    }
}
