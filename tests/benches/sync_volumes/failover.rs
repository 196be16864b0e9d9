//! The failover time of a database, with a synchronous and with an asynchronous copy.

use std::time::{Duration, Instant};

use fabric::testing::deadline;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::soak::SyncCluster;
use smartnode_tests::tenants::words;

use super::setup::{ASYNC, ASYNC_PEER, OBSERVER, SYNC, create_volume, form, wait_in_sync};
use crate::ProgressLog;
use crate::nodes::{current_owner, ms_since, until};

const KILLS: usize = 5;
const PORT: u16 = 5432;
const QUERY_TIMEOUT: Duration = Duration::from_millis(300);
const UPDATE: &str = "UPDATE pgbench_branches SET bbalance = bbalance + 1";

/// Each mode has its own cluster, so that only one database fails over at a time.
fn create(tag: &str, mode: &str) -> SyncCluster {
    let cluster = form(tag);
    create_volume(&cluster, mode, &format!("--size 1GiB --every 1s --replication {mode}"));
    cluster.create_postgres(OBSERVER, mode, PORT, &words(&format!("--volume {mode}:/data")));
    cluster.fill_postgres(OBSERVER, PORT, 1);
    cluster
}

/// Kills the database's host, and returns the milliseconds until the next commit.
fn fail_over(cluster: &mut SyncCluster, mode: &str) -> f64 {
    let primary = current_owner(cluster, OBSERVER, mode);
    if mode == SYNC {
        wait_in_sync(cluster, mode, cluster.other_than(&[OBSERVER, primary]));
    } else {
        cluster.wait_copies_current(OBSERVER, mode, deadline());
    }
    let killed = Instant::now();
    cluster.kill_host(primary);
    until("the database commits on another node", || cluster.sql_within(QUERY_TIMEOUT, OBSERVER, PORT, UPDATE));
    let took = ms_since(killed);
    cluster.start_and_wait(primary);
    cluster.wait_members(3);
    cluster.wait_tolerance(OBSERVER);
    took
}

pub(super) fn measure(log: &ProgressLog) -> Row {
    let title = "PostgreSQL failover time with a synchronous volume, from killing its node to the next commit";
    let mut row = Row::new("sync-failover", title, "ms", &[Goal::at_most_peer(Statistic::Median)]);
    row.add_note("The killed node is never the leader. A client retries its update within 300 ms");
    let (mut synchronous, mut asynchronous) = (create("bfsync", SYNC), create("bfasyn", ASYNC));
    let mut peer = Vec::new();
    for _ in 0..KILLS {
        let (sync_ms, async_ms) = (fail_over(&mut synchronous, SYNC), fail_over(&mut asynchronous, ASYNC));
        log.info(&format!("database failed over in {sync_ms:.0} ms with sync, and {async_ms:.0} ms with async"));
        row.ours.push(sync_ms);
        peer.push(async_ms);
    }
    row.add_peer(ASYNC_PEER, Ok(peer));
    row
}
