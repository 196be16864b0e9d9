//! Conditional and range requests (RFC 9110), for static assets and the cache.

use std::ops::Range;
use std::time::SystemTime;

use hyper::StatusCode;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_MODIFIED_SINCE,
    IF_NONE_MATCH, IF_RANGE, LAST_MODIFIED, RANGE,
};

/// The status of a response, and the bytes of the content that it carries.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    pub status: StatusCode,
    pub range: Range<u64>,
}

pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

pub(crate) fn header_date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    httpdate::parse_http_date(header_text(headers, name)?).ok()
}

/// Applies a request's conditions and range to content of `bytes` bytes, and sets the response's length headers.
pub(crate) fn select(request: &HeaderMap, status: StatusCode, response: &mut HeaderMap, bytes: u64) -> Selection {
    let whole = Selection { status, range: 0..bytes };
    let selection = if status != StatusCode::OK {
        whole
    } else if is_unmodified(request, response) {
        return Selection { status: StatusCode::NOT_MODIFIED, range: 0..0 };
    } else {
        match requested_range(request, response, bytes) {
            None => whole,
            Some(range) if range.is_empty() => {
                set_content_range(response, format!("bytes */{bytes}"));
                Selection { status: StatusCode::RANGE_NOT_SATISFIABLE, range: 0..0 }
            }
            Some(range) => {
                set_content_range(response, format!("bytes {}-{}/{bytes}", range.start, range.end - 1));
                Selection { status: StatusCode::PARTIAL_CONTENT, range }
            }
        }
    };
    response.insert(CONTENT_LENGTH, (selection.range.end - selection.range.start).into());
    selection
}

fn set_content_range(response: &mut HeaderMap, value: String) {
    response.extend(HeaderValue::try_from(value).map(|value| (CONTENT_RANGE, value)));
}

fn is_unmodified(request: &HeaderMap, response: &HeaderMap) -> bool {
    if let Some(tags) = header_text(request, &IF_NONE_MATCH) {
        let current = header_text(response, &ETAG).map(|tag| tag.trim_start_matches("W/"));
        return tags.split(',').map(str::trim).any(|tag| tag == "*" || Some(tag.trim_start_matches("W/")) == current);
    }
    let dates = header_date(response, &LAST_MODIFIED).zip(header_date(request, &IF_MODIFIED_SINCE));
    dates.is_some_and(|(modified, since)| modified <= since)
}

/// `None` selects the whole content, which is a valid response to a malformed range or to several ranges.
fn requested_range(request: &HeaderMap, response: &HeaderMap, bytes: u64) -> Option<Range<u64>> {
    let (first, last) = header_text(request, &RANGE)?.strip_prefix("bytes=")?.trim().split_once('-')?;
    let is_current = |validator: &str| {
        !validator.starts_with("W/")
            && [ETAG, LAST_MODIFIED].iter().any(|name| header_text(response, name) == Some(validator))
    };
    // workerd decompresses the responses that it receives, which fails on a part of the stream.
    if response.contains_key(CONTENT_ENCODING) || !header_text(request, &IF_RANGE).is_none_or(is_current) {
        return None;
    }
    match (first, last) {
        ("", suffix) => Some(bytes.saturating_sub(suffix.parse().ok()?)..bytes),
        (first, "") => Some(first.parse().ok()?..bytes),
        (first, last) => {
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last).then(|| first..last.saturating_add(1).min(bytes))
        }
    }
}

#[cfg(test)]
pub(crate) fn header_map(lines: &str) -> HeaderMap {
    let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
    pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALIDATORS: &str = "etag: \"a\"\nlast-modified: Wed, 01 Jan 2025 00:00:00 GMT";

    #[test]
    fn conditions_and_ranges_select_the_status_and_bytes() {
        let cases = [
            ("", 200, 0..10),
            ("if-none-match: \"b\", W/\"a\"", 304, 0..0),
            ("if-none-match: *\nrange: bytes=1-", 304, 0..0),
            ("if-modified-since: Wed, 01 Jan 2025 00:00:00 GMT", 304, 0..0),
            ("if-modified-since: Tue, 31 Dec 2024 00:00:00 GMT", 200, 0..10),
            ("if-none-match: \"b\"\nif-modified-since: Wed, 01 Jan 2025 00:00:00 GMT", 200, 0..10),
            ("range: bytes=2-4", 206, 2..5),
            ("range: bytes=2-18446744073709551615", 206, 2..10),
            ("range: bytes=7-", 206, 7..10),
            ("range: bytes=-3", 206, 7..10),
            ("range: bytes=-30", 206, 0..10),
            ("range: bytes=10-", 416, 0..0),
            ("range: bytes=20-30", 416, 0..0),
            ("range: bytes=-0", 416, 0..0),
            ("range: bytes=4-2", 200, 0..10),
            ("range: bytes=0-1,4-5", 200, 0..10),
            ("range: lines=1-2", 200, 0..10),
            ("range: bytes=2-4\nif-range: \"a\"", 206, 2..5),
            ("range: bytes=2-4\nif-range: \"b\"", 200, 0..10),
        ];
        for (request, status, range) in cases {
            let selection = select(&header_map(request), StatusCode::OK, &mut header_map(VALIDATORS), 10);
            assert_eq!((selection.status.as_u16(), selection.range), (status, range), "{request}");
        }
    }

    #[test]
    fn error_pages_and_compressed_content_are_sent_whole() {
        let request = header_map("if-none-match: \"a\"\nrange: bytes=1-2");
        assert_eq!(select(&request, StatusCode::NOT_FOUND, &mut header_map(VALIDATORS), 10).range, 0..10);
        assert_eq!(select(&request, StatusCode::OK, &mut header_map("content-encoding: gzip"), 10).range, 0..10);
    }
}
