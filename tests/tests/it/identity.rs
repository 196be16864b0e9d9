//! Tests node identity when a host's disk is cloned or its IP address changes.

use fabric::testing::deadline;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, poll};

/// Copies a stopped node's data directory to another host, and gives that host the same name.
fn clone_disk(cluster: &mut Cluster, from: usize, to: usize) {
    let data_dir = |at: usize| cluster.lab.host(at).data_dir.to_string_lossy().into_owned();
    cluster.run_on(to, "cp", &["-aT", &data_dir(from), &data_dir(to)]).ok();
    let name = cluster.lab.host(from).name.clone();
    cluster.lab.host_mut(to).name = name;
}

#[test]
#[ignore = "needs root and namespaces"]
fn cloned_node_reports_the_original_and_exits() {
    let mut cluster = Cluster::new(3, "clone");
    cluster.lab.add_host().expect("a host");
    cluster.set_load(3, 0);
    cluster.stop(1);
    clone_disk(&mut cluster, 1, 3);
    cluster.start_and_wait(1);
    cluster.wait_members(3);
    for _ in 0..2 {
        let copy = cluster.run_failing_daemon(3, &["start"]);
        copy.expect(4, &["same identity is already running at 10.77.0.2:7420", "clone", "smartnode join"]);
    }
    cluster.wait_members(3);
    // The clone contacts the peers recorded on its disk.
    let warnings = [0, 2].map(|other| cluster.log(other).matches("detected a cloned node").count());
    assert!(
        warnings.contains(&1) && warnings.iter().all(|times| *times <= 1),
        "each contacted peer warns once: {warnings:?}"
    );

    // If the original and the clone start together, exactly one keeps running.
    cluster.stop(1);
    clone_disk(&mut cluster, 1, 3);
    cluster.start(1);
    cluster.start(3);
    let ((loser, code), _) = poll::until("one of the two daemons exits", || {
        [1, 3].into_iter().find_map(|at| Some((at, cluster.lab.daemon_exit_status(at)?.code())))
    });
    assert_eq!(code, Some(4), "{}", cluster.log(loser));
    let winner = if loser == 1 { 3 } else { 1 };
    cluster.wait_ready(winner);
    for at in [0, 2, winner] {
        cluster.wait_alive(at, 3);
    }

    // Now give both the same IP address. Peers then reach only the one that sent ARP most recently, but the clone must
    // still exit.
    cluster.stop(winner);
    clone_disk(&mut cluster, winner, loser);
    let [own, shared] = [loser, winner].map(|at| cluster.lab.host(at).address);
    change_address(&cluster, loser, &own.to_string(), &shared.to_string());
    cluster.lab.host_mut(loser).address = shared;
    cluster.start_and_wait(winner);
    for at in [loser, winner] {
        // Shorten the ARP timeouts from about 30 s to a few seconds.
        let shorten_arp =
            "cd /proc/sys/net/ipv4/neigh/eth0 && echo 6000 > base_reachable_time_ms && echo 1 > delay_first_probe_time";
        cluster.run_on(at, "sh", &["-c", shorten_arp]).ok();
    }
    cluster.start(loser);
    let (status, _) = poll::within("the clone exits", 2 * deadline(), || cluster.lab.daemon_exit_status(loser));
    assert_eq!(status.code(), Some(4), "{}", cluster.log(loser));
    for at in [0, 2, winner] {
        cluster.wait_alive(at, 3);
    }
}

/// Replaces a host's address.
fn change_address(cluster: &Cluster, at: usize, from: &str, to: &str) {
    let (from, to) = (format!("{from}/24"), format!("{to}/24"));
    cluster.run_on(at, "ip", &["address", "del", &from, "dev", "eth0"]).ok();
    cluster.run_on(at, "ip", &["address", "add", &to, "dev", "eth0"]).ok();
}

/// Waits until n1 lists n2 as alive at `address` and can exec in a machine there.
fn wait_reachable_at(cluster: &Cluster, address: &str) {
    let address = format!("{address}:7420");
    poll::until(&format!("n2 is known at {address}"), || {
        let nodes = cluster.get(0, "/v1/nodes")?;
        let mut nodes = nodes["items"].as_array()?.iter();
        let is_listed =
            nodes.any(|node| node["name"] == "n2" && node["address"] == address && node["liveness"] == "alive");
        is_listed.then_some(())
    });
    poll::until_true("the machine is reachable", || cluster.exec(0, "m", &["/bin/ls", "/"]).code == 0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn node_is_reachable_after_address_change() {
    let mut cluster = Cluster::with_first_node(3, "dhcp");
    let (token, peer) = (cluster.create_token(2), format!("{}:7420", cluster.lab.host(0).address));
    let anywhere = ["--listen", "0.0.0.0:7420"];
    let join = [&["join", &peer, "--token", &token][..], &anywhere].concat();
    cluster.lab.start_daemon(1, &join).expect("a daemon");
    cluster.join(2, &token);
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    cluster.pack_image(0);
    cluster.create_machine(0, "m", &["--node", "n2"], IDLE);

    change_address(&cluster, 1, "10.77.0.2", "10.77.0.102");
    wait_reachable_at(&cluster, "10.77.0.102");

    cluster.kill_daemon(1);
    change_address(&cluster, 1, "10.77.0.102", "10.77.0.2");
    let start = [&["start"][..], &anywhere].concat();
    cluster.lab.start_daemon(1, &start).expect("a daemon");
    wait_reachable_at(&cluster, "10.77.0.2");
}
