//! Compresses responses with gzip.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Error, Method, Response, StatusCode};

use crate::body::ResponseBody;
use crate::headers::list_items;

/// Smaller bodies fit in one packet anyway.
const BODY_BYTES_MIN: u64 = 1_024;
/// Higher levels cost much more CPU time for a few percent of the size.
const LEVEL: u32 = 3;
/// Endings of the compressible media types outside `text/`.
const TYPE_SUFFIXES: [&str; 6] = ["json", "xml", "javascript", "/wasm", "/ttf", "/otf"];
/// Ends an entity tag that the ingress has weakened. Servers that compress use `-gzip` themselves.
const TAG_END: &str = "-ingress-gzip\"";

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

/// The tag for the compressed form of a response with a strong tag, which identifies the uncompressed bytes.
fn compressed_tag(response: &HeaderMap) -> Option<HeaderValue> {
    let tag = response.get(header::ETAG)?.as_bytes().strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    HeaderValue::from_bytes(&[b"W/\"", tag, TAG_END.as_bytes()].concat()).ok()
}

/// Restores the machine's tags in a request's conditions. `If-Range` stays, since ranges are never compressed.
pub(crate) fn restore_tags(request: &mut HeaderMap) {
    for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
        let header::Entry::Occupied(mut lines) = request.entry(name) else { continue };
        for line in lines.iter_mut() {
            let Some(text) = line.to_str().ok().filter(|text| text.contains(TAG_END)) else { continue };
            let restore = |part: &str| match part.strip_suffix(TAG_END).and_then(|part| part.rsplit_once('"')) {
                Some((before, tag)) => format!("{}\"{tag}\"", before.trim_end_matches("W/")),
                None => part.to_owned(),
            };
            let restored: String = text.split_inclusive(TAG_END).map(restore).collect();
            if let Ok(restored) = restored.try_into() {
                *line = restored;
            }
        }
    }
}

/// Returns whether to compress the body, and marks the response for caches if that depends on the client. Responses
/// to `HEAD` and with status 304 get the headers of the response that they stand for.
pub(crate) fn negotiate(request: &Parts, response: &mut Response<ResponseBody>) -> bool {
    let (is_unmodified, is_empty) = (response.status() == StatusCode::NOT_MODIFIED, response.body().is_end_stream());
    let headers = response.headers_mut();
    // Most servers omit the media type from a 304.
    if !is_unmodified && !is_compressible(headers) {
        return false;
    }
    if !list_items(headers, header::VARY).any(|item| item.eq_ignore_ascii_case("accept-encoding")) {
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    if is_unmodified {
        let is_cached = |tag: &HeaderValue| list_items(&request.headers, header::IF_NONE_MATCH).any(|it| tag == it);
        if let Some(tag) = compressed_tag(headers).filter(is_cached) {
            headers.insert(header::ETAG, tag);
        }
        return false;
    }
    let length = list_items(headers, header::CONTENT_LENGTH).next().and_then(|length| length.parse::<u64>().ok());
    let is_wanted = length.is_none_or(|bytes| bytes >= BODY_BYTES_MIN) && accepts_gzip(&request.headers);
    if is_wanted && request.method == Method::HEAD {
        mark_compressed(headers);
        return false;
    }
    is_wanted && !is_empty
}

fn mark_compressed(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    if let Some(tag) = compressed_tag(headers) {
        headers.insert(header::ETAG, tag);
    }
}

pub(crate) fn gzip(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    mark_compressed(response.headers_mut());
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
