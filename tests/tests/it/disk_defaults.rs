//! With default settings, a write to a machine's disk survives everything but a deletion.

use serde_json::{Value, json};
use smartnode_tests::machines::{IMAGE, owner};
use smartnode_tests::{Cluster, poll};

use crate::releases::{RELEASE_0_6, release_binary, restart_with, wait_feature_level};

const SLEEPER: &str = "--stop-timeout 1s --wait -- /bin/sleep 9999";
const QUICK_UPDATES: &str = "--update-monitor 100ms --update-drain 100ms";

fn write(cluster: &Cluster, machine: &str, path: &str) {
    cluster.exec(0, machine, &["/bin/sh", "-c", &format!("echo precious > {path}")]).ok();
}

fn has_file(cluster: &Cluster, machine: &str, path: &str) -> bool {
    cluster.exec(0, machine, &["/bin/cat", path]).stdout == "precious\n"
}

fn items(cluster: &Cluster, path: &str) -> Vec<Value> {
    cluster.get(0, path).expect("a list")["items"].as_array().expect("items").clone()
}

/// Waits until the cluster has `count` machines, and returns their names.
fn wait_machines(cluster: &Cluster, count: usize) -> Vec<String> {
    let names = || {
        let machines = items(cluster, "/v1/tenants/default/machines");
        let names = machines.iter().filter_map(|machine| machine["name"].as_str().map(str::to_owned));
        (machines.len() == count).then(|| names.collect::<Vec<_>>())
    };
    poll::until("replaced machines are gone", names).0
}

/// Imports the image `db`, which declares `VOLUME /data`.
fn import_database_image(cluster: &Cluster) {
    let [base, image, archive] = ["base.tar", "layout:1", "db.tar"].map(|it| cluster.path(it).display().to_string());
    let copy = |from: String, to: String| cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    cluster.cli(0, &["image", "export", IMAGE, &base]).ok();
    copy(format!("oci-archive:{base}"), format!("oci:{image}"));
    cluster.run_on(0, "umoci", &["config", "--image", &image, "--config.volume=/data"]).ok();
    copy(format!("oci:{image}"), format!("oci-archive:{archive}"));
    cluster.cli(0, &["image", "import", &archive, "--name", "db"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_leaving_node_hands_over_the_disks_that_its_drain_quarantines() {
    let cluster = Cluster::with_image(2, "handed");
    cluster.run_ok("node cordon n1");
    cluster.run_ok(&format!("service create web --image {IMAGE} --replicas 1 {QUICK_UPDATES} {SLEEPER}"));
    cluster.run_ok("node uncordon n1");
    write(&cluster, "web-1", "/file");
    cluster.cli_stale(1, &["leave", "--purge", "--yes", "--timeout", "3m"]).ok();

    let replica = wait_machines(&cluster, 1).remove(0);
    let disks = items(&cluster, "/v1/disks");
    assert_eq!(disks.iter().map(|disk| &disk["machine"]).collect::<Vec<_>>(), ["web-1"]);
    assert_eq!(disks[0]["node"], "n1");
    cluster.run_ok(&format!("disk restore {} --to {replica} --wait", disks[0]["id"].as_str().unwrap()));
    poll::until_true("the file is back", || has_file(&cluster, &replica, "/file"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn replicas_restart_in_place_and_leave_written_disks_in_quarantine() {
    let cluster = Cluster::with_image(1, "retired");
    cluster.run_ok(&format!("service create web --image {IMAGE} --replicas 2 {QUICK_UPDATES} {SLEEPER}"));
    write(&cluster, "web-1", "/file");
    let started = || ["web-1", "web-2"].map(|name| cluster.inspect(0, name).unwrap()["status"]["started_ms"].clone());
    let before = started();
    cluster.run_ok("service restart web --wait");
    assert!(started().iter().zip(&before).all(|(now, before)| now != before), "{before:?}");
    assert!(has_file(&cluster, "web-1", "/file"));

    cluster.run_ok("service update web --env A=1 --wait");
    let replica = wait_machines(&cluster, 2).remove(0);
    let disks = items(&cluster, "/v1/disks");
    assert_eq!(disks.iter().map(|disk| &disk["machine"]).collect::<Vec<_>>(), ["web-1"], "web-2 wrote nothing");
    cluster.run_ok(&format!("disk restore {} --to {replica} --wait", disks[0]["id"].as_str().unwrap()));
    poll::until_true("the file is back", || has_file(&cluster, &replica, "/file"));

    let quarantined = items(&cluster, "/v1/disks").len();
    cluster.run_ok("service delete web --yes --wait");
    wait_machines(&cluster, 0);
    assert_eq!(items(&cluster, "/v1/disks").len(), quarantined, "a deletion destroys the disks");
}

#[test]
#[ignore = "needs root and namespaces"]
fn image_volumes_survive_updates_of_services_and_machines() {
    let cluster = Cluster::with_image(1, "declared");
    import_database_image(&cluster);
    cluster.run_ok(&format!("service create pg --image db {QUICK_UPDATES} {SLEEPER}"));
    write(&cluster, "pg-1", "/data/rows");
    cluster.run_ok("service update pg --env A=1 --wait");
    assert!(has_file(&cluster, "pg-1", "/data/rows"));

    cluster.run_ok(&format!("machine create solo --image db {SLEEPER}"));
    write(&cluster, "solo", "/data/rows");
    cluster.run("machine update solo -v whole:/").expect_failure("its files would be lost");
    cluster.run_ok(&format!("machine update solo --image {IMAGE} --wait"));
    assert!(has_file(&cluster, "solo", "/data/rows"));

    cluster.run_ok(&format!("machine create scratch --image db --tmpfs /data {SLEEPER}"));
    cluster.run_ok("run --like pg -- /bin/ls /");
    assert_eq!(items(&cluster, "/v1/tenants/default/volumes").len(), 2);

    for (kind, name) in [("service", "plain"), ("machine", "bare")] {
        cluster.run_ok(&format!("{kind} create {name} --image {IMAGE} {SLEEPER}"));
        cluster.run(&format!("{kind} update {name} --image db")).expect_failure("has no volume at /data");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn standalone_machine_waits_for_its_node() {
    let mut cluster = Cluster::with_image(3, "lone");
    cluster.run_ok(&format!("machine create lone --image {IMAGE} --network none --node n3 {SLEEPER}"));
    cluster.run_ok("machine update lone --node none");
    write(&cluster, "lone", "/file");
    cluster.kill_host(2);
    let waits = |machine: &Value| machine["waiting"].as_str().is_some_and(|why| why.contains("disk abandon lone"));
    assert_eq!(owner(&cluster.wait_machine(0, "lone", "waits for its disk", waits).0), Some(2));
    cluster.start_and_wait(2);
    poll::until_true("the machine runs with its file", || has_file(&cluster, "lone", "/file"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn upgrade_protects_the_disks_of_existing_machines() {
    let mut cluster = Cluster::with_hosts(1, "olddisks");
    cluster.lab.host_mut(0).binary = release_binary(&cluster, RELEASE_0_6);
    cluster.form();
    cluster.pack_image(0);
    import_database_image(&cluster);
    cluster.run_ok(&format!("service create pg --image db {QUICK_UPDATES} {SLEEPER}"));
    cluster.run_ok(&format!("machine create lone --image {IMAGE} {SLEEPER}"));
    write(&cluster, "pg-1", "/rows");
    restart_with(&mut cluster, 0, &smartnode_tests::smartnode());
    wait_feature_level(&cluster, 0);
    assert_eq!(cluster.inspect(0, "lone").unwrap()["spec"]["on_loss"], json!("wait"));
    cluster.wait_machine(0, "lone", "is from 0.6", |machine: &Value| machine["status"]["supervisor_version"] == "0.6");

    cluster.run("service update pg --env A=1").expect_failure("-v 'pg-at-data-#:/data'");
    cluster.run_ok("service restart pg --wait");
    assert!(has_file(&cluster, "pg-1", "/rows"));
    cluster.run_ok("service update pg --env A=1 -v pg-at-data-#:/data --wait");
    assert_eq!(items(&cluster, "/v1/disks").len(), 1);
}
