//! Mode changes, moves, growth, snapshots and backups.

use std::fs;

use serde_json::Value;
use smartnode_lab::processes::block_servers_of;
use smartnode_tests::poll;

use super::{
    Database, expect_restored, in_sync_hosts, run_count, shell, stored_records, volume, wait_volume, waived_cluster,
};

const MARKER: &str = "original-block";

/// Changes the mode through one volume, and checks that it takes effect for all of them with one restart.
fn switch_mode(db: &Database, host: usize, from: &str, to: &str) {
    let runs = run_count(&db.wait_writes(host));
    db.cluster.run_ok(&format!("volume copies data 1 --replication {to}"));
    for name in db.volumes {
        assert_eq!(volume(&db.cluster, 0, name)["active_replication"], from);
    }
    db.expect_uninterrupted(host, runs);
    db.cluster.run_ok("machine restart db --wait");
    for name in db.volumes {
        let view = wait_volume(&db.cluster, 0, name, "the mode is in effect", |it| it["active_replication"].is_null());
        assert_eq!(view["replication"].as_str().unwrap_or("async"), to);
    }
    poll::until_true("the machine restarts", || run_count(&db.acknowledged(host)) > runs);
    db.expect_uninterrupted(host, runs + 1);
    db.expect_records(0, &db.acknowledged(host));
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn existing_volumes_change_their_mode_with_one_restart() {
    let (db, first) = Database::start(waived_cluster(2, "syncmo"), &["data", "wal"], "async");
    db.cluster.wait_synced(0, "data");
    switch_mode(&db, first, "async", "sync");
    let second = db.wait_in_sync(0);
    assert_eq!(volume(&db.cluster, 0, "data")["max_loss_ms"], 0);
    db.move_to(second);

    switch_mode(&db, second, "sync", "async");
    let has_no_server = |host: usize| block_servers_of(&db.cluster.lab.host(host).data_dir).is_empty();
    poll::until_true("the block servers exit", || (0..2).all(has_no_server));
    db.cluster.wait_synced(0, "data");
    db.move_to(first);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn grown_volume_moves_to_its_copy_and_to_a_third_node() {
    let (db, first) = Database::start(waived_cluster(3, "syncmv"), &["data"], "sync");
    db.wait_in_sync(0);
    db.cluster.run_ok("volume grow data 64MiB");
    // Without CAP_SYS_RESOURCE, a file system grows only while it is unmounted.
    db.cluster.run_ok("machine restart db --wait");
    wait_volume(&db.cluster, 0, "data", "the growth is applied", |view| view["present_bytes"].is_null());
    let fill = format!("dd if=/dev/urandom bs=1M count=20 iflag=fullblock; echo {MARKER}");
    shell(&db.cluster, 0, "db", &format!("({fill}) | dd of=/data/large bs=1M conv=fsync"));

    let copy = db.wait_in_sync(0);
    for host in [copy, db.cluster.other_than(&[first, copy])] {
        db.move_to(host);
        assert_eq!(shell(&db.cluster, 0, "db", "dd if=/data/large bs=1M skip=20").trim(), MARKER);
        assert_ne!(db.wait_in_sync(0), host);
    }
    assert_eq!(volume(&db.cluster, 0, "data")["losses"], Value::Null);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn drain_waits_for_the_replacement_of_a_copy() {
    let (db, primary) = Database::start(waived_cluster(3, "syncdn"), &["data"], "strict");
    let copy = db.wait_in_sync(0);
    db.cluster.run_ok(&format!("node drain n{} --yes --wait", copy + 1));
    assert!(in_sync_hosts(&volume(&db.cluster, 0, "data")).contains(&db.cluster.other_than(&[primary, copy])));
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn snapshots_and_backups_have_all_acknowledged_writes() {
    let (db, primary) = Database::start(waived_cluster(2, "syncsn"), &["data"], "sync");
    let copy = db.wait_in_sync(0);
    let before = db.wait_writes(primary);
    db.cluster.run_ok("snapshot create data before --wait");
    let after = db.wait_writes(primary);

    let [target, key] = ["backups", "key"].map(|name| db.cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    db.cluster.run_ok(&format!("volume backups key {key}"));
    db.cluster.run_ok(&format!("volume backup data --to {target} --key {key}"));
    db.cluster.run_ok(&format!("volume restore again --from {target} --key {key}"));
    expect_restored(&db.cluster, "again", &after);

    db.cluster.run_ok("machine stop db --wait");
    db.cluster.run_ok("snapshot restore before --yes --wait");
    db.cluster.run_ok("machine start db --wait");
    assert_eq!(db.wait_in_sync(0), copy, "the restored volume is synchronous again");
    db.cluster.run_ok(&format!("machine move db --to n{} --wait", copy + 1));
    db.cluster.wait_running_on(0, "db", copy);
    db.expect_records(0, &before);
    assert!(!after.is_subset(&stored_records(&db.cluster, 0, "db", "data")), "the copy has writes after the snapshot");
}
