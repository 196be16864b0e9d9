//! Progress output: a spinner on a terminal, otherwise one line per change.

use std::cell::RefCell;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use smartnode_api_types::types::{INITIAL_PHASE, Operation, OperationState};

/// Number of printed lines that are remembered, to avoid repeating them.
const REMEMBERED_LINES_MAX: usize = 64;
/// Starts the phase of an operation whose moves are blocked. The causes follow, separated by semicolons.
const WAITING_PHASE: &str = "waiting: ";

/// A progress indicator on stderr. Cleared when dropped.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    quiet: bool,
    /// Recently printed lines, normalized by `stable_words`.
    printed: RefCell<Vec<String>>,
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
        Progress { bar, quiet, printed: RefCell::default() }
    }

    pub(crate) fn update(&self, message: &str) {
        let message = &smartnode_settings::escape::plain(smartnode_api_types::failure::wait_reason(message));
        match &self.bar {
            Some(bar) => bar.set_message(message.to_owned()),
            None if self.quiet || !self.is_new(message) => {}
            None => drop(writeln!(anstream::stderr(), "{message}")),
        }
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
        let (kind, subject) = (operation.kind.trim_start_matches("site-"), &operation.subject);
        let phase = phase_label(&operation.phase);
        if self.bar.is_none() && operation.state == OperationState::Running && phase.starts_with(WAITING_PHASE) {
            // One line per cause, so that a lasting cause is not repeated whenever another one changes.
            for cause in wait_causes(phase) {
                self.update(&format!("{kind} {subject}: {WAITING_PHASE}{cause}"));
            }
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

/// Splits text into words and drops durations, percentages and sizes, so that lines differing only in those count as
/// duplicates.
fn stable_words(words: &str) -> Vec<&str> {
    const UNITS: [&str; 7] = ["%", "B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let words: Vec<&str> = words.split([' ', ',', ';', '(', ')']).filter(|word| !word.is_empty()).collect();
    let is_measurement = |at: usize| {
        words[at].starts_with(|first: char| first.is_ascii_digit())
            && (words[at].ends_with(char::is_alphabetic) || words.get(at + 1).is_some_and(|unit| UNITS.contains(unit)))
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
    use super::{Progress, phase_label, stable_words, timeout_hint, wait_causes};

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
        assert!(!same("", "starting"));
    }
}
