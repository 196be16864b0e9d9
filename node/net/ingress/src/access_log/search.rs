//! Finds the newest matching lines of a node, and merges those of several nodes.
#![expect(clippy::disallowed_methods, reason = "access logs are not simulated")]

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::{fs, io};

use fabric::model::Name;
use fabric::{HIDDEN, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_http_proxy::access_log::LINE_BYTES_MAX;

use super::files::AccessLogFiles;

/// Keeps a response within the size of a frame.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The route of a line that reports dropped lines.
const ANY_ROUTE: &str = "-";

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AccessQueryV1 {
    pub tenant: Name,
    /// The tenant's creation stamp.
    pub created_ms: u64,
    /// The tenant's creation or the start of its retention, in cluster time.
    pub visible_from_ms: u64,
    /// A case-insensitive substring.
    pub text: String,
    /// `None` selects all routes. A final slash selects exactly one route. Other entries also match as URL prefixes.
    pub routes: Option<Vec<String>>,
    pub since_us: u64,
    /// Exclusive.
    pub until_us: u64,
    pub limit: u32,
    /// The names and addresses of nodes that the reader must not see, sorted.
    pub hidden: Vec<String>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessLinesV1 {
    /// Unix microseconds and text, oldest first.
    pub lines: Vec<(u64, String)>,
    /// More matches exist before this time.
    pub more_before_us: Option<u64>,
}

records!(AccessQueryV1 = (980, 1), AccessLinesV1 = (981, 1));

impl AccessQueryV1 {
    fn selects(&self, route: &str, line: &str) -> bool {
        let has_url = |wanted: &str| {
            let rest = line.split_once("://").and_then(|(_, url)| url.strip_prefix(wanted));
            !wanted.ends_with('/') && rest.is_some_and(|rest| rest.starts_with(['/', ' ']))
        };
        let host = route.split_once('/').map_or(route, |(host, _)| host);
        let matches = |wanted: &String| wanted == host || wanted.trim_end_matches('/') == route || has_url(wanted);
        route == ANY_ROUTE || self.routes.as_ref().is_none_or(|routes| routes.iter().any(matches))
    }

    /// A node appears as the client if a machine sent the request, and as the host on the default route.
    fn redact<'a>(&self, route: &str, line: &'a str) -> Cow<'a, str> {
        let is_hidden = |word: &str| self.hidden.binary_search_by(|it| it.as_str().cmp(word)).is_ok();
        let Some((client, rest)) = line.split_once(' ') else { return line.into() };
        let Some((method, url)) = rest.split_once("://") else { return line.into() };
        let (host, rest) = url.split_at(url.find(['/', ' ', '*']).unwrap_or(url.len()));
        let hides_host = route.split('/').next() != Some(host) && is_hidden(host.trim_matches(['[', ']']));
        if !hides_host && !is_hidden(client) {
            return line.into();
        }
        let (client, host) = (if is_hidden(client) { HIDDEN } else { client }, if hides_host { HIDDEN } else { host });
        format!("{client} {method}://{host}{rest}").into()
    }
}

/// Keeps the newest lines. A page never ends between lines with the same timestamp.
#[derive(Debug, Default)]
pub struct NewestAccessLines {
    limit: usize,
    lines: BTreeSet<(u64, String)>,
    bytes: usize,
    /// The page excludes all earlier lines.
    from_us: u64,
}

impl NewestAccessLines {
    pub fn new(limit: u32) -> Self {
        NewestAccessLines { limit: limit as usize, ..Self::default() }
    }

    /// Ignores text that the ingress cannot have written, as from a damaged file or a compromised worker.
    fn add(&mut self, at_us: u64, text: String) {
        let bytes = text.len();
        let is_valid = bytes <= LINE_BYTES_MAX && text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if is_valid && at_us >= self.from_us && self.lines.insert((at_us, text)) {
            self.bytes += bytes;
        }
        while (self.lines.len() > self.limit || self.bytes > PAGE_BYTES_MAX)
            && let (Some(&(oldest_us, _)), Some(&(newest_us, _))) = (self.lines.first(), self.lines.last())
            && oldest_us < newest_us
        {
            self.start_at(oldest_us + 1);
        }
    }

    fn start_at(&mut self, from_us: u64) {
        self.from_us = self.from_us.max(from_us);
        while self.lines.first().is_some_and(|(at_us, _)| *at_us < from_us) {
            self.bytes -= self.lines.pop_first().map_or(0, |(_, text)| text.len());
        }
    }

    pub fn merge(&mut self, page: AccessLinesV1) {
        self.start_at(page.more_before_us.unwrap_or(0));
        page.lines.into_iter().for_each(|(at_us, text)| self.add(at_us, text));
    }

    pub fn into_page(self) -> AccessLinesV1 {
        let more_before_us = (self.from_us > 0).then_some(self.from_us);
        AccessLinesV1 { lines: self.lines.into_iter().collect(), more_before_us }
    }
}

/// Returns the timestamp, route and text of a complete line.
fn parse_line(line: &str) -> Option<(u64, &str, &str)> {
    let mut parts = line.strip_suffix('\n')?.splitn(3, ' ');
    Some((parts.next()?.parse().ok()?, parts.next()?, parts.next()?))
}

impl AccessLogFiles {
    /// `skew_ms` is how far this host's clock is ahead of cluster time.
    pub fn search(&self, query: &AccessQueryV1, skew_ms: i64) -> io::Result<AccessLinesV1> {
        if !query.tenant.is_valid() || self.has_other_owner(&query.tenant, query.created_ms) {
            return Ok(AccessLinesV1::default());
        }
        let since_us = query.since_us.max(query.visible_from_ms.saturating_add_signed(skew_ms).saturating_mul(1_000));
        let (wanted, mut newest) = (query.text.to_ascii_lowercase(), NewestAccessLines::new(query.limit));
        for segment in self.segments(&query.tenant) {
            if segment.first_us >= query.until_us || segment.end_us < since_us.max(newest.from_us) {
                continue;
            }
            let bytes = match fs::read(&segment.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes?,
            };
            let content = String::from_utf8_lossy(&bytes);
            for (at_us, route, text) in content.split_inclusive('\n').rev().filter_map(parse_line) {
                if (since_us.max(newest.from_us)..query.until_us).contains(&at_us) {
                    // Redact first, or a search would confirm a guessed address.
                    let text = query.redact(route, text);
                    if query.selects(route, &text) && text.to_ascii_lowercase().contains(&wanted) {
                        newest.add(at_us, text.into_owned());
                    }
                }
            }
        }
        Ok(newest.into_page())
    }
}
