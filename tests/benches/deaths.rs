//! SIGKILL for all processes of a node: the time until the other nodes know of it, and until its machine answers
//! elsewhere.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use smartnode_lab::outside::Outside;
use smartnode_tests::Cluster;
use smartnode_tests::machines::owner;
use smartnode_tests::report::{Aim, Row, Statistic};

use crate::Voice;
use crate::moves::{counter, serves_at};
use crate::nodes::{ms_since, until, until_all_say, until_image_everywhere};
use crate::peers::serf::{self, Serf};
use crate::volumes::until_copied;

const NODES: usize = 10;
const KILLS: usize = 10;
const SERF_KILLS: usize = 5;
const FAILOVERS: usize = 12;
/// Number of times that the database's host is killed, and the database's port.
const DATABASES: usize = 5;
const PORT: u16 = 5432;
/// Time-out of a query to a database that does not answer.
const QUESTION: Duration = Duration::from_millis(300);

/// The time until all nine other nodes report it as dead.
pub fn confirmed(voice: &Voice) -> Result<Vec<Row>> {
    let aims = [Aim::at_most(Statistic::Median, 2500.0), Aim::at_most_peer(Statistic::Median)];
    let what = "SIGKILL of all of a node to confirmed dead on the nine others";
    let mut row = Row::new("death", what, "ms", &aims);
    let mut cluster = Cluster::of(NODES, "bdead");
    for kill in 0..KILLS {
        let victim = kill % NODES;
        let others: Vec<_> = (0..NODES).filter(|at| *at != victim).collect();
        let begun = Instant::now();
        cluster.kill_host(victim);
        until_all_say(&cluster, &others, victim, "down");
        row.ours.push(ms_since(begun));
        voice.say(&format!("n{} dead everywhere: {:.0} ms", victim + 1, ms_since(begun)));
        cluster.start(victim);
        until_all_say(&cluster, &others, victim, "alive");
    }
    drop(cluster);
    row.peer(serf::NAME, serf_deaths(voice));
    row.note("serf: 10 agents, profile lan, until all nine others list it as failed");
    Ok(vec![row])
}

fn serf_deaths(voice: &Voice) -> Result<Vec<f64>> {
    let mut serf = Serf::of(NODES, "sdead")?;
    let mut samples = Vec::new();
    for kill in 0..SERF_KILLS {
        let victim = 1 + kill;
        let begun = Instant::now();
        serf.kill(victim);
        for at in (0..NODES).filter(|at| *at != victim) {
            serf.until_says(at, victim, "failed")?;
        }
        samples.push(ms_since(begun));
        voice.say(&format!("serf: {:.0} ms", ms_since(begun)));
        serf.agent(victim)?;
        for at in 0..NODES {
            serf.until_says(at, victim, "alive")?;
        }
    }
    Ok(samples)
}

/// The time until its machine, which is not exclusive, answers a client outside from another node.
pub fn failover(voice: &Voice) -> Result<Vec<Row>> {
    let aims = [Aim::at_most(Statistic::P95, 5000.0)];
    let what = "the same kill to the node's machine (not exclusive) serving elsewhere";
    let mut row = Row::new("failover", what, "ms", &aims);
    row.note(
        "no peer: none of Debian's packages starts a container of a dead host elsewhere without shared storage. \
         A client outside asks every 10 ms over HTTP",
    );
    let mut cluster = Cluster::of(3, "bfail");
    let port = counter(&cluster);
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, port));
    let outside = Outside::start(&cluster.lab.switch(), nodes.collect()).context("a client outside")?;
    for _ in 0..FAILOVERS {
        let owner = serves_at(&cluster, &outside, 0)?;
        let others: Vec<_> = (0..3).filter(|at| *at != owner).collect();
        let killed = Instant::now();
        cluster.kill_host(owner);
        let dead = Instant::now();
        let first = until("it serves elsewhere", || outside.first(dead));
        let took = (first.at - killed).as_secs_f64() * 1e3;
        row.ours.push(took);
        voice.say(&format!("serves elsewhere after {took:.0} ms"));
        cluster.start(owner);
        cluster.wait_ready(owner);
        until_all_say(&cluster, &others, owner, "alive");
        cluster.cli(others[0], &["status", "--wait-tolerance", "1", "--timeout", "60s"]).ok();
    }
    Ok(vec![row])
}

/// The time until a database continues on another node with a copy of its volume.
pub fn database(voice: &Voice) -> Result<Vec<Row>> {
    let what = "the same kill to its PostgreSQL database answering elsewhere with its data, which has a copy";
    let mut row = Row::new("database", what, "ms", &[Aim::at_most(Statistic::P95, 6_000.0)]);
    row.note("a copy every second; a client asks a node that lives for the number of rows, again after 300 ms at most");
    let mut cluster = Cluster::of(3, "bdata");
    cluster.pack_postgres(0);
    until_image_everywhere(&cluster);
    cluster.cli(0, &["volume", "create", "data", "--size", "1GiB", "--copies", "1", "--every", "1s"]).ok();
    cluster.create_postgres(0, "db", PORT, &["--volume", "data:/data"]);
    cluster.fill_postgres(0, PORT, 1);
    let mut last = 0;
    for _ in 0..DATABASES {
        let home = owner(&cluster.inspect(0, "db").context("it is there")?).context("it has a node")?;
        let asked = cluster.other_than(&[home]);
        // Waits for two more copies: the first one may have begun before the rows were there.
        for _ in 0..2 {
            last = until_copied(&cluster, asked, "data", last).0;
        }
        let killed = Instant::now();
        cluster.kill_host(home);
        until("the database answers elsewhere", || {
            let rows = cluster.sql_within(QUESTION, asked, PORT, "SELECT count(*) FROM pgbench_accounts")?;
            (rows.trim() == "100000").then_some(())
        });
        row.ours.push(ms_since(killed));
        voice.say(&format!("the database answers elsewhere after {:.0} ms", ms_since(killed)));
        cluster.start(home);
        cluster.wait_ready(home);
        cluster.wait_members(3);
        cluster.wait_tolerance(asked);
    }
    Ok(vec![row])
}
