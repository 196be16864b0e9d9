//! The clusters and databases of the benchmark.

use std::time::Duration;

use fabric::testing::deadline;
use smartnode_tests::soak::SyncCluster;
use smartnode_tests::tenants::words;
use smartnode_tests::{poll, smartnode};

/// The leader. It has no data and is never killed, so that no failover includes an election.
pub(super) const OBSERVER: usize = 0;
pub(super) const PRIMARY: usize = 1;
pub(super) const COPY: usize = 2;
/// The machines and their volumes are named after their replication mode.
pub(super) const SYNC: &str = "sync";
pub(super) const ASYNC: &str = "async";
pub(super) const ASYNC_PEER: &str = "an asynchronous volume";
pub(super) const SCALE: u32 = 10;

pub(super) fn form(tag: &str) -> SyncCluster {
    let cluster = SyncCluster::new(tag, &smartnode());
    for line in ["node cordon n1", "node update n2 --label use=data", "node update n3 --label use=data"] {
        cluster.run_ok(line);
    }
    cluster
}

/// Creates a volume whose copy is never on the observer.
pub(super) fn create_volume(cluster: &SyncCluster, name: &str, flags: &str) {
    cluster.run_ok(&format!("volume create {name} --copies 1 --constraint labels.use==data {flags}"));
}

/// Creates a database with pgbench's tables on the primary.
pub(super) fn create_database(cluster: &SyncCluster, name: &str, port: u16, flags: &str) {
    // With little memory, the kernel would slow the writers.
    cluster.create_postgres(OBSERVER, name, port, &words(&format!("--node n2 --memory 1GiB {flags}")));
    cluster.fill_postgres(PRIMARY, port, SCALE);
}

pub(super) fn wait_in_sync(cluster: &SyncCluster, volume: &str, at: usize) {
    let (interval, check) = (Duration::from_millis(100), || cluster.is_in_sync(volume, at).then_some(()));
    poll::until_every(interval, deadline(), check, || format!("volume {volume} has an in-sync copy on n{}", at + 1));
}
