//! Formats benchmark results, without IO. A "peer" is another system that is measured for comparison. `make bench`
//! prints the results, and a test checks that the generated sections of the manual match the committed ones.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// Start of the generated section of a [`Page`].
pub const BEGIN_MARKER: &str = "<!-- benchmarks: written by `make bench RECORD=1` -->";
/// End of that section.
pub const END_MARKER: &str = "<!-- end of benchmarks -->";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Statistic {
    Median,
    P95,
    P99,
    Max,
}

/// The threshold that a statistic should meet.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Bound {
    AtMost(f64),
    AtLeast(f64),
    /// At most the same statistic of the first peer, in the same run.
    AtMostPeer,
    /// At least the same statistic of the first peer, in the same run.
    AtLeastPeer,
    /// At least this multiple of the same statistic of the first peer, in the same run.
    AtLeastPeerTimes(f64),
}

/// A performance target for a row.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Goal {
    pub statistic: Statistic,
    pub bound: Bound,
}

impl Goal {
    pub fn at_most(statistic: Statistic, value: f64) -> Self {
        Goal { statistic, bound: Bound::AtMost(value) }
    }

    pub fn at_least(statistic: Statistic, value: f64) -> Self {
        Goal { statistic, bound: Bound::AtLeast(value) }
    }

    pub fn at_most_peer(statistic: Statistic) -> Self {
        Goal { statistic, bound: Bound::AtMostPeer }
    }

    pub fn at_least_peer(statistic: Statistic) -> Self {
        Goal { statistic, bound: Bound::AtLeastPeer }
    }
}

/// Another system, measured in the same run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Peer<T> {
    Measured {
        /// Name and version.
        name: String,
        /// Raw samples, or their summary.
        got: T,
    },
    /// The peer could not be measured.
    Missing { name: String, reason: String },
}

/// One measured quantity. `T` is either the raw samples or their [`Summary`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row<T = Vec<f64>> {
    pub id: String,
    /// Name of the benchmark that produces this row, as in `make bench ROW=name`. Set by the benchmark runner.
    pub group: String,
    /// Position among that benchmark's rows. Set by the benchmark runner.
    #[serde(default)]
    pub place: usize,
    /// The commit that was measured. Set by the benchmark runner.
    pub commit: String,
    /// The row's title, which describes the measured quantity.
    pub what: String,
    /// `ms`, `MiB`, `1/s`, ...
    pub unit: String,
    pub aims: Vec<Goal>,
    /// The samples of smartnode, or their summary.
    pub ours: T,
    /// Results of other systems. Goals are compared with the first one that was measured.
    pub peers: Vec<Peer<T>>,
    /// Notes needed to interpret the results.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// Number of samples.
    pub count: usize,
    pub min: f64,
    pub median: f64,
    /// 95th percentile, nearest rank.
    pub p95: f64,
    /// 99th percentile.
    pub p99: f64,
    pub max: f64,
}

impl Summary {
    /// Summarises samples, in any order. All figures are zero when there are none.
    pub fn of(samples: &[f64]) -> Self {
        let mut sorted = samples.to_vec();
        sorted.sort_by(f64::total_cmp);
        let rank = |percent: usize| {
            let at = (percent * sorted.len()).div_ceil(100).max(1);
            sorted.get(at - 1).copied().unwrap_or(0.0)
        };
        Summary { count: sorted.len(), min: rank(0), median: rank(50), p95: rank(95), p99: rank(99), max: rank(100) }
    }

    pub fn get(&self, statistic: Statistic) -> f64 {
        match statistic {
            Statistic::Median => self.median,
            Statistic::P95 => self.p95,
            Statistic::P99 => self.p99,
            Statistic::Max => self.max,
        }
    }
}

impl Row {
    /// A row without samples yet.
    pub fn new(id: &str, title: &str, unit: &str, goals: &[Goal]) -> Self {
        let (id, title, unit) = (id.to_owned(), title.to_owned(), unit.to_owned());
        let (group, ours, peers, notes) = (String::new(), Vec::new(), Vec::new(), Vec::new());
        Row { id, group, place: 0, commit: String::new(), what: title, unit, aims: goals.to_vec(), ours, peers, notes }
    }

    /// Adds a peer: its samples, or the reason why there are none.
    pub fn add_peer(&mut self, name: &str, samples: anyhow::Result<Vec<f64>>) {
        let name = name.to_owned();
        self.peers.push(match samples {
            Ok(got) => Peer::Measured { name, got },
            Err(error) => Peer::Missing { name, reason: format!("{error:#}") },
        });
    }

    pub fn add_note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Returns the row with its raw samples replaced by summaries.
    pub fn summary(&self) -> Row<Summary> {
        let peer = |peer: &Peer<Vec<f64>>| match peer {
            Peer::Measured { name, got } => Peer::Measured { name: name.clone(), got: Summary::of(got) },
            Peer::Missing { name, reason } => Peer::Missing { name: name.clone(), reason: reason.clone() },
        };
        Row {
            id: self.id.clone(),
            group: self.group.clone(),
            place: self.place,
            commit: self.commit.clone(),
            what: self.what.clone(),
            unit: self.unit.clone(),
            aims: self.aims.clone(),
            ours: Summary::of(&self.ours),
            peers: self.peers.iter().map(peer).collect(),
            notes: self.notes.clone(),
        }
    }
}

/// Sorts rows into measurement order.
pub fn sort<T>(rows: &mut [Row<T>], groups: &[&str]) {
    rows.sort_by_key(|row| (groups.iter().position(|group| *group == row.group), row.place));
}

impl Row<Summary> {
    fn first_peer(&self) -> Option<&Summary> {
        self.peers.iter().find_map(|peer| match peer {
            Peer::Measured { got, .. } => Some(got),
            Peer::Missing { .. } => None,
        })
    }

    /// Whether a goal is met. A goal relative to a peer is missed if no peer was measured.
    pub fn meets(&self, goal: Goal) -> bool {
        let ours = self.ours.get(goal.statistic);
        let peer = || self.first_peer().map(|peer| peer.get(goal.statistic));
        self.ours.count > 0
            && match goal.bound {
                Bound::AtMost(value) => ours <= value,
                Bound::AtLeast(value) => ours >= value,
                Bound::AtMostPeer => peer().is_some_and(|value| ours <= value),
                Bound::AtLeastPeer => peer().is_some_and(|value| ours >= value),
                Bound::AtLeastPeerTimes(factor) => peer().is_some_and(|value| ours >= factor * value),
            }
    }

    /// Describes each goal and whether it was met.
    pub fn describe_goals(&self) -> String {
        let parts = self.aims.iter().map(|goal| {
            let name = self.peers.first().map_or("a peer", |peer| match peer {
                Peer::Measured { name, .. } | Peer::Missing { name, .. } => name,
            });
            let bound = match goal.bound {
                Bound::AtMost(value) => format!("≤ {}", self.format_value(value)),
                Bound::AtLeast(value) => format!("≥ {}", self.format_value(value)),
                Bound::AtMostPeer => format!("≤ {name}'s"),
                Bound::AtLeastPeer => format!("≥ {name}'s"),
                Bound::AtLeastPeerTimes(factor) => format!("≥ {factor} times {name}'s"),
            };
            let met = if self.meets(*goal) { "met" } else { "**missed**" };
            format!("{} {bound}: {met}", statistic_name(goal.statistic))
        });
        parts.collect::<Vec<_>>().join("; ")
    }

    fn format_value(&self, value: f64) -> String {
        let digits = if value.fract() == 0.0 || value.abs() >= 100.0 { 0 } else { 2 };
        format!("{value:.digits$} {}", self.unit).trim_end().to_owned()
    }

    /// Formats the median and every other statistic that a goal uses.
    fn format_summary(&self, summary: &Summary) -> String {
        if summary.count == 1 {
            return self.format_value(summary.median);
        }
        let mut statistics = vec![Statistic::Median];
        statistics.extend(self.aims.iter().map(|goal| goal.statistic));
        if statistics.iter().all(|statistic| *statistic == Statistic::Median) {
            statistics.push(Statistic::P95);
        }
        let mut parts: Vec<String> = Vec::new();
        for statistic in statistics {
            let next = format!("{} {}", statistic_name(statistic), self.format_value(summary.get(statistic)));
            if !parts.contains(&next) {
                parts.push(next);
            }
        }
        format!("{} (n={})", parts.join(", "), summary.count)
    }

    fn cells(&self) -> [String; 6] {
        let peers = self.peers.iter().map(|peer| match peer {
            Peer::Measured { name, got } => format!("{name}: {}", self.format_summary(got)),
            Peer::Missing { name, reason } => format!("{name}: not measured, {reason}"),
        });
        let peers = peers.collect::<Vec<_>>().join("; ");
        let peers = if peers.is_empty() { "-".to_owned() } else { peers };
        let command = format!("make bench ROW={}", self.group);
        [self.what.clone(), self.format_summary(&self.ours), self.describe_goals(), peers, command, self.commit.clone()]
    }
}

fn statistic_name(statistic: Statistic) -> &'static str {
    match statistic {
        Statistic::Median => "median",
        Statistic::P95 => "p95",
        Statistic::P99 => "p99",
        Statistic::Max => "max",
    }
}

/// The committed results: the host, and a summary of each row.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Results {
    /// The host on which the figures were measured.
    pub host: String,
    /// The rows, in the order of the run.
    pub rows: Vec<Row<Summary>>,
}

impl Results {
    /// Replaces all groups that were measured again. If the host changed, the remaining rows get a note naming the old
    /// host.
    pub fn merge(self, host: String, fresh: Vec<Row<Summary>>) -> Self {
        let host_note = (self.host != host).then(|| format!("Measured on {}", self.host));
        let measured = |row: &Row<Summary>| fresh.iter().any(|new| new.group == row.group);
        let mut rows: Vec<_> = self.rows.into_iter().filter(|row| !measured(row)).collect();
        for row in rows.iter_mut().filter(|row| !row.notes.iter().any(|note| note.starts_with("Measured on "))) {
            row.notes.extend(host_note.clone());
        }
        rows.extend(fresh);
        Results { host, rows }
    }
}

const COLUMNS: [&str; 5] = ["measurement", "smartnode", "compared with", "command", "commit"];

/// A page of the manual with a generated table of results.
#[derive(Debug, Clone, Copy)]
pub struct Page {
    /// The path in the repository.
    pub path: &'static str,
    /// Whether the page has the headline rows, or all others.
    has_headlines: bool,
}

/// The figures page and its appendix.
pub const PAGES: [Page; 2] = [
    Page { path: "docs/reference/figures.md", has_headlines: true },
    Page { path: "docs/reference/benchmarks.md", has_headlines: false },
];

/// Ids of the rows on the figures page.
const HEADLINES: [&str; 13] = [
    "join",
    "death",
    "failover",
    "database",
    "writes-64",
    "leader",
    "create",
    "move",
    "move-live",
    "pgbench-ratio",
    "ingress-ratio",
    "idle-memory",
    "overlay-tcp-ratio",
];

/// Renders the rows for a terminal, one block each, since the text is too long for columns.
pub fn render_text(rows: &[Row<Summary>]) -> String {
    let mut text = String::new();
    for row in rows {
        let [what, ours, goal, peers, command, _] = row.cells();
        let _ = writeln!(text, "{:<13} {what}", row.id);
        for (name, value) in [("smartnode", ours), ("target", goal.replace("**", "")), ("peer", peers)] {
            let _ = writeln!(text, "{:14}{name:<10} {value}", "");
        }
        for note in &row.notes {
            let _ = writeln!(text, "{:14}{:<10} {note}", "", "note");
        }
        let _ = writeln!(text, "{:14}{:<10} {command}", "", "command");
    }
    text
}

/// The generated section of a page, including its markers.
fn render_section(page: Page, results: &Results) -> String {
    if results.rows.is_empty() {
        return format!("{BEGIN_MARKER}\n\nNo run is recorded yet.\n\n{END_MARKER}\n");
    }
    let rows: Vec<_> = results.rows.iter().filter(|row| HEADLINES.contains(&&*row.id) == page.has_headlines).collect();
    let mut notes = Vec::new();
    let table = render_table(&rows, &mut notes);
    let host = format!("Host: {}, unless a [note](#method) names another.", results.host);
    let mut text = format!("{BEGIN_MARKER}\n\n## Results\n\n{host}\n\n{table}\n## Method\n\n");
    for (at, note) in notes.iter().enumerate() {
        let _ = writeln!(text, "{}. {note}", at + 1);
    }
    let _ = writeln!(text, "\n{END_MARKER}");
    text
}

/// Renders a Markdown table without the goals, and appends its new footnotes to `notes`.
fn render_table(rows: &[&Row<Summary>], notes: &mut Vec<String>) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let mut text = line(&COLUMNS.map(str::to_owned));
    text += &line(&COLUMNS.map(|_| "---".to_owned()));
    for row in rows {
        let [what, ours, _, peers, command, commit] = row.cells().map(|cell| cell.replace('|', "\\|"));
        let mut cells = [what, ours, peers, format!("`{command}`"), commit];
        for note in &row.notes {
            if !notes.contains(note) {
                notes.push(note.clone());
            }
            let at = notes.iter().position(|other| other == note).unwrap_or_default() + 1;
            let _ = write!(cells[0], " [{at}]");
        }
        text += &line(&cells);
    }
    text
}

/// Replaces the generated section in the text of a page. Returns `None` if it has no markers.
pub fn replace_section(page: Page, text: &str, results: &Results) -> Option<String> {
    let (before, rest) = text.split_once(BEGIN_MARKER)?;
    let (_, after) = rest.split_once(END_MARKER)?;
    Some(format!("{before}{}{}", render_section(page, results), after.strip_prefix('\n').unwrap_or(after)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row() -> Row {
        let aims = [Goal::at_most(Statistic::Median, 40.0), Goal::at_most_peer(Statistic::P95)];
        let mut row = Row::new("join", "join a node", "ms", &aims);
        (row.group, row.commit) = ("join".into(), "0123abcd".into());
        row.ours = vec![30.0, 10.0, 20.0, 50.0];
        row.add_peer("LXD", Ok(vec![45.0]));
        row
    }

    #[test]
    fn statistics_are_by_nearest_rank() {
        let hundred: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        let summary = Summary::of(&hundred);
        assert_eq!((summary.min, summary.median, summary.p95), (1.0, 50.0, 95.0));
        assert_eq!((summary.p99, summary.max, summary.count), (99.0, 100.0, 100));
        let one = Summary::of(&[7.0]);
        assert_eq!((one.min, one.median, one.p99, one.max), (7.0, 7.0, 7.0, 7.0));
        assert_eq!(Summary::of(&[]).median, 0.0);
        assert_eq!(Summary::of(&[3.0, 1.0, 2.0]).median, 2.0);
    }

    #[test]
    fn goals_compare_their_statistic_with_value_or_peer() {
        let summary = row().summary();
        assert!(summary.meets(summary.aims[0]), "the median is 20");
        assert!(!summary.meets(summary.aims[1]), "p95 is 50, the peer's 45");
        assert_eq!(summary.describe_goals(), "median ≤ 40 ms: met; p95 ≤ LXD's: **missed**");
        let mut alone = row();
        alone.peers.clear();
        alone.add_peer("LXD", Err(anyhow::anyhow!("lxd: not found")));
        let alone = alone.summary();
        assert!(!alone.meets(alone.aims[1]), "without a peer nothing is proven");
        let mut none = row();
        none.ours.clear();
        assert!(!none.summary().meets(Goal::at_most(Statistic::Max, 1.0)), "no samples prove nothing");
        let times = |factor| summary.meets(Goal { statistic: Statistic::Max, bound: Bound::AtLeastPeerTimes(factor) });
        assert!(times(1.1) && !times(1.2));
        let more = Goal::at_least(Statistic::Median, 20.0);
        assert!(summary.meets(more) && !summary.meets(Goal::at_least_peer(Statistic::Median)));
    }

    #[test]
    fn text_has_value_target_peer_and_command() {
        let mut measured = row();
        measured.add_note("typed to schedulable");
        let text = render_text(&[measured.summary()]);
        let words = ["median 20 ms", "p95 50 ms", "(n=4)", "missed", "LXD: 45 ms", "typed to", "make bench ROW=join"];
        for word in words {
            assert!(text.contains(word), "no {word:?} in {text}");
        }
    }

    #[test]
    fn rows_sort_in_measurement_order() {
        let of = |group: &str, place: usize, id: &str| Row { group: group.into(), place, ..Row::new(id, "", "", &[]) };
        let mut rows = [
            of("idle", 1, "idle-cpu"),
            of("idle", 0, "idle-memory"),
            of("writes", 1, "writes-16"),
            of("writes", 3, "writes-256"),
            of("writes", 2, "writes-64"),
            of("writes", 0, "writes-1"),
        ];
        sort(&mut rows, &["join", "writes", "idle"]);
        let ids = rows.each_ref().map(|row| row.id.as_str());
        assert_eq!(ids, ["writes-1", "writes-16", "writes-64", "writes-256", "idle-memory", "idle-cpu"]);
    }

    #[test]
    fn merge_keeps_rows_that_were_not_remeasured() {
        let of = |group: &str, what: &str| Row { group: group.into(), ..Row::new("id", what, "", &[]) }.summary();
        let previous = Results { host: "old".into(), rows: vec![of("join", "kept"), of("idle", "gone")] };
        let merged = previous.merge("new".into(), vec![of("idle", "new")]);
        let rows: Vec<_> = merged.rows.iter().map(|row| (row.what.as_str(), row.notes.len())).collect();
        assert_eq!((merged.host.as_str(), rows), ("new", vec![("kept", 1), ("new", 0)]));
        let again = merged.merge("third".into(), vec![]);
        assert_eq!(again.rows[0].notes, ["Measured on old"]);
    }

    #[test]
    fn each_row_is_on_one_page_without_its_goals() {
        let rows = vec![Row::new("drain", "drain a node", "ms", &[]).summary(), row().summary()];
        let results = Results { host: "a host".into(), rows };
        let [headlines, others] = PAGES.map(|page| render_section(page, &results));
        assert!(headlines.contains("join a node") && !headlines.contains("drain a node"), "{headlines}");
        assert!(others.contains("drain a node") && !others.contains("join a node"), "{others}");
        assert!(!headlines.contains("missed"), "{headlines}");
    }

    #[test]
    fn section_replacement_is_complete_and_idempotent() {
        let mut noted = row();
        noted.add_note("one | two");
        let results = Results { host: "a host".into(), rows: vec![noted.summary()] };
        let page = format!("before\n\n{BEGIN_MARKER}\nold\n{END_MARKER}\nafter\n");
        let once = replace_section(PAGES[0], &page, &results).unwrap();
        assert!(once.starts_with("before\n\n") && once.ends_with("\nafter\n") && !once.contains("old"), "{once}");
        assert!(once.contains("| join a node [1] | median 20 ms") && once.contains("1. one | two"), "{once}");
        assert!(once.contains("| `make bench ROW=join` | 0123abcd |"), "{once}");
        assert_eq!(replace_section(PAGES[0], &once, &results).unwrap(), once);
        assert_eq!(replace_section(PAGES[0], "no marks", &results), None);
        let json = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<Results>(&json).unwrap(), results);
    }
}
