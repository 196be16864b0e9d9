//! Forming a cluster, and join errors.
#![expect(clippy::disallowed_methods, reason = "writes into data directories of nodes")]

use fabric::Digest;
use fabric::wire::HEADER_BYTES;
use serde_json::Value;
use smartnode_tests::{Cluster, CommandOutput, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn three_nodes_join_and_tolerate_one() {
    let cluster = Cluster::new(3, "join");
    for at in 0..3 {
        cluster.wait_tolerance(at);
        let status = cluster.cli(at, &["status", "-o", "json"]).ok().json();
        assert_eq!(status["tolerance"], 1, "{status}");
        assert_eq!(status["voters"].as_array().map(Vec::len), Some(3), "{status}");
        assert_eq!(status["node"], format!("n{}", at + 1), "{status}");
        assert!(status["summary"].as_str().unwrap().contains("tolerates the failure of"), "{status}");
        let first = cluster.cli(at, &["status"]).ok().stdout;
        assert!(first.starts_with("tolerates the failure of any one of "), "{first}");
    }
    // A write through each node reaches all nodes.
    for at in 0..3 {
        cluster.cli(at, &["tenant", "create", &format!("t{at}")]).ok();
    }
    for at in 0..3 {
        let all = || {
            let names = cluster.cli(at, &["tenant", "list", "-o", "name"]).ok().stdout;
            (names.lines().collect::<Vec<_>>() == ["default", "t0", "t1", "t2"]).then_some(())
        };
        poll::until("all tenants are everywhere", all);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn five_nodes_join_at_once() {
    let mut cluster = Cluster::with_first_node(5, "five");
    let token = cluster.create_token(4);
    (1..5).for_each(|at| cluster.join(at, &token));
    (1..5).for_each(|at| cluster.wait_ready(at));
    cluster.wait_members(5);
    // There are three voters, and the other two are standbys.
    let ready = || {
        let status = cluster.cli(4, &["status", "--wait-tolerance", "1", "-o", "json"]).ok().json();
        let count = |key: &str| status[key].as_array().map(Vec::len);
        ((count("voters"), count("standbys")) == (Some(3), Some(2))).then_some(())
    };
    poll::until("three voters and two standbys", ready);
}

fn expect_exit(reply: &CommandOutput, code: i32, fragments: &[&str]) {
    reply.expect(code, fragments);
}

/// Asserts that a refused join left no cluster membership in the host's data directory.
fn expect_not_joined(cluster: &mut Cluster, at: usize) {
    assert!(!cluster.lab.host(at).data_dir.join("cluster").exists(), "partial membership state remains");
    expect_exit(&cluster.run_failing_daemon(at, &["start"]), 3, &["`smartnode --data-dir", " init`", "smartnode join"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn invalid_join_tokens_are_rejected() {
    let mut cluster = Cluster::with_first_node(4, "token");
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    expect_not_joined(&mut cluster, 1);

    expect_exit(
        &cluster.run_failing_daemon(1, &["join", &peer, "--token", "sn1-nonsense"]),
        2,
        &["smartnode token create"],
    );

    // A token issued by another cluster is rejected.
    cluster.lab.start_daemon(3, &["init"]).unwrap();
    cluster.wait_ready(3);
    let foreign = cluster.cli(3, &["token", "create", "-o", "json"]).ok().json()["token"].as_str().unwrap().to_owned();
    expect_exit(&cluster.run_failing_daemon(1, &["join", &peer, "--token", &foreign]), 4, &["token"]);
    expect_not_joined(&mut cluster, 1);

    let short = cluster.cli(0, &["token", "create", "--ttl", "1s", "-o", "json"]).ok().json();
    let expires_ms = short["expires_ms"].as_u64().unwrap();
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    poll::until_true("the token expires", || now_ms() > expires_ms + 100);
    let expired = cluster.run_failing_daemon(1, &["join", &peer, "--token", short["token"].as_str().unwrap()]);
    expect_exit(&expired, 4, &["has expired", "smartnode token create"]);
    expect_not_joined(&mut cluster, 1);

    let revoked = cluster.cli(0, &["token", "create", "-o", "json"]).ok().json();
    cluster.cli(0, &["token", "revoke", revoked["id"].as_str().unwrap()]).ok();
    expect_exit(
        &cluster.run_failing_daemon(1, &["join", &peer, "--token", revoked["token"].as_str().unwrap()]),
        4,
        &["token"],
    );

    // Once n3 has used a single-use token, n2 is rejected with it and needs a new one.
    let once = cluster.create_token(1);
    cluster.join(2, &once);
    cluster.wait_ready(2);
    expect_exit(
        &cluster.run_failing_daemon(1, &["join", &peer, "--token", &once]),
        4,
        &["token has reached its limit"],
    );
    expect_not_joined(&mut cluster, 1);
    let good = cluster.create_token(1);
    cluster.join(1, &good);
    cluster.wait_ready(1);
    cluster.wait_members(3);
}

#[test]
#[ignore = "needs root and namespaces"]
fn failed_join_reports_the_cause() {
    let mut cluster = Cluster::with_first_node(3, "badjn");
    let token = cluster.create_token(2);

    // Join through an address where no node is listening.
    let unused = format!("{}:7420", cluster.lab.host(2).address);
    let timed_out = cluster.run_failing_daemon(1, &["join", &unused, "--token", &token, "--timeout", "1s"]);
    assert!(matches!(timed_out.code, 6 | 7), "{timed_out:?}");
    assert!(timed_out.stderr.contains(&unused) && timed_out.stderr.contains("hint"), "{timed_out:?}");
    expect_not_joined(&mut cluster, 1);
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    expect_exit(
        &cluster.run_failing_daemon(1, &["join", "no.such.host.invalid", "--token", &token]),
        7,
        &["no.such.host.invalid"],
    );

    // Join with a node name that is already in use.
    let taken = cluster
        .lab
        .client(1, &["join", &peer, "--token", &token, "--name", "n1", "--data-dir"])
        .arg(&cluster.lab.host(1).data_dir)
        .output()
        .unwrap();
    assert_eq!(taken.status.code(), Some(5), "{}", String::from_utf8_lossy(&taken.stderr));
    expect_not_joined(&mut cluster, 1);

    cluster.join(1, &token);
    cluster.wait_ready(1);
    // Start a second daemon on the same data directory, then a third on the same port.
    let data = cluster.lab.host(0).data_dir.clone();
    let second = cluster.client(0, &["start", "--data-dir"]).arg(&data).output().unwrap();
    let second = CommandOutput {
        code: second.status.code().unwrap(),
        stdout: String::new(),
        stderr: String::from_utf8_lossy(&second.stderr).into(),
    };
    expect_exit(&second, 5, &["another daemon", "--data-dir"]);
    let elsewhere = cluster.path("elsewhere");
    let listen = format!("{}:7420", cluster.lab.host(0).address);
    let third = cluster
        .lab
        .client(0, &["init", "--name", "n9", "--listen", &listen, "--data-dir"])
        .arg(&elsewhere)
        .output()
        .unwrap();
    let third = CommandOutput {
        code: third.status.code().unwrap(),
        stdout: String::new(),
        stderr: String::from_utf8_lossy(&third.stderr).into(),
    };
    expect_exit(&third, 5, &["7420", "--listen"]);
    // Both nodes are still alive.
    cluster.wait_members(2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn join_skips_unreachable_peers() {
    let mut cluster = Cluster::with_first_node(4, "gone");
    let token = cluster.create_token(1);
    let peers = [2, 3, 0].map(|at| format!("{}:7420", cluster.lab.host(at).address));
    let arguments = [&["join"], &peers.each_ref().map(String::as_str)[..], &["--token", &token]].concat();
    cluster.lab.start_daemon(1, &arguments).unwrap();
    cluster.wait_ready(1);
    // If the join had waited for an unreachable peer, the log would show it.
    let log = cluster.log(1);
    assert!(!log.contains("failed to join through a peer"), "{log}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn join_waits_for_a_peer_that_starts_later() {
    let mut cluster = Cluster::with_first_node(2, "early");
    let token = cluster.create_token(1);
    cluster.stop(0);
    cluster.join(1, &token);
    let is_alone = || cluster.log(1).contains("failed to join through a peer").then_some(());
    poll::until("the first join attempt fails", is_alone);
    cluster.start(0);
    cluster.wait_ready(1);
    cluster.wait_members(2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_directory_of_another_cluster_or_version_is_refused() {
    let mut cluster = Cluster::with_first_node(2, "dirs");
    cluster.lab.start_daemon(1, &["init"]).unwrap();
    cluster.wait_ready(1);
    let (token, peer) = (cluster.create_token(1), format!("{}:7420", cluster.lab.host(0).address));
    cluster.cli(1, &["stop"]).ok();
    cluster.wait_exit(1);
    expect_exit(
        &cluster.run_failing_daemon(1, &["join", &peer, "--token", &token]),
        5,
        &["another cluster", "--data-dir"],
    );
    // The refused join left the data directory usable.
    cluster.start_and_wait(1);
    cluster.cli(1, &["stop"]).ok();
    cluster.wait_exit(1);

    // Make the file look as if a newer release wrote it: increment the protocol version in byte 4, and recompute the
    // checksum.
    let file = cluster.lab.host(1).data_dir.join("cluster");
    let old = std::fs::read(&file).unwrap();
    let mut newer = old.clone();
    newer[4] = newer[4].wrapping_add(1);
    let covered = [&newer[..16], &newer[HEADER_BYTES..]].concat();
    newer[16..HEADER_BYTES].copy_from_slice(&Digest::of(&covered).0);
    std::fs::write(&file, &newer).unwrap();
    let refused = cluster.run_failing_daemon(1, &["start"]);
    expect_exit(&refused, 1, &["newer", "upgrade"]);
    assert_eq!(std::fs::read(&file).unwrap(), newer, "a refused directory is left alone");
    std::fs::write(&file, &old).unwrap();
    cluster.start_and_wait(1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn init_and_join_may_be_repeated() {
    let mut cluster = Cluster::new(2, "again");
    let before: Vec<Value> = (0..2).map(|at| cluster.cli(at, &["status", "-o", "json"]).ok().json()).collect();
    let token = cluster.create_token(1);
    for at in 0..2 {
        cluster.kill_daemon(at);
    }
    cluster.lab.start_daemon(0, &["init"]).unwrap();
    cluster.join(1, &token);
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.wait_members(2);
    for (at, before) in before.iter().enumerate() {
        let after = cluster.cli(at, &["status", "-o", "json"]).ok().json();
        assert_eq!((&after["cluster"], &after["node_id"]), (&before["cluster"], &before["node_id"]));
    }
}
