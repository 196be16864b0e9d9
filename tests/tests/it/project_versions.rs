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
    deploy(cluster, services, &format!("--wait --stable-for 0s {flags}"))
}

fn deploy(cluster: &Cluster, services: &Value, flags: &str) -> CommandOutput {
    let path = cluster.path("compose.yaml");
    fs::write(&path, json!({ "name": "shop", "services": services, "volumes": { "data": {} } }).to_string()).unwrap();
    let args = ["up", "--file", path.to_str().unwrap()].into_iter().chain(flags.split_whitespace());
    cluster.cli(0, &args.collect::<Vec<_>>())
}

fn inspect(cluster: &Cluster, key: &str) -> Value {
    cluster.get(0, &format!("/v1/tenants/default/services/shop-{key}")).expect("a service")
}

fn expect_output(cluster: &Cluster, command: &str, fragments: &[&str]) {
    let output = cluster.cli(0, &command.split(' ').collect::<Vec<_>>()).ok().stdout;
    assert!(fragments.iter().all(|fragment| output.contains(fragment)), "{output}");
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
    up(cluster, &file, "").expect(0, &["modified manually (image)", "shop-web updated: env (A)\n"]);
    assert_eq!((web("/spec/machine/image"), web("/spec/machine/env/A")), (json!("hotfix"), json!("1")));
    cluster.run_ok("service update shop-web --env B=2 --wait");
    expect_output(cluster, "projects shop", &["web: image hotfix@", "web: manual env/B"]);
    up(cluster, &file, "--rollback").expect(0, &["to version 5", "version 7 of"]);
    assert_eq!((web("/spec/machine/image"), web("/spec/machine/env")), (json!("hotfix"), json!({ "A": "1" })));
    up(cluster, &file, "").expect(0, &["modified manually (image)", "shop-web unchanged"]);
    cluster.run_ok("down -p shop");
    up(cluster, &file, "--dry-run").expect(0, &["starts without its manual changes"]);
    up(cluster, &file, "--rollback=5").ok();
    up(cluster, &file, "--overwrite --scale web=0").expect(0, &["image hotfix -> app"]);
    assert_eq!(web("/wanted"), 0);

    // A new service has none of the earlier images in its history.
    cluster.run_ok("service delete shop-web --yes");
    up(cluster, &file, "--scale web=0").ok();
    up(cluster, &file, "--rollback=1").expect(3, &["no longer stored"]);

    // An explicit count applies even if it is the one that was last deployed.
    cluster.run_ok("service scale shop-web=1");
    up(cluster, &file, "--scale web=0").expect(0, &["shop-web updated"]);
    assert_eq!(web("/wanted"), 0);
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

#[test]
#[ignore = "needs root and namespaces"]
fn late_crash_reverts_a_pending_version_and_down_keeps_the_history() {
    let cluster = &Cluster::new(1, "pending");
    let run = |line: &str| cluster.cli(0, &line.split(' ').collect::<Vec<_>>());
    let state = || cluster.get(0, "/v1/tenants/default/projects/shop").map(|it| it["versions"][1]["state"].clone());
    build(cluster, "app", "true");
    let good = json!({ "web": service(IDLE) });
    up(cluster, &good, "").ok();
    poll::until_true("the rollout ends", || inspect(cluster, "web")["rollout"]["state"] == "done");

    let crashing = service("until test -e /crash; do sleep 0.2; done; echo no such table; exit 3");
    deploy(cluster, &json!({ "web": crashing, "extra": service(IDLE) }), "--stable-for 1h")
        .expect(0, &["version 2 of project shop is pending"]);
    run("projects start shop").expect(0, &["version 2 of project shop is pending"]);
    assert_eq!(state().unwrap(), "pending");
    // The machine may exit before this command returns.
    cluster.exec(0, "shop-web", &["/bin/sh", "-c", ": > /crash"]);
    poll::until_true("the version fails", || state().unwrap() == "failed");
    assert_eq!(inspect(cluster, "web")["spec"]["machine"]["command"], good["web"]["command"]);
    expect_output(
        cluster,
        "projects shop 2",
        &["services.web.command", "new service shop-extra stopped", "shop-web rolled back"],
    );
    poll::until_true("an alert is open", || run("alert list -o json").stdout.contains("release-failed"));

    run("service rollback shop-web").expect(5, &["was rolled back", "--to 2"]);
    up(cluster, &json!({ "web": service("exit 3") }), "--remove-orphans").expect(1, &[]);
    run("service inspect shop-extra").ok();
    up(cluster, &good, "--remove-orphans").expect(0, &["service shop-extra deleted"]);

    run("projects lock shop").ok();
    run("down -p shop").expect(5, &["project shop is locked"]);
    run("projects unlock shop").ok();
    run("down -p shop").ok();
    assert_eq!(state().unwrap(), "failed");
    run("down -p shop --purge").ok();
    assert_eq!(state(), None);
}

#[test]
#[ignore = "needs root and namespaces"]
fn partial_and_superseded_deployments_are_not_taken_for_good() {
    let cluster = &Cluster::new(1, "partial");
    let command = |key: &str| inspect(cluster, key)["spec"]["machine"]["command"].clone();
    let is_done = |key: &str| inspect(cluster, key)["rollout"]["state"] == "done";
    build(cluster, "app", "true");
    let good = json!({ "web": service(IDLE), "worker": service(IDLE) });
    up(cluster, &good, "").ok();

    let mut file = json!({ "web": service(IDLE), "worker": service("exit 3"), "extra": service(IDLE) });
    up(cluster, &file, "extra").expect(0, &["version 2 of project shop is live"]);
    deploy(cluster, &file, "--wait").expect(1, &["exited with code 3"]);
    up(cluster, &file, "--rollback").expect(0, &["to version 2", "skipping service shop-worker"]);
    up(cluster, &file, "--rollback=1").expect(0, &["service shop-extra stopped"]);
    cluster.cli(0, &["projects", "start", "shop"]).expect(0, &["skipping service shop-extra"]);
    assert_eq!(command("worker"), good["worker"]["command"]);

    file = json!({ "web": service("until test -e /crash; do sleep 0.2; done; exit 3"), "worker": service(IDLE) });
    std::thread::scope(|scope| {
        let first = scope.spawn(|| deploy(cluster, &file, "--wait --stable-for 5m"));
        poll::until_true("web is updated", || command("web") == file["web"]["command"] && is_done("web"));
        deploy(cluster, &file, "--stable-for 1h").expect(0, &["is pending"]);
        assert!(first.join().unwrap().stderr.contains("superseded"));
    });
    cluster.exec(0, "shop-web", &["/bin/sh", "-c", ": > /crash"]);
    poll::until_true("web is reverted", || command("web") == good["web"]["command"]);

    std::thread::scope(|scope| {
        let up = scope.spawn(|| deploy(cluster, &file, "--wait --stable-for 5m"));
        poll::until_true("web is updated", || command("web") == file["web"]["command"]);
        cluster.run_ok("projects cancel shop");
        up.join().unwrap().expect(5, &["cancelled"]);
    });
    assert_eq!(command("web"), good["web"]["command"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn migration_without_dependents_is_never_rolled_back() {
    let cluster = &Cluster::new(1, "solo");
    build(cluster, "app", "true");
    let mut file = json!({ "migrate": service("exit 0"), "seed": service("exit 0") });
    file["seed"]["x-one-shot"] = true.into();
    up(cluster, &file, "").ok();
    let machine = || inspect(cluster, "migrate")["machines"][0].clone();
    poll::until_true("the migration completes", || machine()["state"] == "exited" && machine()["ready"] == true);
    file["migrate"] = service("exit $$CODE");
    file["migrate"]["environment"] = json!({ "CODE": "3" });
    up(cluster, &file, "").expect(1, &["exited with code 3"]);
    up(cluster, &file, "--rollback").expect(0, &["one-shot service shop-migrate", "one-shot service shop-seed"]);
    assert_eq!(inspect(cluster, "migrate")["spec"]["machine"]["env"]["CODE"], "3");
}

#[test]
#[ignore = "needs root and namespaces"]
fn manual_image_of_a_stateful_service_is_not_downgraded() {
    let cluster = &Cluster::new(1, "stateful");
    build(cluster, "app", "true");
    build(cluster, "newer", "false");
    let mut file = json!({ "db": service(&format!("test -e /bin/false && exit 3; {IDLE}")) });
    file["db"]["volumes"] = json!(["data:/data"]);
    up(cluster, &file, "").ok();
    poll::until_true("the rollout ends", || inspect(cluster, "db")["rollout"]["state"] == "done");
    cluster.cli(0, &["service", "update", "shop-db", "--image", "newer", "--wait"]).expect(5, &["was not rolled back"]);
    assert_eq!(inspect(cluster, "db")["spec"]["machine"]["image"], "newer");
}
