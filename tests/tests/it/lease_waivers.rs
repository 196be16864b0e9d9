//! Tests of exclusive machines that need no lease because they cannot start elsewhere.

use fabric::limits::LEASE_TTL;
use smartnode_tests::machines::{HEARTBEAT, owner};
use smartnode_tests::{Cluster, poll};

/// Creates a pinned exclusive machine, and returns its id once the node has saved its waiver.
fn create_pinned(cluster: &Cluster, at: usize, flags: &[&str]) -> String {
    let flags = [flags, &["--exclusive", "--node"]].concat();
    let node = format!("n{}", at + 1);
    let created = cluster.create_machine(0, &format!("on-{node}"), &[&flags[..], &[node.as_str()]].concat(), HEARTBEAT);
    poll::until_true("the waiver is saved", || cluster.lab.host(at).data_dir.join("lease-waivers").exists());
    created["id"].as_str().unwrap().to_owned()
}

fn expect_heartbeats(cluster: &Cluster, at: usize, id: &str) {
    let before = cluster.heartbeats(at, id).len();
    poll::until_true("heartbeats continue", || cluster.heartbeats(at, id).len() > before + 5);
}

#[test]
#[ignore = "needs root and namespaces"]
fn unpinned_machine_keeps_running_in_a_partition_until_its_node_is_removed() {
    let cluster = Cluster::with_image(2, "waive");
    let id = create_pinned(&cluster, 1, &[]);
    cluster.isolate(1);
    cluster.cli(0, &["machine", "update", "on-n2", "--node", "none"]).ok();
    cluster.wait_machine(0, "on-n2", "waits for its node", |it| it.to_string().contains("may still be running on n2"));
    poll::holds_for("the machine stays", LEASE_TTL / 3, || {
        cluster.inspect(0, "on-n2").is_none_or(|it| owner(&it) == Some(1) && it["lease_waived"] == true)
    });
    expect_heartbeats(&cluster, 1, &id);
    let removal = cluster.cli(0, &["node", "remove", "n2", "--force", "--yes"]).ok();
    assert!(removal.stderr.contains("may still be running") && removal.stderr.contains("default/on-n2"));
    cluster.wait_running_on(0, "on-n2", 0);
    cluster.heal();
}

#[test]
#[ignore = "needs root and namespaces"]
fn machines_start_after_a_reboot_without_a_quorum() {
    let mut cluster = Cluster::with_first_node(3, "wboot");
    for (at, role) in [(1, "voter"), (2, "worker")] {
        let created = cluster.cli(0, &["token", "create", "--role", role, "-o", "json"]).ok().json();
        cluster.join(at, created["token"].as_str().unwrap());
        cluster.wait_ready(at);
    }
    cluster.wait_alive(0, 3);
    cluster.pack_image(0);
    let machines =
        [(1, "a:/data"), (2, "b:/data")].map(|(at, mount)| (at, create_pinned(&cluster, at, &["-v", mount])));
    machines.iter().for_each(|(at, id)| expect_heartbeats(&cluster, *at, id));
    (0..3).for_each(|at| cluster.kill_host(at));
    (1..3).for_each(|at| cluster.start(at));
    machines.iter().for_each(|(at, id)| expect_heartbeats(&cluster, *at, id));
}
