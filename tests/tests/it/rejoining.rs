//! Interrupted joins, joins with a wrong clock, port or peer, and rejoins of former members.
#![expect(clippy::disallowed_methods, reason = "occupies ports and renames data directories")]

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use smartnode_lab::processes;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll};

fn node_names(cluster: &Cluster) -> Vec<String> {
    cluster.cli(0, &["node", "list", "-o", "name"]).ok().stdout.lines().map(str::to_owned).collect()
}

fn uses_left(cluster: &Cluster) -> Vec<u64> {
    let list: Value = cluster.cli(0, &["token", "list", "-o", "json"]).ok().json();
    list["items"].as_array().unwrap().iter().map(|token| token["uses_left"].as_u64().unwrap()).collect()
}

/// Asserts that no membership file was written, so that the directory can be reused.
fn expect_not_joined(cluster: &mut Cluster, at: usize) {
    for file in ["cluster", "node.crt", "trust", "ledger.redb"] {
        assert!(!cluster.lab.host(at).data_dir.join(file).exists(), "{file} remains after a failed join");
    }
    cluster.run_failing_daemon(at, &["start"]).expect(3, &["`smartnode --data-dir", " init`", "smartnode join"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn crash_after_admission_does_not_waste_the_token() {
    let mut cluster = Cluster::with_first_node(3, "crash");
    let token = cluster.create_token(1);
    // Drop QUIC short-header packets, so that the handshake succeeds but the join response is lost.
    let drop_responses = "add table ip story; add chain ip story door { type filter hook input priority 0; }; \
         add rule ip story door udp sport 7420 @th,64,1 0 drop";
    cluster.run_on(1, "nft", &[drop_responses]).ok();
    cluster.join(1, &token);
    poll::until_true("the ledger has admitted n2", || node_names(&cluster).contains(&"n2".to_owned()));
    cluster.kill_daemon(1);
    expect_not_joined(&mut cluster, 1);
    assert_eq!(uses_left(&cluster), [0]);
    // The token's only use belongs to n2, so no other host can use it.
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    cluster.run_failing_daemon(2, &["join", &peer, "--token", &token]).expect(4, &["token has reached its limit"]);

    cluster.run_on(1, "nft", &["delete table ip story"]).ok();
    cluster.join(1, &token);
    cluster.wait_ready(1);
    cluster.wait_members(2);
    assert_eq!((node_names(&cluster), uses_left(&cluster)), (vec!["n1".into(), "n2".into()], vec![0]));
}

#[test]
#[ignore = "needs root and namespaces"]
fn clock_skew_is_reported_without_consuming_the_token() {
    let mut cluster = Cluster::with_first_node(2, "clock");
    let token = cluster.create_token(1);
    // With the clock a year ahead, the peer's certificate appears expired, so the error differs.
    let year = 365 * 24;
    for (hours, code, expected) in
        [(5, 1, "5 h ahead"), (-5, 1, "5 h behind"), (year, 4, "clock is ahead"), (-year, 1, "behind")]
    {
        let environment = cluster.clock_skew_env(hours * 3600);
        let refused = cluster.run_failing_join(1, &token, environment);
        refused.expect(code, &["this node's clock is", expected, "timedatectl"]);
        expect_not_joined(&mut cluster, 1);
        assert_eq!((node_names(&cluster).len(), uses_left(&cluster)), (1, vec![1]));
    }
    cluster.join(1, &token);
    cluster.wait_ready(1);
    cluster.wait_members(2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn join_with_busy_port_or_wrong_peer_leaves_no_state() {
    let mut cluster = Cluster::with_first_node(3, "taken");
    let token = cluster.create_token(1);
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    let join = ["join", peer.as_str(), "--token", &token];
    let (local, remote) = (cluster.lab.host(1).address, cluster.lab.host(2).address);

    let taken = cluster.in_network(Some(1), || UdpSocket::bind((local, 7420))).unwrap();
    cluster.run_failing_daemon(1, &join).expect(5, &["7420", "in use", "--listen"]);
    drop(taken);
    expect_not_joined(&mut cluster, 1);
    let taken = cluster.in_network(Some(1), || TcpListener::bind("127.0.0.1:7421")).unwrap();
    cluster.run_failing_daemon(1, &join).expect(5, &["7421", "in use", "--admin-listen"]);
    drop(taken);
    expect_not_joined(&mut cluster, 1);
    assert_eq!((node_names(&cluster).len(), uses_left(&cluster)), (1, vec![1]), "no join request was sent");

    // Join through an address where an unrelated UDP service replies with an echo and with junk.
    let echo = cluster.in_network(Some(2), || UdpSocket::bind((remote, 7420))).unwrap();
    echo.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let done = std::sync::atomic::AtomicBool::new(false);
    let wrong = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut buffer = [0; 2048];
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                let Ok((length, from)) = echo.recv_from(&mut buffer) else { continue };
                for reply in [&buffer[..length], b"no such service"] {
                    let _ = echo.send_to(reply, from);
                }
            }
        });
        let wrong = cluster.run_failing_daemon(1, &["join", &remote.to_string(), "--token", &token, "--timeout", "1s"]);
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        wrong
    });
    wrong.expect(7, &[&remote.to_string(), "failed to connect to", "check that the peer is running"]);
    expect_not_joined(&mut cluster, 1);

    cluster.join(1, &token);
    cluster.wait_ready(1);
    cluster.wait_members(2);
}

/// Joins a former member again, under its old name.
fn rejoin(cluster: &mut Cluster, at: usize, previous: &Value) {
    let token = cluster.create_token(1);
    cluster.join(at, &token);
    cluster.wait_ready(at);
    cluster.wait_members(3);
    cluster.wait_tolerance(at);
    let status = cluster.cli(at, &["status", "-o", "json"]).ok().json();
    assert_eq!(status["node"], previous["node"]);
    assert_ne!(status["node_id"], previous["node_id"], "the node has a new identity");
    assert_eq!(node_names(cluster).len(), 3);
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_reconnects_after_all_addresses_change() {
    let mut cluster = Cluster::new(3, "moved");
    (0..3).for_each(|at| cluster.stop(at));
    let new = |cluster: &Cluster, at: usize| format!("{}:7520", cluster.lab.host(at).address);
    let first = new(&cluster, 0);
    for at in 0..3 {
        let own = new(&cluster, at);
        let start = ["start", "--listen", "0.0.0.0:7520", "--advertise", &own, "--peer", &first];
        // Omit `--peer` for the first node, since no other node is running yet.
        cluster.lab.start_daemon(at, &start[..if at == 0 { 5 } else { 7 }]).expect("a daemon");
        cluster.wait_ready(at);
    }
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn host_can_rejoin_after_leaving_or_removal() {
    let mut cluster = Cluster::new(3, "anew");
    let status = |cluster: &Cluster, at: usize| cluster.cli(at, &["status", "-o", "json"]).ok().json();
    let data = |cluster: &Cluster, at: usize| cluster.lab.host(at).data_dir.clone();

    let previous = status(&cluster, 2);
    let foreign = data(&cluster, 2).join("notes.txt");
    std::fs::write(&foreign, "not the node's").unwrap();
    cluster.cli(2, &["leave", "--purge", "--yes"]).ok();
    assert_eq!(cluster.wait_exit(2), 0);
    assert!(cluster.log(2).contains("notes.txt"), "{}", cluster.log(2));
    assert_eq!(std::fs::read_dir(data(&cluster, 2)).unwrap().count(), 1, "all node files must be deleted");
    std::fs::remove_file(foreign).unwrap();
    assert_eq!(node_names(&cluster), ["n1", "n2"]);
    rejoin(&mut cluster, 2, &previous);

    // A running node that is removed stops its machines, records the removal and exits. Later starts fail immediately.
    let removed = status(&cluster, 1);
    cluster.pack_image(0);
    cluster.create_machine(0, "m", &["--node", "n2"], IDLE);
    assert!(!processes::supervisors_of(&data(&cluster, 1)).is_empty());
    cluster.cli(0, &["node", "remove", "n2", "--force", "--yes"]).ok();
    assert_eq!(cluster.wait_exit(1), 4);
    assert_eq!(processes::supervisors_of(&data(&cluster, 1)), Vec::<i32>::new());
    assert!(cluster.log(1).contains("was removed from the cluster"), "{}", cluster.log(1));
    assert!(!data(&cluster, 1).join("ledger.redb").exists(), "the ledger holds the CA key");
    let token = cluster.create_token(1);
    let peer = format!("{}:7420", cluster.lab.host(0).address);
    for again in [&["start"][..], &["join", &peer, "--token", &token]] {
        let refused: CommandOutput = cluster.run_failing_daemon(1, again);
        refused.expect(4, &["has left or was removed from the cluster", "rename", "rm -rf", "smartnode join"]);
    }
    std::fs::rename(data(&cluster, 1), cluster.path("aside")).unwrap();
    std::fs::create_dir(data(&cluster, 1)).unwrap();
    rejoin(&mut cluster, 1, &removed);
}

#[test]
#[ignore = "needs root and namespaces"]
fn back_to_back_departures_keep_the_quorum() {
    let mut cluster = Cluster::new(5, "going");
    cluster.use_stale_reads();
    // Any of these nodes may be a voter. Each departure must wait until the previous voter has been replaced.
    cluster.cli(4, &["node", "remove", "n1", "--yes"]).ok();
    cluster.cli(4, &["node", "remove", "n2", "--yes"]).ok();
    cluster.cli(4, &["tenant", "create", "between"]).ok();
    cluster.cli(2, &["leave", "--yes"]).ok();
    cluster.cli(3, &["leave", "--yes"]).ok();
    cluster.cli(4, &["tenant", "create", "after"]).ok();
    assert_eq!(cluster.cli(4, &["node", "list", "-o", "name"]).ok().stdout, "n5\n");
    for at in 0..4 {
        cluster.wait_exit(at);
    }
}
