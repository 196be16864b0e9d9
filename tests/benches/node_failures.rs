//! Kills all processes of a node, and measures the time until the other nodes detect it and until its machine serves
//! elsewhere.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use smartnode_lab::external_client::ExternalClient;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::volume_loads::unix_ms;

use crate::ProgressLog;
use crate::moves::{create_counter, serving_node};
use crate::nodes::{current_owner, ms_since, until, until_all_report, until_image_everywhere};
use crate::peers::serf::{self, Serf};
use crate::volumes::until_copied;

const NODES: usize = 10;
const KILLS: usize = 10;
const SERF_KILLS: usize = 5;
const FAILOVERS: usize = 12;
/// Number of times that the database's host is killed.
const DATABASE_KILLS: usize = 5;
/// The ids and titles of the rows that add up to a database failover.
const DATABASE_PHASES: [(&str, &str); 3] = [
    ("database-takeover", "PostgreSQL failover, from the kill to the takeover in the ledger (lease expiry)"),
    ("database-start", "PostgreSQL failover, from the takeover to the process start (checks and mount of the copy)"),
    ("database-recovery", "PostgreSQL failover, from the process start to the first query (crash recovery)"),
];
const PORT: u16 = 5432;
const QUERY_TIMEOUT: Duration = Duration::from_millis(300);

/// Time until all nine other nodes report the node as dead.
pub(crate) fn bench_detection(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::Median, 2500.0), Goal::at_most_peer(Statistic::Median)];
    let title = "Failure detection time, from killing all of a node's processes until the other 9 nodes report it down";
    let mut row = Row::new("death", title, "ms", &goals);
    let mut cluster = Cluster::new(NODES, "bdead");
    for kill in 0..KILLS {
        let victim = kill % NODES;
        let others: Vec<_> = (0..NODES).filter(|at| *at != victim).collect();
        let start = Instant::now();
        cluster.kill_host(victim);
        until_all_report(&cluster, &others, victim, "down");
        row.ours.push(ms_since(start));
        log.info(&format!("n{} reported down by all nodes after {:.0} ms", victim + 1, ms_since(start)));
        cluster.start(victim);
        // The restarted node must know the next victim too.
        cluster.wait_members(NODES);
    }
    drop(cluster);
    row.add_peer(serf::NAME, measure_serf_detection(log));
    row.add_note("serf: 10 agents with the `lan` profile, measured until the other 9 list the agent as failed");
    Ok(vec![row])
}

fn measure_serf_detection(log: &ProgressLog) -> Result<Vec<f64>> {
    let mut serf = Serf::new(NODES, "sdead")?;
    let mut samples = Vec::new();
    for kill in 0..SERF_KILLS {
        let victim = 1 + kill;
        let start = Instant::now();
        serf.kill(victim);
        for at in (0..NODES).filter(|at| *at != victim) {
            serf.wait_member_status(at, victim, "failed")?;
        }
        samples.push(ms_since(start));
        log.info(&format!("serf: {:.0} ms", ms_since(start)));
        serf.start_agent(victim)?;
        for at in 0..NODES {
            serf.wait_member_status(at, victim, "alive")?;
        }
    }
    Ok(samples)
}

/// Time until a dead node's non-exclusive machine serves an external client from another node.
pub(crate) fn bench_failover(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::P95, 5000.0)];
    let title = "Machine failover time, from killing its node to serving on another (non-exclusive machine)";
    let mut row = Row::new("failover", title, "ms", &goals);
    row.add_note(
        "An external client sends an HTTP request every 10 ms. There is no comparison because no Debian package \
         fails over containers without shared storage",
    );
    let mut cluster = Cluster::new(3, "bfail");
    let port = create_counter(&cluster);
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, port));
    let client = ExternalClient::start(&cluster.lab.switch_namespace(), nodes.collect())
        .context("failed to start the external client")?;
    for _ in 0..FAILOVERS {
        serving_node(&cluster, &client, 0)?;
        let owner = current_owner(&cluster, 0, "counter");
        let others: Vec<_> = (0..3).filter(|at| *at != owner).collect();
        let killed = Instant::now();
        cluster.kill_host(owner);
        let dead = Instant::now();
        let first = until("the machine responds from another node", || client.first_response_after(dead));
        let took = (first.received_at - killed).as_secs_f64() * 1e3;
        row.ours.push(took);
        log.info(&format!("machine failed over in {took:.0} ms"));
        cluster.start_and_wait(owner);
        until_all_report(&cluster, &others, owner, "alive");
        cluster.cli(others[0], &["status", "--wait-tolerance", "1", "--timeout", "60s"]).ok();
    }
    Ok(vec![row])
}

/// Measures how long a database takes to fail over to a node that has a copy of its volume.
pub(crate) fn bench_database_failover(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "PostgreSQL failover time, from killing its node to serving queries from a volume copy";
    let mut row = Row::new("database", title, "ms", &[Goal::at_most(Statistic::Median, 5_000.0)]);
    row.add_note(
        "The volume is replicated every second. A client queries the row count through a surviving node and retries \
         within 300 ms",
    );
    let mut cluster = Cluster::new(3, "bdata");
    cluster.pack_postgres(0);
    until_image_everywhere(&cluster);
    cluster.cli(0, &["volume", "create", "data", "--size", "1GiB", "--copies", "1", "--every", "1s"]).ok();
    cluster.create_postgres(0, "db", PORT, &["--volume", "data:/data"]);
    cluster.fill_postgres(0, PORT, 1);
    let mut phases = DATABASE_PHASES.map(|(id, title)| Row::new(id, title, "ms", &[]));
    let (mut last, mut leader_kills) = (0, 0);
    for _ in 0..DATABASE_KILLS {
        let primary = current_owner(&cluster, 0, "db");
        let observer = cluster.other_than(&[primary]);
        // Wait for two more syncs: the first may have started before the rows were written.
        for _ in 0..2 {
            last = until_copied(&cluster, observer, "data", last).0;
        }
        let is_leader = cluster.leader(observer) == primary;
        let (killed, killed_ms) = (Instant::now(), unix_ms());
        cluster.kill_host(primary);
        until("the database responds from another node", || {
            let rows = cluster.sql_within(QUERY_TIMEOUT, observer, PORT, "SELECT count(*) FROM pgbench_accounts")?;
            (rows.trim() == "100000").then_some(())
        });
        let took = ms_since(killed);
        row.ours.push(took);
        let times = split_failover(&cluster, observer, killed_ms, took);
        phases.iter_mut().zip(times).for_each(|(phase, ms)| phase.ours.push(ms));
        leader_kills += usize::from(is_leader);
        log.info(&format!("database failed over in {took:.0} ms: {times:.0?}, leader killed: {is_leader}"));
        cluster.start_and_wait(primary);
        cluster.wait_members(3);
        cluster.wait_tolerance(observer);
    }
    row.add_note(format!(
        "In {leader_kills} of {DATABASE_KILLS} failovers the node was also the leader, so the wait for its lease began \
         only after an election"
    ));
    Ok(std::iter::once(row).chain(phases).collect())
}

/// The durations of [`DATABASE_PHASES`], in milliseconds.
fn split_failover(cluster: &Cluster, observer: usize, killed_ms: u64, total: f64) -> [f64; 3] {
    let (takeover_ms, start_ms) = until("the database reports its start", || {
        let machine = cluster.inspect(observer, "db")?;
        let start_ms = machine["status"]["started_ms"].as_u64().filter(|ms| *ms > killed_ms)?;
        Some((machine["placement"]["since_ms"].as_u64()?, start_ms))
    });
    let [takeover, start] = [takeover_ms, start_ms].map(|ms| ms as f64 - killed_ms as f64);
    [takeover, start - takeover, total - start]
}
