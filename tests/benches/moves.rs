//! Cold moves, from the last answer at the source to the first one at the destination, and many moves at once.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use smartnode_lab::outside::Outside;
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::report::{Aim, Row, Statistic};
use smartnode_tests::{Cluster, smartnode};

use crate::Voice;
use crate::nodes::{ms_since, until, until_image_everywhere};
use crate::peers::lxd::{self, Lxd};

/// The counter's port.
const PORT: u16 = 8080;
const MOVES: usize = 20;
const LARGE_MOVES: usize = 8;
const LXD_MOVES: usize = 5;
/// Size of the larger layer.
const LAYER_MIB: usize = 64;
/// Number of small machines on a node that is drained, and of drains.
const DRAINED: usize = 50;
const DRAINS: usize = 5;

/// Creates a machine that counts requests on its disk and serves the count over HTTP. Returns its port.
pub fn counter(cluster: &Cluster) -> u16 {
    let program = smartnode().display().to_string();
    cluster.cli(0, &["image", "from-host", IMAGE, &program, "/bin/sh", "/bin/dd"]).ok();
    until_image_everywhere(cluster);
    let (port, publish) = (PORT.to_string(), format!("{PORT}:{PORT}"));
    let head = ["machine", "create", "counter", "--image", IMAGE, "--network", "none", "--publish", &publish, "--wait"];
    let command = [program.as_str(), "counter-server", "--port", &port, "--file", "/data/count"];
    cluster.cli(0, &[&head[..], &["--"], &command].concat()).ok();
    PORT
}

/// The machine's owner, once the machine answers a client outside.
pub fn serves_at(cluster: &Cluster, outside: &Outside, asked: usize) -> Result<usize> {
    let now = Instant::now();
    until("the machine serves", || outside.first(now));
    owner(&cluster.inspect(asked, "counter").context("the machine is there")?).context("it has an owner")
}

/// Measures moves of a machine with almost nothing on its disk.
pub fn small(voice: &Voice) -> Result<Vec<Row>> {
    let aims = [Aim::at_most(Statistic::Median, 500.0), Aim::at_most_peer(Statistic::Median)];
    let what =
        "cold move of a small machine: last answer at the source to the first at the destination, for a client outside";
    measure(voice, Row::new("move", what, "ms", &aims), MOVES, 0)
}

/// Measures moves of a machine with a layer of 64 MiB.
pub fn large(voice: &Voice) -> Result<Vec<Row>> {
    let aims = [Aim::at_most(Statistic::Median, 2000.0), Aim::at_most_peer(Statistic::Median)];
    let what = "the same with 64 MiB in its writable layer";
    measure(voice, Row::new("move-64", what, "ms", &aims), LARGE_MOVES, LAYER_MIB)
}

fn measure(voice: &Voice, mut row: Row, moves: usize, layer_mib: usize) -> Result<Vec<Row>> {
    let mut whole = row.clone();
    whole.id += "-command";
    whole.what = format!("the whole `machine move --wait` of that ({layer_mib} MiB)");
    whole.aims.clear();
    ours(voice, &mut row, &mut whole, moves, layer_mib)?;
    let peer = lxd_moves(voice, layer_mib).map_err(|error| format!("{error:#}"));
    for row in [&mut row, &mut whole] {
        row.peer(lxd::NAME, peer.clone().map_err(anyhow::Error::msg));
    }
    row.note("LXD: `lxc stop --force`, `move --target`, `start` and an `exec` that answers, unprivileged, pool `dir`");
    Ok(vec![row, whole])
}

fn ours(voice: &Voice, row: &mut Row, whole: &mut Row, moves: usize, layer_mib: usize) -> Result<()> {
    let cluster = Cluster::of(3, &format!("bm{layer_mib}"));
    let port = counter(&cluster);
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, port));
    let outside = Outside::start(&cluster.lab.switch(), nodes.collect()).context("a client outside")?;
    if layer_mib > 0 {
        let count = format!("count={layer_mib}");
        cluster.exec(0, "counter", &["/bin/dd", "if=/dev/urandom", "of=/data/blob", "bs=1048576", &count]).ok();
    }
    for _ in 0..moves {
        let (outage, command) = moved(&cluster, &outside)?;
        row.ours.push(outage);
        whole.ours.push(command);
        voice.say(&format!("moved: {outage:.0} ms without an answer, the command {command:.0} ms"));
    }
    Ok(())
}

/// Moves the counter to the next node. Returns the milliseconds without an answer, and those that the command took.
pub fn moved(cluster: &Cluster, outside: &Outside) -> Result<(f64, f64)> {
    let from = serves_at(cluster, outside, 0)?;
    let (to, begun) = (format!("n{}", (from + 1) % 3 + 1), Instant::now());
    cluster.cli(from, &["machine", "move", "counter", "--to", &to, "--wait"]).ok();
    let command = ms_since(begun);
    serves_at(cluster, outside, 0)?;
    let (last, first) = outside.silence(begun).context("it served before")?;
    ensure!(first.count > last.count, "the count was {} and is {}: a write was lost", last.count, first.count);
    Ok(((first.at - last.at).as_secs_f64() * 1e3, command))
}

/// Measures how long all small machines of a node take to move to another one.
pub fn drain(voice: &Voice) -> Result<Vec<Row>> {
    let what = format!("`node drain --wait` of a node with {DRAINED} small machines, all to one other node");
    let mut row = Row::new("drain", &what, "ms", &[Aim::at_most(Statistic::Max, 15_000.0)]);
    let cluster = Cluster::of(3, "bdrain");
    cluster.pack(0);
    until_image_everywhere(&cluster);
    let node = |verb: &str, name: &str| cluster.cli(2, &["node", verb, name, "--wait"]).ok();
    node("cordon", "n2");
    node("cordon", "n3");
    for number in 0..DRAINED {
        let name = format!("m{number}");
        let head =
            ["machine", "create", &name, "--image", IMAGE, "--network", "none", "--cpu", "10m", "--memory", "8m"];
        cluster.cli(0, &[&head[..], &["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    }
    let all_on = |name: &str| {
        let words = ["machine", "list", "--node", name, "--state", "running", "-o", "name"];
        (cluster.cli(2, &words).ok().stdout.lines().count() == DRAINED).then_some(())
    };
    until("all run on n1", || all_on("n1"));
    for round in 0..DRAINS {
        let (from, to) = if round % 2 == 0 { ("n1", "n2") } else { ("n2", "n1") };
        node("uncordon", to);
        let begun = Instant::now();
        node("drain", from);
        row.ours.push(ms_since(begun));
        until(&format!("all run on {to}"), || all_on(to));
        voice.say(&format!("drained: {:.0} ms", row.ours[round]));
    }
    Ok(vec![row])
}

/// Moves of an LXD container with so much data on its disk.
pub fn lxd_moves(voice: &Voice, layer_mib: usize) -> Result<Vec<f64>> {
    let mut lxd = Lxd::start(2, &format!("lm{layer_mib}"))?;
    lxd.join(1)?;
    lxd.container()?;
    if layer_mib > 0 {
        let count = format!("count={layer_mib}");
        lxd.exec(&["/bin/dd", "if=/dev/urandom", "of=/root/blob", "bs=1048576", &count])?;
    }
    let mut samples = Vec::new();
    for round in 0..LXD_MOVES {
        let begun = Instant::now();
        lxd.move_machine((round + 1) % 2)?;
        samples.push(ms_since(begun));
        voice.say(&format!("LXD: {:.0} ms", ms_since(begun)));
    }
    Ok(samples)
}
