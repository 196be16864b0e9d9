//! Cold migration benchmarks: the downtime from the last response at the source to the first at the destination, and
//! the time to drain a node.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use smartnode_lab::external_client::ExternalClient;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, smartnode};

use crate::ProgressLog;
use crate::nodes::{ms_since, until, until_image_everywhere};
use crate::peers::lxd::{self, Lxd};

/// Port of the machine that [`create_counter`] creates.
const PORT: u16 = 8080;
const MOVES: usize = 20;
const LARGE_MOVES: usize = 8;
const LXD_MOVES: usize = 5;
/// Size of the writable layer in [`bench_large`].
const LAYER_MIB: usize = 64;
/// Number of small machines on the drained node.
const DRAIN_MACHINES: usize = 50;
const DRAINS: usize = 5;

/// Creates a machine that counts requests on its disk and serves the count over HTTP. Returns its port.
pub(crate) fn create_counter(cluster: &Cluster) -> u16 {
    let binary = smartnode().display().to_string();
    cluster.cli(0, &["image", "from-host", IMAGE, &binary, "/bin/sh", "/bin/dd"]).ok();
    until_image_everywhere(cluster);
    let (port, publish) = (PORT.to_string(), format!("{PORT}:{PORT}"));
    let head = ["machine", "create", "counter", "--image", IMAGE, "--network", "none", "--publish", &publish, "--wait"];
    let command = [binary.as_str(), "counter-server", "--port", &port, "--file", "/data/count"];
    cluster.cli(0, &[&head[..], &["--on-loss", "restart", "--"], &command].concat()).ok();
    PORT
}

/// Waits until the counter machine serves the external client, and returns the index of its node.
pub(crate) fn serving_node(cluster: &Cluster, client: &ExternalClient, observer: usize) -> Result<usize> {
    let now = Instant::now();
    until("the machine responds", || client.first_response_after(now));
    owner(&cluster.inspect(observer, "counter").context("machine counter not found")?)
        .context("the machine has no node")
}

/// Measures moves of a machine with almost nothing on its disk.
pub(crate) fn bench_small(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::Median, 500.0), Goal::at_most_peer(Statistic::Median)];
    let title = "Cold migration downtime seen by an external client (small machine)";
    measure_moves(log, Row::new("move", title, "ms", &goals), MOVES, 0)
}

/// Measures moves of a machine with a layer of 64 MiB.
pub(crate) fn bench_large(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::Median, 2000.0), Goal::at_most_peer(Statistic::Median)];
    let title = "Cold migration downtime seen by an external client (64 MiB writable layer)";
    measure_moves(log, Row::new("move-64", title, "ms", &goals), LARGE_MOVES, LAYER_MIB)
}

fn measure_moves(log: &ProgressLog, mut row: Row, moves: usize, layer_mib: usize) -> Result<Vec<Row>> {
    let mut total = row.clone();
    total.id += "-command";
    total.what = format!("Total time of `machine move --wait` ({layer_mib} MiB writable layer)");
    total.aims.clear();
    measure_ours(log, &mut row, &mut total, moves, layer_mib)?;
    let peer = lxd_moves(log, layer_mib).map_err(|error| format!("{error:#}"));
    for row in [&mut row, &mut total] {
        row.add_peer(lxd::NAME, peer.clone().map_err(anyhow::Error::msg));
    }
    row.add_note(
        "LXD: total time of `lxc stop --force`, `move --target`, `start` and a successful `exec` (unprivileged \
         container, `dir` storage pool)",
    );
    Ok(vec![row, total])
}

fn measure_ours(log: &ProgressLog, row: &mut Row, total: &mut Row, moves: usize, layer_mib: usize) -> Result<()> {
    let cluster = Cluster::new(3, &format!("bm{layer_mib}"));
    let port = create_counter(&cluster);
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, port));
    let client = ExternalClient::start(&cluster.lab.switch_namespace(), nodes.collect())
        .context("failed to start the external client")?;
    if layer_mib > 0 {
        let count = format!("count={layer_mib}");
        cluster.exec(0, "counter", &["/bin/dd", "if=/dev/urandom", "of=/data/blob", "bs=1048576", &count]).ok();
    }
    for _ in 0..moves {
        let (outage, command) = move_once(&cluster, &client)?;
        row.ours.push(outage);
        total.ours.push(command);
        log.info(&format!("moved: downtime {outage:.0} ms, total {command:.0} ms"));
    }
    Ok(())
}

/// Moves the counter to the next node. Returns the outage and the command's duration, in milliseconds.
pub(crate) fn move_once(cluster: &Cluster, client: &ExternalClient) -> Result<(f64, f64)> {
    let from = serving_node(cluster, client, 0)?;
    let (to, start) = (format!("n{}", (from + 1) % 3 + 1), Instant::now());
    cluster.cli(from, &["machine", "move", "counter", "--to", &to, "--wait"]).ok();
    let command = ms_since(start);
    serving_node(cluster, client, 0)?;
    let (last, first) = client.longest_gap(start).context("no response recorded before the move")?;
    ensure!(first.count > last.count, "lost write: the counter went from {} to {}", last.count, first.count);
    Ok(((first.received_at - last.received_at).as_secs_f64() * 1e3, command))
}

/// Measures how long all small machines of a node take to move to another one.
pub(crate) fn bench_drain(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!("Total time of `node drain --wait` ({DRAIN_MACHINES} small machines, one destination node)");
    let mut row = Row::new("drain", &title, "ms", &[Goal::at_most(Statistic::Max, 15_000.0)]);
    let cluster = Cluster::with_image(3, "bdrain");
    until_image_everywhere(&cluster);
    let node = |verb: &str, name: &str| cluster.cli(2, &["node", verb, name, "--wait"]).ok();
    node("cordon", "n2");
    node("cordon", "n3");
    for number in 0..DRAIN_MACHINES {
        let name = format!("m{number}");
        let head =
            ["machine", "create", &name, "--image", IMAGE, "--network", "none", "--cpu", "10m", "--memory", "8m"];
        cluster.cli(0, &[&head[..], &["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    }
    let all_on = |name: &str| {
        let args = ["machine", "list", "--node", name, "--state", "running", "-o", "name"];
        (cluster.cli(2, &args).ok().stdout.lines().count() == DRAIN_MACHINES).then_some(())
    };
    until("all machines are running on n1", || all_on("n1"));
    for round in 0..DRAINS {
        let (from, to) = if round % 2 == 0 { ("n1", "n2") } else { ("n2", "n1") };
        node("uncordon", to);
        let start = Instant::now();
        node("drain", from);
        row.ours.push(ms_since(start));
        until(&format!("all machines are running on {to}"), || all_on(to));
        log.info(&format!("drained: {:.0} ms", row.ours[round]));
    }
    Ok(vec![row])
}

/// Measures moves of an LXD container with `layer_mib` of data on its disk.
pub(crate) fn lxd_moves(log: &ProgressLog, layer_mib: usize) -> Result<Vec<f64>> {
    let mut lxd = Lxd::start(2, &format!("lm{layer_mib}"))?;
    lxd.join(1)?;
    lxd.launch_container()?;
    if layer_mib > 0 {
        let count = format!("count={layer_mib}");
        lxd.exec(&["/bin/dd", "if=/dev/urandom", "of=/root/blob", "bs=1048576", &count])?;
    }
    let mut samples = Vec::new();
    for round in 0..LXD_MOVES {
        let start = Instant::now();
        lxd.move_machine((round + 1) % 2)?;
        samples.push(ms_since(start));
        log.info(&format!("LXD: {:.0} ms", ms_since(start)));
    }
    Ok(samples)
}
