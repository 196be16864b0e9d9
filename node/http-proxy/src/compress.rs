//! Compresses responses with gzip.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Error, Method, Response};

use crate::body::ResponseBody;

/// Smaller bodies fit in one packet anyway.
const BODY_BYTES_MIN: u64 = 1_024;
/// Higher levels cost much more CPU time for a few percent of the size.
const LEVEL: u32 = 3;
/// Endings of the compressible media types outside `text/`.
const TYPE_SUFFIXES: [&str; 6] = ["json", "xml", "javascript", "/wasm", "/ttf", "/otf"];

fn list_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let accepts = |wanted: &str| {
        list_items(request, header::ACCEPT_ENCODING).find_map(|item| {
            let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            coding.trim().eq_ignore_ascii_case(wanted).then(|| weight.contains(|digit| matches!(digit, '1'..='9')))
        })
    };
    accepts("gzip").or_else(|| accepts("*")).unwrap_or(false)
}

fn is_compressible(response: &HeaderMap) -> bool {
    let media_type = list_items(response, header::CONTENT_TYPE).next().and_then(|value| value.split(';').next());
    let media_type = media_type.unwrap_or_default().trim().to_ascii_lowercase();
    (media_type.starts_with("text/") || TYPE_SUFFIXES.iter().any(|suffix| media_type.ends_with(suffix)))
        && media_type != "text/event-stream"
        && !media_type.starts_with("application/grpc")
        && !response.contains_key(header::CONTENT_ENCODING)
        && !response.contains_key(header::CONTENT_RANGE)
        && !list_items(response, header::CACHE_CONTROL).any(|item| item.eq_ignore_ascii_case("no-transform"))
}

/// Returns whether to compress the response, and marks it for caches if that depends on the client.
pub(crate) fn negotiate(request: &Parts, response: &mut Response<ResponseBody>) -> bool {
    let headers = response.headers_mut();
    if !is_compressible(headers) {
        return false;
    }
    if !list_items(headers, header::VARY).any(|item| item.eq_ignore_ascii_case("accept-encoding")) {
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    let body = response.body();
    let is_small = body.is_end_stream() || body.size_hint().exact().is_some_and(|bytes| bytes < BODY_BYTES_MIN);
    !is_small && request.method != Method::HEAD && accepts_gzip(&request.headers)
}

pub(crate) fn gzip(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    // A strong tag identifies the uncompressed bytes.
    if let Some(tag) = headers.get(header::ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        headers.insert(header::ETAG, weak);
    }
    let encoder = Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL)));
    response.map(|source| ResponseBody::Boxed(GzipBody { source, encoder, trailers: None }.boxed_unsync()))
}

struct GzipBody {
    source: ResponseBody,
    /// `None` after the last data frame.
    encoder: Option<GzEncoder<Vec<u8>>>,
    trailers: Option<Frame<Bytes>>,
}

impl Body for GzipBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        let Some(encoder) = &mut this.encoder else { return Poll::Ready(this.trailers.take().map(Ok)) };
        let frame = ready!(Pin::new(&mut this.source).poll_frame(cx)).transpose()?;
        let data = frame.as_ref().and_then(Frame::data_ref);
        let is_last = data.is_none() || this.source.is_end_stream();
        // Writing to memory cannot fail. Every frame is flushed, so that streamed responses are not delayed.
        let _ = encoder.write_all(data.map_or(&[][..], |data| data));
        let _ = if is_last { encoder.try_finish() } else { encoder.flush() };
        let output = std::mem::take(encoder.get_mut());
        if is_last {
            (this.encoder, this.trailers) = (None, frame.filter(Frame::is_trailers));
        }
        Poll::Ready(Some(Ok(Frame::data(output.into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn weights_decide_whether_gzip_is_accepted() {
        for (value, expected) in
            [("br, GZIP", true), ("gzip;q=0.5", true), ("*", true), ("*, gzip; q=0.0", false), ("br", false)]
        {
            assert_eq!(accepts_gzip(&headers(&format!("accept-encoding: {value}"))), expected, "{value}");
        }
    }

    #[test]
    fn only_whole_unencoded_text_is_compressible() {
        for (rest, expected) in [
            ("application/ld+json; charset=utf-8", true),
            ("image/png", false),
            ("text/event-stream", false),
            ("application/grpc+json", false),
            ("text/html\ncontent-encoding: br", false),
            ("text/html\ncontent-range: bytes 0-1/9", false),
            ("text/html\ncache-control: public, no-transform", false),
        ] {
            assert_eq!(is_compressible(&headers(&format!("content-type: {rest}"))), expected, "{rest}");
        }
    }
}
