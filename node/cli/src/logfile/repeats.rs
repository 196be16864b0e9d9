//! Suppresses repeated lines of the log: each retry reports its failure, but an operator wants to see changes.
//!
//! A line is a repetition if the same place in the code reports the same message about the same objects. Different
//! numbers, such as the remaining time, do not count. While the repetition lasts, the line is written at growing
//! intervals, up to an hour.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The default filter of `SMARTNODE_LOG`. Libraries report every message that a dead peer does not answer, so they are
/// left out.
pub const USUAL: &str = "error,boringtun=off,fabric=info,raft_store=info,netvirt=info,smartnode=info";

/// First interval for which a repeated line is suppressed.
const PAUSE: Duration = Duration::from_secs(60);
/// Longest interval.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Most lines that are remembered. When there are more, all are forgotten.
const LINES_MAX: usize = 1_000;
/// Fields with messages. All other fields name the objects that a line is about.
const WORDS: [&str; 4] = ["message", "error", "reason", "cause"];

/// A line of the log.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Line {
    /// The subject: the place in the code, and all fields without messages.
    about: String,
    /// The message, without digits.
    says: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if WORDS.contains(&field.name()) {
            let words = format!("{value:?}");
            self.says.extend(words.chars().filter(|c| !c.is_ascii_digit()));
            self.says.push('\n');
        } else {
            self.about.push_str(&format!(" {}={value:?}", field.name()));
        }
    }
}

/// The last line that was written about a subject.
#[derive(Debug)]
struct LastLine {
    says: String,
    at: Instant,
    pause: Duration,
}

/// The last written lines, by subject.
#[derive(Debug, Default)]
struct RecentLines(BTreeMap<String, LastLine>);

impl RecentLines {
    /// Whether to write a line at the time `now`.
    fn is_news(&mut self, now: Instant, line: Line) -> bool {
        let mut pause = PAUSE;
        if let Some(said) = self.0.get(&line.about).filter(|said| said.says == line.says) {
            let since = now.saturating_duration_since(said.at);
            if since < said.pause {
                return false;
            }
            // The repetition had no long gap, so the interval grows.
            if since < said.pause * 2 {
                pause = (said.pause * 4).min(PAUSE_MAX);
            }
        }
        if self.0.len() >= LINES_MAX {
            self.0.clear();
        }
        self.0.insert(line.about, LastLine { says: line.says, at: now, pause });
        true
    }
}

/// A layer that suppresses repeated lines.
#[derive(Debug, Default)]
pub struct Repeats {
    memory: Mutex<RecentLines>,
    /// Whether to write all lines, as for an operator who has set the filter.
    all: bool,
}

impl Repeats {
    /// Creates the layer. With `all`, no line is suppressed.
    pub fn new(all: bool) -> Self {
        Repeats { all, ..Repeats::default() }
    }
}

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if self.all {
            return true;
        }
        let mut line = Line { about: event.metadata().name().to_owned(), says: String::new() };
        event.record(&mut line);
        self.memory.lock().unwrap_or_else(PoisonError::into_inner).is_news(Instant::now(), line)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn line(about: &str, says: &str) -> Line {
        Line { about: about.to_owned(), says: says.to_owned() }
    }

    #[test]
    fn a_line_that_repeats_is_written_at_growing_intervals() {
        let (mut memory, begun) = (RecentLines::default(), Instant::now());
        // An operation fails every second for a day.
        let written: Vec<u64> = (0..86_400)
            .filter(|second| memory.is_news(begun + Duration::from_secs(*second), line("m1", "no answer")))
            .collect();
        assert_eq!(written[..5], [0, 60, 300, 1_260, 4_860]);
        assert!(written.len() < 30, "{written:?}");
        // After a quiet period, a new repetition starts with the short interval again.
        let later = begun + Duration::from_secs(200_000);
        assert!(memory.is_news(later, line("m1", "no answer")));
        assert!(memory.is_news(later + PAUSE, line("m1", "no answer")));
    }

    #[test]
    fn a_change_is_written_at_once() {
        let (mut memory, now) = (RecentLines::default(), Instant::now());
        for says in ["n2 is down", "n2 is alive", "n2 is down"] {
            assert!(memory.is_news(now, line("n2", says)), "{says}");
        }
        assert!(memory.is_news(now, line("n3", "n2 is down")), "about another");
        assert!(!memory.is_news(now, line("n2", "n2 is down")));
    }

    #[derive(Clone, Default)]
    struct Page(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Page {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The log of a machine that fails repeatedly.
    fn log_of(all: bool) -> String {
        let page = Page::default();
        let writer = page.clone();
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry()
            .with(tracing_subscriber::EnvFilter::new(USUAL))
            .with(Repeats::new(all))
            .with(lines);
        tracing::subscriber::with_default(subscriber, || {
            for left in 0..5 {
                for machine in ["a1", "b2"] {
                    tracing::warn!(target: "smartnode::test", machine, reason = %format!("{left} s are left"), "waits");
                }
                tracing::info!(target: "openraft", "state: {left}");
                tracing::warn!(target: "chitchat", "failed to gossip");
            }
        });
        let bytes = page.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn each_machine_is_told_of_once_and_libraries_are_silent() {
        let log = log_of(false);
        assert_eq!(log.lines().count(), 2, "{log}");
        assert!(log.contains("a1") && log.contains("b2") && log.contains("0 s are left"), "{log}");
        assert_eq!(log_of(true).lines().count(), 10);
    }
}
