//! Tests that `protect status`, `up` and `status` predict the loss of a node, and that the prediction holds.
#![expect(clippy::disallowed_methods, reason = "writes a compose file, and breaks a backup target")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE, owner};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

fn prediction(cluster: &Cluster, at: usize) -> Value {
    cluster.cli_stale(at, &words("protect status shop -o json")).ok().json()
}

fn deploy(cluster: &Cluster) -> String {
    let service = |mut extra: Value| {
        extra["image"] = IMAGE.into();
        extra["command"] = json!(["/bin/sh", "-c", IDLE.replace('$', "$$")]);
        extra["restart"] = "always".into();
        extra
    };
    let (web, db) = (service(json!({"deploy": {"replicas": 2}})), service(json!({"volumes": ["data:/data"]})));
    let file = json!({"name": "shop", "services": {"web": web, "db": db}, "volumes": {"data": {"x-size": "32MiB"}}});
    let path = cluster.path("compose.yaml");
    fs::write(&path, file.to_string()).unwrap();
    cluster.run_ok(&format!("up --file {} --wait --stable-for=0s", path.display())).stderr
}

/// Checks that all commands name the database, and runs the command that they suggest.
fn close_gap(cluster: &Cluster, up_output: &str) {
    let note = "service shop-db cannot fail over: volume shop-data has no copy";
    assert!(up_output.contains(note) && !up_output.contains("shop-web cannot"), "{up_output}");
    let status = cluster.run_ok("status").stdout;
    assert!(status.lines().next().unwrap().ends_with("1 application would not recover automatically"), "{status}");
    assert!(status.contains(note), "{status}");
    cluster.run("protect status --check").expect(1, &["project/shop: cannot fail over"]);
    let before = prediction(cluster, 0);
    assert!(["node", "site", "deletion"].iter().all(|failure| before[failure]["impact"] == "lost"), "{before}");
    cluster.run_ok(before["gaps"][0]["command"].as_str().unwrap().strip_prefix("smartnode ").unwrap());
    cluster.run_ok("volume copies shop-data 1 --every 1s");
    cluster.run_ok("protect status shop --check --wait");
    assert!(!cluster.run_ok("status").stdout.contains("would not recover"));
}

fn check_tenant_view(cluster: &Cluster) {
    let acme = Tenant::create(cluster, "acme", "");
    acme.create_machine("notes", "--on-loss wait --wait", IDLE).ok();
    let own = acme.cli("protect status notes -o json").ok().json();
    assert_eq!((&own["node"]["impact"], &own["node"]["worst"]), (&json!("lost"), &json!("-")), "{own}");
    assert!(acme.cli("status").ok().stdout.contains("machine notes cannot fail over"));
    acme.cli("protect status --all-tenants").expect(4, &[]);
    acme.cli("protect status shop").expect(3, &[]);
    assert!(cluster.run_ok("protect status --all-tenants").stdout.contains("acme/machine/notes"));
}

fn check_alert_for_failed_backup(cluster: &Cluster) {
    let (directory, key) = (cluster.path("backups"), cluster.path("backup.key"));
    fs::create_dir(&directory).unwrap();
    cluster.run_ok(&format!("volume backups key {}", key.display()));
    let target = format!("--to {} --key {} --no-cluster-backup", directory.display(), key.display());
    cluster.run_ok(&format!("protect target set nightly {target}"));
    fs::remove_dir_all(&directory).unwrap();
    fs::write(&directory, "not a directory").unwrap();
    cluster.run_ok("protect set shop --backup nightly");
    cluster.wait_output(0, "alert list", "the last backup failed");
    cluster.run_ok("protect set shop --backup none");
    assert!(!cluster.run_ok("alert list").stdout.contains("the last backup failed"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn gaps_are_named_and_the_loss_of_a_node_is_as_predicted() {
    let mut cluster = Cluster::with_image(3, "survive");
    close_gap(&cluster, &deploy(&cluster));
    check_tenant_view(&cluster);
    check_alert_for_failed_backup(&cluster);

    cluster.exec(0, "shop-db-1", &["/bin/sh", "-c", "echo order-17 > /data/orders"]).ok();
    cluster.wait_synced(0, "shop-data");
    let node = &prediction(&cluster, 0)["node"];
    assert_eq!((&node["impact"], &node["lost_writes_seconds"]), (&json!("restart"), &json!(60)), "{node}");
    let lost = owner(&cluster.inspect(0, "shop-db-1").unwrap()).unwrap();
    let survivor = cluster.other_than(&[lost]);
    cluster.kill_host(lost);
    cluster.wait_elsewhere(survivor, "shop-db-1", lost);
    assert_eq!(cluster.exec(survivor, "shop-db-1", &["/bin/cat", "/data/orders"]).ok().stdout, "order-17\n");

    // The next failure would cost the quorum, and the prediction also works after that.
    let gaps = || prediction(&cluster, survivor)["gaps"].to_string();
    poll::until_or(|| gaps().contains("\"quorum\"").then_some(()), gaps);
    cluster.kill_host(cluster.other_than(&[lost, survivor]));
    cluster.cli_stale(survivor, &words("protect status --check")).expect(1, &["project/shop: "]);
}
