//! Databases under continuous writes while they move and lose their hosts. A move keeps every acknowledged write. A
//! failover keeps every acknowledged write older than the copy that it resumes from.
#![expect(clippy::disallowed_methods, reason = "clients of databases, with threads, files and clocks of their own")]

mod postgres;
mod redis;
mod repeated_failover;
mod separate_wal;
mod sites;

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::UNIX_EPOCH;

use serde_json::Value;
use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, poll};

const MOVES: usize = 20;
const FAILOVERS: usize = 5;
/// Number of writes that a client must complete before the next step.
const WRITES_MIN: u64 = 50;
/// Cluster time may be this far ahead of the wall clock.
const CLOCK_SLACK_MS: u64 = 5;

/// Identifies a client as (run, index). A run is the group of clients started for one move or failover.
type ClientId = (u32, u32);
/// Each client's last write number. Clients number their writes consecutively from 1.
type LastWrites = BTreeMap<ClientId, u64>;

/// An acknowledgement that a client received.
struct WriteAck {
    client: ClientId,
    write: u64,
    /// Wall clock time, which all hosts share.
    at_ms: u64,
}

/// A database whose machine is called `db` and has its data on the volume `data`.
trait Database {
    fn create(&self, cluster: &Cluster);
    /// Starts clients on a host, which write until their connections end.
    fn start_writers(&self, cluster: &Cluster, at: usize, run: u32) -> JoinHandle<Vec<WriteAck>>;
    /// Reads the stored writes through a host, or `None` if the database does not respond. Panics on damaged data.
    fn last_writes(&self, cluster: &Cluster, at: usize) -> Option<LastWrites>;
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().expect("a clock past 1970").as_millis() as u64
}

fn db_node(cluster: &Cluster, at: usize) -> usize {
    owner(&cluster.inspect(at, "db").expect("the machine exists")).expect("the machine has a node")
}

/// Waits for a complete copy newer than `after`, and returns its time.
fn wait_copy(cluster: &Cluster, at: usize, after: u64) -> u64 {
    let check = || {
        let volume: Value = cluster.get(at, "/v1/tenants/default/volumes/data")?;
        let copies = volume["copies"].as_array()?.iter().filter(|copy| copy["complete"] == true);
        copies.filter_map(|copy| copy["as_of_ms"].as_u64()).max().filter(|as_of_ms| *as_of_ms > after)
    };
    poll::until("the volume has a newer copy", check).0
}

/// Starts clients, and waits until they write.
fn start_clients(cluster: &Cluster, database: &dyn Database, at: usize, run: u32) -> JoinHandle<Vec<WriteAck>> {
    let clients = database.start_writers(cluster, at, run);
    poll::until("clients write", || {
        let written = database.last_writes(cluster, at)?;
        (written.get(&(run, 0)).copied() >= Some(WRITES_MIN)).then_some(())
    });
    clients
}

/// Asserts that the database still has the `previous` writes, and all writes acknowledged before `until_ms`. Returns
/// the writes now stored.
fn expect_writes(
    cluster: &Cluster,
    database: &dyn Database,
    at: usize,
    previous: LastWrites,
    acks: &[WriteAck],
    until_ms: u64,
) -> LastWrites {
    let mut expected = previous;
    for ack in acks.iter().filter(|ack| ack.at_ms < until_ms) {
        let last = expected.entry(ack.client).or_default();
        *last = ack.write.max(*last);
    }
    let (stored, _) = poll::until("the database responds", || database.last_writes(cluster, at));
    for (client, last) in expected {
        let found = stored.get(&client).copied().unwrap_or_default();
        assert!(found >= last, "write {last} of client {client:?} was acknowledged, and the last one there is {found}");
    }
    stored
}

fn check_moves_and_failovers(tag: &str, database: &dyn Database) {
    let mut cluster = Cluster::new(3, tag);
    cluster.cli(0, &["volume", "create", "data", "--size", "2GiB", "--copies", "1", "--every", "1s"]).ok();
    database.create(&cluster);
    let (mut stored, mut run) = (LastWrites::new(), 0);
    for number in 0..MOVES {
        run += 1;
        let clients = start_clients(&cluster, database, 0, run);
        let to = format!("n{}", (db_node(&cluster, 0) + 1 + number % 2) % 3 + 1);
        cluster.cli(0, &["machine", "move", "db", "--to", &to, "--wait"]).ok();
        let acks = clients.join().expect("clients exit when their connections close");
        stored = expect_writes(&cluster, database, 0, stored, &acks, u64::MAX);
        eprintln!("moved to {to}: {} writes, all there", acks.len());
    }
    for _ in 0..FAILOVERS {
        run += 1;
        let dead = db_node(&cluster, 0);
        let at = cluster.other_than(&[dead]);
        let clients = start_clients(&cluster, database, at, run);
        let as_of_ms = wait_copy(&cluster, at, now_ms());
        cluster.kill_host(dead);
        let killed_ms = now_ms();
        let acks = clients.join().expect("clients exit when their connections close");
        let (next, took) = cluster.wait_elsewhere(at, "db", dead);
        stored = expect_writes(&cluster, database, at, stored, &acks, as_of_ms.saturating_sub(CLOCK_SLACK_MS));
        let age_ms = killed_ms.saturating_sub(as_of_ms);
        eprintln!("n{} is dead: on n{} after {took:.1?}, with a copy of {age_ms} ms before", dead + 1, next + 1);
        cluster.start_and_wait(dead);
        cluster.wait_members(3);
        cluster.wait_tolerance(at);
    }
}

#[test]
#[ignore = "needs root, namespaces and PostgreSQL"]
fn postgresql_keeps_every_acknowledged_write() {
    check_moves_and_failovers("psql", &postgres::POSTGRES);
}

#[test]
#[ignore = "needs root, namespaces and Redis"]
fn redis_keeps_every_acknowledged_write() {
    check_moves_and_failovers("redis", &redis::Redis);
}
