//! Restarts and crashes of the daemon and the block server.

use std::fs;

use smartnode_lab::processes::kill;
use smartnode_tests::poll;
use smartnode_tests::soak::BlockProcess;

use super::{Database, OBSERVER, PRIMARY, run_count};

/// Whether the kernel resends the FUSE requests of a crashed server.
fn can_resend_requests() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    release.split(['.', '-']).take(2).map(|part| part.trim().parse::<u32>().unwrap()).ge([6, 9])
}

fn sole_process(db: &Database, kind: BlockProcess) -> i32 {
    let dir = db.cluster.volume_dir(OBSERVER, "data", PRIMARY);
    poll::until(&format!("one {kind:?} process runs"), || Some(kind.find(&dir)).filter(|pids| pids.len() == 1)).0[0]
}

/// Waits until the writer has started more than `runs` times, and checks its records on the remounted volume.
fn expect_restart(db: &Database, runs: usize) {
    poll::until_true("the machine restarts", || run_count(&db.acknowledged(PRIMARY)) > runs);
    db.expect_records(OBSERVER, &db.wait_writes(PRIMARY));
    db.wait_in_sync(OBSERVER);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn daemon_restarts_and_killed_block_processes_lose_nothing() {
    let mut db = Database::start_on_last_host("syncre", "sync");
    let (runs, parent) = (run_count(&db.acknowledged(PRIMARY)), sole_process(&db, BlockProcess::Parent));
    db.cluster.stop(PRIMARY);
    db.cluster.start_and_wait(PRIMARY);
    db.expect_uninterrupted(PRIMARY, runs);
    db.wait_in_sync(OBSERVER);
    db.cluster.restart(PRIMARY);
    db.expect_uninterrupted(PRIMARY, runs);
    db.wait_in_sync(OBSERVER);
    assert_eq!(sole_process(&db, BlockProcess::Parent), parent);

    let server = sole_process(&db, BlockProcess::Server);
    let status = fs::read_to_string(format!("/proc/{server}/status")).unwrap();
    let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap();
    assert_ne!(locked.trim(), "0 kB", "the server's code can be evicted");

    kill(server);
    if can_resend_requests() {
        db.expect_uninterrupted(PRIMARY, runs);
    } else {
        expect_restart(&db, runs);
    }

    let runs = run_count(&db.acknowledged(PRIMARY));
    kill(sole_process(&db, BlockProcess::Parent));
    expect_restart(&db, runs);
}
