//! The `swarm` command: runs the simulation for many seeds in parallel, each in its own process.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use smartnode_sim::coverage;
use smartnode_sim::limits::{FAILURES_LISTED_MAX, JOBS_MAX, SEEDS_MAX};
use smartnode_sim::report;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::commands::child::{self, Outcome};
use crate::commands::{Output, Settings, binary_name, join_lines, print_note, print_result};

/// From this many seeds on, a swarm that runs the real node software with all faults must reach every situation listed
/// in `coverage`.
const COVERAGE_SEEDS_MIN: u64 = 500;

#[derive(Debug, Args)]
pub(crate) struct Swarm {
    /// Number of seeds
    #[arg(long)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of parallel runs [default: the number of CPUs]
    #[arg(long)]
    jobs: Option<u64>,
    /// Real-time limit for each run, in seconds
    #[arg(long = "timeout", alias = "wall", value_name = "SECONDS", default_value_t = 900)]
    wall: u64,
    /// Stop at the first invariant violation
    #[arg(long = "fail-fast", alias = "until-found")]
    until_found: bool,
    #[command(flatten)]
    settings: Settings,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Debug, Serialize)]
struct Failure {
    seed: u64,
    violations: Vec<String>,
    /// The command line that reproduces this failure.
    replay: String,
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    from: u64,
    seeds: u64,
    clean: u64,
    failed: u64,
    /// The failures with the lowest seeds.
    failures: Vec<Failure>,
    /// How often each named event (see `coverage`) occurred, summed over all runs.
    tally: BTreeMap<String, u64>,
    /// The violation that ended the swarm, and its seed.
    found: Option<String>,
    /// Situations that should have been reached but were not.
    unreached: Vec<&'static str>,
    wall_seconds: f64,
    /// Simulated node-seconds per real second, per process.
    node_seconds_per_second: f64,
}

impl Summary {
    fn add_outcome(&mut self, outcome: Outcome, settings: &Settings) {
        for (situation, count) in outcome.report.into_iter().flat_map(|report| report.tally) {
            *self.tally.entry(situation).or_default() += count;
        }
        if outcome.failures.is_empty() {
            self.clean += 1;
            return;
        }
        self.failed += 1;
        let (seed, violations) = (outcome.seed, outcome.failures);
        let replay = format!("{} replay {seed} {}", binary_name(), settings.arguments());
        self.failures.push(Failure { seed, violations, replay });
        self.failures.sort_by_key(|failure| failure.seed);
        self.failures.truncate(FAILURES_LISTED_MAX);
    }

    /// How many seeds have been run.
    fn completed(&self) -> u64 {
        self.clean + self.failed
    }

    fn to_text(&self) -> String {
        let mut output_lines = Vec::new();
        for Failure { seed, violations, replay } in &self.failures {
            output_lines.push(format!("seed {seed} FAILED"));
            output_lines.extend(violations.iter().map(|violation| format!("  {violation}")));
            output_lines.push(format!("  replay: {replay}"));
        }
        let unlisted = self.failed - self.failures.len() as u64;
        if unlisted > 0 {
            output_lines.push(format!("{unlisted} more seeds failed"));
        }
        let Summary { from, seeds, clean, failed, wall_seconds, node_seconds_per_second, .. } = self;
        let last = from + (seeds - 1);
        let left = match seeds - self.completed() {
            0 => String::new(),
            left => format!(", {left} not run"),
        };
        output_lines.push(format!("seeds {from} to {last}: {clean} passed, {failed} failed{left}"));
        output_lines
            .push(format!("{wall_seconds:.1} s, {node_seconds_per_second:.0} node-seconds per second per process"));
        output_lines
            .push(self.tally.iter().map(|(what, count)| format!("{what}={count}")).collect::<Vec<_>>().join(" "));
        output_lines.extend(self.found.iter().map(|found| format!("found by {found}")));
        if !self.unreached.is_empty() {
            output_lines.push(format!("never reached: {}", self.unreached.join(", ")));
        }
        join_lines(output_lines)
    }
}

/// Resolves to the signal's name when this process receives a termination signal.
fn termination_signal() -> io::Result<impl Future<Output = &'static str>> {
    let (mut interrupt, mut terminate, mut hangup) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
            _ = hangup.recv() => "SIGHUP",
        }
    })
}

fn progress_bar(seeds: u64) -> anyhow::Result<ProgressBar> {
    let bar = ProgressBar::new(seeds);
    bar.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {elapsed} of {duration}, {msg}")?);
    bar.set_message("0 failed");
    Ok(bar)
}

impl Swarm {
    /// Runs all seeds and prints the result.
    pub(crate) fn execute(&self) -> anyhow::Result<ExitCode> {
        self.settings.check()?;
        ensure!((1..=SEEDS_MAX).contains(&self.seeds), "invalid --seeds {}: expected 1-{SEEDS_MAX}", self.seeds);
        ensure!(self.wall > 0, "invalid --timeout 0: expected at least 1 second");
        let last = self.from.checked_add(self.seeds - 1).context("the last seed overflows 64 bits; lower --from")?;
        let jobs = self.jobs.unwrap_or_else(|| available_parallelism().map_or(1, |n| JOBS_MAX.min(n.get() as u64)));
        ensure!((1..=JOBS_MAX).contains(&jobs), "invalid --jobs {jobs}: expected 1-{JOBS_MAX}");
        print_note(format_args!("starting at seed {}", self.from));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut summary = Summary { from: self.from, seeds: self.seeds, ..Summary::default() };
        let result = runtime.block_on(self.run(self.from..=last, jobs, &mut summary));
        // A short or interrupted swarm need not reach every situation.
        if summary.completed() == self.seeds && self.seeds >= COVERAGE_SEEDS_MIN {
            summary.unreached = coverage::unreached(self.settings.expected_situations(), &summary.tally);
        }
        print_result(&match self.output {
            Output::Json => join_lines([serde_json::to_string_pretty(&summary)?]),
            Output::Text => summary.to_text(),
        })?;
        result?;
        Ok(if summary.failed == 0 && summary.unreached.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Runs seeds into `summary` until all are done, or until an error, a violation or an interrupt stops the swarm.
    /// Stopping kills the runs in progress.
    async fn run(&self, mut seeds: RangeInclusive<u64>, jobs: u64, summary: &mut Summary) -> anyhow::Result<()> {
        let (started, bar) = (Instant::now(), progress_bar(self.seeds)?);
        let timeout = Duration::from_secs(self.wall);
        let mut running = JoinSet::new();
        let mut interrupted = pin!(termination_signal()?);
        let result = loop {
            while (running.len() as u64) < jobs
                && let Some(seed) = seeds.next()
            {
                let settings = self.settings.clone();
                running.spawn(async move { child::run(seed, &settings, timeout).await });
            }
            let result = tokio::select! {
                biased;
                signal = &mut interrupted => break Err(anyhow!("interrupted by {signal}")),
                result = running.join_next() => result,
            };
            let Some(result) = result else { break Ok(()) };
            let outcome = match result? {
                Ok(outcome) => outcome,
                Err(error) => break Err(error).context("failed to start a run"),
            };
            self.report_progress(&bar, &outcome, summary);
            // Check only the first failure: a violation after a panic is merely its consequence.
            let found = outcome.failures.first().filter(|violation| report::is_invariant_violation(violation));
            let found = found.map(|violation| format!("seed {}: {violation}", outcome.seed));
            summary.add_outcome(outcome, &self.settings);
            bar.inc(1);
            if let Some(found) = found.filter(|_| self.until_found) {
                summary.found = Some(found);
                break Ok(());
            }
            if summary.failed > 0 {
                bar.set_message(format!("{} failed", summary.failed));
            }
        };
        bar.finish_and_clear();
        summary.wall_seconds = started.elapsed().as_secs_f64();
        let simulated = [summary.completed(), self.settings.nodes, self.settings.seconds].map(|n| n as f64);
        let spent = summary.wall_seconds * jobs.min(self.seeds) as f64;
        summary.node_seconds_per_second = simulated.into_iter().product::<f64>() / spent;
        result
    }

    /// Prints a failure at once. If no progress bar can be drawn, also prints the progress after every tenth of the
    /// seeds.
    fn report_progress(&self, bar: &ProgressBar, outcome: &Outcome, summary: &mut Summary) {
        if let Some(first) = outcome.failures.first() {
            bar.suspend(|| print_note(format_args!("seed {}: {first}", outcome.seed)));
        }
        let done = summary.completed() + 1;
        if bar.is_hidden() && done.is_multiple_of(self.seeds.div_ceil(10)) {
            print_note(format_args!("{done} of {} seeds", self.seeds));
        }
    }
}
