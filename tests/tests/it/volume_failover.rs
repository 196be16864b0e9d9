//! A failover stays within the volume's maximum loss, prefers a primary that returns, and reports what it lost.
#![expect(
    clippy::disallowed_methods,
    reason = "writes a compose file, and stalls a verification through a node's files"
)]

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, poll};

/// Runs `db` on the volume `data`, with one copy. Returns the hosts of the primary and of the copy.
fn start_database(cluster: &Cluster, flags: &str) -> (usize, usize) {
    cluster.pack_image(0);
    cluster.cli(0, &words(&format!("volume create data --size 32MiB --copies 1 --every 1s {flags}"))).ok();
    let primary = owner(&cluster.create_machine(0, "db", &["--volume", "data:/data"], IDLE)).unwrap();
    write(cluster, 0, "synced");
    (primary, cluster.wait_synced(0, "data")[1..].parse::<usize>().unwrap() - 1)
}

fn write(cluster: &Cluster, at: usize, word: &str) {
    cluster.exec(at, "db", &["/bin/sh", "-c", &format!("echo {word} | dd of=/data/word conv=fsync")]).ok();
}

fn read(cluster: &Cluster, at: usize) -> String {
    cluster.exec(at, "db", &["/bin/cat", "/data/word"]).ok().stdout.trim().to_owned()
}

fn volume(cluster: &Cluster, at: usize) -> Value {
    poll::until("the node responds", || cluster.get(at, "/v1/tenants/default/volumes/data")).0
}

fn alert(cluster: &Cluster, at: usize, code: &str) -> Option<Value> {
    let list = poll::until("the node responds", || cluster.get(at, "/v1/alerts")).0;
    list["items"].as_array()?.iter().find(|alert| alert["code"] == code).cloned()
}

fn wait_alert(cluster: &Cluster, at: usize, code: &str) -> Value {
    poll::until(code, || alert(cluster, at, code)).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn idle_volume_fails_over_and_its_alert_lasts_until_acknowledged() {
    let (mut cluster, key) = (Cluster::new(3, "loss"), "volume/default/data:writes-lost");
    let web = WebServer::start(&cluster, None, |_| (200, String::new()));
    cluster.cli(0, &["sink", "create", "ops", &web.url("/")]).ok();
    let (primary, copy) = start_database(&cluster, "");
    let (idle_ms, _) = cluster.wait_copy(0, "data", 0);
    cluster.wait_copy(0, "data", idle_ms + 8_000);
    cluster.kill_host(primary);
    cluster.wait_running_on(copy, "db", copy);
    assert_eq!(read(&cluster, copy), "synced");
    wait_alert(&cluster, copy, "writes-lost");
    let loss = volume(&cluster, copy)["losses"][0].take();
    assert!(loss["synced_ms"].as_u64() > Some(idle_ms + 5_000), "the span starts at the last sync: {loss}");

    cluster.start(primary);
    let id = poll::until("the old data is found", || {
        volume(&cluster, copy)["losses"][0]["retained"].as_str().map(str::to_owned)
    })
    .0;
    cluster.wait_output(copy, "volume retained list", &id);
    assert!(wait_alert(&cluster, copy, "writes-lost").to_string().contains(&id));
    poll::until_true("the sink is notified", || {
        web.accepted().iter().any(|it| it.json()["data"]["alert"]["key"] == key)
    });
    cluster.cli(copy, &["alert", "ack", key]).ok();
    assert_eq!(alert(&cluster, copy, "writes-lost"), None);
}

#[test]
#[ignore = "needs root and namespaces"]
fn old_copy_needs_acceptance_and_a_returning_primary_wins() {
    let mut cluster = Cluster::new(3, "bound");
    let (primary, copy) = start_database(&cluster, "--max-loss any");
    let warning = cluster.cli(copy, &words("volume copies data 1 --every 1h --max-loss 10s")).ok().stderr;
    assert!(warning.contains("needs at least 3615s"), "{warning}");
    wait_alert(&cluster, copy, "failover-at-risk");
    // The alert assumes a full lease, but the primary's may expire sooner.
    poll::until("the copy is older than the limit", || {
        let synced = Duration::from_millis(volume(&cluster, primary)["copies"][0]["as_of_ms"].as_u64()?);
        (SystemTime::UNIX_EPOCH + synced).elapsed().ok().filter(|age| age.as_secs() >= 10)
    });
    write(&cluster, copy, "unsynced");
    cluster.kill_host(primary);
    let blocked = wait_alert(&cluster, copy, "failover-blocked");
    assert!(blocked["severity"] == "critical" && blocked.to_string().contains("volume accept-loss data"), "{blocked}");
    cluster.wait_machine(copy, "db", "waits", |machine| machine.to_string().contains("accept-loss"));
    let before = volume(&cluster, copy);
    cluster.restart(copy);
    wait_alert(&cluster, copy, "failover-blocked");

    // Opening a FIFO blocks, which imitates the verification of a large copy.
    let journal = cluster.lab.host(copy).data_dir.join("volumes").join(before["id"].as_str().unwrap()).join("round");
    let _ = fs::remove_file(&journal);
    cluster.run_on(copy, "mkfifo", &[journal.to_str().unwrap()]).ok();
    cluster.cli(copy, &words("volume accept-loss data --yes")).ok();
    wait_alert(&cluster, copy, "failing-over");
    assert_eq!(
        volume(&cluster, copy)["failover"]["until_ms"],
        before["failover"]["until_ms"],
        "the loss has not grown"
    );
    cluster.start(primary);
    cluster.wait_running_on(copy, "db", primary);
    let unblock = fs::OpenOptions::new().read(true).write(true).open(&journal).unwrap();
    fs::remove_file(&journal).unwrap();
    drop(unblock);
    assert_eq!(read(&cluster, copy), "unsynced");
    poll::until_true("the failover ends", || volume(&cluster, copy)["failover"].is_null());
    assert_eq!(alert(&cluster, copy, "writes-lost"), None);
}

#[test]
#[ignore = "needs root and namespaces"]
fn copy_keeps_syncing_after_a_demotion_and_keeps_its_age_after_a_restart() {
    let mut cluster = Cluster::with_image(2, "age");
    cluster.cli(0, &words("volume create data --size 32MiB --copies 1 --every 1s --max-loss 20s")).ok();
    cluster.create_machine(0, "db", &["--volume", "data:/data", "--node", "n1"], IDLE);
    cluster.wait_synced(0, "data");
    cluster.cli(0, &words("node demote n2 --yes --wait")).ok();
    let (demoted_ms, _) = cluster.wait_copy(0, "data", 0);
    cluster.wait_copy(0, "data", demoted_ms + 5_000);
    cluster.kill_host(1);
    wait_alert(&cluster, 0, "failover-at-risk");
    let file = cluster.lab.host(0).data_dir.join("sync-times");
    let saved = || fs::metadata(&file).ok()?.modified().ok();
    let earlier = saved();
    poll::until_true("the sync times are saved", || saved() > earlier);
    let synced = volume(&cluster, 0)["copies"][0]["as_of_ms"].take();
    cluster.restart(0);
    assert_eq!(volume(&cluster, 0)["copies"][0]["as_of_ms"], synced);
    wait_alert(&cluster, 0, "failover-at-risk");
}

#[test]
#[ignore = "needs root and namespaces"]
fn console_accepts_a_loss_above_the_limit_of_a_compose_file() {
    let mut cluster = Cluster::with_image(3, "accept");
    cluster.run_ok("node cordon n1");
    let db = json!({ "image": smartnode_tests::machines::IMAGE, "command": ["/bin/sh", "-c", IDLE], "volumes": ["data:/data"] });
    let (data, file) = (json!({ "x-size": "32MiB", "x-copies": 1, "x-max-loss": "1s" }), cluster.path("compose.yaml"));
    fs::write(&file, json!({ "name": "shop", "services": { "db": db }, "volumes": { "data": data } }).to_string())
        .unwrap();
    cluster.run_ok(&format!("up --yes --wait --file {}", file.display()));
    let copy = cluster.wait_copy(0, "shop-data", 0).1[1..].parse::<usize>().unwrap() - 1;
    let inspect = |cluster: &Cluster| {
        poll::until("the node responds", || cluster.get(0, "/v1/tenants/default/volumes/shop-data")).0
    };
    assert_eq!(inspect(&cluster)["max_loss_ms"], 1_000);
    let browser = cluster.open_console(0);
    browser.navigate("do/volume-change/shop-data");
    browser.fill("Maximum loss", "0s");
    browser.click("Apply");
    browser.wait_text("Request accepted");
    assert_eq!(inspect(&cluster)["max_loss_ms"], 0);

    cluster.kill_host(cluster.other_than(&[0, copy]));
    wait_alert(&cluster, 0, "failover-blocked");

    browser.navigate("volumes/shop-data");
    browser.click("Accept loss");
    browser.wait_text("Failing over discards up to");
    browser.fill("Type shop-data to confirm", "shop-data");
    browser.click("Fail over shop-data");
    browser.wait_text("Request accepted");
    browser.navigate("volumes/shop-data");
    browser.wait_text("may have discarded up to");
    assert_eq!(inspect(&cluster)["losses"][0]["accepted"], true);
}

#[test]
#[ignore = "needs root and namespaces"]
fn stop_warns_of_a_running_writer_and_a_stopped_one_loses_nothing() {
    let mut cluster = Cluster::new(3, "detach");
    let (primary, copy) = start_database(&cluster, "");
    let warning = |flags: &str| cluster.cli(primary, &words(&format!("stop {flags}"))).ok().stderr;
    let text = warning("--dry-run");
    assert!(text.contains("volume default/data may not") && text.contains("accept-loss data"), "{text}");
    assert!(!warning("--dry-run --absence 30s").contains("default/data"));

    cluster.run_ok("volume copies data 1 --max-loss 0s");
    assert_eq!(alert(&cluster, copy, "failover-at-risk"), None);
    cluster.run_ok("machine delete db --yes --wait");
    cluster.wait_synced(copy, "data");
    cluster.wait_synced(copy, "data");
    cluster.kill_host(primary);
    poll::until("the primary is down", || {
        (0..3).filter(|at| *at != primary).try_for_each(|at| {
            let status: Value = cluster.get(at, "/v1/status")?;
            (status["nodes"]["down"] == 1 && status["writable"] == true).then_some(())
        })
    });
    cluster.create_machine(copy, "db", &["--volume", "data:/data"], IDLE);
    assert_eq!(read(&cluster, copy), "synced");
    poll::until_true("the failover ends", || volume(&cluster, copy)["failover"].is_null());
    assert_eq!(volume(&cluster, copy)["losses"], Value::Null);
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_that_never_ran_leaves_no_retained_volume() {
    let cluster = Cluster::with_image(2, "unrun");
    cluster.run_ok("volume create data --size 32MiB");
    let image = smartnode_tests::machines::IMAGE;
    cluster.run_ok(&format!("machine create db --image {image} --volume data:/data -- /bin/missing"));
    poll::until_true("the machine is rescheduled", || volume(&cluster, 0)["epoch"].as_u64() > Some(1));
    let retained: Value = cluster.get(0, "/v1/kept-volumes").unwrap();
    assert_eq!(retained["items"], json!([]));
}
