//! Key-value stores, images and uploads survive the departure of nodes, or their loss is named.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

fn kv_request(cluster: &Cluster, at: usize, key: &str, arguments: &[&str]) -> CommandOutput {
    let socket = cluster.lab.host(at).admin_socket().display().to_string();
    let url = format!("http://n/v1/tenants/default/kv/shop/value?key={key}");
    cluster.run_on(at, "curl", &[&["-fsS", "--unix-socket", &socket, &url][..], arguments].concat())
}

/// Writes a key with itself as the value.
fn put(cluster: &Cluster, at: usize, key: &str) -> CommandOutput {
    kv_request(cluster, at, key, &["-X", "PUT", "--data-binary", key])
}

fn wait_key(cluster: &Cluster, at: usize, key: &str) {
    poll::until_true(&format!("key {key} is readable"), || kv_request(cluster, at, key, &[]).stdout == key);
}

/// Writes a key and an image to a single node that sends at `rate`, then joins the other hosts.
fn grow_single_host(hosts: usize, tag: &str, rate: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(hosts, tag);
    cluster.lab.start_daemon(0, &["init", "--transfer-rate", rate]).unwrap();
    cluster.wait_ready(0);
    cluster.pack_image(0);
    put(&cluster, 0, "first").ok();
    let token = cluster.create_token(hosts as u32);
    (1..hosts).for_each(|at| cluster.join(at, &token));
    cluster.wait_members(hosts);
    cluster
}

fn check_data(cluster: &Cluster, at: usize) {
    wait_key(cluster, at, "first");
    cluster.create_machine(at, "web", &[], IDLE);
    cluster.wait_running_on(at, "web", at);
}

#[test]
#[ignore = "needs root and namespaces"]
fn replacing_a_single_host_keeps_images_and_concurrent_writes() {
    let (cluster, has_left) = (grow_single_host(2, "swap", "2Mbit"), AtomicBool::new(false));
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let keys = (0..u32::MAX).take_while(|_| !has_left.load(Ordering::Relaxed)).map(|key| key.to_string());
            keys.filter(|key| put(&cluster, 0, key).code == 0).collect()
        });
        let left = cluster.cli_stale(0, &words("leave --purge --yes --timeout 3m"));
        has_left.store(true, Ordering::Relaxed);
        assert!(!left.ok().stderr.contains("lost"));
        writer.join().unwrap()
    });
    assert!(!acknowledged.is_empty());
    acknowledged.iter().for_each(|key| wait_key(&cluster, 1, key));
    check_data(&cluster, 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_removal_and_a_concurrent_leave_keep_all_data() {
    let cluster = grow_single_host(3, "both", "8Mbit");
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.cli_stale(1, &words("leave --yes --timeout 3m")).ok());
        cluster.cli(2, &words("node remove n1 --yes")).ok();
    });
    check_data(&cluster, 2);
}

#[test]
#[ignore = "needs root and namespaces"]
fn recovery_on_the_standby_keeps_keys_and_names_a_lost_image() {
    let mut cluster = grow_single_host(2, "half", "1Mbit");
    poll::until("n2 is a standby", || (cluster.get(1, "/v1/status")?["raft"] == "standby").then_some(()));
    poll::until_true("the standby has all keys", || {
        let plan = cluster.cli(1, &words("node remove n1 --force --dry-run")).ok();
        let has_file = cluster.lab.host(1).data_dir.join("kv.redb").exists();
        has_file && !plan.stderr.contains("key-value")
    });
    put(&cluster, 0, "last").ok();
    cluster.run_ok("image from-host large /usr/bin/curl");
    cluster.cli(1, &words("node remove n1 --force --dry-run")).expect(0, &["only copy of", "image default/large"]);
    cluster.kill_host(0);
    let recover = || Some(cluster.cli_stale(1, &words("recover --quorum-lost --dead n1 --yes")));
    let (recovered, _) = poll::until("n2 recovers", || recover().filter(|output| output.code == 0));
    recovered.expect(0, &["image default/large", "recent writes to key-value store default/shop"]);
    wait_key(&cluster, 1, "first");
    wait_key(&cluster, 1, "last");
}

#[test]
#[ignore = "needs root and namespaces"]
fn removing_a_dead_node_with_the_only_image_needs_force() {
    let mut cluster = Cluster::new(2, "only");
    cluster.stop(1);
    cluster.lab.start_daemon(1, &["start", "--transfer-rate", "1Mbit"]).unwrap();
    cluster.wait_ready(1);
    cluster.cli(1, &words("image from-host large /usr/bin/curl")).ok();
    let announced = || cluster.get(0, "/v1/nodes/n2")?["gossip"]["images"].as_u64().filter(|count| *count > 0);
    poll::until("n2 announces the image", announced);
    cluster.kill_host(1);
    cluster.wait_alive(0, 1);
    cluster.cli(0, &words("node remove n2 --yes")).expect(5, &["only copy of image default/large", "--force"]);
    cluster.run_ok("node remove n2 --yes --force").expect(0, &["lost the only copy of image default/large"]);
    cluster.wait_output(0, "events", "lost the only copy of image default/large");
}

#[test]
#[ignore = "needs root and namespaces"]
#[expect(clippy::disallowed_methods, reason = "writes a project and reads the files of real nodes")]
fn demotion_hands_over_the_uploads_of_a_running_deployment() {
    let mut cluster = Cluster::with_first_node(2, "upld");
    cluster.pack_image(0);
    // The deployment keeps running, because `setup` never completes.
    let compose = serde_json::json!({ "name": "site", "services": {
        "setup": { "image": "base", "command": ["/bin/sleep", "1000"] },
        "web": { "image": "base", "command": ["/bin/sleep", "1000"], "volumes": ["./html:/www"],
            "depends_on": { "setup": { "condition": "service_completed_successfully" } } },
    } });
    let file = cluster.path("site/compose.yaml");
    fs::create_dir_all(cluster.path("site/html")).unwrap();
    fs::write(cluster.path("site/html/index"), "hello").unwrap();
    fs::write(&file, compose.to_string()).unwrap();
    let mut up =
        cluster.client(0, &["up", "-q", "--timeout", "10m", "--file", file.to_str().unwrap()]).spawn().unwrap();
    cluster.wait_output(0, "machine list", "site-setup");
    up.kill().unwrap();
    up.wait().unwrap();
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);

    let chunks = |at: usize| -> BTreeSet<_> {
        let tenants = fs::read_dir(cluster.lab.host(at).data_dir.join("uploads")).into_iter().flatten().flatten();
        tenants.flat_map(|tenant| fs::read_dir(tenant.path()).unwrap()).map(|it| it.unwrap().file_name()).collect()
    };
    let uploaded = chunks(0);
    assert!(!uploaded.is_empty());
    cluster.cli(1, &words("node demote n1 --yes --wait")).ok();
    assert_eq!((chunks(0), chunks(1)), (BTreeSet::new(), uploaded));
}
