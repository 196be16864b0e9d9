//! Latency of `machine create` with the default network. The image is already on every node.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use smartnode_tests::machines::{IMAGE, owner};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, CommandOutput};

use crate::ProgressLog;
use crate::nodes::{ms_since, until_image_everywhere};
use crate::peers::podman::{self, Podman};

/// Rounds alternate between smartnode and runc, because the host's speed drifts.
const ROUNDS: usize = 10;
const CREATES_PER_ROUND: usize = 10;
const WAITED_CREATES: usize = 5;
const PODMAN_RUNS: usize = 10;

/// Creates a machine, and returns the milliseconds until the command has exited and the API reports it as running.
fn create(cluster: &Cluster, name: &str, flags: &[&str]) -> Result<f64> {
    // `Cluster::cli` would add the start of `nsenter`.
    let host = cluster.lab.host(0);
    let mut command = Command::new(&host.binary);
    command.env("SMARTNODE_ADMIN", format!("unix:{}", host.admin_socket().display()));
    command.args(["machine", "create", name, "--image", IMAGE]).args(flags).args(["--", "/bin/sleep", "1000"]);
    let start = Instant::now();
    CommandOutput::from_output(&command.output()?).ok();
    let machine = cluster.get(0, &format!("/v1/tenants/default/machines/{name}?wait=running"));
    let elapsed_ms = ms_since(start);
    let machine = machine.context("the node is not responding")?;
    ensure!(machine["status"]["state"] == "running" && owner(&machine).is_some(), "not running: {machine}");
    Ok(elapsed_ms)
}

/// Creates machines one after the other, and then deletes them.
fn run_round(cluster: &Cluster, count: usize, flags: &[&str]) -> Result<Vec<f64>> {
    let samples = (0..count).map(|number| create(cluster, &format!("m{number}"), flags)).collect::<Result<_>>()?;
    for number in 0..count {
        cluster.cli(0, &["machine", "delete", &format!("m{number}"), "--yes", "--wait"]).ok();
    }
    Ok(samples)
}

pub(crate) fn bench_create(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most_peer(Statistic::Median), Goal::at_most(Statistic::P99, 500.0)];
    let title = "`machine create` time with the default network, until the process is running (3 nodes on veth)";
    let mut row = Row::new("create", title, "ms", &goals);
    row.add_note(
        "Each node already has a machine in the network. runc: total time of `runc run -d` on an unpacked image, in \
         alternating rounds. podman: total time of `podman run -d --network host`. Neither attaches a network or \
         replicates any state",
    );
    let title = "`machine create` time for a node's first machine, which also sets up the network";
    let mut first = Row::new("create-first", title, "ms", &[]);
    let title = "Total time of `machine create --wait` with the default network";
    let mut waited = Row::new("create-wait", title, "ms", &[Goal::at_most_peer(Statistic::Median)]);
    waited.add_note("Includes the 500 ms that a machine without a health check must run before it is ready");

    let cluster = Cluster::with_image(3, "bmake");
    until_image_everywhere(&cluster);
    for node in ["n1", "n2", "n3"] {
        first.ours.push(create(&cluster, &format!("first-{node}"), &["--node", node])?);
    }
    waited.ours = run_round(&cluster, WAITED_CREATES, &["--wait"])?;
    let mut runc = Vec::new();
    for _ in 0..ROUNDS {
        let theirs = podman::measure_runc(CREATES_PER_ROUND)?;
        let ours = run_round(&cluster, CREATES_PER_ROUND, &[])?;
        log.info(&format!("smartnode {ours:.0?} ms, runc {theirs:.0?} ms"));
        row.ours.extend(ours);
        runc.extend(theirs);
    }
    drop(cluster);
    row.add_peer("runc 1.1", Ok(runc.clone()));
    waited.add_peer("runc 1.1", Ok(runc));
    for runtime in ["crun", "runc"] {
        let samples = Podman::new(runtime).and_then(|podman| (0..PODMAN_RUNS).map(|_| podman.measure_run()).collect());
        row.add_peer(&format!("{} with {runtime}", podman::NAME), samples);
    }
    Ok(vec![row, waited, first])
}
