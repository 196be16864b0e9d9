//! A node of a cluster below the floor waits for the other members, and does not run beside an old release.

use smartnode_tests::{Cluster, poll, smartnode};

use super::{RELEASE_0_5, fixture_path, read_json, unpack, use_recorded_directories};
use crate::releases::{confirm_upgrade, release_binary};

#[test]
#[ignore = "needs root and namespaces"]
fn old_cluster_waits_for_a_dead_voter_until_the_upgrade_is_forced() {
    let mut cluster = Cluster::with_hosts(3, "forced");
    unpack(&cluster, RELEASE_0_5, "nodes.tar.xz");
    use_recorded_directories(&mut cluster, &read_json(&fixture_path(RELEASE_0_5, "answers.json")));
    cluster.start(0);
    cluster.start(1);
    let reason = "Raft members are down: goldn2";
    let status = || cluster.cli_stale(0, &["status"]);
    let refused = || Some(status()).filter(|output| output.stderr.contains(reason));
    poll::until_or(refused, || format!("{:?}", status())).0.expect_failure("--force-upgrade");
    assert!(cluster.log(0).contains(reason));

    cluster.kill_daemon(0);
    cluster.lab.start_daemon(0, &["start", "--force-upgrade"]).unwrap();
    cluster.wait_ready(0);
    cluster.wait_ready(1);
    cluster.start_and_wait(2);
    confirm_upgrade(&cluster, &["service default/club-door"]);
    for host in cluster.lab.hosts() {
        assert!(host.data_dir.join("format").exists(), "{} has no format number", host.name);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn node_exits_beside_release_0_5_and_can_return_to_it() {
    let mut cluster = Cluster::with_hosts(3, "floor");
    let old = release_binary(&cluster, RELEASE_0_5);
    (0..3).for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    cluster.form();

    cluster.stop(2);
    cluster.lab.host_mut(2).binary = smartnode();
    cluster.start(2);
    assert_eq!(cluster.wait_exit(2), 5);
    assert!(cluster.log(2).contains("which is too old"), "{}", cluster.log(2));

    cluster.lab.host_mut(2).binary = old;
    cluster.start_and_wait(2);
    cluster.cli(2, &["tenant", "create", "returned"]).ok();
}
