//! Failures of the primary and of the copy.

use std::time::Duration;

use nix::sys::signal::Signal;
use smartnode_tests::machines::owner;
use smartnode_tests::poll;

use super::{
    COPY, Database, OBSERVER, PRIMARY, expect_restored, has_alert, in_sync_hosts, run_count, stored_records, sync_call,
    volume, wait_volume, waived_hosts,
};

/// Longer than the time after which a `sync` volume drops a stalled copy.
const STALL_TIME: Duration = Duration::from_secs(7);

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn two_hosts_and_a_witness_fail_over_without_loss() {
    let mut cluster = waived_hosts(3, "syncfo");
    cluster.init();
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);
    let created = cluster.run_ok("token create --role witness -o json").json();
    cluster.join(2, created["token"].as_str().unwrap());
    cluster.wait_tolerance(0);
    cluster.pack_image(0);
    let (mut db, primary) = Database::start(cluster, &["data", "wal"], "sync");
    let copy = db.wait_in_sync(0);
    db.wait_writes(primary);

    db.cluster.kill_host(primary);
    let acknowledged = db.acknowledged(primary);
    db.cluster.wait_running_on(copy, "db", copy);
    db.expect_records(copy, &acknowledged);
    for name in db.volumes {
        let view = wait_volume(&db.cluster, copy, name, "the failover ends", |view| view["failover"].is_null());
        assert!(view["losses"].is_null(), "{view}");
    }
    assert!(!has_alert(&db.cluster, copy, "writes-lost"));

    // Only the new primary has these records, so the move back shows that the old one has caught up.
    db.wait_writes(copy);
    db.cluster.start_and_wait(primary);
    assert_eq!(db.wait_in_sync(copy), primary);
    db.cluster.wait_alive(0, 3);
    let later = db.wait_writes(copy);
    db.move_to(primary);
    db.expect_records(copy, &(&acknowledged | &later));
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn stalled_copy_is_dropped_with_an_alert_and_rejoins() {
    let db = Database::start_on_last_host("syncdr", "sync");
    let runs = run_count(&db.acknowledged(PRIMARY));
    db.cluster.lab.signal_daemon(COPY, Signal::SIGSTOP);
    db.wait_writes(PRIMARY);
    wait_volume(&db.cluster, OBSERVER, "data", "the copy is dropped", |view| in_sync_hosts(view).is_empty());
    db.cluster.wait_output(OBSERVER, "events -o json", "volume-copy-dropped");
    poll::until_true("the alert fires", || has_alert(&db.cluster, OBSERVER, "copies"));

    db.cluster.lab.signal_daemon(COPY, Signal::SIGCONT);
    assert_eq!(db.wait_in_sync(OBSERVER), COPY);
    poll::until_true("the alert is resolved", || !has_alert(&db.cluster, OBSERVER, "copies"));
    db.expect_uninterrupted(PRIMARY, runs);
    db.cluster.wait_members(3);
    db.move_to(COPY);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn dropped_copy_needs_acceptance_and_the_old_primary_retains_its_data() {
    let mut db = Database::start_on_last_host("syncal", "sync");
    let replicated = db.acknowledged(PRIMARY);
    db.cluster.kill_host(COPY);
    db.wait_writes(PRIMARY);
    db.cluster.kill_host(PRIMARY);
    let acknowledged = db.acknowledged(PRIMARY);
    db.cluster.start_and_wait(COPY);
    poll::until_true("the failover is blocked", || has_alert(&db.cluster, OBSERVER, "failover-blocked"));
    let (machine, _) = db.cluster.wait_machine(OBSERVER, "db", "waits", |it| it.to_string().contains("accept-loss"));
    assert_ne!(owner(&machine), Some(COPY));

    db.cluster.run_ok("volume accept-loss data --yes");
    db.cluster.wait_running_on(OBSERVER, "db", COPY);
    db.expect_records(OBSERVER, &replicated);
    assert!(!acknowledged.is_subset(&stored_records(&db.cluster, OBSERVER, "db", "data")));
    wait_volume(&db.cluster, OBSERVER, "data", "the loss is recorded", |view| view["losses"][0]["accepted"] == true);

    db.cluster.start_and_wait(PRIMARY);
    let retained = || volume(&db.cluster, OBSERVER, "data")["losses"][0]["retained"].as_str().map(str::to_owned);
    let (id, _) = poll::until("the old data is found", retained);
    db.cluster.run_ok(&format!("volume retained restore {id} --to old --yes --wait"));
    expect_restored(&db.cluster, "old", &acknowledged);
    assert_eq!(db.wait_in_sync(OBSERVER), PRIMARY);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn strict_volume_blocks_writes_until_its_copy_returns() {
    let mut db = Database::start_on_last_host("syncst", "strict");
    let runs = run_count(&db.acknowledged(PRIMARY));
    sync_call::start_callers(&db.cluster);
    db.cluster.kill_host(COPY);
    // The copy may have confirmed one more record.
    let limit = db.acknowledged(PRIMARY).len() + 1;
    poll::holds_for("writes are blocked", STALL_TIME, || db.acknowledged(PRIMARY).len() <= limit);
    sync_call::expect_only_sharer_waits(&db.cluster);
    db.cluster.start_and_wait(COPY);
    db.expect_uninterrupted(PRIMARY, runs);
    sync_call::expect_sharer_returns(&db.cluster);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn blocked_machine_can_be_stopped_and_starts_after_leaving_strict() {
    let mut db = Database::start_on_last_host("syncsp", "strict");
    db.cluster.kill_host(COPY);
    let limit = db.acknowledged(PRIMARY).len() + 1;
    poll::holds_for("writes are blocked", Duration::from_secs(2), || db.acknowledged(PRIMARY).len() <= limit);
    db.cluster.wait_alive(OBSERVER, 2);
    poll::until_true("the alert fires", || has_alert(&db.cluster, OBSERVER, "writes-blocked"));
    db.cluster.run_ok("machine stop db --wait");
    poll::until_true("the supervisor exits", || db.cluster.supervisor_hosts(&db.machine_id).is_empty());
    assert!(db.acknowledged(PRIMARY).len() <= limit);

    db.cluster.run_ok("machine start db");
    db.cluster.wait_output(OBSERVER, "machine inspect db", "waiting for an in-sync copy of strict volume data");
    db.cluster.run_ok("volume copies data 1 --replication sync");
    db.cluster.run_ok("machine start db --wait");
    db.expect_records(OBSERVER, &db.wait_writes(PRIMARY));
}
