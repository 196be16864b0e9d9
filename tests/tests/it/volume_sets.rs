//! Tests that a failover restores all volumes of a placement group to the same point in time.

use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, poll};

/// A script that first writes the line counts of both volumes to `/found`. Once `/go` exists, it appends to the two
/// volumes alternately.
const APPEND_SCRIPT: &str = "lines() { n=0; [ -f $1 ] && while read line; do n=$((n+1)); done < $1; echo $n; }; \
     echo $(lines /first/log) $(lines /second/log) > /found; \
     trap exit TERM; until [ -f /go ]; do sleep 0.05; done; \
     while :; do echo x >> /first/log; sleep 0.005; echo x >> /second/log; done";

fn shell(cluster: &Cluster, at: usize, script: &str) -> String {
    let run = || Some(cluster.exec(at, "db", &["/bin/sh", "-c", script])).filter(|reply| reply.code == 0);
    poll::until(script, run).0.stdout
}

/// Lets the machine write, kills its host, and checks the volumes after the failover. Returns the new host.
fn fail_over(cluster: &mut Cluster, primary: usize) -> usize {
    let at = cluster.other_than(&[primary]);
    cluster.wait_copy(at, "second", 0);
    shell(cluster, at, ": > /first/log; : > /second/log; : > /go");
    shell(cluster, at, "[ -s /second/log ]");
    cluster.wait_synced(at, "first");
    cluster.kill_host(primary);
    let (next, _) = cluster.wait_elsewhere(at, "db", primary);
    let found = shell(cluster, at, "[ -s /found ] && cat /found");
    let lines: Vec<u64> = found.split_whitespace().map(|count| count.parse().unwrap()).collect();
    assert!(lines[1] > 0 && (lines[1]..=lines[1] + 1).contains(&lines[0]), "lines on the two volumes: {found}");
    next
}

#[test]
#[ignore = "needs root and namespaces"]
fn write_order_across_volumes_survives_failovers() {
    let mut cluster = Cluster::with_image(3, "sets");
    cluster.cli(0, &["volume", "create", "first", "--size", "32MiB", "--copies", "2", "--every", "1s"]).ok();
    cluster.cli(0, &["volume", "create", "second", "--size", "32MiB", "--copies", "1", "--every", "1s"]).ok();
    let primary = owner(&cluster.create_machine(0, "db", &["--volume", "first:/first"], APPEND_SCRIPT)).unwrap();
    cluster.wait_copy(0, "first", 0);

    // Add the second volume later, with fewer copies and a longer sync interval.
    cluster.cli(0, &["machine", "update", "db", "--set", r#"volumes=["first:/first","second:/second"]"#]).ok();
    shell(&cluster, 0, "[ -d /second ]");
    cluster.wait_copy(0, "second", 0);
    cluster.cli(0, &["volume", "copies", "second", "1", "--every", "1h"]).ok();
    let next = fail_over(&mut cluster, primary);

    // The two volumes must still be synced together after a move.
    cluster.start_and_wait(primary);
    cluster.wait_members(3);
    cluster.wait_tolerance(next);
    let third = cluster.other_than(&[primary, next]);
    cluster.cli(next, &["machine", "move", "db", "--to", &format!("n{}", third + 1), "--wait"]).ok();
    cluster.wait_running_on(next, "db", third);
    fail_over(&mut cluster, third);
}
