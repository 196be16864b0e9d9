//! Adapts an app's response body to hyper.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Bytes, Frame, SizeHint};

use crate::engine::{BodyStream, ResponseBody};

/// A complete body, or a stream of chunks.
pub(crate) enum Body {
    Full(Option<Bytes>),
    Stream(BodyStream),
    /// A static asset.
    File(UnsyncBoxBody<Bytes, io::Error>),
}

impl From<ResponseBody> for Body {
    fn from(content: ResponseBody) -> Self {
        match content {
            ResponseBody::Full(bytes) => Body::Full(Some(Bytes::from(bytes)).filter(|bytes| !bytes.is_empty())),
            ResponseBody::Stream(chunks) => Body::Stream(chunks),
            ResponseBody::Socket(_) => Body::Full(None),
        }
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match &mut *self {
            Body::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Body::File(file) => Pin::new(file).poll_frame(context),
            Body::Stream(chunks) => chunks.poll_next(context).map(|next| {
                let chunk = next?.map(|bytes| Frame::data(Bytes::from(bytes)));
                Some(chunk.map_err(io::Error::other))
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Body::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Full(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
            Body::Stream(_) => SizeHint::default(),
            Body::File(file) => file.size_hint(),
        }
    }
}
