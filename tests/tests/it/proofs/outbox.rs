//! Alerts and the positions of sinks across a partition, a long outage and an upgrade.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use fabric::limits::AUDIT_ENTRIES_MAX;
use fabric::testing::deadline;
use serde_json::Value;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::tenants::words;
use smartnode_tests::web::{WebRequest, WebServer};
use smartnode_tests::{Cluster, external_files, poll};

use crate::sink_losses::{create_sink, wait_for_sink, write_entries};

/// More entries than the ledger retains.
const BACKLOG: usize = AUDIT_ENTRIES_MAX + 400;

/// The received events of one type that contain `text`, in order and without redeliveries.
fn received(web: &WebServer, kind: &str, text: &str) -> Vec<Value> {
    let (mut ids, kind) = (BTreeSet::new(), format!("smartnode.{kind}"));
    let all: Vec<Value> = web.accepted().iter().filter(|it| it.body.contains(text)).map(WebRequest::json).collect();
    all.into_iter().filter(|event| event["type"] == kind && ids.insert(event["id"].to_string())).collect()
}

fn wait_received(web: &WebServer, kind: &str, text: &str) -> Value {
    poll::within(&format!("{kind} {text} is delivered"), 2 * deadline(), || received(web, kind, text).pop()).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn both_sides_of_a_partition_send_alerts_and_all_resolve() {
    let cluster = Cluster::new(3, "sides");
    let (web, _) = create_sink(&cluster, "pager", "--topic alerts");
    let (audit, _) = create_sink(&cluster, "audit", "--topic audit");
    let alone = cluster.leader(0);
    cluster.isolate(alone);
    let keys: Vec<String> = (1..=3).map(|number| format!("node/n{number}:node-down")).collect();
    for (at, key) in keys.iter().enumerate() {
        let fired = wait_received(&web, "alarm.unwell", key);
        assert_eq!(fired.to_string().contains("has no quorum"), at != alone, "{fired}");
    }
    cluster.heal();
    for key in &keys {
        wait_received(&web, "alarm.well-again", key);
        assert_eq!(received(&web, "alarm.unwell", key).len(), 1);
    }
    for name in ["n1", "n2", "n3"] {
        wait_received(&audit, "audit.end-trouble", &format!("ok: node {name}: "));
        assert_eq!(received(&audit, "audit.begin-trouble", &format!("ok: node {name}: down")).len(), 1);
    }
    assert!(received(&web, "alarm.unwell", "ALERT ").is_empty(), "an audit entry repeated an alert");
    let events = |at: usize, flags: &str| cluster.cli(at, &words(&format!("events {flags}"))).ok().stdout;
    for at in 0..3 {
        poll::until_true("all alert events are listed", || events(at, "-o json").matches(":node-down").count() == 6);
    }
    let cursors = events(0, "-o name");
    assert!(!events(1, &format!("-o json --since {}", cursors.lines().last().unwrap())).contains(":node-down"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn sink_positions_and_open_alerts_of_release_0_4_survive_an_upgrade() {
    let mut cluster = Cluster::with_hosts(3, "cursors");
    let old = cluster.path("smartnode-old");
    external_files::unpack_release("0673b402", &old);
    (0..3).for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    cluster.form();
    cluster.pack_image(0);
    let (pager, _) = create_sink(&cluster, "pager", "--topic alarms");
    let (slow, is_up) = create_sink(&cluster, "slow", "--topic events --kind create-tenant");
    // No node has this much memory, so the alert stays open whichever node restarts.
    cluster.cli(0, &words(&format!("machine create oversized --image {IMAGE} --memory 900G -- /bin/sh")));
    wait_received(&pager, "alarm.unwell", "oversized");
    cluster.cli(0, &words("tenant create delivered")).ok();
    cluster.cli(0, &words("sink test slow")).ok();
    let delivered = slow.count();
    is_up.store(false, Ordering::Relaxed);
    cluster.cli(0, &words("tenant create queued")).ok();
    let cursors = cluster.cli(0, &words("events -o name")).ok().stdout;
    write_entries(&cluster, BACKLOG);

    (0..3).for_each(|at| cluster.stop(at));
    for at in 0..3 {
        cluster.lab.host_mut(at).binary = smartnode_tests::smartnode();
        cluster.start(at);
    }
    (0..3).for_each(|at| cluster.wait_ready(at));
    for at in 0..3 {
        cluster.wait_tolerance(at);
        cluster.cli(at, &words(&format!("tenant create step{at}"))).ok();
        cluster.cli(at, &words("sink test pager")).ok();
    }
    let resume = || cluster.cli(0, &["events", "--since", cursors.lines().last().unwrap()]);
    poll::until_true("the ledger discards the backlog", || resume().stderr.contains("has expired"));
    wait_for_sink(&cluster, "slow", |sink| sink["trouble"].to_string().contains("503"));

    // The next leader has only the replicated backlog.
    let leader = cluster.leader(0);
    cluster.kill_daemon(leader);
    is_up.store(true, Ordering::Relaxed);
    wait_received(&slow, "event.create-tenant", "step2");
    let subjects: Vec<Value> = slow.accepted()[delivered..].iter().map(|it| it.json()["subject"].take()).collect();
    assert_eq!(subjects, ["queued", "step0", "step1", "step2"]);
    wait_received(&pager, "alarm.unwell", &format!("node/n{}:node-down", leader + 1));
    cluster.cli(cluster.other_than(&[leader]), &words("machine delete oversized --yes")).ok();
    wait_received(&pager, "alarm.well-again", "machine/default/oversized:waiting");
    assert_eq!(received(&pager, "alarm.unwell", "oversized").len(), 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn nodes_outside_raft_serve_alert_events_and_sink_positions() {
    // Five voters and two standbys leave one node without a replica.
    let cluster = Cluster::new(8, "spare");
    let (web, _) = create_sink(&cluster, "pager", "--topic alerts");
    cluster.pack_image(0);
    cluster.cli(0, &words(&format!("machine create oversized --image {IMAGE} --memory 900G -- /bin/sh")));
    let key = "machine/default/oversized:waiting";
    let since_ms = wait_received(&web, "alarm.unwell", key)["data"]["alert"]["since_ms"].to_string();
    for at in 0..8 {
        let shows = |line: &str, text: &str| cluster.cli(at, &words(line)).stdout.contains(text).then_some(());
        poll::until("the node lists the event", || shows("events -o json", key));
        poll::until("the node has the alert's start time", || shows("alert list -o json", &since_ms));
        cluster.cli(at, &words("sink test pager")).ok();
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn backlog_of_a_dead_sink_survives_a_failover_and_a_restore() {
    let mut cluster = Cluster::with_first_node(4, "resume");
    let token = cluster.create_token(2);
    (1..3).for_each(|at| cluster.join(at, &token));
    cluster.wait_tolerance(0);
    let (slow, is_up) = create_sink(&cluster, "slow", "--topic alerts,events --kind create-tenant");
    cluster.run_ok("tenant create delivered");
    cluster.run_ok("sink test slow");
    is_up.store(false, Ordering::Relaxed);
    let delivered = slow.accepted().len();
    cluster.run_ok("tenant create queued");
    write_entries(&cluster, BACKLOG);

    let leader = cluster.leader(0);
    let (survivor, key) = ((leader + 1) % 3, format!("node/n{}:node-down", leader + 1));
    cluster.kill_host(leader);
    let run = |line: &str| cluster.cli(survivor, &words(line));
    poll::until_true("the next leader reports the failure", || run("events -o json").stdout.contains(&key));
    run("tenant create late").ok();
    let [secret, file] = ["secret", "backup"].map(|name| cluster.path(name).display().to_string());
    run(&format!("volume backups key {secret}")).ok();
    cluster.run_on(survivor, "mkdir", &[&file]).ok();
    run(&format!("backup --to {file} --key {secret}")).ok();
    for at in (0..3).filter(|at| *at != leader) {
        cluster.kill_host(at);
    }

    let host = cluster.lab.host(3);
    let flags = format!("--data-dir {} --name n4 --listen {}:7420", host.data_dir.display(), host.address);
    cluster.cli(3, &words(&format!("restore --from {file} --key {secret} {flags} --force"))).ok();
    is_up.store(true, Ordering::Relaxed);
    cluster.start(3);
    wait_received(&slow, "alarm.well-again", &key);
    let mut resumed: Vec<Value> = slow.accepted()[delivered..].iter().map(WebRequest::json).collect();
    resumed.retain(|event| event["data"]["alert"].is_null() || event["data"]["alert"]["key"] == key);
    let subjects: Vec<&str> = resumed.iter().map(|event| event["subject"].as_str().unwrap()).collect();
    assert!(resumed[0]["id"].as_str().unwrap().starts_with("1-"), "the restore changed an id: {}", resumed[0]);
    let node = format!("n{}", leader + 1);
    assert_eq!(subjects, ["queued", node.as_str(), "late", node.as_str()]);
}
