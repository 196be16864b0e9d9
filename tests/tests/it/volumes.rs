//! A volume outlives moves of its machine, the death of its node, and the loss of that node's disk.
#![expect(clippy::disallowed_methods, reason = "simulates a replaced disk by removing node files")]

use std::fs;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::{Cluster, http, poll};

/// A script that appends consecutive numbers to the volume with an fsync after each, like a database.
const WRITER_SCRIPT: &str = "n=0; [ -f /data/count ] && while read line; do n=$line; done < /data/count; \
     while :; do n=$((n+1)); echo $n | dd of=/data/count oflag=append conv=notrunc,fsync 2>/dev/null; sleep 0.05; done";

/// [`line_count`] for the machine `db`.
fn db_lines(cluster: &Cluster, at: usize) -> u64 {
    line_count(cluster, at, "db")
}

/// Number of lines in a machine's `/data/count`. Asserts that no number is missing or repeated.
fn line_count(cluster: &Cluster, at: usize, machine: &str) -> u64 {
    let text = cluster.exec(at, machine, &["/bin/cat", "/data/count"]).ok().stdout;
    let numbers: Vec<u64> = text.lines().map(|line| line.parse().expect("one number per line")).collect();
    assert!(numbers.iter().copied().eq(1..=numbers.len() as u64), "{text}");
    numbers.len() as u64
}

/// Creates a snapshot of the volume, reads it, and restores it.
fn check_snapshot(cluster: &Cluster) {
    // The snapshot must not contain writes made after the command returns.
    cluster.cli(0, &["snapshot", "create", "data", "then"]).ok();
    let after = db_lines(cluster, 0);
    cluster.create_machine(0, "reader", &["--volume", "then:/data:ro"], IDLE);
    assert!(line_count(cluster, 0, "reader") <= after, "the snapshot contains later writes");
    cluster.cli(0, &["machine", "delete", "reader", "--yes", "--wait"]).ok();

    // A machine that is started during the restore waits for it, instead of failing.
    cluster.cli(0, &["machine", "stop", "db", "--wait"]).ok();
    let (path, body) = ("/v1/tenants/default/volumes/data/restore", r#"{"snapshot":"then"}"#);
    let restored = http::request(&cluster.lab.host(0).admin_socket(), "POST", path, &[], body);
    assert_eq!(restored.status, 200, "{restored:?}");
    cluster.cli(0, &["machine", "start", "db", "--wait"]).ok();
    assert!(db_lines(cluster, 0) > 0);
    let events = cluster.cli(0, &["events"]).ok().stdout;
    assert!(!events.contains("machine-failed"), "{events}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_follows_its_machine_through_moves_and_failures() {
    let mut cluster = Cluster::with_image(3, "volumes");
    cluster.cli(0, &["volume", "create", "data", "--size", "64MiB", "--copies", "1", "--every", "1s"]).ok();
    let first = owner(&cluster.create_machine(0, "db", &["--volume", "data:/data"], WRITER_SCRIPT)).unwrap();
    let (_, holder) = cluster.wait_copy(0, "data", 0);
    let holder = holder[1..].parse::<usize>().unwrap() - 1;

    check_snapshot(&cluster);

    // Move the machine to the node without a copy. A machine that reads the volume moves with it.
    let next = cluster.other_than(&[first, holder]);
    let (to, before) = (format!("n{}", next + 1), db_lines(&cluster, 0));
    cluster.create_machine(0, "reader", &["--volume", "data:/data:ro"], IDLE);
    let planned = cluster.cli(0, &["machine", "move", "db", "--to", &to, "--dry-run", "-o", "json"]).ok().json();
    assert!(planned["moves"][0]["transfer_bytes"].as_u64() > Some(1 << 17), "with its volume: {planned}");
    cluster.cli(0, &["machine", "move", "db", "--to", &to, "--wait"]).ok();
    cluster.wait_running_on(0, "db", next);
    assert!(db_lines(&cluster, 0) >= before, "the move preserved all volume data");
    cluster.wait_running_on(0, "reader", next);
    assert!(line_count(&cluster, 0, "reader") >= before);
    cluster.cli(0, &["machine", "delete", "reader", "--yes", "--wait"]).ok();

    // A failover keeps all writes up to the last sync. This also holds for a machine's root disk with `--copies`.
    let observer = cluster.other_than(&[next]);
    if owner(&cluster.create_machine(0, "own", &["--copies", "1", "--every", "1s"], IDLE)) != Some(next) {
        cluster.cli(0, &["machine", "move", "own", "--to", &to, "--wait"]).ok();
    }
    cluster.exec(observer, "own", &["/bin/sh", "-c", "echo kept > /word"]).ok();
    let written = db_lines(&cluster, observer);
    cluster.wait_synced(observer, "own-disk");
    let holder = cluster.wait_synced(observer, "data");
    cluster.kill_host(next);
    let (new_primary, _) = cluster.wait_elsewhere(observer, "db", next);
    assert_eq!(format!("n{}", new_primary + 1), holder, "the machine fails over to the copy's node");
    assert!(db_lines(&cluster, observer) >= written);
    cluster.wait_elsewhere(observer, "own", next);
    assert_eq!(cluster.exec(observer, "own", &["/bin/cat", "/word"]).ok().stdout, "kept\n");

    // The machine also fails over if its node is alive but has lost the volume. In that case it keeps its root disk.
    cluster.exec(observer, "db", &["/bin/sh", "-c", "echo kept > /word"]).ok();
    let written = db_lines(&cluster, observer);
    cluster.wait_synced(observer, "data");
    let volume: Value = cluster.get(observer, "/v1/tenants/default/volumes/data").unwrap();
    let volumes = cluster.lab.host(new_primary).data_dir.join("volumes");
    fs::remove_dir_all(volumes.join(volume["id"].as_str().unwrap())).unwrap();
    cluster.cli(observer, &["machine", "restart", "db"]).ok();
    cluster.wait_elsewhere(observer, "db", new_primary);
    assert!(db_lines(&cluster, observer) >= written);
    assert_eq!(cluster.exec(observer, "db", &["/bin/cat", "/word"]).ok().stdout, "kept\n");
    poll::until_true("all volume failovers are reported", || {
        let events = cluster.cli(observer, &["events"]).ok().stdout;
        events.matches("volume-failed-over").count() >= 3
    });

    // A volume added later must also become ready, or a failover could replace it with an empty one.
    let both = r#"volumes=["data:/data","more:/more"]"#;
    poll::until_true("the machine accepts another volume after the move", || {
        cluster.cli(observer, &["machine", "update", "db", "--set", both]).code == 0
    });
    poll::until("the added volume is ready", || {
        let volume: Value = cluster.get(observer, "/v1/tenants/default/volumes/more")?;
        (volume["ready"] == true && volume["node"].is_string()).then_some(())
    });
}
