//! A worker runs machines, receives only the ledger records that concern it, and has no admin rights.

use std::time::Duration;

use serde_json::Value;
use smartnode_tests::machines::{COUNTER, HEARTBEAT, IDLE, owner, pid};
use smartnode_tests::{Cluster, http, poll};

/// Forms a cluster of `voters` voters plus one worker (the last node), and packs the test image.
pub(crate) fn cluster_with_worker(voters: usize, tag: &str) -> Cluster {
    let mut cluster = Cluster::with_first_node(voters + 1, tag);
    for at in 1..voters {
        let token = cluster.create_token(1);
        cluster.join(at, &token);
    }
    let created = cluster.cli(0, &["token", "create", "--role", "worker", "-o", "json"]).ok().json();
    cluster.join(voters, created["token"].as_str().expect("a token"));
    cluster.wait_ready(voters);
    cluster.wait_alive(0, voters + 1);
    if voters >= 3 {
        cluster.wait_tolerance(0);
    }
    cluster.pack_image(0);
    cluster
}

#[test]
#[ignore = "needs root and namespaces"]
fn worker_runs_machines_has_no_admin_rights_and_can_leave() {
    let mut cluster = cluster_with_worker(1, "worker");
    cluster.create_machine(0, "m", &["--node", "n2", "--secret", "key=/proc/sys/kernel/ostype"], IDLE);
    let free = cluster.create_machine(0, "free", &["--restart", "always"], COUNTER);
    assert_eq!(cluster.exec(0, "m", &["/bin/cat", "/run/secrets/key"]).ok().stdout, "Linux\n");

    // A worker shows its partial view of the cluster. Errors for denied commands name the nodes that may run them.
    let has_machine = || {
        cluster.cli(1, &["status", "-o", "json"]).ok().json()["machines"]["total"].as_u64().filter(|total| *total > 0)
    };
    poll::until("the worker reports its machine", has_machine);
    let list = cluster.cli(1, &["node", "list", "-o", "json"]).ok();
    assert_eq!(list.json()["partial"], true);
    assert!(list.stderr.contains("run the command on a voter"), "{list:?}");
    for denied in
        [&["tenant", "create", "own"][..], &["node", "remove", "n1", "--yes"], &["machine", "delete", "free", "--yes"]]
    {
        let reply = cluster.cli(1, denied);
        assert_eq!(reply.code, 4, "{denied:?}: {reply:?}");
        assert!(reply.stderr.contains("on a voter"), "{denied:?}: {reply:?}");
    }
    assert_eq!(owner(&cluster.inspect(0, "free").unwrap()), owner(&free));
    let socket = cluster.lab.host(1).admin_socket();
    let request = |method: &str, path: &str| smartnode_tests::http::request(&socket, method, path, &[], "");
    assert!(request("GET", "/v1/whoami").json()["role"].is_null());
    let other = request("POST", "/v1/nodes/n1/cordon");
    assert!(matches!(other.status, 403 | 404), "a worker manages only its own node: {other:?}");
    for (method, path, status) in [
        ("POST", "/v1/nodes/n2/cordon", 200),
        ("POST", "/v1/nodes/n2/uncordon", 200),
        ("POST", "/v1/tokens", 403),
        ("POST", "/v1/tenants/default/machines/free/stop", 403),
        ("GET", "/v1/disks", 403),
    ] {
        let response = request(method, path);
        assert_eq!(response.status, status, "{method} {path}: {response:?}");
    }

    // Delete the pinned machine, which would prevent the worker from leaving. `leave` moves the other machine away.
    cluster.cli(0, &["machine", "delete", "m", "--yes", "--wait"]).ok();
    if owner(&free) == Some(0) {
        cluster.cli(0, &["machine", "move", "free", "--to", "n2", "--wait"]).ok();
    }
    let count = *cluster.counter_values(0, "free").last().expect("the counter has a value");
    cluster.cli(1, &["leave", "--force", "--dry-run"]).ok();
    cluster.cli(1, &["leave", "--yes"]).ok();
    cluster.wait_exit(1);
    cluster.wait_alive(0, 1);
    assert_eq!(cluster.expect_single_instance(0, "free"), 0);
    let has_advanced = || cluster.counter_values(0, "free").last().filter(|now| **now > count).map(drop);
    poll::until("the counter resumes", has_advanced);
    let names = cluster.cli(0, &["node", "list", "-o", "name"]).ok().stdout;
    assert_eq!(names.lines().collect::<Vec<_>>(), ["n1"]);
}

/// Stops the worker from receiving ledger updates (its feed), while it can still write through the leader. Partitions
/// the worker from all other voters, and forces an election if the feed comes from the leader itself. Returns the
/// leader.
fn stall_feed(cluster: &mut Cluster, worker: usize, machine: &str) -> usize {
    let path = format!("/v1/tenants/default/machines/{machine}");
    for round in 0..8 {
        let leader = cluster.leader(0);
        for at in (0..worker).filter(|at| *at != leader) {
            cluster.lab.drop_packets(at, worker).expect("nft");
            cluster.lab.drop_packets(worker, at).expect("nft");
        }
        let label = format!(r#"{{"labels":{{"round":"{round}"}}}}"#);
        let written = http::request(&cluster.lab.host(leader).admin_socket(), "PATCH", &path, &[], &label);
        assert_eq!(written.status, 200, "{written:?}");
        let revision = written.json()["revision"].as_u64();
        let is_applied =
            || cluster.cli_stale(worker, &["status", "-o", "json"]).ok().json()["applied"].as_u64() >= revision;
        // A working feed delivers within 100 ms. Checking for too long would let the worker switch to the leader.
        let started = tokio::time::Instant::now();
        if !(0..).take_while(|_| started.elapsed() < Duration::from_secs(1)).any(|_| is_applied()) {
            return leader;
        }
        // The feed still works, so it comes from the leader. Force an election and try again.
        cluster.heal();
        cluster.kill_daemon(leader);
        let other = cluster.other_than(&[leader, worker]);
        poll::until_true("a new leader is elected", || cluster.leader(other) != leader);
        cluster.start_and_wait(leader);
        // Query only the voters, since the worker has a partial view.
        for at in 0..worker {
            cluster.wait_alive(at, worker + 1);
        }
    }
    panic!("the worker's feed could not be cut");
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_moved_off_a_lagging_worker_runs_once() {
    const WORKER: usize = 3;
    let mut cluster = cluster_with_worker(3, "wlag");
    cluster.create_machine(0, "m", &["--restart", "always"], COUNTER);
    if cluster.expect_single_instance(0, "m") != WORKER {
        cluster.cli(0, &["machine", "move", "m", "--to", "n4", "--wait"]).ok();
    }
    let machine = cluster.wait_running_on(0, "m", WORKER).0;
    let id = machine["id"].as_str().expect("an id").to_owned();
    let to = stall_feed(&mut cluster, WORKER, "m");
    let last = *cluster.counter_values(to, "m").last().expect("the counter has a value");
    cluster.cli(to, &["machine", "move", "m", "--to", &format!("n{}", to + 1), "--wait"]).ok();
    // Wait longer than both the feed's timeout for an unresponsive voter and the worker's reconcile interval.
    poll::holds_for("the machine runs only on the destination", Duration::from_secs(12), || {
        cluster.supervisor_hosts(&id) == [to]
    });
    cluster.expect_count_past(to, "m", last + 10);
    cluster.heal();
    assert_eq!(cluster.expect_single_instance(0, "m"), to);
    // The worker no longer owns the machine. It quarantines the old disk instead of deleting it, since its partial
    // ledger may not show the new owner.
    let is_quarantined = || cluster.has_quarantined(WORKER, &id).then_some(());
    poll::until("the worker quarantines the old disk", is_quarantined);
}

#[test]
#[ignore = "needs root and namespaces"]
fn exclusive_machine_on_worker_is_not_frozen_by_write_load() {
    let cluster = cluster_with_worker(1, "wbeat");
    cluster.create_machine(0, "other", &["--node", "n1"], IDLE);
    let created = cluster.create_machine(0, "m", &["--exclusive", "--node", "n2"], HEARTBEAT);
    let id = created["id"].as_str().expect("an id");
    cluster.cli(0, &["machine", "update", "m", "--node", "none"]).ok();
    cluster.wait_machine(0, "m", "needs a lease", |machine| machine["lease_waived"].is_null());
    let socket = cluster.lab.host(0).admin_socket();
    let mut written = 0;
    let before = cluster.heartbeats(1, id).len();
    let mut write = || {
        written += 1;
        let label = format!(r#"{{"labels":{{"n":"{written}"}}}}"#);
        http::request(&socket, "PATCH", "/v1/tenants/default/machines/other", &[], &label).status == 200
    };
    poll::holds_for("a client writes", Duration::from_secs(15), &mut write);
    // Write 200 more, so that even a slow host sees enough writes.
    assert!((0..200).all(|_| write()), "a write failed");
    let beats = cluster.heartbeats(1, id);
    let pause = beats[before.saturating_sub(1)..].windows(2).map(|pair| pair[1] - pair[0]).max();
    eprintln!("{written} labels, {} beats, longest pause {pause:?} hundredths", beats.len() - before);
    assert!(beats.len() - before > 100 && pause < Some(150), "it was frozen: {pause:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn move_settles_after_worker_daemon_is_killed() {
    let mut cluster = cluster_with_worker(1, "wkill");
    cluster.create_machine(0, "m", &["--restart", "always"], COUNTER);
    if owner(&cluster.inspect(0, "m").unwrap()) != Some(1) {
        cluster.cli(0, &["machine", "move", "m", "--to", "n2", "--wait"]).ok();
    }
    cluster.wait_running_on(0, "m", 1);
    cluster.exec(0, "m", &["/bin/dd", "if=/dev/urandom", "of=/blob", "bs=1048576", "count=32"]).ok();
    let mut last = *cluster.counter_values(0, "m").last().expect("the counter has a value");
    let (socket, path) = (cluster.lab.host(0).admin_socket(), "/v1/tenants/default/machines/m/move");
    let stale = http::request(&socket, "POST", path, &["If-Match: \"1\""], r#"{"to":"n1"}"#);
    assert_eq!(stale.status, 412, "{stale:?}");
    // Kill the worker first as the move's source, then as its destination.
    for (round, to) in [0, 1].into_iter().enumerate() {
        let (key, body) = (format!("Idempotency-Key: move-{round}"), format!(r#"{{"to":"n{}"}}"#, to + 1));
        let start_move = || http::request(&socket, "POST", path, &[&key], &body);
        let started = start_move();
        assert_eq!(started.status, 202, "{started:?}");
        let moving = |machine: &Value| machine["placement"]["moving_to"].is_string() || owner(machine) == Some(to);
        cluster.wait_machine(0, "m", "is being moved", moving);
        cluster.restart(1);
        let settled = |machine: &Value| machine["placement"]["moving_to"].is_null();
        cluster.wait_machine(0, "m", "is settled", settled);
        let on = cluster.expect_single_instance(0, "m");
        eprintln!("towards n{}: it ended on n{}", to + 1, on + 1);
        cluster.expect_count_past(0, "m", last + 10);
        assert_eq!(start_move().json()["id"], started.json()["id"], "a repeated request starts no second move");
        if on != to {
            cluster.cli(0, &["machine", "move", "m", "--to", &format!("n{}", to + 1), "--wait"]).ok();
        }
        assert_eq!(cluster.expect_single_instance(0, "m"), to);
        last = *cluster.counter_values(0, "m").last().expect("the counter has a value");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn worker_restart_keeps_machines_and_ends_its_absence() {
    let mut cluster = cluster_with_worker(1, "wback");
    let created = cluster.create_machine(0, "m", &["--exclusive", "--node", "n2"], HEARTBEAT);
    cluster.restart(1);
    cluster.wait_alive(0, 2);
    let after = cluster.wait_running_on(0, "m", 1).0;
    assert_eq!(pid(&after), pid(&created), "the machine kept running");
    assert_eq!(after["placement"]["epoch"], created["placement"]["epoch"]);
    cluster.stop(1);
    let absent = |cluster: &Cluster| {
        !cluster.cli(0, &["node", "inspect", "n2", "-o", "json"]).ok().json()["absent_until_ms"].is_null()
    };
    assert!(absent(&cluster), "it has announced its absence");
    cluster.start_and_wait(1);
    poll::within("the absence ends before it expires", fabric::limits::ABSENCE_DEFAULT * 3 / 4, || {
        (!absent(&cluster)).then_some(())
    });
    let after = cluster.wait_running_on(0, "m", 1).0;
    assert_eq!(pid(&after), pid(&created), "the machine kept running");
}
