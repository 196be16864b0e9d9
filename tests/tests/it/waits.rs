//! Tests that a waiting command returns only after its change has taken effect, so that the next command can rely on
//! it.

use std::net::TcpListener;

use smartnode_tests::Cluster;
use smartnode_tests::machines::{IDLE, IMAGE, owner};

/// A script that exits too quickly to count as running.
const CRASH_SCRIPT: &str = "echo no such setting: colour; exit 3";

/// Deletes and recreates a machine with the same port and volume, `times` times in a row.
fn replace_repeatedly(cluster: &Cluster, times: usize) {
    let create = |name: &str| {
        let head = ["machine", "create", name, "--image", IMAGE, "--network", "none", "--publish", "8099:80"];
        cluster.cli(0, &[&head[..], &["--volume", "data:/data", "--", "/bin/sh", "-c", IDLE]].concat()).ok();
    };
    create("m0");
    for number in 0..times {
        cluster.cli(0, &["machine", "delete", &format!("m{number}"), "--yes"]).ok();
        create(&format!("m{}", number + 1));
    }
    cluster.cli(0, &["machine", "delete", &format!("m{times}"), "--yes"]).ok();
    cluster.cli(0, &["volume", "delete", "data", "--yes"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn commands_return_only_once_their_result_holds() {
    let mut cluster = Cluster::with_image(4, "waits");
    // Do not wait for the node to catch up before each command, since that would hide a command that returns too early.
    cluster.use_stale_reads();
    replace_repeatedly(&cluster, 20);

    // Occupy the port on n3, which neither runs the machine nor receives the request. `--wait` must still report the
    // conflict.
    let taken = cluster.in_network(Some(2), || TcpListener::bind("0.0.0.0:8096").expect("a free port"));
    let create = ["machine", "create", "web", "--image", IMAGE, "--node", "n2", "--network", "none", "--wait"];
    let public = [&create[..], &["--publish", "8096:80", "--", "/bin/sh", "-c", IDLE]].concat();
    cluster.cli(0, &public).expect(0, &["web is running but reports a problem", "not reachable externally through n3"]);
    drop(taken);

    // `update --wait` reports the outcome of the new command, whether or not the previous one was crashing.
    let update = |script: &str| cluster.cli(0, &["machine", "update", "web", "--wait", "--", "/bin/sh", "-c", script]);
    update(CRASH_SCRIPT).expect(1, &["is failing", "no such setting: colour"]);
    let again = CRASH_SCRIPT.replace("colour", "size");
    update(&again).expect(1, &["is failing", "no such setting: size"]);
    update(IDLE).ok();

    let moved = cluster.cli(0, &["machine", "update", "web", "--node", "none"]).ok();
    assert!(moved.stderr.contains("(in place)"), "{moved:?}");
    cluster.cli(0, &["machine", "move", "web", "--to", "n4", "--wait"]).expect(0, &["web moved to n4"]);
    assert_eq!(owner(&cluster.inspect(0, "web").unwrap()), Some(3));

    // A voter that has announced its downtime must at once stop counting towards failure tolerance.
    let voters = cluster.get(0, "/v1/status").unwrap()["voters"].clone();
    let is_voter = |at: &usize| voters.as_array().unwrap().iter().any(|voter| voter["name"] == format!("n{}", at + 1));
    let leaving = (1..4).find(is_voter).expect("three voters exist");
    cluster.cli(leaving, &["stop", "--absence", "3m"]).ok();
    let tolerance = ["status", "--wait-tolerance", "1", "--timeout", "1s"];
    cluster.cli(0, &tolerance).expect(6, &["writes stop if", "bring"]);
    cluster.wait_exit(leaving);
}
