//! Decides how long a response may be cached (RFC 9111, with Cloudflare's defaults).

use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use hyper::header::{AGE, CACHE_CONTROL, EXPIRES, HeaderMap, HeaderName, SET_COOKIE};

use crate::conditional::{header_date, header_text};

const LIFETIME_SECS_MAX: u64 = 1 << 31;

/// The lowercase items of a comma-separated header. Commas within quotes do not separate.
pub(super) fn list_items(headers: &HeaderMap, name: &HeaderName) -> Vec<String> {
    let mut items = Vec::new();
    for value in headers.get_all(name) {
        let mut is_quoted = false;
        let is_separator = |byte: &u8| {
            is_quoted ^= *byte == b'"';
            *byte == b',' && !is_quoted
        };
        let split = value.as_bytes().split(is_separator);
        items.extend(split.map(|item| String::from_utf8_lossy(item).trim().to_ascii_lowercase()));
    }
    items
}

/// The age that the response had when it was stored.
pub(super) fn initial_age(headers: &HeaderMap) -> Duration {
    let secs = header_text(headers, &AGE).and_then(|age| age.parse().ok());
    Duration::from_secs(secs.unwrap_or(0).min(LIFETIME_SECS_MAX))
}

/// Removes the headers that must not be stored, and returns the remaining lifetime. `None` forbids caching.
pub(super) fn admit(status: StatusCode, headers: &mut HeaderMap, now: SystemTime) -> Option<Duration> {
    let (mut shared_secs, mut secs) = (None, None);
    for directive in list_items(headers, &CACHE_CONTROL) {
        let (name, argument) = directive.split_once('=').unwrap_or((&directive, ""));
        match (name.trim(), argument.trim().trim_matches('"')) {
            ("no-store", _) | ("private" | "no-cache", "") => return None,
            ("private" | "no-cache", fields) => fields.split(',').for_each(|name| drop(headers.remove(name.trim()))),
            ("s-maxage", number) => shared_secs = Some(parse_secs(number)),
            ("max-age", number) => secs = Some(parse_secs(number)),
            _ => {}
        }
    }
    if headers.contains_key(SET_COOKIE) || status.is_informational() {
        return None;
    }
    let lifetime = match shared_secs.or(secs) {
        Some(secs) => Duration::from_secs(secs).checked_sub(initial_age(headers))?,
        None if headers.contains_key(EXPIRES) => header_date(headers, &EXPIRES)?.duration_since(now).ok()?,
        None => Duration::from_secs(match status.as_u16() {
            200 | 301 => 2 * 60 * 60,
            302 | 303 => 20 * 60,
            404 | 410 => 3 * 60,
            _ => 0,
        }),
    };
    (!lifetime.is_zero()).then_some(lifetime)
}

/// An invalid number counts as zero.
fn parse_secs(number: &str) -> u64 {
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { number.parse().unwrap_or(u64::MAX).min(LIFETIME_SECS_MAX) } else { 0 }
}
