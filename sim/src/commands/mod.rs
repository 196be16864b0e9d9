//! The simulator's commands and their shared run settings.

use std::fmt::{self, Write as _};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use smartnode_sim::actor::Software;
use smartnode_sim::coverage::{self, LoggedSituations};
use smartnode_sim::faults::{Fault, Faults, SkippedActions};
use smartnode_sim::limits::{ACTIONS_MAX, OPERATIONS_MAX};
use smartnode_sim::report::Report;
use smartnode_sim::software::budget::Budget;
use smartnode_sim::software::calls::EchoCalls;
use smartnode_sim::software::cluster::Cluster;
use smartnode_sim::software::fragile::Fragile;
use smartnode_sim::software::ledger::Ledgers;
use smartnode_sim::software::node::Nodes;
use smartnode_sim::software::ping::{Ping, SharedPing};
use smartnode_sim::software::sites::{Driver, Sites};
use smartnode_sim::trace::{LineSink, Trace, TraceSink};
use smartnode_sim::world::{Config, RunError, World};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;

pub(crate) mod child;
mod leaks;
pub(crate) mod membership;
pub(crate) mod replay;
pub(crate) mod run;
pub(crate) mod scenario;
pub(crate) mod shrink;
pub(crate) mod swarm;

/// Length of the fault-free (calm) phase at the end of a run.
const CALM_PHASE: Duration = Duration::from_secs(15);
/// Linked sites recover in stages: each cluster, then the link, then the groups and deployments that use it.
const SITES_CALM_PHASE: Duration = Duration::from_secs(40);
/// Time to form the clusters, link them and create a standby.
const SITES_WARMUP: Duration = Duration::from_secs(8);
/// A large multi-seed run (`swarm`) must reach full coverage if each run has at least this many nodes and seconds.
const COVERAGE_NODES_MIN: u64 = 5;
const COVERAGE_SECONDS_MIN: u64 = 60;
const SITES_COVERAGE_SECONDS_MIN: u64 = 90;
/// Length of the fault-free phase at the start.
const WARMUP: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Args)]
pub(crate) struct Settings {
    /// Simulated seconds: a fault phase followed by a recovery phase
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    pub nodes: u64,
    /// Faults to inject: all, usual, none, or a list such as loss,crash
    #[arg(long, default_value = "all")]
    pub faults: Faults,
    /// Software to run on the simulated hosts
    #[arg(long, value_enum, default_value_t = SoftwareKind::Node)]
    pub software: SoftwareKind,
    /// Maximum number of client operations in the fault phase
    #[arg(long, default_value_t = OPERATIONS_MAX)]
    pub operations: u64,
    /// Fault plan steps to skip, numbered from 0, such as 0-3,7
    #[arg(long)]
    pub skip: Option<SkippedActions>,
}

/// Writes a result to standard output. A closed pipe is not an error.
pub(crate) fn print_result(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("failed to write the result"),
        _ => Ok(()),
    }
}

/// Writes a message to standard error, and ignores failures.
pub(crate) fn print_note(text: impl fmt::Display) {
    let _ignored = writeln!(io::stderr(), "{text}");
}

/// This binary's name as invoked, for commands that can be pasted.
pub(crate) fn binary_name() -> String {
    std::env::args().next().unwrap_or_else(|| "smartnode-sim".to_owned())
}

/// Creates a sink that writes every record of a run to `path`, if given.
pub(crate) fn trace_file(path: Option<&Path>) -> anyhow::Result<Option<Box<dyn TraceSink>>> {
    let Some(path) = path else { return Ok(None) };
    #[expect(clippy::disallowed_methods, reason = "the trace is written to the real file system")]
    let file = std::fs::File::create(path).with_context(|| format!("failed to create {}", path.display()))?;
    Ok(Some(Box::new(LineSink(BufWriter::new(file)))))
}

/// Joins lines, terminating each with a newline.
pub(crate) fn join_lines<T: fmt::Display>(lines: impl IntoIterator<Item = T>) -> String {
    lines.into_iter().map(|line| format!("{line}\n")).collect()
}

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    Text,
    /// JSON
    Json,
}

/// The software that runs on the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SoftwareKind {
    /// Pings over QUIC, to test the simulator itself
    Ping,
    /// The RPC transport only
    Calls,
    /// The ledger and the transport
    Ledger,
    /// Complete nodes
    Node,
    /// Linked clusters of complete nodes: two of equal size, and a third with one node if the node count is odd
    Sites,
    #[value(hide = true)]
    Fragile,
    #[value(hide = true)]
    LeakWallClock,
    #[value(hide = true)]
    LeakThread,
    #[value(hide = true)]
    LeakProcess,
    #[value(hide = true)]
    LeakFork,
    #[value(hide = true)]
    LeakSocket,
    #[value(hide = true)]
    LeakName,
    #[value(hide = true)]
    LeakFile,
    #[value(hide = true)]
    LeakMetadata,
    #[value(hide = true)]
    LeakRename,
    #[value(hide = true)]
    LeakRemoval,
    #[value(hide = true)]
    LeakDirectory,
    #[value(hide = true)]
    LeakListing,
}

/// For one seed in this many, all hosts start on an earlier version and are upgraded one by one.
const UPGRADE_SEED_PERIOD: u64 = 3;
/// The last seed of every this many holds the feature level during an upgrade.
const HOLD_SEED_PERIOD: u64 = 12;
/// Of every [`HOLD_SEED_PERIOD`] seeds, this one has x86-64 and ARM64 hosts.
const MIXED_SEED: u64 = 7;
/// Of every [`HOLD_SEED_PERIOD`] seeds, this one has registry pushes and a git source.
const DELIVERY_SEED: u64 = 5;
/// One seed in this many has guests on the hosts' LAN.
const LAN_SEED_PERIOD: u64 = 4;
/// Of every five seeds, this one declares protection.
const PROTECTION_SEED: u64 = 2;
/// Of every 20 seeds, these also wait for alerts and lose a node.
const LONG_ENDING_SEEDS: [u64; 2] = [12, 17];
/// One seed in this many has a project with a standby at the other site.
const UNIT_SEED_PERIOD: u64 = 3;

/// A run with sites keeps one in this many of the fault plan's actions, since few transfers start at the full rate.
/// `None` leaves only the faults between sites.
fn site_fault_period(seed: u64) -> Option<u64> {
    [None, Some(1), Some(2), Some(4), Some(8)][(seed % 5) as usize]
}

impl Settings {
    fn build_software(&self, seed: u64) -> anyhow::Result<Arc<dyn Software>> {
        let (calm_us, budget) = (self.calm_us(), Budget::new(self.operations));
        Ok(match self.software {
            SoftwareKind::Ping => Arc::new(SharedPing(Arc::new(Ping::new(seed)?))),
            SoftwareKind::Calls => Arc::new(EchoCalls::new(Cluster::new(seed, self.nodes)?, calm_us)),
            SoftwareKind::Ledger => Arc::new(Ledgers::new(Cluster::new(seed, self.nodes)?, calm_us, budget)),
            SoftwareKind::Node => {
                let upgrades = seed.is_multiple_of(UPGRADE_SEED_PERIOD).then_some(seed / UPGRADE_SEED_PERIOD);
                let nodes = Nodes::new(calm_us, budget, upgrades).with_rotations(seed);
                let nodes = nodes.with_hosts(seed % HOLD_SEED_PERIOD == MIXED_SEED, seed % LAN_SEED_PERIOD == 1);
                let nodes = nodes.with_delivery(seed % HOLD_SEED_PERIOD == DELIVERY_SEED);
                let is_held = seed % HOLD_SEED_PERIOD == HOLD_SEED_PERIOD - 1;
                let nodes = if is_held { nodes.with_held_upgrade() } else { nodes };
                let nodes = if self.faults.has(Fault::Island) { nodes.with_stationary(seed) } else { nodes };
                let has_long_ending = LONG_ENDING_SEEDS.contains(&(seed % 20));
                let nodes = if seed % 5 == PROTECTION_SEED { nodes.with_protection(has_long_ending) } else { nodes };
                // The database workload damages volumes, so it runs only if the disk corruption fault is enabled.
                Arc::new(if self.faults.has(Fault::Rot) { nodes.with_database(seed) } else { nodes })
            }
            SoftwareKind::Sites => {
                let interrupts_hosts = self.faults.has(Fault::Crash) && site_fault_period(seed).is_some();
                let driver = Driver::Random { seed, interrupts_hosts, has_unit: seed % UNIT_SEED_PERIOD == 1 };
                Arc::new(Sites::new(self.nodes, calm_us, budget, driver)?)
            }
            SoftwareKind::Fragile => Arc::new(Fragile),
            SoftwareKind::LeakWallClock => Arc::new(leaks::WALL_CLOCK),
            SoftwareKind::LeakThread => Arc::new(leaks::THREAD),
            SoftwareKind::LeakProcess => Arc::new(leaks::PROCESS),
            SoftwareKind::LeakFork => Arc::new(leaks::FORK),
            SoftwareKind::LeakSocket => Arc::new(leaks::SOCKET),
            SoftwareKind::LeakName => Arc::new(leaks::DNS_LOOKUP),
            SoftwareKind::LeakFile => Arc::new(leaks::FILE),
            SoftwareKind::LeakMetadata => Arc::new(leaks::METADATA),
            SoftwareKind::LeakRename => Arc::new(leaks::RENAME),
            SoftwareKind::LeakRemoval => Arc::new(leaks::REMOVAL),
            SoftwareKind::LeakDirectory => Arc::new(leaks::DIRECTORY),
            SoftwareKind::LeakListing => Arc::new(leaks::LISTING),
        })
    }

    fn skipped(&self, seed: u64) -> SkippedActions {
        let skip = self.skip.clone().unwrap_or_default();
        let is_kept = |action: &u64| site_fault_period(seed).is_some_and(|period| action.is_multiple_of(period));
        match self.software {
            SoftwareKind::Sites => skip.with((0..ACTIONS_MAX).filter(|action| !is_kept(action))),
            _ => skip,
        }
    }

    fn calm(&self) -> Duration {
        if self.software == SoftwareKind::Sites { SITES_CALM_PHASE } else { CALM_PHASE }
    }

    fn calm_us(&self) -> u64 {
        Duration::from_secs(self.seconds).saturating_sub(self.calm()).as_micros() as u64
    }

    fn config(&self, seed: u64) -> Config {
        Config {
            seed,
            host_count: self.nodes,
            length: Duration::from_secs(self.seconds),
            warm_up: if self.software == SoftwareKind::Sites { SITES_WARMUP } else { WARMUP },
            calm: self.calm(),
            faults: self.faults.clone(),
            skip: self.skipped(seed),
        }
    }

    /// Validates the settings. Call it first, since all later steps rely on their limits.
    pub(crate) fn check(&self) -> Result<(), RunError> {
        self.config(0).check()
    }

    /// Runs a seed in this process, and also sends its records to `sink`.
    ///
    /// # Errors
    /// The run cannot start, or the trace cannot be written. The latter error includes the command to repeat the run.
    pub(crate) fn run(&self, seed: u64, sink: Option<Box<dyn TraceSink>>) -> anyhow::Result<Report> {
        let world = World::new(self.config(seed), self.build_software(seed)?, Trace::new(sink))?;
        let logged = LoggedSituations::default();
        let counts_logs = LevelFilter::current() == LevelFilter::OFF;
        let _guard =
            counts_logs.then(|| tracing::subscriber::set_default(tracing_subscriber::registry().with(logged.clone())));
        let result = world.run().map(|report| report.with_counts(logged.counts()));
        result.map_err(|error| match error {
            RunError::Trace { .. } => anyhow::Error::new(error).context(format!(
                "run aborted; free up disk space and retry with `{} run --seed {seed} {}`",
                binary_name(),
                self.arguments()
            )),
            other => other.into(),
        })
    }

    /// The coverage counters that a large multi-seed run with these settings must hit. Empty for few hosts, short runs,
    /// or restricted faults and operations.
    pub(crate) fn expected_situations(&self) -> &'static [&'static str] {
        let is_complete = self.faults.is_all() && self.operations == OPERATIONS_MAX && self.skip.is_none();
        match self.software {
            _ if !is_complete || self.nodes < COVERAGE_NODES_MIN => &[],
            SoftwareKind::Node if self.seconds >= COVERAGE_SECONDS_MIN => &coverage::SITUATIONS,
            SoftwareKind::Sites if self.seconds >= SITES_COVERAGE_SECONDS_MIN => &coverage::SITE_SITUATIONS,
            _ => &[],
        }
    }

    /// The command-line options that reproduce these settings.
    pub(crate) fn arguments(&self) -> String {
        let software = self.software.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned());
        let Settings { seconds, nodes, faults, operations, .. } = self;
        let mut text = format!("--seconds {seconds} --nodes {nodes} --faults {faults} --software {software}");
        if *operations < OPERATIONS_MAX {
            let _ = write!(text, " --operations {operations}");
        }
        if let Some(skip) = self.skip.as_ref().filter(|skip| !skip.is_empty()) {
            let _ = write!(text, " --skip {skip}");
        }
        text
    }
}
