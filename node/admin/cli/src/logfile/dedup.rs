//! Suppresses repeated log lines, so that a failing retry loop does not flood the log.
//!
//! A line is a repeat if the same call site logs the same message about the same objects. Digits in the message, such
//! as a remaining time, are ignored. A line that keeps repeating is written at growing intervals, up to an hour.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The default for `SMARTNODE_LOG`. Third-party libraries are limited to errors, because they log every failed request
/// to a dead peer.
pub(crate) const DEFAULT_FILTER: &str = "error,boringtun=off,fabric=info,raft_store=info,netvirt=info,smartnode=info";

/// How long repeats are suppressed after a line is first written.
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of tracked lines. The whole table is cleared when it is full.
const LINES_MAX: usize = 1_000;
/// Fields that hold message text. All other fields identify the line's subject.
const MESSAGE_FIELDS: [&str; 4] = ["message", "error", "reason", "cause"];

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Line {
    /// The call site and all non-message fields.
    subject: String,
    /// The message, without digits.
    message: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if MESSAGE_FIELDS.contains(&field.name()) {
            let text = format!("{value:?}");
            self.message.extend(text.chars().filter(|c| !c.is_ascii_digit()));
            self.message.push('\n');
        } else {
            self.subject.push_str(&format!(" {}={value:?}", field.name()));
        }
    }
}

/// The last line that was written about a subject.
#[derive(Debug)]
struct LastLine {
    message: String,
    at: Instant,
    interval: Duration,
}

/// The last written lines, by subject.
#[derive(Debug, Default)]
struct RecentLines(BTreeMap<String, LastLine>);

impl RecentLines {
    fn should_write(&mut self, now: Instant, line: Line) -> bool {
        let mut interval = INTERVAL_MIN;
        if let Some(last) = self.0.get(&line.subject).filter(|last| last.message == line.message) {
            let elapsed = now.saturating_duration_since(last.at);
            if elapsed < last.interval {
                return false;
            }
            // The line is still repeating, so back off further.
            if elapsed < last.interval * 2 {
                interval = (last.interval * 4).min(INTERVAL_MAX);
            }
        }
        if self.0.len() >= LINES_MAX {
            self.0.clear();
        }
        self.0.insert(line.subject, LastLine { message: line.message, at: now, interval });
        true
    }
}

/// A layer that suppresses repeated lines.
#[derive(Debug, Default)]
pub(crate) struct DedupLayer {
    recent: Mutex<RecentLines>,
    /// Turns deduplication off. Set when the operator has configured a custom log filter.
    disabled: bool,
}

impl DedupLayer {
    pub(crate) fn new(disabled: bool) -> Self {
        DedupLayer { disabled, ..DedupLayer::default() }
    }
}

impl<S: Subscriber> Layer<S> for DedupLayer {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if self.disabled {
            return true;
        }
        let mut line = Line { subject: event.metadata().name().to_owned(), message: String::new() };
        event.record(&mut line);
        self.recent.lock().should_write(Instant::now(), line)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn line(subject: &str, message: &str) -> Line {
        Line { subject: subject.to_owned(), message: message.to_owned() }
    }

    #[test]
    fn a_line_that_repeats_is_written_at_growing_intervals() {
        let (mut recent, start) = (RecentLines::default(), Instant::now());
        // An operation fails every second for a day.
        let written: Vec<u64> = (0..86_400)
            .filter(|second| recent.should_write(start + Duration::from_secs(*second), line("m1", "no answer")))
            .collect();
        assert_eq!(written[..5], [0, 60, 300, 1_260, 4_860]);
        assert!(written.len() < 30, "{written:?}");
        // After a quiet period, a new repetition starts with the short interval again.
        let later = start + Duration::from_secs(200_000);
        assert!(recent.should_write(later, line("m1", "no answer")));
        assert!(recent.should_write(later + INTERVAL_MIN, line("m1", "no answer")));
    }

    #[test]
    fn a_change_is_written_at_once() {
        let (mut recent, now) = (RecentLines::default(), Instant::now());
        for message in ["n2 is down", "n2 is alive", "n2 is down"] {
            assert!(recent.should_write(now, line("n2", message)), "{message}");
        }
        assert!(recent.should_write(now, line("n3", "n2 is down")), "about another");
        assert!(!recent.should_write(now, line("n2", "n2 is down")));
    }

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Logs repeated warnings for two machines and returns the captured output.
    fn capture_log(disabled: bool) -> String {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry()
            .with(tracing_subscriber::EnvFilter::new(DEFAULT_FILTER))
            .with(DedupLayer::new(disabled))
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
        let bytes = buffer.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn logs_once_per_machine_and_filters_libraries() {
        let log = capture_log(false);
        assert_eq!(log.lines().count(), 2, "{log}");
        assert!(log.contains("a1") && log.contains("b2") && log.contains("0 s are left"), "{log}");
        assert_eq!(capture_log(true).lines().count(), 10);
    }
}
