//! `smartnode demo`: starts a temporary three-node cluster on this host and shows what happens when a node fails.
//!
//! The daemons are real processes, each on a simulated host from [`smartnode_lab`]. The demo uses only their admin API,
//! like any client. Everything is removed at the end, even after a failure, Ctrl-C or SIGTERM.
#![expect(clippy::disallowed_methods, reason = "makes and removes its own temporary directory")]

mod cluster;
pub mod command;
mod failover;
mod report;
mod shop;
mod sites;

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use smartnode_lab::{Isolation, Lab};
use smartnode_runtime::preflight::preflight_in;
use smartnode_settings::error::{CliError, Exit};
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::{DemoCluster, NODES, ProgressPrinter, lab_error};
pub use self::report::Report;
pub use self::shop::ShopReport;
pub use self::sites::SitesReport;

/// Maximum attempts to remove the temporary directory. The kernel may keep a killed machine's files busy for a short
/// time.
const REMOVE_ATTEMPTS_MAX: u32 = 100;
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Maximum time to wait for each expected state.
    pub timeout: Duration,
    pub quiet: bool,
}

/// A temporary directory, removed when dropped.
#[derive(Debug)]
struct TempDir(PathBuf);

impl TempDir {
    fn create() -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("smartnode-demo-{}", std::process::id()));
        // Never reuse an existing path: another user could have created it in the shared temporary directory.
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(TempDir(path))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        for _ in 0..REMOVE_ATTEMPTS_MAX {
            match std::fs::remove_dir_all(&self.0) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => std::thread::sleep(REMOVE_RETRY_DELAY),
                _ => return,
            }
        }
        let _ = writeln!(anstream::stderr(), "failed to remove {}", self.0.display());
    }
}

/// Runs the demo. Cleans up before returning, also after an error or an interruption.
pub async fn run(options: Options) -> Result<Report, CliError> {
    run_scenario(options, NODES, failover::run).await
}

/// Runs the web shop demo, which measures the failures and downtime that simulated customers see.
pub async fn run_shop(options: Options) -> Result<ShopReport, CliError> {
    run_scenario(options, NODES, shop::run).await
}

/// Runs the demo of two linked sites, each with one node.
pub async fn run_sites(options: Options) -> Result<SitesReport, CliError> {
    run_scenario(options, sites::SITES.len(), sites::run).await
}

async fn run_scenario<T>(
    options: Options,
    nodes: usize,
    scenario: impl AsyncFnOnce(&mut DemoCluster, &Path, Vec<String>) -> Result<T, CliError>,
) -> Result<T, CliError> {
    // Install the signal handlers before creating anything, so that cleanup always runs.
    let (mut interrupt, mut terminate, mut hangup) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let progress = ProgressPrinter { quiet: options.quiet, started: Instant::now() };
    let directory = TempDir::create()?;
    let (isolation, skipped) = detect_host_support();
    progress.print(&match isolation {
        Isolation::Namespaces => format!("starting {nodes} nodes on this host, each in its own network namespace"),
        Isolation::Loopback => format!("starting {nodes} nodes on this host, each on its own loopback address"),
    });
    for reason in &skipped {
        progress.print(reason);
    }
    let binary = std::env::current_exe()?;
    let lab = Lab::new("demo", directory.path(), &binary, isolation).map_err(|error| lab_error(&error))?;
    let mut cluster = DemoCluster::new(lab, options.timeout, progress);
    let result = tokio::select! {
        biased;
        _ = interrupt.recv() => Err(interrupted()),
        _ = terminate.recv() => Err(interrupted()),
        _ = hangup.recv() => Err(interrupted()),
        result = scenario(&mut cluster, binary.as_path(), skipped) => result,
    };
    cluster.progress.print("cleaning up");
    drop(cluster);
    drop(directory);
    result
}

impl TempDir {
    fn path(&self) -> &Path {
        &self.0
    }
}

fn interrupted() -> CliError {
    CliError::new(Exit::Failed, "interrupted; the demo cluster was removed")
}

/// Returns the node isolation that this host supports, and a message for each part of the demo that must be skipped.
fn detect_host_support() -> (Isolation, Vec<String>) {
    let isolation = Isolation::detect();
    let mut skipped = Vec::new();
    if isolation == Isolation::Loopback {
        skipped
            .push("skipped the machine, failover and migration steps: they require root and network namespaces".into());
    } else if let Some(missing) = preflight_in(&std::env::temp_dir(), "/proc/self/exe".as_ref()).unmet_requirements() {
        skipped.push(format!("skipped the machine, failover and migration steps: this host lacks {missing}"));
    }
    (isolation, skipped)
}
