//! `scenario`: runs a script in this process, and writes its transcript next to it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use parking_lot::{Mutex, MutexGuard};
use smartnode_sim::actor::Software;
use smartnode_sim::coverage::LoggedSituations;
use smartnode_sim::faults::SkippedActions;
use smartnode_sim::limits::SCENARIO_BYTES_MAX;
use smartnode_sim::report::Report;
use smartnode_sim::scenario::{Scenario, decode, parse};
use smartnode_sim::software::budget::Budget;
use smartnode_sim::software::node::Nodes;
use smartnode_sim::software::sites::{Driver, Sites};
use smartnode_sim::trace::{Record, Trace, TraceSink};
use smartnode_sim::world::{Config, World};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::commands::{CALM_PHASE, WARMUP, binary_name, join_lines, print_note, print_result, trace_file};

#[derive(Debug, Args)]
pub(crate) struct RunScenario {
    /// Scenario file
    file: PathBuf,
    /// Override the scenario's seed; the result is not recorded
    #[arg(long, conflicts_with = "check")]
    seed: Option<u64>,
    /// Compare the result with the recorded one instead of overwriting it
    #[arg(long)]
    check: bool,
    /// Write the full trace to this file
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Write node logs at this level to standard error; the result is not recorded. Disables the counters that are
    /// derived from logs
    #[arg(long, conflicts_with = "check")]
    log: Option<tracing::Level>,
}

/// File name extension of scripts.
const SUFFIX: &str = "scenario";

/// The transcript of a run: each script line, preceded by the cluster state if that changed. Later versions of the code
/// must reproduce it, so a behaviour change shows up even if no expectation fails. Clones share the text.
#[derive(Debug, Clone, Default)]
struct Transcript(Arc<Mutex<TranscriptText>>);

#[derive(Debug, Default)]
struct TranscriptText {
    text: String,
    /// The last state that was written.
    last_state: String,
}

impl Transcript {
    fn lock(&self) -> MutexGuard<'_, TranscriptText> {
        self.0.lock()
    }

    fn push_line(&self, passed: bool, line: &str) {
        self.lock().text += &format!("{:<6} {line}\n", if passed { "ok" } else { "FAILED" });
    }
}

impl TraceSink for Transcript {
    fn write(&mut self, _: u64, record: &Record<'_>) -> io::Result<()> {
        let Record::Script { line, passed, facts } = record else { return Ok(()) };
        let before = std::mem::replace(&mut self.lock().last_state, (*facts).to_owned());
        if before != *facts {
            self.lock().text += &format!("       {facts}\n");
        }
        self.push_line(*passed, line);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends records to one sink and, optionally, a second.
struct Tee(Box<dyn TraceSink>, Option<Box<dyn TraceSink>>);

impl TraceSink for Tee {
    fn write(&mut self, at_us: u64, record: &Record<'_>) -> io::Result<()> {
        self.0.write(at_us, record)?;
        self.1.as_mut().map_or(Ok(()), |other| other.write(at_us, record))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()?;
        self.1.as_mut().map_or(Ok(()), |other| other.flush())
    }
}

/// Reads at most `max + 1` bytes, since a device file may never end.
fn read_limited(path: &Path, max: usize) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    #[expect(clippy::disallowed_methods, reason = "scripts and transcripts are on the real file system")]
    let read = File::open(path).and_then(|file| file.take(max as u64 + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("failed to read {}", path.display()))?;
    Ok(bytes)
}

/// The canonical path of a file that need not exist. `None` if its directory does not exist.
fn canonical_path(path: &Path) -> Option<PathBuf> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    path.canonicalize().ok().or_else(|| Some(directory.canonicalize().ok()?.join(path.file_name()?)))
}

/// Replaces a transcript atomically.
fn save_transcript(path: &Path, text: &str) -> io::Result<()> {
    let temp = path.with_extension("out.new");
    #[expect(clippy::disallowed_methods, reason = "the transcript is on the real file system")]
    let result = std::fs::write(&temp, text).and_then(|()| std::fs::rename(&temp, path));
    #[expect(clippy::disallowed_methods, reason = "removes the temporary file after a failed write")]
    result.inspect_err(|_| drop(std::fs::remove_file(&temp)))
}

/// The 1-based number of the first line in which two texts differ.
fn first_difference(one: &str, other: &str) -> Option<usize> {
    let (mut one, mut other) = (one.lines(), other.lines());
    (1..).find_map(|line| match (one.next(), other.next()) {
        (None, None) => Some(None),
        (one, other) => (one != other).then_some(Some(line)),
    })?
}

impl RunScenario {
    pub(crate) fn execute(&self) -> anyhow::Result<ExitCode> {
        let (script, record_path) = (self.file.display(), self.file.with_extension("out"));
        let has_suffix = self.file.extension().is_some_and(|suffix| suffix == SUFFIX);
        ensure!(has_suffix, "invalid script name {script}: expected the extension .{SUFFIX}");
        let trace = self.trace.as_deref().and_then(canonical_path);
        let clash = [&self.file, &record_path].into_iter().any(|path| trace.is_some() && canonical_path(path) == trace);
        ensure!(!clash, "--trace would overwrite the script or its transcript; choose another file");
        let bytes = read_limited(&self.file, SCENARIO_BYTES_MAX)?;
        ensure!(bytes.len() <= SCENARIO_BYTES_MAX, "{script} exceeds the limit of {SCENARIO_BYTES_MAX} bytes");
        let scenario = decode(&bytes).and_then(|text| parse(text, CALM_PHASE));
        let scenario = scenario.with_context(|| format!("failed to parse {script}"))?;
        ensure!(!scenario.steps.is_empty(), "{script} has no steps; add a line that starts with `at`");
        let (report, transcript) = self.run(&scenario)?;
        print_result(
            &(transcript.clone() + &join_lines(report.violations.iter().map(|violation| format!("  {violation}")))),
        )?;
        print_note(report.summary());
        let mut passed = report.is_clean();
        if self.check {
            let record = read_limited(&record_path, transcript.len())?;
            if let Some(line) = first_difference(&String::from_utf8_lossy(&record), &transcript) {
                let record = record_path.display();
                print_note(format_args!(
                    "output differs from {record} at line {line}; to accept the change, run `{} scenario {script}`",
                    binary_name()
                ));
                passed = false;
            }
        } else if self.seed.is_none() && self.log.is_none() {
            save_transcript(&record_path, &transcript)
                .with_context(|| format!("failed to write {}", record_path.display()))?;
        }
        Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn run(&self, scenario: &Scenario) -> anyhow::Result<(Report, String)> {
        let length = Duration::from_secs(scenario.seconds);
        let config = Config {
            seed: self.seed.unwrap_or(scenario.seed),
            host_count: scenario.nodes,
            length,
            warm_up: WARMUP,
            calm: CALM_PHASE,
            faults: scenario.faults.clone(),
            skip: SkippedActions::default(),
        };
        let calm_us = length.saturating_sub(CALM_PHASE).as_micros() as u64;
        let logged = LoggedSituations::default();
        let _guard = match self.log {
            Some(level) => {
                crate::logs::start(level);
                None
            }
            None => Some(tracing::subscriber::set_default(tracing_subscriber::registry().with(logged.clone()))),
        };
        let software: Arc<dyn Software> = match scenario.has_sites {
            true => Arc::new(Sites::new(scenario.nodes, calm_us, Budget::default(), Driver::Script)?),
            false => {
                let nodes = Nodes::new(calm_us, Budget::default(), None).with_expected_workloads(&scenario.steps);
                Arc::new(nodes.with_script(scenario.database, logged.clone()))
            }
        };
        let transcript = Transcript::default();
        let sinks = Tee(Box::new(transcript.clone()), trace_file(self.trace.as_deref())?);
        let world = World::new(config, software, Trace::new(Some(Box::new(sinks))))?;
        let report = world.with_script(scenario.steps.clone()).run()?.with_counts(logged.counts());
        transcript.push_line(report.is_clean(), "invariants hold and the cluster converges after faults stop");
        let text = std::mem::take(&mut transcript.lock().text);
        Ok((report, text))
    }
}
