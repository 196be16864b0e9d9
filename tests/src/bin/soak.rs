//! `soak [NAME=VALUE]...`: runs the soak test, with its output in `target/soak`. docs/development/testing.md lists the
//! settings.
#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "writes and prints a report")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use smartnode_tests::project::root;
use smartnode_tests::soak::{self, CHAOS_ROUNDS, NODES_MAX, Report, Soak, Step, SyncSoak};
use smartnode_tests::{poll, postgres, smartnode};

const SETTINGS: [&str; 11] =
    ["BINARY", "FROM", "SEEDS", "MINUTES", "ROUNDS", "NODES", "TOPICS", "SHRINK", "REPLAY", "SYNC", "CHAOS"];
/// The settings that apply to the test of synchronous volumes.
const SYNC_SETTINGS: [&str; 3] = ["SYNC", "FROM", "BINARY"];

struct Settings(BTreeMap<String, String>);

impl Settings {
    fn from_arguments() -> anyhow::Result<Self> {
        let parse = |argument: String| {
            let pair = argument.split_once('=').filter(|(name, _)| SETTINGS.contains(name));
            let (name, value) = pair.with_context(|| {
                format!("invalid argument {argument:?}: expected NAME=VALUE for one of {SETTINGS:?}")
            })?;
            Ok((name.to_owned(), value.to_owned()))
        };
        std::env::args().skip(1).map(parse).collect::<anyhow::Result<_>>().map(Settings)
    }

    fn get<T: FromStr>(&self, name: &str) -> anyhow::Result<Option<T>> {
        self.0
            .get(name)
            .map(|value| value.parse().ok().with_context(|| format!("invalid {name} {value:?}")))
            .transpose()
    }

    fn minutes(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        Ok(self.get::<u32>(name)?.map(|count| Duration::from_secs(60) * count))
    }

    fn first_seed(&self) -> anyhow::Result<u64> {
        Ok(self.get("FROM")?.unwrap_or_else(|| RandomState::new().hash_one(()) % 100_000_000))
    }

    fn soak(&self) -> anyhow::Result<Soak> {
        let binary: PathBuf = self.get("BINARY")?.unwrap_or_else(smartnode);
        let binary = binary.canonicalize().with_context(|| format!("failed to find {}", binary.display()))?;
        let topics: String = self.get("TOPICS")?.unwrap_or_default();
        let (topics, known) = (Vec::from_iter(topics.split_terminator(',').map(str::to_owned)), soak::topics());
        ensure!(topics.iter().all(|topic| known.contains(topic)), "invalid TOPICS: expected some of {known:?}");
        let nodes = self.get("NODES")?;
        ensure!(nodes.is_none_or(|count| (1..=NODES_MAX).contains(&count)), "invalid NODES: expected 1-{NODES_MAX}");
        let chaos: Option<u8> = self.get("CHAOS")?;
        ensure!(chaos.is_none_or(|value| value == 1), "invalid CHAOS: expected 1");
        let is_chaos = chaos.is_some();
        ensure!(!is_chaos || (nodes.is_none() && topics.is_empty()), "CHAOS cannot be combined with NODES or TOPICS");
        let rounds = self.get("ROUNDS")?.unwrap_or(if is_chaos { CHAOS_ROUNDS } else { 80 });
        Ok(Soak { binary, rounds, nodes, topics, is_chaos })
    }
}

fn save<'a>(path: &Path, steps: impl Iterator<Item = &'a Step>) -> anyhow::Result<String> {
    let list: String = steps.map(|step| step.to_string() + "\n").collect();
    fs::write(path, &list)?;
    Ok(list)
}

/// Prints a run's result and shortens its first failure. Returns whether the run was clean.
fn conclude(soak: &Soak, report: &Report, shrink: Duration, directory: &Path) -> anyhow::Result<bool> {
    save(&directory.join("steps.txt"), report.steps.iter().map(|(step, _)| step))?;
    let succeeded = report.steps.iter().filter(|(_, code)| *code == Some(0)).count();
    println!("  {} steps, of which {succeeded} succeeded; {} volume writes", report.steps.len(), report.writes);
    BTreeSet::from_iter(&report.known).iter().for_each(|description| println!("  known failure: {description}"));
    for (index, failure) in &report.failures {
        println!("  FAILED at step {}: {}", index + 1, failure.to_string().trim_end());
    }
    if !report.failures.is_empty() {
        println!("  shortening the command list for {} min", shrink.as_secs() / 60);
        let path = directory.join("failure.txt");
        let list = save(&path, soak.shorten(report, shrink, &directory.join("shrink")).iter())?;
        let mode = if soak.is_chaos { "CHAOS=1 " } else { "" };
        println!(
            "\n{list}\n  to reproduce: make soak {mode}REPLAY={} BINARY={}",
            path.display(),
            soak.binary.display()
        );
    }
    Ok(report.failures.is_empty() && !poll::is_interrupted())
}

/// Runs one seed of the test of synchronous volumes.
fn run_sync(settings: &Settings, binary: &Path, faults: usize, output: &Path) -> anyhow::Result<ExitCode> {
    let is_applicable = |name: &String| SYNC_SETTINGS.contains(&name.as_str());
    ensure!(settings.0.keys().all(is_applicable), "SYNC can be combined only with FROM and BINARY");
    ensure!(faults > 0, "invalid SYNC: expected a number of faults, at least 1");
    ensure!(postgres::is_installed(), "PostgreSQL 15 is not installed: run scripts/setup databases");
    let seed = settings.first_seed()?;
    let directory = output.join(format!("sync-{seed}"));
    println!("testing {} with SYNC={faults} FROM={seed}: {}", binary.display(), directory.display());
    let print = |line: &str| println!("  {line}");
    let has_passed = SyncSoak { binary, seed, faults, print: &print }.run(&directory);
    if !has_passed {
        println!("  FAILED; the logs and the faults so far are in {}", directory.display());
        println!("  to repeat the faults: make soak SYNC={faults} FROM={seed} BINARY={}", binary.display());
    }
    Ok(ExitCode::from(u8::from(!has_passed)))
}

fn main() -> anyhow::Result<ExitCode> {
    let settings = Settings::from_arguments()?;
    let (soak, shrink, output) = (settings.soak()?, settings.minutes("SHRINK")?, root().join("target/soak"));
    ensure!(nix::unistd::geteuid().is_root(), "the hosts are network namespaces: run this as root");
    poll::handle_signals()?;
    if let Some(faults) = settings.get::<usize>("SYNC")? {
        return run_sync(&settings, &soak.binary, faults, &output);
    }
    if let Some(path) = settings.get::<String>("REPLAY")? {
        let steps = soak::parse_list(&fs::read_to_string(&path).with_context(|| format!("failed to read {path}"))?)?;
        let directory = output.join("replay");
        println!("replay: {}", directory.display());
        let is_clean = conclude(&soak, &soak.replay(&steps, &directory), shrink.unwrap_or_default(), &directory)?;
        return Ok(ExitCode::from(u8::from(!is_clean)));
    }
    let from = settings.first_seed()?;
    let (seeds, ten_minutes) = (settings.get::<usize>("SEEDS")?, Duration::from_secs(600));
    let budget = settings.minutes("MINUTES")?.unwrap_or(if seeds.is_some() { Duration::MAX } else { ten_minutes });
    let (start, mut results) = (Instant::now(), Vec::new());
    println!("testing {} with FROM={from}", soak.binary.display());
    for seed in (from..=u64::MAX).take(seeds.unwrap_or(usize::MAX)) {
        let directory = output.join(if soak.is_chaos { format!("chaos-{seed}") } else { seed.to_string() });
        println!("seed {seed}: {}", directory.display());
        results.push(conclude(&soak, &soak.run_seed(seed, &directory), shrink.unwrap_or(ten_minutes), &directory)?);
        if start.elapsed() >= budget || poll::is_interrupted() {
            break;
        }
    }
    println!("{} of {} seeds are clean", results.iter().filter(|is_clean| **is_clean).count(), results.len());
    Ok(ExitCode::from(u8::from(results.contains(&false))))
}
