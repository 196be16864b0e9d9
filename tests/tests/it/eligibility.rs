//! Tests where volume copies, logs and services are placed when nodes are dedicated, cordoned, briefly down, or all
//! restarted at once.
#![expect(clippy::disallowed_methods, reason = "inspects the nodes' data directories")]

use std::time::Duration;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, IMAGE, is_running, owner};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

fn create_service(cluster: &Cluster, arguments: &str) {
    let line = format!("service create {arguments} --image {IMAGE} --network none --cpu 0.01 --update-monitor 0s");
    cluster.cli(0, &[&words(&line)[..], &["--", "/bin/sh", "-c", IDLE]].concat()).ok();
}

fn copy_nodes(cluster: &Cluster) -> Option<Vec<Value>> {
    let volume = cluster.get(0, "/v1/tenants/default/volumes/data")?;
    Some(
        volume["copies"]
            .as_array()?
            .iter()
            .filter(|copy| copy["complete"] == true)
            .map(|copy| copy["node"].clone())
            .collect(),
    )
}

fn wait_copy_on(cluster: &Cluster, node: &str) {
    poll::until(&format!("the only copy is on {node}"), || (copy_nodes(cluster)? == [node]).then_some(()));
}

fn wait_alert(cluster: &Cluster, text: &str) {
    let status = || cluster.run("status").stdout;
    poll::until_or(|| status().contains(text).then_some(()), status);
}

/// Three nodes, with the machine `db` and its volume `data` on n2, and a copy on n3.
pub(crate) fn cluster_with_database(tag: &str) -> Cluster {
    let cluster = Cluster::with_image(3, tag);
    cluster.run("volume create data --size 32MiB --copies 1 --every 1s").ok();
    cluster.run("node drain n1 --wait").ok();
    cluster.create_machine(0, "db", &words("--volume data:/data --node n2 --cpu 0.01"), IDLE);
    cluster.run("machine update db --node none").ok();
    wait_copy_on(&cluster, "n3");
    cluster.run("node uncordon n1").ok();
    cluster
}

fn check_copy_placement(cluster: &Cluster) {
    wait_copy_on(cluster, "n1");
    cluster.run("node cordon n1").ok();
    wait_alert(cluster, "no copy is usable for failover: n1 is cordoned");
    cluster.run("node uncordon n1").ok();
}

fn check_missing_copy_alert(cluster: &Cluster) {
    cluster.run("volume create nc --size 32MiB").ok();
    cluster.create_machine(0, "extra", &words("--volume data:/data --volume nc:/nc --cpu 0.01"), IDLE);
    wait_alert(cluster, "unprotected: nc has no copy");
    cluster.run("machine delete extra --yes --wait").ok();
}

fn check_update_needs_eligible_node(cluster: &Cluster) {
    create_service(cluster, "app --volume nc:/nc");
    cluster.wait_running_on(0, "app-1", 1);
    cluster.run("node cordon n2").ok();
    cluster.run("service update app -e A=b").expect_failure("cannot replace app-1: n2 is cordoned");
    assert!(is_running(&cluster.inspect(0, "app-1").unwrap()));
    // With a copy on an eligible node, the replacement starts there with the latest data.
    cluster.run("volume copies nc 1 --every 1h").ok();
    cluster.wait_copy(0, "nc", 0);
    cluster.exec(0, "app-1", &["/bin/sh", "-c", "echo latest > /nc/file"]).ok();
    cluster.run("service update app -e A=b --wait").ok();
    cluster.wait_running_on(0, "app-1", 0);
    assert_eq!(cluster.exec(0, "app-1", &["/bin/cat", "/nc/file"]).ok().stdout, "latest\n");
    cluster.run("node uncordon n2").ok();
}

fn check_log_placement(cluster: &Cluster) {
    cluster.create_machine(0, "talker", &words("--cpu 0.01"), &format!("echo retained-line; {IDLE}"));
    let has_logs = |at: usize| {
        let mut entries = std::fs::read_dir(cluster.lab.host(at).data_dir.join("logs")).into_iter().flatten().flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with("default."))
    };
    poll::until_true("both shared nodes retain the logs", || has_logs(0) && has_logs(1));
}

#[test]
#[ignore = "needs root and namespaces"]
fn copies_logs_and_services_use_only_eligible_nodes() {
    let cluster = cluster_with_database("eligible");
    cluster.run("tenant create acme").ok();
    cluster.run("node dedicate n3 --tenant acme").ok();
    check_copy_placement(&cluster);
    check_missing_copy_alert(&cluster);
    cluster.run("volume move nc --to n3").expect_failure("is dedicated to another tenant");
    check_update_needs_eligible_node(&cluster);
    check_log_placement(&cluster);
    create_service(&cluster, "agent --every-node --wait");
}

#[test]
#[ignore = "needs root and namespaces"]
fn each_pool_is_balanced() {
    let cluster = Cluster::new(4, "pools");
    cluster.run("tenant create acme").ok();
    for line in ["dedicate n3 --tenant acme", "dedicate n4 --tenant acme", "cordon n2", "cordon n4"] {
        cluster.run(&format!("node {line}")).ok();
    }
    let cores = cluster.get(0, "/v1/nodes/n1").unwrap()["capacity"]["cpu_millis"].as_f64().unwrap() / 1000.0;
    for tenant in ["default", "acme"] {
        cluster.run(&format!("--tenant {tenant} image from-host base /bin/sleep")).ok();
        for name in ["a", "b"] {
            let flags = format!("--image base --network none --cpu {:.2} --wait", cores / 4.0);
            cluster.run(&format!("--tenant {tenant} machine create {name} {flags} -- /bin/sleep 9999")).ok();
        }
    }
    cluster.run("node uncordon n2").ok();
    cluster.run("node uncordon n4").ok();
    poll::until("one plan has a move in each pool", || {
        let plan = cluster.run("node balance --dry-run -o json").ok().json();
        let moves = plan["moves"].as_array()?;
        ["n2", "n4"].iter().all(|node| moves.iter().any(|planned| planned["to"] == *node)).then_some(())
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_daemon_restart_does_not_move_a_copy() {
    let mut cluster = cluster_with_database("absence");
    cluster.stop(2);
    cluster.wait_alive(1, 2);
    // Wait long enough for a sync that started just before the stop to time out.
    poll::holds_for("the copy stays on n3", Duration::from_secs(8), || {
        copy_nodes(&cluster).is_none_or(|nodes| nodes == ["n3"])
    });
    cluster.start_and_wait(2);
    assert_eq!(cluster.wait_synced(0, "data"), "n3");
}

#[test]
#[ignore = "needs root and namespaces"]
fn failover_waits_for_a_primary_after_a_cold_start() {
    let mut cluster = cluster_with_database("cold");
    [0, 2, 1].into_iter().for_each(|at| cluster.kill_host(at));
    [0, 2].into_iter().for_each(|at| cluster.start(at));
    cluster.wait_machine(0, "db", "failover is delayed", |machine| {
        assert_eq!(owner(machine), Some(1), "{machine}");
        machine["waiting"].as_str().is_some_and(|reason| reason.contains("after a cluster restart"))
    });
    cluster.start(1);
    cluster.wait_running_on(0, "db", 1);
}
