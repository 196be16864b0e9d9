//! A readable timeline of a run: filtered events in order, as text or JSON lines.
//!
//! A node filter keeps that node's events and those that mention it. A machine filter matches both the name and the id;
//! it learns one from the other when the machine is created. Violations are always shown. Packets are shown only on
//! request, since there are thousands per second.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;

use crate::ids::HostId;
use crate::limits::NAMES_LISTED_MAX;
use crate::trace::{Record, TraceSink};
use crate::trace_events::{MachineCreated, NodeStarted};

/// Shortest id prefix that matches an id.
pub const ID_PREFIX_CHARS_MIN: usize = 8;

#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Only events that concern this node.
    pub node: Option<HostId>,
    /// Only events that concern this machine: its name, or a prefix of its id.
    pub machine: Option<String>,
    /// Show packets as well.
    pub packets: bool,
    /// JSON lines instead of text.
    pub json: bool,
}

/// The machines seen in creation events. Used after the run to explain a machine filter that matched nothing.
#[derive(Debug, Default)]
struct MachineMentions {
    /// Whether any machine matched the filter.
    matched: bool,
    /// Names of the machines that were created.
    names: BTreeSet<String>,
}

/// A shared handle that reports whether the machine filter matched.
#[derive(Debug, Clone, Default)]
pub struct MachineSearch(Arc<Mutex<MachineMentions>>);

impl MachineSearch {
    /// Whether any machine matched the filter.
    pub fn matched(&self) -> bool {
        self.0.lock().matched
    }

    /// Names of the machines created in the run, up to `NAMES_LISTED_MAX`.
    pub fn names(&self) -> Vec<String> {
        self.0.lock().names.iter().cloned().collect()
    }
}

/// Writes a run's events.
#[derive(Debug)]
pub struct Timeline<W> {
    out: W,
    filter: Filter,
    /// The filtered machine's name and ids.
    machine_aliases: Vec<String>,
    /// The filtered host's name and every node id that it has had.
    node_aliases: Vec<String>,
    search: MachineSearch,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').filter(|word| !word.is_empty())
}

fn matches_alias(word: &str, alias: &str) -> bool {
    let is_id = |text: &str| text.len() >= ID_PREFIX_CHARS_MIN && text.bytes().all(|b| b.is_ascii_hexdigit());
    word == alias || (is_id(word) && is_id(alias) && (word.starts_with(alias) || alias.starts_with(word)))
}

impl<W: Write> Timeline<W> {
    /// Returns a timeline that writes to `out`, and a handle that reports whether the filter's machine was found.
    pub fn new(out: W, filter: Filter) -> (Self, MachineSearch) {
        let search = MachineSearch::default();
        let aliases = filter.machine.iter().cloned().collect();
        let nodes = filter.node.iter().map(HostId::to_string).collect();
        (Timeline { out, filter, machine_aliases: aliases, node_aliases: nodes, search: search.clone() }, search)
    }

    /// Adds the node id from a start event of the filtered host to `node_aliases`.
    fn track_node(&mut self, host: HostId, message: &str) {
        let id = NodeStarted::parse_id(message);
        if let Some(id) =
            id.filter(|id| self.filter.node == Some(host) && !self.node_aliases.iter().any(|known| known == id))
        {
            self.node_aliases.push(id.to_owned());
        }
    }

    /// Remembers the machine that an event created.
    fn track_machine(&mut self, message: &str) {
        let Some(MachineCreated { name, id }) = MachineCreated::find(message) else { return };
        let both = [name, id];
        let is_match = both.iter().any(|word| self.machine_aliases.iter().any(|alias| matches_alias(word, alias)));
        if is_match {
            self.machine_aliases.extend(both.map(str::to_owned));
            self.machine_aliases.dedup();
        }
        let mut mentions = self.search.0.lock();
        mentions.matched |= is_match;
        if mentions.names.len() < NAMES_LISTED_MAX {
            mentions.names.insert(name.to_owned());
        }
    }

    fn passes_filter(&self, host: HostId, message: &str) -> bool {
        let mentions = |names: &[String]| words(message).any(|word| names.iter().any(|name| matches_alias(word, name)));
        let node = self.filter.node.is_none_or(|node| host == node || mentions(&self.node_aliases));
        node && (self.filter.machine.is_none() || mentions(&self.machine_aliases))
    }

    fn write_line(&mut self, at_us: u64, source: &str, kind: &str, message: &str) -> io::Result<()> {
        if self.filter.json {
            let line = json!({ "at_us": at_us, "place": source, "kind": kind, "what": message });
            return writeln!(self.out, "{line}");
        }
        let (seconds, millis) = (at_us / 1_000_000, at_us / 1_000 % 1_000);
        let mark = if kind == "violation" { "VIOLATION " } else { "" };
        writeln!(self.out, "{seconds:>5}.{millis:03} {source:<6} {mark}{message}")
    }
}

impl<W: Write + Send> TraceSink for Timeline<W> {
    fn write(&mut self, at_us: u64, record: &Record<'_>) -> io::Result<()> {
        match record {
            Record::Packet { from, to, outcome, bytes } => {
                let is_match = self.filter.node.is_none_or(|node| node == *from || node == *to);
                if !self.filter.packets || !is_match {
                    return Ok(());
                }
                let message = format!("{} bytes to {to}: {outcome:?}", bytes.len());
                self.write_line(at_us, &from.to_string(), "packet", &message)
            }
            Record::Event(host, message) => {
                self.track_node(*host, message);
                self.track_machine(message);
                if !self.passes_filter(*host, message) {
                    return Ok(());
                }
                let source = if host.0 == 0 { "world".to_owned() } else { host.to_string() };
                self.write_line(at_us, &source, "event", message)
            }
            Record::Script { line, facts, .. } => {
                self.write_line(at_us, "world", "script", &format!("{line} ({facts})"))
            }
            Record::Violation(message) => self.write_line(at_us, "world", "violation", message),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::PacketOutcome;

    const ID: &str = "00112233445566778899aabbccddeeff";

    fn render(filter: Filter) -> (String, MachineSearch) {
        let mut out = Vec::new();
        let (mut timeline, search) = Timeline::new(&mut out, filter);
        let outcome = PacketOutcome::Lost;
        timeline.write(900, &Record::Packet { from: HostId(1), to: HostId(2), outcome, bytes: b"abc" }).unwrap();
        let created = format!("operator create-machine default/web as {ID}: Ok(7)");
        for (at_us, host, message) in [
            (1_000_000, 1, created.as_str()),
            (1_200_000, 0, "Pause(h2, 400)"),
            (1_500_000, 2, "machine 0011223344 runs in epoch 1"),
            (1_600_000, 12, "boots for the 1. time"),
        ] {
            timeline.write(at_us, &Record::Event(HostId(host), message)).unwrap();
        }
        timeline.write(2_000_000, &Record::Violation("I1: two")).unwrap();
        (String::from_utf8(out).unwrap(), search)
    }

    #[test]
    fn machine_filter_follows_name_and_id() {
        let (text, search) = render(Filter { machine: Some("web".to_owned()), ..Filter::default() });
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert_eq!(lines[1], "    1.500 h2     machine 0011223344 runs in epoch 1");
        assert_eq!(lines[2], "    2.000 world  VIOLATION I1: two");
        assert!(search.matched());
        let (text, search) = render(Filter { machine: Some("db".to_owned()), ..Filter::default() });
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(!search.matched());
        assert_eq!(search.names(), ["web"]);
    }

    #[test]
    fn node_filter_keeps_own_events_and_mentions() {
        let (text, _) = render(Filter { node: Some(HostId(2)), packets: true, ..Filter::default() });
        let sources: Vec<&str> = text.lines().map(|line| line.split_whitespace().nth(1).unwrap()).collect();
        assert_eq!(sources, ["h1", "world", "h2", "world"], "{text}");
        let (text, _) = render(Filter { node: Some(HostId(1)), ..Filter::default() });
        assert_eq!(text.lines().count(), 2, "h12 is another: {text}");
    }

    #[test]
    fn node_filter_matches_node_id() {
        let mut out = Vec::new();
        let (mut timeline, _) = Timeline::new(&mut out, Filter { node: Some(HostId(2)), ..Filter::default() });
        for (host, message) in [
            (1, "node 0011223344 runs"),
            (2, "node 5566778899 runs"),
            (1, "operator moves web to 5566778899"),
            (2, "operator moves web to 0011223344"),
            (1, "operator moves web to 0011223344"),
        ] {
            timeline.write(0, &Record::Event(HostId(host), message)).unwrap();
        }
        let text = String::from_utf8(out).unwrap();
        let sources: Vec<&str> = text.lines().map(|line| line.split_whitespace().nth(1).unwrap()).collect();
        assert_eq!(sources, ["h2", "h1", "h2"], "{text}");
    }

    #[test]
    fn json_lines_are_json() {
        let (text, _) = render(Filter { json: true, ..Filter::default() });
        let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(last["kind"], "violation");
        assert_eq!(last["at_us"], 2_000_000);
    }
}
