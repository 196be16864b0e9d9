//! Clusters of the previous release can be upgraded node by node while machines keep running.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use serde_json::Value;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::guards::StopOnDrop;
use smartnode_tests::machines::{COUNTER, HEARTBEAT, IDLE, owner, pid};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, external_files, http, poll};

/// Each release is identified by its git commit.
pub(crate) const RELEASE_0_5: &str = "987965bc";
pub(crate) const RELEASE_0_6: &str = "4e83c0a6";

/// Waits until the cluster reaches the newest feature level.
pub(crate) fn wait_feature_level(cluster: &Cluster, at: usize) {
    let newest = Some(u64::from(raft_store::limits::FEATURE_LEVEL));
    poll::until_true("the feature level rises", || feature_level(cluster, at) == newest);
}

/// Asserts that the upgrade holds for these resources, then confirms it.
pub(crate) fn confirm_upgrade(cluster: &Cluster, resources: &[&str]) {
    let held = u64::from(raft_store::limits::MIN_LEVEL);
    let held_status = || cluster.get(0, "/v1/status").filter(|status| status["feature_level"] == held);
    let (status, _) = poll::until("the upgrade holds", held_status);
    let impacts = status["upgrade_impacts"].as_array().unwrap_or_else(|| panic!("nothing is listed: {status}"));
    for resource in resources {
        assert!(impacts.iter().any(|impact| impact["resource"] == *resource), "{resource} is not in {impacts:?}");
    }
    // The command fails until all nodes have reported their versions.
    poll::until_true("the upgrade is confirmed", || cluster.run("node feature-level finalize --yes").code == 0);
    wait_feature_level(cluster, 0);
}

fn feature_level(cluster: &Cluster, at: usize) -> Option<u64> {
    cluster.get(at, "/v1/status")?["feature_level"].as_u64()
}

pub(crate) fn release_binary(cluster: &Cluster, release: &str) -> PathBuf {
    let binary = cluster.path(&format!("smartnode-{release}"));
    external_files::unpack_release(release, &binary);
    binary
}

/// Creates a tenant through any of the sockets, and retries until the write is acknowledged.
fn create_tenant(sockets: &[PathBuf], name: &str) {
    let key = format!("Idempotency-Key: upgrade-{name}");
    let body = format!(r#"{{"name":"{name}"}}"#);
    let done = |socket: &PathBuf| {
        http::try_request(socket, "POST", "/v1/tenants", &[&key], &body).is_ok_and(|response| response.status == 201)
    };
    poll::until_true("a write is acknowledged", || sockets.iter().any(done));
}

/// Creates tenants until `stop` is set, and counts them in `written`. Returns the acknowledged ones.
fn write_tenants(sockets: [PathBuf; 2], written: &AtomicUsize, stop: &AtomicBool) -> Vec<String> {
    let mut created = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("t{}", created.len());
        create_tenant(&sockets, &name);
        created.push(name);
        written.fetch_add(1, Ordering::Relaxed);
    }
    created
}

/// Forms a cluster of three nodes that run a released binary.
fn released_cluster(release: &str, tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(3, tag);
    let old = release_binary(&cluster, release);
    (0..3).for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    cluster.form();
    cluster
}

pub(crate) fn restart_with(cluster: &mut Cluster, at: usize, binary: &Path) {
    cluster.stop(at);
    cluster.lab.host_mut(at).binary = binary.to_owned();
    cluster.start_and_wait(at);
}

/// Checks election, catch-up, forwarded writes and reads while `leader` and `follower` alone form the quorum.
fn expect_replication(cluster: &mut Cluster, leader: usize, follower: usize) {
    let third = cluster.other_than(&[leader, follower]);
    let mut created = Vec::new();
    // On a busy host, an extra election may pick another leader, so repeat until the chosen node stays leader.
    poll::until_true("the chosen node leads", || {
        let mut write = |cluster: &Cluster, at: usize| {
            let name = format!("leader{leader}-{}", created.len());
            create_tenant(&[cluster.lab.host(at).admin_socket()], &name);
            created.push(name);
        };
        // Make the follower miss an entry, so that it cannot win the election.
        cluster.stop(follower);
        write(cluster, leader);
        cluster.kill_daemon(third);
        cluster.kill_daemon(leader);
        cluster.start(leader);
        cluster.start(follower);
        write(cluster, leader);
        write(cluster, follower);
        for at in [leader, follower] {
            expect_tenants(cluster, at, &created);
        }
        let has_led = cluster.leader(follower) == leader;
        cluster.start_and_wait(third);
        has_led
    });
    expect_tenants(cluster, third, &created);
    cluster.wait_members(3);
}

/// Asserts that a linearizable read at a node returns all of these tenants.
fn expect_tenants(cluster: &Cluster, at: usize, names: &[String]) {
    let socket = cluster.lab.host(at).admin_socket();
    let (body, _) = poll::until("a read succeeds", || http::get(&socket, "/v1/tenants?consistency=linearizable"));
    let tenants: Value = serde_json::from_str(&body).unwrap();
    for name in names {
        assert!(tenants["items"].as_array().unwrap().iter().any(|tenant| tenant["name"] == *name), "{name} is lost");
    }
}

/// Upgrades a cluster from feature level `old_level` while a client writes.
fn check_rolling_upgrade(mut cluster: Cluster, old_level: u64) {
    let (old, new) = (cluster.lab.host(0).binary.clone(), smartnode_tests::smartnode());
    cluster.pack_image(0);
    let beat = cluster.create_machine(0, "beat", &["--node", "n1"], HEARTBEAT);
    cluster.create_machine(0, "count", &["--node", "n2", "--exclusive"], COUNTER);
    // Keep one node down on the old version until the end, so that the feature level cannot rise yet.
    cluster.kill_daemon(2);
    let sockets = [0, 1].map(|at| cluster.lab.host(at).admin_socket());
    let (written, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let created = thread::scope(|scope| {
        let writer = scope.spawn(|| write_tenants(sockets, &written, &stop));
        let writing = StopOnDrop(&stop);
        // Include a downgrade, which must work as long as any member may still run the old version.
        for (at, binary) in [(0, &new), (0, &old), (0, &new), (1, &new)] {
            restart_with(&mut cluster, at, binary);
            let before = written.load(Ordering::Relaxed);
            poll::until_true("writes resume", || written.load(Ordering::Relaxed) >= before + 2);
            assert_eq!(poll::until("the node reports its level", || feature_level(&cluster, at)).0, old_level);
        }
        drop(writing);
        writer.join().unwrap()
    });
    cluster.lab.host_mut(2).binary = new;
    cluster.start_and_wait(2);
    cluster.wait_members(3);
    wait_feature_level(&cluster, 2);
    cluster.cli(2, &["machine", "create", "later", "--image", "base"]).ok();

    let tenants = cluster.cli(2, &["tenant", "list", "-o", "name"]).ok().stdout;
    let lost: Vec<_> = created.iter().filter(|name| !tenants.lines().any(|line| line == *name)).collect();
    assert!(created.len() > 5 && lost.is_empty(), "created {} tenants, lost {lost:?}", created.len());
    // The machines were not restarted, and still run under the old release's supervisors.
    let now = cluster.inspect(1, "beat").unwrap();
    assert_eq!((pid(&now), owner(&now)), (pid(&beat), Some(0)), "{now}");
    cluster.expect_count_past(1, "count", 10);
    assert_eq!(cluster.expect_single_instance(0, "count"), 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_cluster_of_release_0_6_is_upgraded_node_by_node() {
    check_mixed_quorum_and_upgrade(released_cluster(RELEASE_0_6, "from6"), 6);
}

fn check_mixed_quorum_and_upgrade(mut cluster: Cluster, old_level: u64) {
    let (new_node, old_node) = (0, 1);
    let old = cluster.lab.host(old_node).binary.clone();
    restart_with(&mut cluster, new_node, &smartnode_tests::smartnode());
    expect_replication(&mut cluster, old_node, new_node);
    expect_replication(&mut cluster, new_node, old_node);
    // The old release must be able to open the log that the new version wrote as the leader.
    restart_with(&mut cluster, new_node, &old);
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    check_rolling_upgrade(cluster, old_level);
}

/// Checks published ports, the ingress and the overlay in both directions between the first two nodes.
fn expect_traffic(cluster: &Cluster) {
    let responder = |response: String| response.split(' ').next().unwrap_or_default().to_owned();
    for (from, to) in [(0, 1), (1, 0)] {
        let (server, host) = (format!("web{to}"), cluster.lab.host(from).address);
        wait_eq(&server, || responder(cluster.fetch_on(2, &format!("http://{host}:808{to}/"))));
        let request = format!("-s --noproxy * --max-time 2 -H Host:{server}.example.test http://{host}/");
        wait_eq(&server, || responder(cluster.run_on(2, "curl", &words(&request)).stdout));
        wait_eq(&server, || {
            responder(cluster.fetch(&format!("web{from}"), &format!("http://{server}.default.internal/")))
        });
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn nodes_of_release_0_6_exchange_traffic_with_new_ones() {
    // The third host is the client.
    let mut cluster = Cluster::with_hosts(3, "mixed6");
    let old = release_binary(&cluster, RELEASE_0_6);
    (0..2).for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    let (peer, token) = (cluster.lab.host(0).address.to_string(), cluster.create_token(1));
    cluster.lab.start_daemon(1, &["join", &peer, "--token", &token, "--ingress"]).unwrap();
    cluster.wait_members(2);
    cluster.pack_tools("default");
    for at in 0..2 {
        let create = format!("machine create --node n{} --publish 808{at}:80 --domain web{at}.example.test", at + 1);
        cluster.create_http_server(&format!("web{at}"), &create);
    }
    restart_with(&mut cluster, 1, &smartnode_tests::smartnode());
    expect_traffic(&cluster);

    restart_with(&mut cluster, 1, &old);
    expect_traffic(&cluster);
}

/// Appends a line to a file on both volumes of `db`, and waits until their copies have it.
fn append_and_copy(cluster: &Cluster, at: usize, line: &str) {
    let script = format!("echo {line} >> /data/lines && echo {line} >> /wal/lines");
    cluster.exec(at, "db", &["/bin/sh", "-c", &script]).ok();
    poll::until_true("one node has both copies", || cluster.wait_synced(at, "data") == cluster.wait_synced(at, "wal"));
}

/// Kills the host of `db`, and asserts that both volumes have these lines after the failover. Returns the new host.
fn expect_failover(cluster: &mut Cluster, primary: usize, lines: &[&str]) -> usize {
    cluster.wait_members(3);
    cluster.wait_tolerance(primary);
    cluster.kill_host(primary);
    let (next, _) = cluster.wait_elsewhere(cluster.other_than(&[primary]), "db", primary);
    let found = cluster.exec(next, "db", &["/bin/cat", "/data/lines", "/wal/lines"]).ok().stdout;
    assert_eq!(found.lines().collect::<Vec<_>>(), lines.repeat(2));
    next
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_copies_of_release_0_6_fail_over_during_and_after_an_upgrade() {
    let mut cluster = released_cluster(RELEASE_0_6, "copies6");
    let new = smartnode_tests::smartnode();
    cluster.pack_image(0);
    for name in ["data", "wal"] {
        cluster.cli(0, &["volume", "create", name, "--size", "16MiB", "--copies", "1", "--every", "1s"]).ok();
    }
    let flags = ["--network", "none", "--volume", "data:/data", "--volume", "wal:/wal"];
    let first = owner(&cluster.create_machine(0, "db", &flags, IDLE)).unwrap();
    append_and_copy(&cluster, first, "old");
    for at in (0..3).filter(|at| *at != first) {
        restart_with(&mut cluster, at, &new);
        cluster.wait_members(3);
    }
    append_and_copy(&cluster, first, "mixed");
    let second = expect_failover(&mut cluster, first, &["old", "mixed"]);

    cluster.lab.host_mut(first).binary = new;
    cluster.start_and_wait(first);
    wait_feature_level(&cluster, second);
    append_and_copy(&cluster, second, "new");
    expect_failover(&mut cluster, second, &["old", "mixed", "new"]);
}
