//! A request body as it arrives from the client, in either HTTP version.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Version};

use crate::headers::expects_continue;
use crate::interim::Interim;

/// The first poll sends `100 Continue`, if the client expects it.
#[derive(Debug)]
pub(crate) struct ClientBody {
    source: Source,
    /// `None` for HTTP/1.0, which has no informational responses.
    pub interim: Option<Interim>,
}

#[derive(Debug)]
enum Source {
    Http1(Incoming),
    Http2 { stream: RecvStream, remaining: Option<u64>, owes_continue: bool },
}

impl ClientBody {
    pub(crate) fn of_http1(request: Request<Incoming>, interim: &Interim) -> Request<Self> {
        let interim = (request.version() >= Version::HTTP_11).then(|| interim.clone());
        request.map(|body| ClientBody { source: Source::Http1(body), interim })
    }

    pub(crate) fn of_http2(mut request: Request<RecvStream>, interim: &Interim) -> Request<Self> {
        let headers = request.headers_mut();
        let remaining: Option<u64> = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        // `h2` compares the body with the first length, so no other one may reach the machine.
        match remaining {
            Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
            None => headers.remove(CONTENT_LENGTH),
        };
        let (owes_continue, interim) = (expects_continue(headers), Some(interim.clone()));
        request.map(|stream| {
            let remaining = if stream.is_end_stream() { Some(0) } else { remaining };
            ClientBody { source: Source::Http2 { stream, remaining, owes_continue }, interim }
        })
    }

    pub(super) fn is_http1(&self) -> bool {
        matches!(self.source, Source::Http1(_))
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let ClientBody { source, interim } = self.get_mut();
        let (stream, remaining, owes_continue) = match source {
            Source::Http1(body) => return Pin::new(body).poll_frame(cx).map_err(io::Error::other),
            Source::Http2 { stream, remaining, owes_continue } => (stream, remaining, owes_continue),
        };
        if std::mem::take(owes_continue) {
            interim.iter().for_each(Interim::send_continue);
        }
        let Some(data) = ready!(stream.poll_data(cx)).transpose().map_err(io::Error::other)? else {
            let trailers = ready!(stream.poll_trailers(cx)).map_err(io::Error::other)?;
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        // This fails only if the stream is closed.
        let _ = stream.flow_control().release_capacity(data.len());
        *remaining = remaining.map(|bytes| bytes.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Http2 { stream, .. } => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Http1(body) => body.size_hint(),
            Source::Http2 { remaining, .. } => remaining.map(SizeHint::with_exact).unwrap_or_default(),
        }
    }
}
