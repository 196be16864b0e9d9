//! Commands that create, move, snapshot and promote synchronous volumes, and their messages.

use std::{fs, thread};

use serde_json::{Value, json};
use smartnode_lab::processes::kill;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::soak::BlockProcess;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

use super::{COPY, Database, OBSERVER, PRIMARY, has_alert, in_sync_hosts, wait_volume, waived_cluster, waived_hosts};

fn expect_active_mode(cluster: &Cluster, name: &str, mode: &str) {
    let view = wait_volume(cluster, 0, name, "a copy is in sync", |view| in_sync_hosts(view).len() == 1);
    assert!(view["replication"] == mode && view["active_replication"].is_null(), "{view}");
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn new_machines_and_projects_start_in_the_requested_mode() {
    let cluster = waived_cluster(2, "syncnw");
    cluster.create_machine(0, "app", &words("--disk 64MiB --copies 1 --replication sync --volume logs:/logs"), IDLE);
    expect_active_mode(&cluster, "app-disk", "sync");
    expect_active_mode(&cluster, "logs", "sync");

    let db = json!({ "image": IMAGE, "command": ["/bin/sleep", "3600"], "volumes": ["data:/data", "tmp:/t"] });
    let protection = json!({ "copies": 1, "replication": "sync" });
    let volumes = json!({ "data": { "x-size": "16MiB" }, "tmp": { "x-size": "16MiB", "x-copies": 0 } });
    let project = json!({ "name": "shop", "services": { "db": db }, "volumes": volumes, "x-protect": protection });
    let file = cluster.path("compose.yaml");
    fs::write(&file, project.to_string()).unwrap();
    let up = format!("up --file {} --wait --stable-for=0s", file.display());
    let output = cluster.run(&up).ok();
    assert!(!output.stderr.contains("when their machines restart"), "{output:?}");
    expect_active_mode(&cluster, "shop-data", "sync");
    expect_active_mode(&cluster, "shop-tmp", "sync");
    cluster.run_ok(&up);

    let exported: Value = serde_json::from_str(&cluster.run("export -p shop -o json").ok().stdout).unwrap();
    let expected = json!({ "name": "shop-data", "x-size": "16MiB", "x-copies": 1, "x-replication": "sync" });
    assert_eq!(exported["volumes"]["shop-data"], expected);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn nodes_that_a_strict_volume_needs_leave_only_by_force() {
    let db = Database::start_on_last_host("syncsl", "strict");
    let refusal = ["strict volume default/data would block", "volume copies data 1 --replication sync"];
    for host in [COPY, PRIMARY] {
        db.cluster.cli(host, &words("leave --yes --dry-run")).expect(5, &refusal);
        db.cluster.cli(host, &words("leave --yes")).expect(5, &refusal);
    }
    db.cluster.run("node remove n2 --yes").expect(5, &refusal);
    db.cluster.run("node demote n2 --yes").expect(5, &refusal);
    db.wait_writes(PRIMARY);

    db.cluster.run_ok("node remove n2 --yes --force");
    poll::until_true("the alert fires", || has_alert(&db.cluster, OBSERVER, "writes-blocked"));
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn interrupted_machine_and_blocked_snapshot_report_their_cause() {
    let mut db = Database::start_on_last_host("syncwh", "strict");
    let dir = db.cluster.volume_dir(OBSERVER, "data", PRIMARY);
    kill(poll::until("the parent runs", || BlockProcess::Parent.find(&dir).pop()).0);
    db.cluster.wait_machine(OBSERVER, "db", "reports its restart", |machine| {
        let (status, cause) = (&machine["status"], "the block processes of volume data exited");
        status["state"] == "running" && status["restarts"].as_u64() > Some(0) && status["last_exit"] == cause
    });
    db.wait_writes(PRIMARY);
    db.wait_in_sync(OBSERVER);

    db.cluster.kill_host(COPY);
    let is_blocked = |view: &Value| view["problem"].as_str().is_some_and(|it| it.contains("writes are blocked"));
    wait_volume(&db.cluster, OBSERVER, "data", "writes are blocked", is_blocked);
    let list = db.cluster.run("volume list").ok();
    assert!(list.stdout.contains("0/1 in sync"), "{list:?}");
    let output = db.cluster.run("snapshot create data before --timeout 8s");
    output.expect(6, &["before: waiting, because volume data is not ready", "no copy is in sync"]);
    db.cluster.start_and_wait(COPY);
    wait_volume(&db.cluster, OBSERVER, "before", "the snapshot completes", |view| view["ready"] == true);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn concurrent_moves_report_only_what_happened() {
    let (db, first) = Database::start(waived_cluster(3, "synccm"), &["data"], "sync");
    let copy = db.wait_in_sync(0);
    let cluster = &db.cluster;
    cluster.run_ok("machine delete db --yes --wait");

    let targets = [copy, cluster.other_than(&[first, copy])];
    let move_to = |host: usize| cluster.cli(host, &words(&format!("volume move data --to n{} --wait", host + 1)));
    let outputs =
        thread::scope(|scope| targets.map(|host| scope.spawn(move || move_to(host))).map(|it| it.join().unwrap()));
    // Both succeed only if one has started after the other's end.
    outputs.iter().filter(|output| output.code != 0).for_each(|output| output.expect(5, &["has moved"]));
    let view = wait_volume(cluster, 0, "data", "a copy is in sync", |view| in_sync_hosts(view).len() == 1);
    let winner = targets.iter().position(|host| view["node"] == format!("n{}", host + 1));
    assert!(winner.is_some_and(|at| outputs[at].code == 0), "{view} after {outputs:?}");
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn leave_waits_for_the_replacement_of_a_copy_and_the_tenant_sees_the_events() {
    let cluster = waived_cluster(4, "synclv");
    let acme = Tenant::create(&cluster, "acme", "");
    // The tenant's commands go to the first host, which must not leave.
    cluster.run_ok("node drain n1 --yes --wait");
    acme.cli("volume create data --size 16MiB --copies 1 --replication strict").ok();
    acme.create_machine("db", "--volume data:/data --wait", IDLE).ok();
    let copies = || in_sync_hosts(&cluster.get(0, "/v1/tenants/acme/volumes/data").unwrap_or_default());
    let (old, _) = poll::until("a copy is in sync", || copies().pop());

    cluster.cli(old, &words("leave --yes")).ok();
    let after = copies();
    assert!(after.iter().any(|host| *host != old), "{after:?}");
    let has_event = || acme.cli("events -o json").stdout.contains("volume-copy-in-sync");
    poll::until_true("the tenant sees the event", has_event);
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn promotion_warns_that_the_volume_becomes_asynchronous() {
    const RESTORE: &str = "smartnode volume copies data 1 --replication sync";
    let sites = TwoSites::with_voters_at_fra(waived_hosts(4, "syncsi"));
    sites.link();
    sites.pack_image(FRA);
    sites.run_ok("volume create data --size 16MiB --copies 1 --replication sync");
    sites.create_machine(FRA, "db", &["--volume", "data:/data"], IDLE);
    sites.run_ok("standby create db --site ams --every 1s --wait");
    let promote = |at: usize, flags: &str| {
        let output = sites.run(at, &format!("standby promote db --wait {flags}")).ok();
        output.stdout + &output.stderr
    };

    let moved = promote(FRA, "");
    assert!(moved.contains(&format!("`{RESTORE} --site ams`")), "{moved}");
    let returned = promote(FRA, "");
    assert!(!returned.contains("asynchronous"), "{returned}");
    wait_volume(&sites, FRA, "data", "a copy is in sync", |view| {
        view["copies"].as_array().is_some_and(|copies| copies.iter().any(|copy| copy["in_sync"] == true))
    });

    sites.run_ok("standby create db --site ams --every 1s --wait");
    sites.wan.set_cut(true);
    let forced = promote(AMS, "--force --yes");
    assert!(forced.contains(&format!("`{RESTORE}`")), "{forced}");
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn app_deployment_sets_and_reports_the_mode_of_its_volume() {
    let cluster = waived_cluster(2, "syncap");
    let source = cluster.path("app.js");
    fs::write(&source, "export default { fetch: () => new Response() };").unwrap();
    let deploy = |flags: &str| cluster.run(&format!("app deploy {} --stable-for 0s {flags}", source.display()));
    deploy("--name new --db --replication sync").expect(0, &["volume new-db is synchronous"]);
    expect_active_mode(&cluster, "new-db", "sync");

    deploy("--name old --db").expect(0, &["volume old-db is copied every", "--replication sync"]);
    deploy("--name old --replication sync").ok();
    expect_active_mode(&cluster, "old-db", "sync");
    deploy("--name old").expect(0, &["volume old-db is synchronous"]);
}
