//! The time from typing `smartnode join` until the node accepts machines.

use std::time::Instant;

use anyhow::Result;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;
use crate::nodes::{is_schedulable, ms_since, until};
use crate::peers::lxd::{self, Lxd};
use crate::peers::serf::{self, Serf};

/// Number of clusters measured. Each grows to `NODES` nodes, one join at a time.
const CLUSTERS: usize = 2;
const NODES: usize = 10;
/// Number of LXD joins measured, each in a new two-member cluster.
const LXD_ROUNDS: usize = 5;
/// Number of times that ten nodes join at once.
const CONCURRENT_ROUNDS: usize = 3;

/// Measures nodes that join one after the other.
pub(crate) fn bench_sequential(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most_peer(Statistic::Median), Goal::at_most(Statistic::P95, 1000.0)];
    let mut row = Row::new("join", "Node join time, from command start until schedulable and ready", "ms", &goals);
    row.add_note(
        "smartnode: nodes 2 to 10 of a cluster, including daemon startup. LXD: the second member, from `lxd init \
         --preseed` to ONLINE, excluding daemon startup",
    );
    for fabric in 0..CLUSTERS {
        let mut cluster = Cluster::with_first_node(NODES, &format!("bj{fabric}"));
        let token = cluster.create_token(NODES as u32 - 1);
        for at in 1..NODES {
            let start = Instant::now();
            cluster.join(at, &token);
            until(&format!("n{} is schedulable", at + 1), || is_schedulable(&cluster, 0, at).then_some(()));
            row.ours.push(ms_since(start));
        }
        log.info(&format!("joins: {:.0?} ms", &row.ours[fabric * (NODES - 1)..]));
    }
    let peer = (0..LXD_ROUNDS).map(|round| {
        let mut lxd = Lxd::start(2, &format!("lx{round}"))?;
        let took = lxd.join(1)?;
        log.info(&format!("LXD: {took:.0} ms"));
        Ok(took)
    });
    row.add_peer(lxd::NAME, peer.collect());
    Ok(vec![row])
}

/// Measures ten nodes that join at once.
pub(crate) fn bench_concurrent(log: &ProgressLog) -> Result<Vec<Row>> {
    let goals = [Goal::at_most(Statistic::Max, 10_000.0)];
    let mut row =
        Row::new("join-ten", "Concurrent join of 10 nodes, until all are schedulable and ready", "ms", &goals);
    row.add_note("serf provides only membership, without node identity or consensus");
    for round in 0..CONCURRENT_ROUNDS {
        let mut cluster = Cluster::with_first_node(NODES + 1, &format!("bt{round}"));
        let token = cluster.create_token(NODES as u32);
        let start = Instant::now();
        for at in 1..=NODES {
            cluster.join(at, &token);
        }
        for at in 1..=NODES {
            until(&format!("n{} is schedulable", at + 1), || is_schedulable(&cluster, 0, at).then_some(()));
        }
        row.ours.push(ms_since(start));
        log.info(&format!("10 concurrent joins: {:.0} ms", ms_since(start)));
    }
    let peer = (0..CONCURRENT_ROUNDS).map(|round| {
        let mut serf = Serf::without_agents(NODES + 1, &format!("st{round}"))?;
        serf.start_agent(0)?;
        serf.wait_alive_count(0, 1)?;
        let start = Instant::now();
        for at in 1..=NODES {
            serf.start_agent(at)?;
        }
        for at in 0..=NODES {
            serf.wait_alive_count(at, NODES + 1)?;
        }
        log.info(&format!("serf: {:.0} ms", ms_since(start)));
        Ok(ms_since(start))
    });
    row.add_peer(serf::NAME, peer.collect());
    Ok(vec![row])
}
