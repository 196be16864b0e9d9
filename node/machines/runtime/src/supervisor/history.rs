//! The history of a machine's recent runs, stored next to its disk so that the reason for a crash survives a restart.
#![expect(clippy::disallowed_methods, reason = "the supervisor works in the machine's own directory")]

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};

use fabric::model::PastRun;

use crate::limits::{LAST_LINES_MAX, PAST_RUNS_MAX};
use crate::protocol::one_line;
use crate::record::{LOG, RUNS_FILE};

/// Size of the log tail that is searched for a run's last lines.
const TAIL_BYTES: u64 = 16 * 1024;

pub(crate) struct RunHistory {
    runs: Vec<PastRun>,
    /// The newest run is not saved yet, since its last lines may not have reached the log.
    unsaved: bool,
    /// Log lines from this time on belong to the newest run. This is earlier than the run's start time, because a
    /// process may write output before the supervisor sees it start.
    since_ms: u64,
}

impl RunHistory {
    /// Loads the history written by earlier supervisors.
    pub(crate) fn load(now_ms: u64) -> Self {
        RunHistory {
            runs: PastRun::decode_all(&fs::read(RUNS_FILE).unwrap_or_default()),
            unsaved: false,
            since_ms: now_ms,
        }
    }

    /// Adds a run. [`RunHistory::save`] later attaches its last log lines.
    pub(crate) fn add(&mut self, run: PastRun) {
        self.runs.push(run);
        let excess = self.runs.len().saturating_sub(PAST_RUNS_MAX);
        self.runs.drain(..excess);
        self.unsaved = true;
    }

    /// Attaches the last log lines to the newest run and writes the history. Must be called while the machine has no
    /// processes.
    pub(crate) fn save(&mut self, now_ms: u64) -> io::Result<()> {
        if !std::mem::take(&mut self.unsaved) {
            return Ok(());
        }
        let since_ms = std::mem::replace(&mut self.since_ms, now_ms + 1);
        if let Some(last) = self.runs.last_mut().filter(|last| last.started_ms > 0) {
            last.last_lines = last_lines(&read_log_tail().unwrap_or_default(), since_ms);
        }
        let temporary = format!("{RUNS_FILE}.tmp");
        fs::write(&temporary, PastRun::encode_all(&self.runs))?;
        fs::rename(&temporary, RUNS_FILE)
    }
}

fn read_log_tail() -> io::Result<String> {
    let mut file = File::open(LOG)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = vec![];
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The last lines of a log (`<unix ms> <o|e> <text>`) that were written since a time.
fn last_lines(log: &str, since_ms: u64) -> Vec<String> {
    let text = |line: &str| {
        let (at, rest) = line.split_once(' ')?;
        let (_, text) = rest.split_once(' ')?;
        (at.parse::<u64>().ok()? >= since_ms && !text.trim().is_empty()).then(|| one_line(text))
    };
    let mut lines: Vec<String> = log.lines().rev().filter_map(text).take(LAST_LINES_MAX).collect();
    lines.reverse();
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_lines_exclude_earlier_runs() {
        let log: String = (0..9).map(|n| format!("{} e line {n}\n", 100 + n)).collect();
        assert_eq!(last_lines(&log, 107), ["line 7", "line 8"]);
        assert_eq!(last_lines(&log, 0).len(), LAST_LINES_MAX);
        assert_eq!(last_lines("cut off\n5 o \nrubbish", 0), [""; 0]);
    }
}
