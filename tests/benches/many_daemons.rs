//! Grows one cluster of real daemons from 10 to 150 nodes on this host, and measures their idle cost on the way.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_tests::report::{Goal, Row, Statistic, Summary};
use smartnode_tests::{Cluster, poll};

use crate::ProgressLog;
use crate::idle::{IdleUsage, SAMPLE_WINDOW, SETTLE_TIME, pause, sample_nodes};
use crate::nodes::{list_nodes, ms_since};

const SMALL: usize = 10;
const LARGE: usize = 100;
const LARGEST: usize = 150;
/// A join costs every member a handshake, and all members share this host's cores. The next node joins once the
/// cores have been idle for this many clock ticks of 10 ms in total, or after [`JOIN_PAUSE_MAX`].
const JOIN_IDLE_TICKS: u64 = 15;
const JOIN_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The largest cluster's usage is only a note, so it settles and is sampled for this long each.
const SHORT_WINDOW: Duration = Duration::from_secs(8);
/// Nodes are compared within these groups, because most of ten nodes are in Raft and most of a hundred are not.
const GROUPS: [&str; 3] = ["spare", "follower", "leader"];

/// The usage of each node, with its entry in [`GROUPS`].
type Samples = Vec<(&'static str, IdleUsage)>;

/// Polls slowly, because the daemons need nearly all of this host's CPU time.
fn until<T>(what: &str, condition: impl FnMut() -> Option<T>) {
    poll::until_every(Duration::from_millis(100), Duration::from_secs(30), condition, || what.to_owned());
}

/// All namespaces share the kernel's ARP table.
fn check_arp_table() -> Result<()> {
    let limit: usize = std::fs::read_to_string("/proc/sys/net/ipv4/neigh/default/gc_thresh3")?.trim().parse()?;
    let needed = 2 * LARGEST * LARGEST;
    ensure!(limit >= needed, "the ARP table is too small: sysctl net.ipv4.neigh.default.gc_thresh{{2,3}}={needed}");
    Ok(())
}

/// The time that this host's cores have spent idle or waiting for IO.
fn idle_ticks() -> Result<u64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    Ok(stat.split_whitespace().skip(4).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?)
}

fn grow(cluster: &mut Cluster, nodes: usize, log: &ProgressLog) -> Result<()> {
    let (token, started) = (cluster.create_token(nodes as u32), Instant::now());
    for at in cluster.lab.hosts().len()..nodes {
        cluster.lab.add_host()?;
        cluster.join(at, &token);
        cluster.wait_ready(at);
        let (ready_at, ticks) = (Instant::now(), idle_ticks()?);
        while idle_ticks()? < ticks + JOIN_IDLE_TICKS && ready_at.elapsed() < JOIN_PAUSE_MAX {
            pause("the members connect to the new node", Duration::from_millis(20));
        }
    }
    cluster.wait_members(nodes);
    log.info(&format!("{nodes} nodes after {:.1?}", started.elapsed()));
    Ok(())
}

fn sample(cluster: &Cluster, settle_time: Duration, window: Duration, log: &ProgressLog) -> Result<Samples> {
    pause("the nodes settle", settle_time);
    let usage = sample_nodes(cluster, window)?;
    let nodes = list_nodes(cluster, 0).context("n1 does not respond")?;
    let mut samples = Samples::new();
    for (host, usage) in cluster.lab.hosts().iter().zip(usage) {
        let node = nodes.iter().find(|node| node["name"] == *host.name).context("a node is not listed")?;
        let role = node["gossip"]["raft"].as_str().context("a node has no gossiped state")?;
        samples.push((GROUPS.into_iter().find(|group| *group == role).unwrap_or("follower"), usage));
    }
    for group in GROUPS {
        ensure!(samples.iter().any(|it| it.0 == group), "no node is a {group}");
        let cpu = median(&samples, group, |it| it.cpu_percent);
        log.info(&format!("{group}: {cpu:.2} % CPU, {:.0} B/s", median(&samples, group, |it| it.sent_bytes_per_s)));
    }
    Ok(samples)
}

fn median(samples: &Samples, group: &str, value: fn(&IdleUsage) -> f64) -> f64 {
    let values: Vec<f64> = samples.iter().filter(|it| it.0 == group).map(|it| value(&it.1)).collect();
    Summary::of(&values).get(Statistic::Median)
}

fn growth_row(id: &str, what: &str, unit: &str, sizes: [&Samples; 2], value: fn(&IdleUsage) -> f64) -> Row {
    let title = format!("{what} of an idle node among {LARGE}, relative to {SMALL} (per Raft role, on a bridge)");
    let mut row = Row::new(id, &title, "x", &[Goal::at_most(Statistic::Max, 2.0)]);
    let mut details = Vec::new();
    for group in GROUPS {
        let [small, large] = sizes.map(|samples| median(samples, group, value));
        row.ours.push(large / small);
        details.push(format!("{group} from {small:.2} to {large:.2} {unit}"));
    }
    row.add_note(format!("Medians: {}", details.join(", ")));
    let [small, large] = sizes.map(|samples| samples.iter().map(|it| value(&it.1)).sum::<f64>() / samples.len() as f64);
    row.add_note(format!("Mean of all nodes: from {small:.2} to {large:.2} {unit}"));
    row
}

/// Adds an image to the last node, and measures when each node lists it in that node's status.
fn spread_row(cluster: &Cluster) -> Row {
    let title = format!("Time until a node's changed status is visible on other nodes ({LARGEST} daemons on a bridge)");
    let mut row = Row::new("daemons-spread", &title, "ms", &[Goal::at_most(Statistic::Max, 5_000.0)]);
    row.add_note("Includes the import of a small image, which is the change");
    let (path, changed) = (format!("/v1/nodes/n{LARGEST}"), Instant::now());
    cluster.cli(LARGEST - 1, &["image", "from-host", "spread", "/bin/true"]).ok();
    for at in 0..LARGEST {
        until("the status spreads", || cluster.get_stale(at, &path)?["gossip"]["images"].as_u64().filter(|n| *n > 0));
        row.ours.push(ms_since(changed));
    }
    row
}

/// Kills the last node, and measures when each node reports it as down.
fn death_row(cluster: &mut Cluster) -> Row {
    let title = format!("Time until a killed node is reported as down ({LARGEST} daemons on a bridge)");
    let mut row = Row::new("daemons-death", &title, "ms", &[Goal::at_most(Statistic::Max, 5_000.0)]);
    let (path, killed) = (format!("/v1/nodes/n{LARGEST}"), Instant::now());
    cluster.kill_daemon(LARGEST - 1);
    for at in 0..LARGEST - 1 {
        until("the death is detected", || cluster.get_stale(at, &path).filter(|node| node["liveness"] == "down"));
        row.ours.push(ms_since(killed));
    }
    row
}

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    check_arp_table()?;
    let mut cluster = Cluster::new(SMALL, "bmany");
    let small = sample(&cluster, SETTLE_TIME, SAMPLE_WINDOW, log)?;
    grow(&mut cluster, LARGE, log)?;
    let large = sample(&cluster, SETTLE_TIME, SAMPLE_WINDOW, log)?;
    grow(&mut cluster, LARGEST, log)?;
    let largest = sample(&cluster, SHORT_WINDOW, SHORT_WINDOW, log)?;

    let title = format!("Live nodes that each of {LARGEST} daemons on one host reports (on a bridge)");
    let mut alive = Row::new("daemons", &title, "", &[Goal::at_least(Statistic::Median, LARGEST as f64)]);
    alive.ours = (0..LARGEST).map(|at| cluster.alive_count(at).unwrap_or(0) as f64).collect();
    let cpu: f64 = largest.iter().map(|it| it.1.cpu_percent).sum();
    let memory: f64 = largest.iter().map(|it| it.1.anonymous_mib).sum();
    let deaths: usize = (0..LARGEST).map(|at| cluster.log(at).matches("node is down").count()).sum();
    alive.add_note(format!(
        "Together they use {cpu:.0} % of a core and {memory:.0} MiB of anonymous memory, and logged {deaths} false deaths"
    ));
    alive.add_note("The nodes joined one at a time, whenever the host had idle CPU time");
    Ok(vec![
        alive,
        growth_row("daemons-cpu", "CPU usage", "%", [&small, &large], |it| it.cpu_percent),
        growth_row("daemons-traffic", "Outgoing traffic", "kB/s", [&small, &large], |it| it.sent_bytes_per_s / 1e3),
        spread_row(&cluster),
        death_row(&mut cluster),
    ])
}
