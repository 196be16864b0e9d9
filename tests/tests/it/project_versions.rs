//! Project versions: image digests, manual changes, migrations and the rollback of a failed release.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll};

fn service(script: &str) -> Value {
    json!({
        "image": "app", "command": ["/bin/sh", "-c", script], "network_mode": "none", "restart": "no",
        "deploy": { "update_config": { "monitor": "100ms" } },
    })
}

/// Stores an image whose digest depends on `extra`, a program of the host.
fn build(cluster: &Cluster, name: &str, extra: &str) {
    cluster.run_ok(&format!("image from-host {name} /bin/sh /bin/sleep /bin/cat /bin/{extra}"));
}

fn up(cluster: &Cluster, services: &Value, flags: &str) -> CommandOutput {
    let path = cluster.path("compose.yaml");
    fs::write(&path, json!({ "name": "shop", "services": services, "volumes": { "data": {} } }).to_string()).unwrap();
    let args = ["up", "--wait", "--file", path.to_str().unwrap()].into_iter().chain(flags.split_whitespace());
    cluster.cli(0, &args.collect::<Vec<_>>())
}

fn inspect(cluster: &Cluster, key: &str) -> Value {
    cluster.get(0, &format!("/v1/tenants/default/services/shop-{key}")).expect("a service")
}

#[test]
#[ignore = "needs root and namespaces"]
fn versions_pin_digests_and_keep_manual_changes() {
    let cluster = &Cluster::new(1, "pinned");
    let mut file = json!({ "web": service(IDLE) });
    let web = |pointer: &str| inspect(cluster, "web").pointer(pointer).cloned().unwrap_or_default();
    build(cluster, "app", "true");
    up(cluster, &file, "").expect(0, &["project shop, tenant default", "version 1 of project shop is live"]);
    let first = web("/image_digest");
    build(cluster, "app", "false");
    up(cluster, &file, "").expect(0, &["shop-web updated: image app (", "version 2 of"]);
    assert_ne!(web("/image_digest"), first);
    up(cluster, &file, "--rollback").expect(0, &["to version 1", "version 3 of"]);
    assert_eq!(web("/image_digest"), first);
    up(cluster, &file, "--rollback").expect(3, &["no earlier successful version"]);

    build(cluster, "hotfix", "ls");
    cluster.run_ok("service update shop-web --image hotfix --wait");
    file["web"]["environment"] = json!({ "A": "1" });
    up(cluster, &file, "").expect(0, &["modified manually (image)", "shop-web updated: env\n"]);
    assert_eq!((web("/spec/machine/image"), web("/spec/machine/env/A")), (json!("hotfix"), json!("1")));
    up(cluster, &file, "--overwrite --scale web=0").expect(0, &["image hotfix -> app"]);
    assert_eq!(web("/wanted"), 0);

    // A new service has none of the earlier images in its history.
    cluster.run_ok("service delete shop-web --yes");
    up(cluster, &file, "--scale web=0").ok();
    up(cluster, &file, "--rollback=1").expect(3, &["no longer stored"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn failed_release_reverts_all_but_data_and_migrations_run_once() {
    let cluster = &Cluster::new(1, "reverted");
    let with_data = |script: &str| {
        let mut service = service(script);
        service["volumes"] = json!(["data:/data"]);
        service
    };
    let mut file = json!({ "db": with_data(IDLE), "migrate": with_data("echo 1 >> /data/runs"), "web": service(IDLE) });
    file["web"]["depends_on"] = json!({ "migrate": { "condition": "service_completed_successfully" } });
    let in_db = |script: &str| cluster.exec(0, "shop-db", &["/bin/sh", "-c", script]).ok().stdout;
    build(cluster, "app", "true");
    up(cluster, &file, "").ok();

    file["migrate"] = with_data("echo 2 >> /data/runs; test -e /data/unlocked");
    up(cluster, &file, "").expect(1, &["services.migrate", "exited with code 1"]);
    in_db(": > /data/unlocked");
    up(cluster, &file, "").expect(0, &["shop-migrate has exited and will run again"]);
    up(cluster, &file, "--rollback").expect(0, &["skipping one-shot service shop-migrate"]);

    file["migrate"] =
        with_data("echo 3 >> /data/runs; until test -e /data/go; do sleep 0.2; done; echo end >> /data/runs");
    up(cluster, &file, "--timeout 1s").expect(6, &[]);
    poll::until_true("the migration runs", || in_db("cat /data/runs").contains('3'));
    file["migrate"] = with_data("echo 4 >> /data/runs");
    up(cluster, &file, "--timeout 1s").expect(6, &["an earlier run of service shop-migrate"]);
    up(cluster, &file, "--no-deps --force-recreate web").expect(0, &["replacing the machines of service shop-web"]);
    in_db(": > /data/go");
    up(cluster, &file, "").ok();
    assert_eq!(in_db("cat /data/runs"), "1\n2\n2\n3\nend\n4\n");

    build(cluster, "newer", "false");
    file["db"] = with_data("exit 3");
    (file["db"]["image"], file["web"]["image"]) = (json!("newer"), json!("newer"));
    up(cluster, &file, "").expect(1, &["service shop-web rolled back", "service shop-db was not rolled back"]);
    let images = || ["db", "web"].map(|key| inspect(cluster, key)["spec"]["machine"]["image"].clone());
    assert_eq!(images(), ["newer", "app"]);
    up(cluster, &file, "--rollback").ok();
    assert_eq!(images(), ["app", "app"]);
}
