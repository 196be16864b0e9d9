//! Volume settings, scheduled snapshots, trimming and automatic growth.
#![expect(clippy::disallowed_methods, reason = "writes a compose file")]

use std::time::Duration;

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, poll};

const MIB: u64 = 1 << 20;

/// The voter n1 and the worker n2, on which `db` writes to the volume `data`.
fn start_on_worker(tag: &str, flags: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(2, tag);
    cluster.form_with_workers();
    cluster.pack_image(0);
    cluster.run_ok(&format!("volume create data {flags}"));
    cluster.run_ok("node cordon n1");
    cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE);
    cluster.run_ok("node uncordon n1");
    cluster
}

fn shell(cluster: &Cluster, script: &str) {
    cluster.exec(0, "db", &["/bin/sh", "-c", script]).ok();
}

fn fill(cluster: &Cluster, mib: u64) {
    shell(cluster, &format!("dd if=/dev/urandom of=/data/file bs=1M count={mib} conv=fsync"));
}

fn volume(cluster: &Cluster, name: &str) -> Value {
    poll::until("the node responds", || cluster.get(0, &format!("/v1/tenants/default/volumes/{name}"))).0
}

fn wait_used(cluster: &Cluster, is_expected: impl Fn(u64) -> bool) {
    let used = || volume(cluster, "data")["used_bytes"].as_u64();
    poll::until_or(|| used().filter(|bytes| is_expected(*bytes)), || format!("the volume uses {:?} bytes", used()));
}

/// Waits until the only scheduled snapshot is a ready one that is not named `other`.
fn wait_sole_snapshot(cluster: &Cluster, other: &Value) -> Value {
    let sole = || {
        let list = cluster.get(0, "/v1/tenants/default/volumes")?;
        let scheduled: Vec<&Value> = list["items"].as_array()?.iter().filter(|it| it["scheduled"] == true).collect();
        let [only] = scheduled[..] else { return None };
        (only["ready"] == true && only["name"] != *other).then(|| only.clone())
    };
    poll::until("one scheduled snapshot is left", sole).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn scheduled_snapshots_expire_after_a_move_and_are_not_retained() {
    let cluster = start_on_worker("snapsched", "--size 16MiB");
    cluster.run_ok("snapshot create data data-20200101-000000");
    let shown = cluster.run_ok("snapshot schedule data --every 1h --keep 1").stdout;
    assert_eq!(shown, "snapshots of volume data: every 1h 0m, keeping last 1\n");
    let first = wait_sole_snapshot(&cluster, &Value::Null);
    assert_eq!(first["node"], "n2");

    cluster.run_ok("machine move db --to n1 --wait");
    assert!(cluster.run_ok("snapshot schedule data --every 10s").stdout.contains("every 10s, keeping last 1"));
    assert_eq!(wait_sole_snapshot(&cluster, &first["name"])["node"], "n1");
    assert!(cluster.run_ok("snapshot schedule data --off").stdout.contains("no snapshot schedule"));
    assert_eq!(volume(&cluster, "data-20200101-000000")["ready"], true, "only the schedule's snapshots expire");
    let name = first["name"].as_str().unwrap();
    cluster.wait_output(0, "events", &format!("volume {name} removed from n2"));
    assert!(!cluster.run_ok("volume retained list").stdout.contains(name));
}

#[test]
#[ignore = "needs root and namespaces"]
fn snapshot_beyond_the_quota_is_reported_until_one_succeeds() {
    let cluster = start_on_worker("snapquota", "--size 16MiB");
    cluster.run_ok("tenant update default --volumes 20MiB");
    cluster.run("snapshot schedule data --keep 3").expect_failure("an interval");
    cluster.run_ok("snapshot schedule data --every 1h");
    cluster.wait_output(0, "volume inspect data", "scheduled snapshot failed");
    cluster.wait_output(0, "alert list", "scheduled snapshot failed");
    cluster.run_ok("tenant update default --volumes none");
    cluster.run_ok("snapshot schedule data --keep 2");
    wait_sole_snapshot(&cluster, &Value::Null);
    assert_eq!(volume(&cluster, "data")["problem"], Value::Null);
}

#[test]
#[ignore = "needs root and namespaces"]
fn trim_frees_the_space_of_deleted_files() {
    let cluster = start_on_worker("trim", "--size 1GiB");
    let empty = poll::until("the usage is reported", || volume(&cluster, "data")["used_bytes"].as_u64()).0;
    fill(&cluster, 24);
    wait_used(&cluster, |bytes| bytes > empty + 20 * MIB);
    shell(&cluster, ": > /data/file; echo kept > /data/word");
    let freed = cluster.run_ok("volume trim data").stdout;
    assert!(freed.starts_with("freed ") && freed.contains("MiB"), "{freed}");
    wait_used(&cluster, |bytes| bytes < empty + 8 * MIB);
    assert_eq!(cluster.exec(0, "db", &["/bin/cat", "/data/word"]).ok().stdout, "kept\n");
    cluster.run_ok("snapshot create data before");
    cluster.run("volume trim before").expect_failure("snapshot");
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_with_much_deleted_data_is_trimmed_automatically() {
    let cluster = start_on_worker("autotrim", "--size 64MiB");
    fill(&cluster, 32);
    wait_used(&cluster, |bytes| bytes > 30 * MIB);
    shell(&cluster, ": > /data/file");
    // The node checks every 30 s.
    let used = || volume(&cluster, "data")["used_bytes"].as_u64().filter(|bytes| *bytes < 16 * MIB);
    poll::within("the volume is trimmed", Duration::from_secs(90), used);
}

#[test]
#[ignore = "needs root and namespaces"]
fn nearly_full_volume_grows_within_its_limit_and_quota() {
    let cluster = start_on_worker("autogrow", "--size 32MiB --grow-to 128MiB");
    cluster.run_ok("tenant update default --volumes 96MiB");
    // This ends when the volume is full, unless the volume grows first.
    shell(&cluster, "dd if=/dev/zero of=/data/file bs=1M count=30; true");
    cluster.wait_output(0, "events", "is growing to 96 MiB");
    cluster.run_ok("machine restart db --wait");
    poll::until_true("the growth is applied", || volume(&cluster, "data")["present_bytes"].is_null());
    shell(&cluster, "dd if=/dev/zero of=/data/more bs=1M count=16 conv=fsync");
    assert_eq!(volume(&cluster, "data")["size_bytes"], 96 * MIB);
    cluster.run("volume grow data --grow-to 64MiB").expect_failure("at least the volume's size");
    cluster.run_ok("volume grow data --grow-to none");
    assert_eq!(volume(&cluster, "data")["grow_to_bytes"], Value::Null);
}

#[test]
#[ignore = "needs root and namespaces"]
fn settings_of_a_compose_file_reach_clones_and_survive_a_deletion() {
    let cluster = Cluster::with_image(1, "volset");
    let db = json!({ "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "volumes": ["data:/data"] });
    let data = json!({
        "x-size": "16MiB", "x-verify": "first", "x-throttle": "off", "x-grow-to": "64MiB",
        "x-snapshots": { "every": "1h", "keep_daily": 2 },
    });
    let file = cluster.path("compose.yaml");
    let project = json!({ "name": "shop", "services": { "db": db }, "volumes": { "data": data } });
    std::fs::write(&file, project.to_string()).unwrap();
    cluster.run_ok(&format!("up --yes --wait --file {}", file.display()));
    let settings = |name: &str| {
        let it = volume(&cluster, name);
        json!([it["verify"], it["throttle"], it["grow_to_bytes"], it["snapshot_schedule"]["keep_daily"]])
    };
    assert_eq!(settings("shop-data"), json!(["first", false, 64 * MIB, 2]));
    cluster.run_ok("volume clone shop-data trial");
    cluster.run_ok("volume copies trial 0 --throttle on");
    assert_eq!(settings("trial"), json!(["first", true, 64 * MIB, null]));

    cluster.run_ok(&format!("down --yes --volumes --file {}", file.display()));
    let retained = || {
        let list = cluster.get(0, "/v1/retained-volumes")?;
        let found = list["items"].as_array()?.iter().find(|it| it["volume"] == "shop-data")?;
        found["id"].as_str().map(str::to_owned)
    };
    let id = poll::until("the volume is retained", retained).0;
    cluster.run_ok(&format!("volume retained restore {id} --yes --wait"));
    assert_eq!(settings("shop-data"), json!(["first", false, 64 * MIB, 2]));
}
