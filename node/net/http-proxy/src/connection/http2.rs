//! The server side of HTTP/2. It uses `h2` directly, because hyper cannot send informational responses.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use h2::server::{Builder, Handshake, SendResponse};
use h2::{Ping, PingPong, Reason, SendStream};
use hyper::Response;
use hyper::body::Body;
use hyper::header::{CONTENT_LENGTH, DATE, HeaderValue};
use tokio::time::{sleep, timeout};

use crate::Duplex;
use crate::limits::{HEAD_BYTES_MAX, PING_INTERVAL, STREAMS_MAX};
use crate::stall::TrackedBody;

/// Unread request data per connection.
const WINDOW_BYTES: u32 = 1 << 20;
/// Unsent response data per stream.
const SEND_BUFFER_BYTES: usize = 400 * 1024;

pub(super) fn handshake(stream: Box<dyn Duplex>) -> Handshake<Box<dyn Duplex>, Bytes> {
    Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .handshake(stream)
}

/// Returns when the client no longer responds to pings.
pub(super) async fn ping_until_silent(mut pings: PingPong) {
    loop {
        sleep(PING_INTERVAL).await;
        if !matches!(timeout(2 * PING_INTERVAL, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the Date header has the host's time, as in hyper's responses")]
fn date() -> Option<HeaderValue> {
    httpdate::fmt_http_date(SystemTime::now()).try_into().ok()
}

/// Returns `None` if either side failed.
pub(super) async fn send_response(
    mut reply: SendResponse<Bytes>,
    response: Response<TrackedBody>,
    is_head: bool,
) -> Option<()> {
    let (mut head, body) = response.into_parts();
    if !head.headers.contains_key(DATE) {
        head.headers.insert(DATE, date()?);
    }
    if let Some(length) = body.size_hint().exact().filter(|_| !body.is_end_stream()) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    let is_complete = is_head || body.is_end_stream();
    let stream = reply.send_response(Response::from_parts(head, ()), is_complete).ok()?;
    if is_complete { Some(()) } else { send_body(stream, body).await }
}

async fn send_body(mut stream: SendStream<Bytes>, mut body: TrackedBody) -> Option<()> {
    loop {
        let next = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Some),
        });
        let data = match next.await? {
            None => return stream.send_data(Bytes::new(), true).ok(),
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
            },
            Some(Err(error)) => {
                let reason = error.source().and_then(|source| source.downcast_ref::<h2::Error>()?.reason());
                stream.send_reset(reason.unwrap_or(Reason::INTERNAL_ERROR));
                return None;
            }
        };
        if !data.is_empty() {
            wait_for_capacity(&mut stream).await?;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last).ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// `h2` buffers any amount of data, so this wait is what limits the memory for a slow client.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>) -> Option<()> {
    stream.reserve_capacity(1);
    poll_fn(|cx| {
        while stream.capacity() == 0 {
            if !matches!(ready!(stream.poll_capacity(cx)), Some(Ok(_))) {
                return Poll::Ready(None);
            }
        }
        Poll::Ready(Some(()))
    })
    .await
}
