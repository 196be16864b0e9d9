//! PostgreSQL with its data and its write-ahead log (WAL) on separate volumes. Recovery works only if both are restored
//! to the same instant.

use smartnode_tests::postgres::INSTALL_DIR;
use smartnode_tests::{Cluster, poll};

use super::postgres::{PORT, Postgres};
use super::{CLOCK_SLACK_MS, Database, LastWrites, db_node, expect_writes, now_ms, start_clients, wait_copy};

const FAILOVERS: u32 = 20;

fn checkpoint(cluster: &Cluster, at: usize) -> bool {
    cluster.sql(at, PORT, "CHECKPOINT").is_some()
}

/// Checks all tables and indexes, and that each row has its index entries.
fn expect_no_corruption(cluster: &Cluster, at: usize) {
    let connection = format!("host=127.0.0.1 port={PORT} user=postgres dbname=postgres");
    let arguments = ["--install-missing", "--heapallindexed", "--parent-check", &connection];
    cluster.run_on(at, &format!("{INSTALL_DIR}/bin/pg_amcheck"), &arguments).ok();
}

#[test]
#[ignore = "needs root, namespaces and PostgreSQL"]
fn postgresql_with_a_wal_volume_survives_20_failovers() {
    let mut cluster = Cluster::new(3, "wal");
    // Use different sync intervals. If the volumes were synced separately, the data would then usually refer to a
    // checkpoint that the WAL lacks.
    for (name, every) in [("data", "1s"), ("wal", "7s")] {
        cluster.cli(0, &["volume", "create", name, "--size", "256MiB", "--copies", "1", "--every", every]).ok();
    }
    let database = Postgres { flags: &["--volume", "wal:/wal"], transactions_per_second: 100 };
    database.create(&cluster);
    cluster.exec(0, "db", &["/bin/sh", "-c", "test -L /data/db/pg_wal"]).ok();
    let mut written = LastWrites::new();
    for run in 1..=FAILOVERS {
        let primary = db_node(&cluster, 0);
        let at = cluster.other_than(&[primary]);
        cluster.wait_copy(at, "wal", 0);
        let clients = start_clients(&cluster, &database, at, run);
        let mut copied_ms = 0;
        for _ in 0..=run % 2 {
            poll::until_true("a checkpoint completes", || checkpoint(&cluster, at));
            copied_ms = wait_copy(&cluster, at, now_ms());
        }
        // Run a varying number of checkpoints, so that the host dies at different points of the sync cycle.
        for _ in 0..run % 5 * 3 {
            checkpoint(&cluster, at);
        }
        cluster.kill_host(primary);
        let acks = clients.join().expect("clients exit when their connections close");
        let (next, _) = cluster.wait_elsewhere(at, "db", primary);
        cluster.start(primary);
        let logs = || format!("PostgreSQL did not recover: {:?}", cluster.cli(at, &["machine", "logs", "db"]));
        poll::until_or(|| cluster.sql(at, PORT, "SELECT 1"), logs);
        written = expect_writes(&cluster, &database, at, written, &acks, copied_ms.saturating_sub(CLOCK_SLACK_MS));
        expect_no_corruption(&cluster, at);
        eprintln!("failover {run}: n{} to n{}, no corruption", primary + 1, next + 1);
        cluster.wait_ready(primary);
        cluster.wait_members(3);
        cluster.wait_tolerance(at);
    }
}
