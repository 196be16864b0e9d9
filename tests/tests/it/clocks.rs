//! Tests skewed wall clocks, the reported staleness of reads, and idempotent retries of writes.
#![expect(clippy::disallowed_methods, reason = "drives real processes and compares with the real clock")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::Value;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, external_files, http, poll, smartnode};

const SKEW_S: i64 = 7_200;
const MACHINE_PATH: &str = "/v1/tenants/default/machines/m";

/// Makes a host start `binary` with a wall clock that [`shift_clock`] controls.
fn use_clock_wrapper(cluster: &mut Cluster, at: usize, binary: &Path, library: &Path) {
    let (script, link) = (cluster.path(&format!("daemon-{at}")), cluster.path(&format!("skew-{at}")));
    let text = format!("#!/bin/sh\nLD_PRELOAD={library:?} STORY_CLOCK_AHEAD_S={link:?} exec {binary:?} \"$@\"\n");
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.lab.host_mut(at).binary = script;
}

fn shift_clock(cluster: &Cluster, at: usize, seconds: i64) {
    symlink(seconds.to_string(), cluster.path("skew")).unwrap();
    fs::rename(cluster.path("skew"), cluster.path(&format!("skew-{at}"))).unwrap();
}

fn is_near_now(time_ms: &Value) -> bool {
    time_ms.as_u64().unwrap().abs_diff(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64) < 1_800_000
}

fn idempotent_write(cluster: &Cluster, at: usize, (method, path): (&str, &str), key: &str, body: &str) -> Value {
    let (socket, key) = (cluster.lab.host(at).admin_socket(), format!("Idempotency-Key: {key}"));
    let attempt = || Some(http::request(&socket, method, path, &[&key], body)).filter(|response| response.status < 500);
    let (response, _) = poll::until("the write has a result", attempt);
    assert!(response.status < 300, "{method} {path}: {}", response.body);
    response.json()
}

/// Writes a ledger entry and returns its timestamp.
fn new_entry_time(cluster: &Cluster, name: &str) -> Value {
    let path = format!("/v1/tenants/default/secrets/{name}");
    idempotent_write(cluster, 0, ("PUT", &path), name, r#"{"value":"x"}"#)["created_ms"].clone()
}

#[test]
#[ignore = "needs root and namespaces"]
fn wrong_leader_clock_alerts_without_moving_cluster_time() {
    let mut cluster = Cluster::with_hosts(3, "skew");
    let [(_, library), _] = cluster.clock_skew_env(0);
    (0..3).for_each(|at| use_clock_wrapper(&mut cluster, at, &smartnode(), library.as_ref()));
    cluster.form();
    let leader = cluster.leader(0);
    shift_clock(&cluster, leader, SKEW_S);
    assert!(is_near_now(&new_entry_time(&cluster, "during")));
    let status = || cluster.cli(cluster.other_than(&[leader]), &["status"]).stdout;
    poll::until_true("an alert names the clock", || status().contains("ahead of cluster time"));

    // Restart all daemons, so that none can extrapolate cluster time from its monotonic clock.
    (0..3).for_each(|at| cluster.kill_daemon(at));
    (0..3).for_each(|at| cluster.start(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    assert!(is_near_now(&new_entry_time(&cluster, "after")));
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_time_left_ahead_by_release_0_4_recovers() {
    let mut cluster = Cluster::with_hosts(1, "ahead");
    let ([(_, library), _], released) = (cluster.clock_skew_env(0), cluster.path("released"));
    external_files::unpack_release("0673b402", &released);
    use_clock_wrapper(&mut cluster, 0, &released, library.as_ref());
    cluster.form();
    cluster.pack_image(0);
    shift_clock(&cluster, 0, SKEW_S);
    new_entry_time(&cluster, "during");
    shift_clock(&cluster, 0, 0);
    cluster.cli(0, &["service", "create", "job", "--image", IMAGE, "--schedule", "0 3 * * *", "--", "/bin/sh"]).ok();
    let is_scheduled_from_now = |cluster: &Cluster| {
        cluster.get(0, "/v1/tenants/default/services/job").map(|job| is_near_now(&job["rollout"]["since_ms"]))
    };
    assert_eq!(is_scheduled_from_now(&cluster), Some(false));

    cluster.kill_daemon(0);
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.start_and_wait(0);
    poll::until("the schedule is corrected", || is_scheduled_from_now(&cluster)?.then_some(()));
    assert!(is_near_now(&new_entry_time(&cluster, "after")));
    let stream = http::get(&cluster.lab.host(0).admin_socket(), "/v1/events?follow=false").unwrap();
    let events = stream.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data:")?).ok());
    let events: Vec<Value> = events.filter(|event| event["actor"].is_string()).collect();
    assert!(events.iter().any(|event| event["kind"] == "time-corrected"), "{stream}");
    assert!(events.iter().all(|event| is_near_now(&event["at_ms"])), "{stream}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_repeated_write_returns_its_first_result_on_every_node() {
    let cluster = Cluster::with_image(3, "repeat");
    cluster.create_machine(0, "m", &[], IDLE);
    cluster.cli(0, &["volume", "create", "v"]).ok();
    for (request, body, field) in [
        (("PATCH", MACHINE_PATH), r#"{"labels":{"a":"N"}}"#, "spec"),
        (("PATCH", MACHINE_PATH), r#"{"spec":{"env":{"A":"N"}}}"#, "spec"),
        (("PATCH", "/v1/tenants/default/volumes/v"), r#"{"every_ms":N7000}"#, "every_ms"),
        (("PUT", "/v1/tenants/default/secrets/s"), r#"{"value":"N"}"#, "version"),
    ] {
        let send = |at, number: &str| {
            poll::until("the node is current", || cluster.get(at, MACHINE_PATH));
            let body = body.replace('N', number);
            let response = idempotent_write(&cluster, at, request, &body, &body);
            (response["revision"].clone(), response[field].clone())
        };
        let (first, second) = (send(0, "1"), send(1, "2"));
        assert_ne!(first.1, second.1);
        (0..3).for_each(|at| assert_eq!(send(at, "1"), first, "{body}"));
        assert_eq!(cluster.get(0, request.1).unwrap()[field], second.1);
    }
    let delete = || idempotent_write(&cluster, 0, ("DELETE", MACHINE_PATH), "delete", "")["revision"].clone();
    let first = delete();
    poll::until_true("the machine is gone", || cluster.get(0, MACHINE_PATH).is_none());
    assert_eq!(delete(), first);
}

#[test]
#[ignore = "needs root and namespaces"]
fn staleness_covers_the_writes_that_a_follower_lacks() {
    let mut cluster = Cluster::new(3, "stale");
    let leader = cluster.leader(0);
    let follower = cluster.other_than(&[leader]);
    cluster.isolate(follower);
    idempotent_write(&cluster, leader, ("POST", "/v1/tenants"), "key", r#"{"name":"missed"}"#);
    let written = Instant::now();
    let has_write = |cluster: &Cluster| {
        let age_ms = written.elapsed().as_millis() as u64;
        let page = cluster.get_stale(follower, "/v1/tenants")?;
        let has_write = page["items"].as_array()?.iter().any(|tenant| tenant["name"] == "missed");
        assert!(has_write || page["staleness_ms"].as_u64()? + 500 >= age_ms, "{age_ms} ms after the write: {page}");
        Some(has_write)
    };
    poll::holds_for("the follower lacks the write", Duration::from_secs(2), || has_write(&cluster) != Some(true));
    cluster.kill_daemon(follower);
    cluster.start(follower);
    poll::until("the follower responds", || has_write(&cluster));
    cluster.heal();
    poll::until("the follower catches up", || has_write(&cluster)?.then_some(()));
    let staleness_ms = || cluster.get_stale(follower, "/v1/tenants")?["staleness_ms"].as_u64();
    poll::until("the follower reports a current state", || staleness_ms().filter(|ms| *ms < 1_000));
}
