//! `make bench-check`: compares a few headline rows with the previous release. Both clusters run throughout, and take
//! turns under load. The ingress is compared with nginx and HAProxy instead.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::regression::{Better, Comparison, PERCENT_MAX};
use smartnode_tests::report::Summary;
use smartnode_tests::{Cluster, external_files};

use crate::ledger::{self, READERS};
use crate::load;
use crate::nodes::{ms_since, until_image_everywhere};

/// Release 0.6. `baseline` in scripts/setup builds the same commit.
pub(crate) const PREVIOUS_RELEASE: &str = "4e83c0a6";
const ROUNDS: usize = 9;
const ROUND_DURATION: Duration = Duration::from_millis(400);
const WRITERS: usize = 64;

struct Case {
    title: &'static str,
    better: Better,
    measure: fn(&Cluster) -> Result<f64>,
}

/// Memory comes first, because load leaves caches behind.
const CASES: [Case; 5] = [
    Case { title: "anonymous memory per node, MiB", better: Better::Lower, measure: anonymous_mib },
    Case { title: "machine create, ms", better: Better::Lower, measure: create_ms },
    Case { title: "API reads/s, 16 clients", better: Better::Higher, measure: read_rate },
    Case { title: "ledger writes/s, 1 client", better: Better::Higher, measure: |it| write_rate(it, 1) },
    Case { title: "ledger writes/s, 64 clients", better: Better::Higher, measure: |it| write_rate(it, WRITERS) },
];

/// Counts all processes of a host, and not only its daemon.
fn anonymous_mib(cluster: &Cluster) -> Result<f64> {
    let mut kib = 0.0;
    for host in cluster.lab.hosts() {
        let namespace = host.namespace().context("the host has no network namespace")?;
        let pids = std::process::Command::new("ip").args(["netns", "pids", namespace]).output()?.stdout;
        for pid in String::from_utf8(pids)?.lines() {
            // The process may have exited.
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
            kib += value.unwrap_or("0").parse::<f64>()?;
        }
    }
    Ok(kib / 1024.0 / cluster.lab.hosts().len() as f64)
}

fn create_ms(cluster: &Cluster) -> Result<f64> {
    let start = Instant::now();
    cluster.cli(0, &["machine", "create", "timed", "--image", IMAGE, "--", "/bin/sh", "-c", IDLE]).ok();
    let machine = cluster.get(0, "/v1/tenants/default/machines/timed?wait=running");
    let took = ms_since(start);
    ensure!(machine.is_some_and(|it| it["status"]["state"] == "running"), "the machine failed to start");
    cluster.cli(0, &["machine", "delete", "timed", "--yes", "--wait"]).ok();
    Ok(took)
}

fn read_rate(cluster: &Cluster) -> Result<f64> {
    let endpoint = [ledger::admin_endpoint(cluster, 1)?];
    Ok(load::closed_loop(&endpoint, READERS, ROUND_DURATION, ledger::inspect_request)?.per_second)
}

fn write_rate(cluster: &Cluster, clients: usize) -> Result<f64> {
    Ok(load::closed_loop(&ledger::leader_first(cluster)?, clients, ROUND_DURATION, ledger::label_request)?.per_second)
}

/// Fails on a regression. `binary` replaces the previous release.
pub(crate) fn run(binary: Option<&Path>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let released = directory.path().join("smartnode");
    match binary {
        Some(binary) => ensure!(binary.is_file(), "baseline binary {} not found", binary.display()),
        None => external_files::unpack_release(PREVIOUS_RELEASE, &released),
    }
    let current = ledger::cluster_with_machines(WRITERS, "bchkn")?;
    let baseline = ledger::cluster_of_binary(binary.unwrap_or(&released), WRITERS, "bchko")?;
    [&current, &baseline].into_iter().for_each(until_image_everywhere);
    println!("{:<32} {:>10} {:>10} {:>6}", "median, on a local link", "current", "baseline", "ratio");
    let mut regressed = Vec::new();
    for Case { title, better, measure } in CASES {
        let mut samples = Comparison { better, current: Vec::new(), baseline: Vec::new() };
        for _ in 0..ROUNDS {
            samples.current.push(measure(&current)?);
            samples.baseline.push(measure(&baseline)?);
        }
        let (now, before) = (Summary::of(&samples.current).median, Summary::of(&samples.baseline).median);
        let verdict = if samples.passes() { "ok" } else { "REGRESSED" };
        println!("{title:<32} {now:>10.1} {before:>10.1} {:>6.2}  {verdict}", samples.ratio());
        regressed.extend((!samples.passes()).then_some(title));
    }
    drop((current, baseline));
    let ingress = crate::ingress::check_local_routes();
    ensure!(regressed.is_empty(), "more than {PERCENT_MAX}% worse than the baseline: {}", regressed.join("; "));
    ingress
}
