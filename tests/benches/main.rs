//! `make bench`: measures smartnode and comparable systems ("peers") on the same host in the same run.
//!
//! `cargo bench --bench fabric [-- ROW...] [--record]`. Progress goes to stderr, the table to stdout, raw samples to
//! `target/bench/<row>.json`. `--record` updates the measured rows in `tests/benches/results.json` and regenerates
//! the manual's figures from it, after each benchmark. A missed goal is reported, but the exit code stays 0. A row that
//! cannot be measured is an error. `--check [BINARY]` runs `make bench-check` instead.
#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "measures real processes and prints a table")]

mod app_databases;
mod apps;
mod builds;
mod console;
mod disks;
mod full_cluster;
mod git;
mod growth;
mod idle;
mod images;
mod ingress;
mod joins;
mod large_cluster;
mod large_volumes;
mod ledger;
mod live_migration;
mod load;
mod machines;
mod many_daemons;
mod moves;
mod nat_and_vpn;
mod node_failures;
mod nodes;
mod noisy_neighbour;
mod overlay;
mod peers;
mod ports;
mod release_check;
mod remote_ports;
mod resource_sharing;
mod simulator;
mod sites;
mod slow_hosts;
mod slow_links;
mod sync_volumes;
mod tenant_loads;
mod tenants;
mod volumes;
mod workerd;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use smartnode_tests::poll;
use smartnode_tests::report::{self, Results, Row, Summary};
use smartnode_tests::slow_link::Conditions;

/// Prints progress lines with the elapsed time.
pub struct ProgressLog(Instant);

impl ProgressLog {
    pub fn info(&self, message: &str) {
        eprintln!("{:7.1}s  {message}", self.0.elapsed().as_secs_f64());
    }
}

type Benchmark = fn(&ProgressLog) -> Result<Vec<Row>>;

/// The benchmarks by name (`make bench ROW=name`), in execution order. Each may produce several result rows.
const BENCHMARKS: &[(&str, Benchmark)] = &[
    ("join", joins::bench_sequential),
    ("join-ten", joins::bench_concurrent),
    ("death", node_failures::bench_detection),
    ("failover", node_failures::bench_failover),
    ("database", node_failures::bench_database_failover),
    ("writes", ledger::bench_writes),
    ("leader", ledger::bench_leader_failure),
    ("reads", ledger::bench_reads),
    ("create", machines::bench_create),
    ("growth", growth::bench_growth),
    ("large", large_cluster::bench_large_cluster),
    ("image", images::bench_peer_transfer),
    ("pull", images::bench_registry_pull),
    ("registry", images::bench_own_registry),
    ("build", builds::bench_cached_build),
    ("git", git::bench_push),
    ("share", resource_sharing::bench_cpu_shares),
    ("burst", resource_sharing::bench_burst),
    ("many", resource_sharing::bench_idle_machines),
    ("move", moves::bench_small),
    ("move-64", moves::bench_large),
    ("move-volume", volumes::bench_moves),
    ("move-live", live_migration::bench_live_moves),
    ("drain", moves::bench_drain),
    ("copy", volumes::bench_idle_sync),
    ("pgbench", volumes::bench_postgres),
    ("sync-volumes", sync_volumes::bench),
    ("volume-sizes", large_volumes::bench_sizes),
    ("volume-writer", large_volumes::bench_fast_writer),
    ("ingress", ingress::bench_requests),
    ("ingress-hyper", ingress::bench_hyper),
    ("ingress-remote", ingress::bench_remote),
    ("ingress-handshakes", ingress::bench_handshakes),
    ("ports", ports::bench_ports),
    ("remote-ports", remote_ports::bench_remote_ports),
    ("app", apps::bench_runtimes),
    ("app-workerd", workerd::bench),
    ("app-lone", workerd::bench_lone_app),
    ("app-d1", app_databases::bench_queries),
    ("app-d1-import", app_databases::bench_imports),
    ("app-many", apps::bench_idle_apps),
    ("deploy", tenants::bench_deployments),
    ("token", tenants::bench_tokens),
    ("console", console::bench_console),
    ("neighbour", noisy_neighbour::bench_noisy_neighbour),
    ("neighbour-cpu", tenant_loads::bench_cpu),
    ("neighbour-port", tenant_loads::bench_port),
    ("neighbour-api", tenant_loads::bench_api),
    ("neighbour-disk", tenant_loads::bench_direct_writes),
    ("neighbour-buffered", tenant_loads::bench_buffered_writes),
    ("full", full_cluster::bench_simulated_day),
    ("idle", idle::bench_idle_nodes),
    ("daemons", many_daemons::bench),
    ("busy", idle::bench_false_deaths),
    ("slow", slow_hosts::bench_writes),
    ("simulator", simulator::bench_speed),
    ("crowd", simulator::bench_membership),
    ("overlay", overlay::bench_overlay),
    ("wan-near", |log| slow_links::overlay::bench(log, "wan-near", Conditions::wan(40, 0.1))),
    ("wan-far", |log| slow_links::overlay::bench(log, "wan-far", Conditions::wan(160, 0.0))),
    ("wan-lossy", |log| slow_links::overlay::bench(log, "wan-lossy", Conditions::wan(160, 1.0))),
    ("wan-transfers", slow_links::transfers::bench),
    ("wan-queue", slow_links::deep_queue::bench),
    ("sites", sites::bench),
    ("overlay-echo", overlay::bench_echo),
    ("overlay-stream", nat_and_vpn::bench_lan_stream),
    ("reach", nat_and_vpn::bench_vpn),
    ("reach-idle", nat_and_vpn::bench_idle),
    ("reach-relay", nat_and_vpn::bench_relay),
];

/// Names the commit of sources that are not a git checkout.
const COMMIT_VAR: &str = "SMARTNODE_BENCH_COMMIT";
/// Path of the committed results in the repository.
const RESULTS_PATH: &str = "tests/benches/results.json";

fn main() -> ExitCode {
    smartnode_tests::enable_benchmark_mode();
    let (flags, rows): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|word| word.starts_with("--"));
    let rows: Vec<String> = rows.into_iter().flat_map(expand_alias).collect();
    let has_flag = |name: &str| flags.iter().any(|flag| flag == name);
    let result = match has_flag("--check") {
        true => prepare_host().and_then(|()| release_check::run(rows.first().map(Path::new))),
        false => run(&rows, has_flag("--record")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn expand_alias(row: String) -> Vec<String> {
    match row.as_str() {
        // The name in release 0.4.
        "door" => vec!["ingress".into()],
        "app" => vec![row, "app-workerd".into()],
        _ => vec![row],
    }
}

fn prepare_host() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("benchmarks must run as root to create network namespaces and containers");
    }
    poll::handle_signals()?;
    Ok(())
}

/// The commit of the sources. Fails if they differ from it, since such figures are not reproducible.
fn measured_commit() -> Result<String> {
    if let Ok(commit) = std::env::var(COMMIT_VAR) {
        return Ok(commit);
    }
    let git = |arguments: &[&str]| -> Result<String> {
        let output = Command::new("git").args(["-C", env!("CARGO_MANIFEST_DIR"), "-C", ".."]).args(arguments).output();
        let output = output.ok().filter(|output| output.status.success());
        let output = output.with_context(|| format!("failed to read the commit from git; set {COMMIT_VAR}"))?;
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    let changed = git(&["diff", "--name-only", "HEAD", "--", ":!*.md", &format!(":!{RESULTS_PATH}")])?;
    ensure!(changed.is_empty(), "cannot record figures of uncommitted changes; commit these files:\n{changed}");
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn run(selected: &[String], record: bool) -> Result<()> {
    if let Some(unknown) = selected.iter().find(|row| !BENCHMARKS.iter().any(|(name, _)| name == row)) {
        let names: Vec<_> = BENCHMARKS.iter().map(|(name, _)| *name).collect();
        bail!("invalid row {unknown:?}: expected one of {}", names.join(", "));
    }
    prepare_host()?;
    let commit = if record { measured_commit()? } else { String::new() };
    let directory = samples_directory()?;
    let log = ProgressLog(Instant::now());
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for (name, measure) in BENCHMARKS {
        if poll::is_interrupted() || !(selected.is_empty() || selected.iter().any(|row| row == name)) {
            continue;
        }
        log.info(&format!("== {name}"));
        match run_measurement(*measure, &log) {
            Ok(found) => {
                let first = rows.len();
                for (place, mut row) in found.into_iter().enumerate() {
                    (row.group, row.place, row.commit) = ((*name).to_owned(), place, commit.clone());
                    let json = serde_json::to_string(&row)?;
                    std::fs::write(directory.join(format!("{}.json", row.id)), json)?;
                    rows.push(row.summary());
                }
                // An interrupted benchmark can return rows that lack their peers.
                if record && !poll::is_interrupted() {
                    record_results(rows[first..].to_vec())?;
                }
            }
            Err(error) => {
                log.info(&format!("failed to measure {name}: {error:#}"));
                failed.push(*name);
            }
        }
    }
    println!("{}raw samples: {}", report::render_text(&rows), directory.display());
    if poll::is_interrupted() {
        bail!("interrupted; benchmark resources were cleaned up");
    }
    if !failed.is_empty() {
        bail!("failed to measure {}", failed.join(", "));
    }
    Ok(())
}

/// Runs one benchmark and turns a panic into an error, so that the remaining benchmarks still run. The cluster helpers
/// panic on failure.
fn run_measurement(measure: Benchmark, log: &ProgressLog) -> Result<Vec<Row>> {
    catch_unwind(AssertUnwindSafe(|| measure(log))).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        bail!("{}", message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("the benchmark panicked"))
    })
}

fn samples_directory() -> Result<PathBuf> {
    let binary = std::env::current_exe()?;
    let target = binary.ancestors().find(|path| path.join("CACHEDIR.TAG").exists() || path.ends_with("target"));
    let directory = target.context("this binary is not in a Cargo target directory")?.join("bench");
    std::fs::create_dir_all(&directory).with_context(|| format!("failed to create {}", directory.display()))?;
    Ok(directory)
}

/// Describes the host in one line.
fn describe_host() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let kib = read("/proc/meminfo").split_whitespace().nth(1).and_then(|word| word.parse::<u64>().ok());
    let gib = kib.unwrap_or_default().div_ceil(1 << 20);
    // Strip the build suffix from the kernel version.
    let kernel = read("/proc/sys/kernel/osrelease");
    let version = kernel.trim().split('-').next().unwrap_or_default();
    format!("{cores} cores, {gib} GiB of memory, Linux {version}")
}

fn record_results(rows: Vec<Row<Summary>>) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the package directory has no parent")?;
    let previous: Results =
        serde_json::from_str(&std::fs::read_to_string(root.join(RESULTS_PATH))?).context(RESULTS_PATH)?;
    let mut results = previous.merge(describe_host(), rows);
    report::sort(&mut results.rows, &BENCHMARKS.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    let mut json = serde_json::to_string_pretty(&results)?;
    json.push('\n');
    std::fs::write(root.join(RESULTS_PATH), json)?;
    for page in report::PAGES {
        let path = root.join(page.path);
        let text = report::replace_section(page, &std::fs::read_to_string(&path)?, &results)
            .with_context(|| format!("benchmark section markers not found in {}", page.path))?;
        std::fs::write(path, text)?;
    }
    eprintln!("wrote {RESULTS_PATH} and the figures in docs/reference");
    Ok(())
}
