//! The `sync` system call flushes the caller's own volumes, and does not wait for others.

use std::fs;

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use super::{OBSERVER, PRIMARY, shell, volume};

const MAIN_SCRIPT: &str = "trap exit TERM; until [ -e /go ]; do sleep 0.1; done
    [ -d /own ] && echo from-main > /own/main
    echo calling; sync; echo returned; while :; do sleep 0.1; done";
const HEALTH_SCRIPT: &str = "[ ! -e /check ] || { echo from-health > /own/health; sync; : > /checked; }";

/// Starts two machines on [`PRIMARY`]: `sharer` mounts the volume `data`, and `bystander` has its own.
pub(super) fn start_callers(cluster: &Cluster) {
    cluster.run_ok("image from-host syncer /bin/sh /bin/sleep /bin/sync");
    cluster.run_ok("volume create own --size 16MiB --copies 0");
    let create = |name: &str, flags: &[&str]| {
        let head = format!("machine create {name} --image syncer --network none --wait");
        cluster.cli(OBSERVER, &[&words(&head)[..], flags, &["--", "/bin/sh", "-c", MAIN_SCRIPT]].concat()).ok();
    };
    create("sharer", &["--volume", "data:/data"]);
    let flags = format!("--volume own:/own --node n{} --health-interval 1s --health-timeout 5m", PRIMARY + 1);
    create("bystander", &[&words(&flags)[..], &["--health-cmd", HEALTH_SCRIPT]].concat());
}

/// Calls `sync` in both machines while `data` is blocked, and stops `bystander`.
pub(super) fn expect_only_sharer_waits(cluster: &Cluster) {
    cluster.wait_alive(OBSERVER, 2);
    shell(cluster, PRIMARY, "sharer", ": > /go");
    cluster.wait_output(PRIMARY, "machine logs sharer", "calling");

    let directory = cluster.lab.host(PRIMARY).data_dir.join("volumes");
    let image = directory.join(volume(cluster, PRIMARY, "own")["id"].as_str().unwrap()).join("image");
    // Without a flush, ext4 keeps new data in memory for 30 s.
    let expect_flushed = |text: &str| {
        assert!(String::from_utf8_lossy(&fs::read(&image).unwrap()).contains(text), "{text} was not flushed");
    };
    shell(cluster, PRIMARY, "bystander", "echo from-exec > /own/exec; sync");
    expect_flushed("from-exec");
    shell(cluster, PRIMARY, "bystander", ": > /go");
    cluster.wait_output(PRIMARY, "machine logs bystander", "returned");
    expect_flushed("from-main");
    shell(cluster, PRIMARY, "bystander", ": > /check; until [ -e /checked ]; do sleep 0.1; done");
    expect_flushed("from-health");

    let id = poll::until("the node responds", || cluster.inspect(PRIMARY, "bystander")).0["id"].take();
    cluster.run_ok("machine stop bystander --wait");
    poll::until_true("the supervisor exits", || cluster.supervisor_hosts(id.as_str().unwrap()).is_empty());
    assert!(!cluster.run_ok("machine logs sharer").stdout.contains("returned"), "sync returned without the copy");
}

/// Waits for the call that [`expect_only_sharer_waits`] left blocked.
pub(super) fn expect_sharer_returns(cluster: &Cluster) {
    cluster.wait_output(PRIMARY, "machine logs sharer", "returned");
}
