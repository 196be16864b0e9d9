//! Keeps the start of an upload, so that a request that an HTTP/2 server refuses can be sent again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

use super::{RequestBody, Source};
use crate::limits::RESEND_BYTES_MAX;

struct Recording {
    /// `None` once it has been taken back.
    body: Option<RequestBody>,
    /// A copy of the data read so far. `None` if it is incomplete or no longer needed.
    data: Option<Vec<u8>>,
    trailers: Option<HeaderMap>,
}

/// Takes a body back from its reader. Dropping it frees the copy.
pub(crate) struct Rewind(Option<Arc<Mutex<Recording>>>);

impl Rewind {
    /// Replaces `body` with a reader that records it.
    pub(crate) fn record(body: &mut RequestBody) -> Self {
        if body.is_end_stream() {
            return Rewind(None);
        }
        let original = std::mem::replace(body, RequestBody::with_source(Source::Ended, body.progress()));
        let shared = Arc::new(Mutex::new(Recording { body: Some(original), data: Some(Vec::new()), trailers: None }));
        body.source = Source::Boxed(Reader(shared.clone()).boxed_unsync());
        Rewind(Some(shared))
    }

    /// Returns the body from its start, unless too much of it has been read.
    pub(crate) fn into_body(self) -> Option<RequestBody> {
        let Some(shared) = &self.0 else { return Some(RequestBody::empty()) };
        let mut recording = shared.lock();
        let (data, mut body) = (recording.data.take()?, recording.body.take()?);
        if let Some(trailers) = recording.trailers.take() {
            body.unread.push_front(Frame::trailers(trailers));
        }
        if !data.is_empty() {
            body.unread.push_front(Frame::data(data.into()));
        }
        Some(body)
    }
}

impl Drop for Rewind {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.lock().data = None;
        }
    }
}

struct Reader(Arc<Mutex<Recording>>);

impl Body for Reader {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Recording { body, data, trailers } = &mut *self.0.lock();
        let body = body.as_mut().ok_or(io::ErrorKind::ConnectionAborted)?;
        let frame = ready!(Pin::new(body).poll_frame(cx)).transpose().inspect_err(|_| *data = None)?;
        if let (Some(frame), Some(copy)) = (&frame, data.as_mut()) {
            match frame.data_ref() {
                Some(bytes) if copy.len() + bytes.len() > RESEND_BYTES_MAX => *data = None,
                Some(bytes) => copy.extend_from_slice(bytes),
                None => *trailers = frame.trailers_ref().cloned(),
            }
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
