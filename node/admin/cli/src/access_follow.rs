//! `logs --access --follow`: repeats a search over overlapping periods, and prints each line once.

use std::collections::BTreeMap;
use std::time::Duration;

use smartnode_api_types::failure::Class;
use smartnode_api_types::ops::{Call, SearchAccessLog, SearchLogsQuery};
use smartnode_api_types::types::{LogMatch, LogMatches};
use smartnode_settings::error::Result;
use tokio::time::{Instant, sleep};

use super::flags::Output;
use super::output;
use super::session::Session;
use super::streams::format_timestamp;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Covers late writes and the clock differences of ingress nodes.
const OVERLAP: Duration = Duration::from_secs(10);
/// The API's limit for one search.
const PAGE_LINES: u32 = 10_000;
const SEEN_LINES_MAX: usize = 2 * PAGE_LINES as usize;

/// The lines that earlier searches returned.
#[derive(Default)]
struct SeenLines {
    /// All earlier lines count as seen.
    from_ms: u64,
    /// Equal requests can end in the same millisecond.
    counts: BTreeMap<(u64, String), usize>,
}

impl SeenLines {
    /// Whether the page was cut before it reached the lines seen so far.
    fn has_gap_before(&self, page: &LogMatches) -> bool {
        let next_ms = self.counts.last_key_value().map_or(0, |((at_ms, _), _)| at_ms.saturating_add(1));
        page.more_before_ms.is_some_and(|cut_ms| cut_ms > next_ms.max(self.from_ms))
    }

    /// Records the lines, and returns the new ones.
    fn add(&mut self, mut lines: Vec<LogMatch>) -> Vec<LogMatch> {
        let mut in_page = BTreeMap::<(u64, String), usize>::new();
        lines.retain(|line| line.at_ms >= self.from_ms);
        lines.retain(|line| {
            let key = (line.at_ms, line.text.clone());
            let (count, seen) = (in_page.entry(key.clone()).or_default(), self.counts.entry(key).or_default());
            *count += 1;
            let is_new = *count > *seen;
            *seen += usize::from(is_new);
            is_new
        });
        while self.counts.len() > SEEN_LINES_MAX
            && let Some(((at_ms, _), _)) = self.counts.pop_first()
        {
            self.from_ms = self.from_ms.max(at_ms.saturating_add(1));
        }
        lines
    }
}

/// Returns false when the reader has closed the pipe.
fn print_lines(format: Output, lines: &[LogMatch]) -> Result<bool> {
    let render = |line: &LogMatch| match format {
        Output::Json => serde_json::to_string(line).unwrap_or_default() + "\n",
        Output::Yaml => output::yaml_document(line),
        _ => format!("{}  {}  {}\n", format_timestamp(line.at_ms), line.machine, line.text),
    };
    output::try_print(&lines.iter().map(render).collect::<String>())
}

/// Updates the nodes that do not respond, and describes each change.
fn track_unreachable(known: &mut Vec<String>, page: &LogMatches, now_ms: u64) -> Vec<String> {
    let (mut current, time) = (page.unreachable.to_vec(), format_timestamp(now_ms));
    if page.partial && current.is_empty() {
        // Tenants do not see node names.
        current.push("an ingress node".to_owned());
    }
    let failed = current.iter().filter(|node| !known.contains(node));
    let failed = failed.map(|node| format!("warning: {node} did not respond at {time}; its lines may be missing"));
    let recovered = known.iter().filter(|node| !current.contains(node));
    let messages = failed.chain(recovered.map(|node| format!("{node} responded again at {time}"))).collect();
    *known = current;
    messages
}

/// The search that precedes the new lines.
pub(crate) struct Backlog {
    pub page: LogMatches,
    pub searched_at: Instant,
    pub since_ms: u64,
    /// False for `--tail 0`.
    pub is_shown: bool,
}

/// `search` must select neither a period nor a number of lines.
pub(crate) async fn follow(session: &mut Session, search: Call<SearchAccessLog>, backlog: Backlog) -> Result<()> {
    let Backlog { mut page, mut searched_at, since_ms, is_shown } = backlog;
    let (mut seen, mut unreachable) = (SeenLines::default(), Vec::<String>::new());
    let mut lines = seen.add(std::mem::take(&mut page.lines));
    lines.retain(|_| is_shown);
    seen.from_ms = since_ms.max(page.more_before_ms.unwrap_or(0));
    while print_lines(session.global.output, &lines)? {
        for message in track_unreachable(&mut unreachable, &page, output::now_ms()) {
            output::print_diagnostic(&message);
        }
        (page, searched_at) = next_page(session, &search, searched_at).await?;
        if seen.has_gap_before(&page) {
            output::print_diagnostic("warning: skipped lines that arrived too fast; select a route, or use --search");
        }
        lines = seen.add(std::mem::take(&mut page.lines));
    }
    Ok(())
}

/// Also returns when the search started. Retries an unreachable node until `--timeout`.
async fn next_page(
    session: &mut Session,
    search: &Call<SearchAccessLog>,
    previous: Instant,
) -> Result<(LogMatches, Instant)> {
    let first_attempt = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        // An age does not depend on this host's clock.
        let (started_at, age) = (Instant::now(), format!("{}ms", (previous.elapsed() + OVERLAP).as_millis()));
        let call = search.clone().with(SearchLogsQuery::SINCE, age.as_str()).with(SearchLogsQuery::LINES, PAGE_LINES);
        match session.client.call(call).await {
            Err(failure) if failure.class == Class::Unreachable && first_attempt.elapsed() < session.global.timeout => {
            }
            // Continue across `down` and `up`.
            Err(failure) if failure.class == Class::NotFound => return Ok((LogMatches::default(), started_at)),
            page => return Ok((page?, started_at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(seen: &mut SeenLines, times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let line = |at_ms| LogMatch { at_ms, machine: "web".into(), stderr: false, text: "GET".into() };
        seen.add(times.into_iter().map(line).collect()).iter().map(|line| line.at_ms).collect()
    }

    #[test]
    fn late_and_equal_lines_are_printed_once() {
        let mut seen = SeenLines { from_ms: 2, ..SeenLines::default() };
        assert_eq!(add(&mut seen, [1, 2, 5, 5]), [2, 5, 5]);
        assert!(add(&mut seen, [5]).is_empty());
        assert_eq!(add(&mut seen, [2, 3, 5, 5, 5, 6]), [3, 5, 6]);
        let cut_at = |at_ms| LogMatches { more_before_ms: Some(at_ms), ..LogMatches::default() };
        assert!(!seen.has_gap_before(&cut_at(7)) && seen.has_gap_before(&cut_at(8)));
    }

    #[test]
    fn unreachable_nodes_and_their_recovery_are_reported_once() {
        let hidden = LogMatches { partial: true, ..LogMatches::default() };
        let named = LogMatches { unreachable: vec!["n2".to_owned()].into(), ..hidden.clone() };
        let mut known = Vec::new();
        let mut report = |page: &LogMatches| track_unreachable(&mut known, page, 0).concat();
        assert!(report(&named).starts_with("warning: n2 did not respond at "));
        assert_eq!(report(&named), "");
        assert!(report(&LogMatches::default()).starts_with("n2 responded again at "));
        assert!(report(&hidden).starts_with("warning: an ingress node did not"));
    }

    #[test]
    fn forgotten_lines_are_not_repeated() {
        let mut seen = SeenLines::default();
        add(&mut seen, 0..SEEN_LINES_MAX as u64 + 5);
        assert_eq!(seen.counts.len(), SEEN_LINES_MAX);
        assert!(add(&mut seen, 0..10).is_empty());
    }
}
