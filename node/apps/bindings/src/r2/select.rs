//! Evaluates the conditions and ranges of requests. Pure.

use serde::Deserialize;

use super::error::R2Error;
use super::object::{Object, Range, number};

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Condition {
    etag_matches: Option<Vec<Etag>>,
    etag_does_not_match: Option<Vec<Etag>>,
    #[serde(deserialize_with = "number")]
    uploaded_before: Option<u64>,
    #[serde(deserialize_with = "number")]
    uploaded_after: Option<u64>,
    seconds_granularity: bool,
}

#[derive(Debug, Clone, Deserialize)]
struct Etag {
    #[serde(rename = "type")]
    kind: EtagKind,
    #[serde(default)]
    value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EtagKind {
    Strong,
    Weak,
    Wildcard,
}

impl Condition {
    pub(super) fn is_empty(&self) -> bool {
        let has_etags = self.etag_matches.is_some() || self.etag_does_not_match.is_some();
        !has_etags && self.uploaded_before.is_none() && self.uploaded_after.is_none()
    }

    /// As in RFC 9110, a condition on the etag replaces the corresponding condition on the time.
    pub(super) fn is_met(&self, object: Option<&Object>) -> bool {
        let Some(object) = object else { return self.etag_matches.is_none() && self.uploaded_after.is_none() };
        let unit_ms = if self.seconds_granularity { 1000 } else { 1 };
        let uploaded = object.uploaded_ms / unit_ms;
        let matches = |etag: &Etag| etag.kind == EtagKind::Wildcard || etag.value == object.etag;
        let is_unchanged = match (&self.etag_matches, self.uploaded_before) {
            (Some(etags), _) => etags.iter().any(|etag| etag.kind != EtagKind::Weak && matches(etag)),
            // `If-Unmodified-Since` with an object's own date must hold.
            (None, Some(before_ms)) if self.seconds_granularity => uploaded <= before_ms / unit_ms,
            (None, Some(before_ms)) => uploaded < before_ms,
            (None, None) => true,
        };
        let is_changed = match &self.etag_does_not_match {
            Some(etags) => !etags.iter().any(matches),
            None => self.uploaded_after.is_none_or(|after_ms| uploaded > after_ms / unit_ms),
        };
        is_unchanged && is_changed
    }
}

/// The default is the whole object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct RangeRequest {
    #[serde(deserialize_with = "number")]
    offset: Option<u64>,
    #[serde(deserialize_with = "number")]
    length: Option<u64>,
    #[serde(deserialize_with = "number")]
    suffix: Option<u64>,
}

impl RangeRequest {
    /// `None` for a malformed header or several ranges, which HTTP allows a server to ignore.
    pub(super) fn from_header(header: &str) -> Option<Self> {
        let (_, range) = header.split_once('=').filter(|(unit, _)| unit.trim().eq_ignore_ascii_case("bytes"))?;
        let (first, last) = range.split_once('-')?;
        let (first, last) = (first.trim(), last.trim());
        if first.is_empty() {
            return Some(RangeRequest { suffix: Some(last.parse().ok()?), ..Self::default() });
        }
        let offset = first.parse().ok()?;
        let length = match last {
            "" => None,
            last => Some(last.parse::<u64>().ok()?.checked_sub(offset)?.saturating_add(1)),
        };
        Some(RangeRequest { offset: Some(offset), length, suffix: None })
    }

    /// `None` for the whole object, and for empty ranges, which a header cannot express.
    pub(super) fn to_header(self) -> Option<String> {
        match (self.suffix, self.offset.unwrap_or(0), self.length) {
            (Some(0), ..) | (None, 0, None) | (None, _, Some(0)) => None,
            (Some(suffix), ..) => Some(format!("bytes=-{suffix}")),
            (None, offset, None) => Some(format!("bytes={offset}-")),
            (None, offset, Some(length)) => {
                Some(format!("bytes={offset}-{}", offset.saturating_add(length - 1).min(i64::MAX as u64)))
            }
        }
    }

    /// A range that extends past the end is shortened. One that is empty or starts past the end is refused.
    pub(super) fn resolve(self, size: u64) -> Result<Range, R2Error> {
        let offset = self.suffix.map_or(self.offset.unwrap_or(0), |suffix| size.saturating_sub(suffix));
        if self.suffix == Some(0) || self.length == Some(0) || (offset > 0 && offset >= size) {
            return Err(R2Error::Range);
        }
        Ok(Range { offset, length: self.length.unwrap_or(u64::MAX).min(size - offset) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_follow_http() {
        let object = Object { etag: "e".into(), uploaded_ms: 5500, ..Object::default() };
        for (condition, if_present, if_absent) in [
            ("{}", true, true),
            (r#"{"etagMatches":[{"type":"strong","value":"x"},{"type":"strong","value":"e"}]}"#, true, false),
            (r#"{"etagMatches":[{"type":"weak","value":"e"}]}"#, false, false),
            (r#"{"etagMatches":[{"type":"wildcard"}],"uploadedBefore":"1"}"#, true, false),
            (r#"{"etagDoesNotMatch":[{"type":"weak","value":"e"}]}"#, false, true),
            (r#"{"etagDoesNotMatch":[{"type":"wildcard"}]}"#, false, true),
            (r#"{"etagDoesNotMatch":[{"type":"strong","value":"x"}],"uploadedAfter":"9000"}"#, true, false),
            (r#"{"uploadedAfter":"5000"}"#, true, false),
            (r#"{"uploadedAfter":"5000","secondsGranularity":true}"#, false, false),
            (r#"{"uploadedBefore":"5500"}"#, false, true),
            (r#"{"uploadedBefore":"5000","secondsGranularity":true}"#, true, true),
        ] {
            let parsed: Condition = serde_json::from_str(condition).unwrap();
            assert_eq!((parsed.is_met(Some(&object)), parsed.is_met(None)), (if_present, if_absent), "{condition}");
        }
    }

    #[test]
    fn range_headers_are_resolved_against_the_size() {
        let resolve = |header: &str, size| {
            let range = RangeRequest::from_header(header).unwrap_or_default().resolve(size).ok()?;
            Some(range.offset..range.offset + range.length)
        };
        assert_eq!(resolve("bytes=2-4", 10), Some(2..5));
        assert_eq!(resolve("Bytes = 2-", 10), Some(2..10));
        assert_eq!(resolve("bytes=0-18446744073709551615", 10), Some(0..10));
        assert_eq!(resolve("bytes=-3", 10), Some(7..10));
        assert_eq!(resolve("bytes=-30", 10), Some(0..10));
        assert_eq!(resolve("bytes=0-", 0), Some(0..0));
        assert_eq!((resolve("bytes=10-", 10), resolve("bytes=-0", 10)), (None, None));
        for ignored in ["bytes=4-2", "bytes=0-1,4-5", "lines=1-2", "bytes=-", ""] {
            assert_eq!(resolve(ignored, 10), Some(0..10), "{ignored}");
        }
        for header in ["bytes=2-4", "bytes=2-", "bytes=-3"] {
            assert_eq!(RangeRequest::from_header(header).unwrap().to_header().unwrap(), header);
        }
    }
}
