//! Progress output: a spinner on a terminal, otherwise one line per change, and a measurement every few seconds.

use std::cell::{Cell, RefCell};
use std::io::{IsTerminal, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use smartnode_api_types::types::{ByteProgress, INITIAL_PHASE, Operation, OperationState, Volume};
use tokio::time::Instant;

/// Number of printed lines that are remembered, to avoid repeating them.
const REMEMBERED_LINES_MAX: usize = 64;
/// Without a terminal, a measurement is printed this often.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(5);
const COUNTER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Starts the phase of an operation whose moves are blocked. The causes follow, separated by semicolons.
const WAITING_PHASE: &str = "waiting: ";

/// A progress indicator on stderr. Cleared when dropped.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    quiet: bool,
    /// Recently printed lines, normalized by `stable_words`.
    printed: RefCell<Vec<String>>,
    measured_at: Cell<Option<Instant>>,
}

impl Progress {
    pub(crate) fn new(quiet: bool) -> Self {
        let bar = (!quiet && std::io::stderr().is_terminal()).then(|| {
            let bar = ProgressBar::new_spinner();
            let style = ProgressStyle::with_template("{spinner} {msg} ({elapsed})");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        Progress { bar, quiet, printed: RefCell::default(), measured_at: Cell::default() }
    }

    pub(crate) fn update(&self, message: &str) {
        let message = &smartnode_settings::escape::plain(smartnode_api_types::failure::wait_reason(message));
        match &self.bar {
            Some(bar) => bar.set_message(message.to_owned()),
            None if self.quiet || !self.is_new(message) => {}
            None => drop(writeln!(anstream::stderr(), "{message}")),
        }
    }

    /// Like [`Progress::update`], for a line whose numbers keep changing.
    pub(crate) fn update_measured(&self, message: &str) {
        let message = smartnode_settings::escape::plain(message);
        match &self.bar {
            Some(bar) => bar.set_message(message),
            None if self.quiet || !self.is_due(Instant::now()) => {}
            None => drop(writeln!(anstream::stderr(), "{message}")),
        }
    }

    /// Records a measurement. Returns false if it follows the last printed one too closely.
    fn is_due(&self, now: Instant) -> bool {
        let is_due = self.measured_at.get().is_none_or(|at| now >= at + MEASUREMENT_INTERVAL);
        if is_due {
            self.measured_at.set(Some(now));
        }
        is_due
    }

    /// Records a line. Returns false if it has been printed before.
    fn is_new(&self, message: &str) -> bool {
        let (mut printed, words) = (self.printed.borrow_mut(), stable_words(message).join(" "));
        if printed.contains(&words) {
            return false;
        }
        printed.insert(0, words);
        printed.truncate(REMEMBERED_LINES_MAX);
        true
    }

    /// Hides the spinner while `print` writes to the terminal.
    pub(crate) fn suspend(&self, print: &dyn Fn()) {
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    pub(crate) fn show_operation(&self, operation: &Operation) {
        let percent = operation.progress_permille / 10;
        let span = |ms| fabric::human::duration(Duration::from_millis(ms));
        let outage =
            operation.predicted_outage_ms.map(|ms| format!(", estimated downtime {}", span(ms))).unwrap_or_default();
        let measured = operation.outage_ms.map(|ms| format!(", downtime {}", span(ms))).unwrap_or_default();
        let (kind, subject) =
            (operation.kind.trim_start_matches("site-").trim_start_matches("unit-"), &operation.subject);
        let phase = phase_label(&operation.phase);
        if self.bar.is_none() && operation.state == OperationState::Running && phase.starts_with(WAITING_PHASE) {
            // One line per cause, so that a lasting cause is not repeated whenever another one changes.
            for cause in wait_causes(phase) {
                self.update(&format!("{kind} {subject}: {WAITING_PHASE}{cause}"));
            }
            if let Some(progress) = operation.progress {
                self.update_measured(&format!("{kind} {subject}: {progress}"));
            }
            return;
        }
        if let Some(progress) = operation.progress.filter(|_| operation.state == OperationState::Running) {
            self.update_measured(&format!("{kind} {subject}: {phase}, {progress}{outage}"));
            return;
        }
        self.update(&match operation.state {
            OperationState::Running => format!("{kind} {subject}: {phase}, {percent}%{outage}"),
            OperationState::Done => format!("{kind} {subject}: done{measured}"),
            OperationState::Failed => format!("{kind} {subject}: failed (phase: {phase})"),
            OperationState::Cancelled => format!("{kind} {subject}: cancelled (phase: {phase})"),
        });
    }
}

/// Counts the bytes of work that this process does itself.
#[derive(Default)]
pub(crate) struct ByteCounter {
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl ByteCounter {
    pub(crate) fn set(&self, done_bytes: u64, total_bytes: u64) {
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
        self.done_bytes.store(done_bytes, Ordering::Relaxed);
    }

    /// Runs `work`, and shows a percentage at first, then bytes, rate and time left.
    pub(crate) async fn show_during<T>(&self, quiet: bool, label: &str, work: impl Future<Output = T>) -> T {
        let (progress, started) = (Progress::new(quiet), Instant::now());
        let mut work = pin!(work);
        loop {
            let (done, total) = (self.done_bytes.load(Ordering::Relaxed), self.total_bytes.load(Ordering::Relaxed));
            let counted = ByteProgress::new(done, total, started.elapsed());
            if counted.bytes_per_sec.is_some() {
                progress.update_measured(&format!("{label}: {counted}"));
            } else {
                progress.update(&format!("{label}: {}%", done * 100 / counted.total_bytes.max(1)));
            }
            if let Ok(result) = tokio::time::timeout(COUNTER_POLL_INTERVAL, &mut work).await {
                return result;
            }
        }
    }
}

/// Describes a volume's long tasks, if it has any.
pub(crate) fn describe_tasks(volume: &Volume) -> Option<String> {
    let tasks: Vec<String> = volume.tasks.iter().filter(|it| it.progress.is_long()).map(ToString::to_string).collect();
    (!tasks.is_empty()).then(|| tasks.join("; "))
}

fn wait_causes(phase: &str) -> Vec<&str> {
    phase.strip_prefix(WAITING_PHASE).map(|causes| causes.split("; ").collect()).unwrap_or_default()
}

/// The next step after a wait for an operation has timed out.
pub(crate) fn timeout_hint(kind: &str, phase: &str) -> &'static str {
    if kind == "drain" && phase.starts_with(WAITING_PHASE) {
        "the drain continues in the background; to accept downtime for a service that blocks it, repeat it with --force"
    } else {
        "the operation continues in the background; use --timeout 10m to wait longer"
    }
}

/// The name of an operation's phase in human-readable output.
pub(crate) fn phase_label(phase: &str) -> &str {
    if phase == INITIAL_PHASE { "starting" } else { phase }
}

/// Splits text into words and drops durations, percentages, sizes and rates, so that lines differing only in those
/// count as duplicates.
fn stable_words(words: &str) -> Vec<&str> {
    const UNITS: [&str; 10] = ["%", "B", "KiB", "MiB", "GiB", "TiB", "PiB", "s", "min", "h"];
    let is_unit = |word: &&str| UNITS.contains(&word.trim_end_matches("/s"));
    let words: Vec<&str> = words.split([' ', ',', ';', '(', ')']).filter(|word| !word.is_empty()).collect();
    let is_measurement = |at: usize| {
        words[at].starts_with(|first: char| first.is_ascii_digit())
            && (words[at].ends_with(char::is_alphabetic) || words.get(at + 1).is_some_and(is_unit))
    };
    (0..words.len()).filter(|at| !is_measurement(*at)).map(|at| words[at]).collect()
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Progress, phase_label, stable_words, timeout_hint, wait_causes};

    #[test]
    fn measurements_are_printed_every_five_seconds() {
        let (progress, start) = (Progress::new(true), Instant::now());
        let printed = [0, 4, 5, 9].map(|seconds| progress.is_due(start + Duration::from_secs(seconds)));
        assert_eq!(printed, [true, false, true, false]);
    }

    #[test]
    fn blocked_drain_shows_each_cause_once_and_suggests_force() {
        let progress = Progress::new(true);
        let phases = ["waiting: db is blocked; web is starting", "moving", "waiting: db is blocked"];
        let shown: Vec<&str> = phases.into_iter().flat_map(wait_causes).filter(|it| progress.is_new(it)).collect();
        assert_eq!(shown, ["db is blocked", "web is starting"]);
        assert_eq!(phases.map(|phase| timeout_hint("drain", phase).contains("--force")), [true, false, true]);
    }

    #[test]
    fn initial_phase_is_shown_as_starting() {
        assert_eq!(["begun", "sync"].map(phase_label), ["starting", "sync"]);
    }

    #[test]
    fn lines_are_not_repeated() {
        let progress = Progress::new(true);
        let lines = ["web: 0/3 ready", "web: 1/3 ready", "web: 0/3 ready", "web: 1/3 ready", "web: 2/3 ready"];
        assert_eq!(lines.map(|line| progress.is_new(line)), [true, true, false, false, true]);
    }

    #[test]
    fn changing_measurements_do_not_count_as_a_new_state() {
        let same = |one: &str, other: &str| stable_words(one) == stable_words(other);
        let waits =
            |attempt: u32, left: &str| format!("machine web is restarting: it ended; attempt {attempt} in {left}");
        assert!(same(&waits(2, "3.4s"), &waits(2, "900ms")) && same(&waits(2, "1m 20s"), &waits(2, "59s")));
        assert!(!same(&waits(2, "3.4s"), &waits(3, "3.4s")));
        assert!(same("move web: sync, 31 %, outage about 1.2s", "move web: sync, 32 %, outage about 900ms"));
        assert!(!same("move web: sync, 31 %", "move web: switch, 31 %"));
        assert!(same("12 MiB of 80 MiB", "13 MiB of 80 MiB"));
        assert!(same("110 MiB/s, 9 s left", "108 MiB/s, 8 s left"));
        assert!(!same("", "starting"));
    }
}
