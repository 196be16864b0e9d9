//! Data and machines of earlier versions keep working: their data directories open, and their nodes are upgraded one by
//! one.
#![expect(clippy::disallowed_methods, reason = "reads files of releases, and drives real programs")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use smartnode_tests::machines::{BEAT, COUNT, owner, pid};
use smartnode_tests::{Cluster, http, outside, poll};

/// Time-out for a cluster to recover from its disks, including expired certificates.
const BACK: Duration = Duration::from_secs(60);

/// Commits of the releases.
const FIRST: &str = "850829c";
const SECOND: &str = "f84ac8b";

fn data(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(release).join(name)
}

fn answers(release: &str) -> Value {
    serde_json::from_slice(&std::fs::read(data(release, "answers.json")).unwrap()).unwrap()
}

/// Asserts that `new` has all content of `old`, except for observed values.
fn expect_kept(old: &Value, new: &Value, at: &str) {
    // Jobs have run since, in new machines.
    const OBSERVED: [&str; 14] = [
        "staleness_ms",
        "unreachable",
        "status",
        "placement",
        "nodes",
        "revision",
        "members",
        "used",
        "machines",
        "ready",
        "wanted",
        "copies",
        "used_bytes",
        "node",
    ];
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in old.iter().filter(|(key, _)| !OBSERVED.contains(&key.as_str())) {
                let now = new.get(key).unwrap_or_else(|| panic!("{at}.{key} is gone"));
                expect_kept(value, now, &format!("{at}.{key}"));
            }
        }
        // A job may have run since.
        (Value::Array(old), Value::Array(new)) if old.iter().all(|item| item["name"].is_string()) => {
            for item in old {
                let same = new.iter().find(|now| now["name"] == item["name"] && now["tenant"] == item["tenant"]);
                let same = same.unwrap_or_else(|| panic!("{at} has lost {}", item["name"]));
                expect_kept(item, same, &format!("{at}.{}", item["name"]));
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            assert_eq!(old.len(), new.len(), "{at}");
            old.iter().zip(new).enumerate().for_each(|(n, (old, new))| expect_kept(old, new, &format!("{at}[{n}]")));
        }
        _ => assert_eq!(old, new, "{at}"),
    }
}

/// The compose file by which the second release has made the project `club`.
const CLUB: &str = r#"{"name": "club", "volumes": {"papers": {}}, "services": {"door": {
    "image": "sh", "command": ["/bin/sh", "-c", "while :; do sleep 1; done"], "environment": {"ROOM": "1"},
    "volumes": ["papers:/papers"]}}}"#;

/// More than the lifetime of a certificate, in seconds.
const LONG_OFF: i64 = 60 * 24 * 3600;

/// The program with a clock that is ahead by so many seconds.
fn later(cluster: &Cluster, seconds: i64) -> PathBuf {
    let environment =
        cluster.clock_ahead(seconds).map(|(name, value)| format!("export {}={value:?}\n", name.display()));
    let program = cluster.path("smartnode-later");
    let script = format!("#!/bin/sh\n{}exec {:?} \"$@\"\n", environment.concat(), smartnode_tests::smartnode());
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    program
}

/// Three nodes on the disks of a release, long after its certificates expired.
fn reopened(release: &str, tag: &str) -> Cluster {
    let mut cluster = Cluster::hosts(3, tag);
    let program = later(&cluster, LONG_OFF);
    let root = cluster.path("");
    let unpacked = Command::new("tar")
        .args([
            "xJf",
            data(release, "nodes.tar.xz").to_str().unwrap(),
            "--xattrs",
            "--xattrs-include=*",
            "--numeric-owner",
            "-C",
        ])
        .arg(&root)
        .status();
    assert!(unpacked.unwrap().success());
    for at in 0..3 {
        let host = cluster.lab.host_mut(at);
        host.name = format!("goldn{at}");
        host.data_dir = root.join(&host.name);
        host.program = program.clone();
        cluster.start(at);
    }
    cluster.wait_ready(0);
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    let started_ms = cluster.get(0, "/v1/status").unwrap()["started_ms"].as_u64().unwrap();
    let today_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    assert!(started_ms > today_ms + 59 * 24 * 3_600_000, "its clock is ahead");
    cluster
}

/// Asserts that this version returns the release's answers, too.
fn expect_answers(cluster: &Cluster, release: &str) {
    for (query, old) in answers(release).as_object().unwrap() {
        // The observed state of nodes and the cluster differs now, and tokens expire.
        if ["status", "node list", "token list"].contains(&query.as_str()) {
            continue;
        }
        let mut words: Vec<&str> = query.split(' ').collect();
        words.extend(["-o", "json"]);
        expect_kept(old, &cluster.cli(0, &words).ok().json(), query);
    }
}

/// Asserts that a machine, which writes a line at each start, has written it before and now.
fn expect_written(cluster: &Cluster, machine: &str, file: &str, line: &str) {
    let kept = || {
        let reply = cluster.exec(1, machine, &["/bin/cat", file]);
        (reply.code == 0).then_some(reply.stdout)
    };
    let (kept, _) = poll::until("the machine runs on its disk", BACK, kept);
    assert!(kept.lines().count() >= 2 && kept.lines().all(|kept| kept == line), "{kept}");
}

/// Waits until all nodes support the new features, which may then be used.
fn wait_level(cluster: &Cluster, at: usize) {
    let newest = Some(u64::from(raft_store::limits::FEATURE_LEVEL));
    poll::until("the feature level rises", BACK, || (level(cluster, at) == newest).then_some(()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn the_data_of_the_first_release_opens_whole_though_its_certificates_have_ended() {
    let cluster = reopened(FIRST, "gold");
    expect_answers(&cluster, FIRST);
    expect_written(&cluster, "keeper", "/precious", "kept-for-ever");
    wait_level(&cluster, 0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_stores_and_services_of_the_second_release_open_whole() {
    let cluster = reopened(SECOND, "silver");
    expect_answers(&cluster, SECOND);
    expect_written(&cluster, "keeper", "/precious", "kept-for-ever");
    expect_written(&cluster, "vault", "/data/precious", "kept-on-a-volume");
    assert!(!cluster.cli(0, &["app", "kv", "get", "hello", "greeting"]).ok().stdout.is_empty());
    // The file says what it has said then, so no machine is replaced.
    let file = cluster.path("club.yaml");
    std::fs::write(&file, CLUB).unwrap();
    let up = cluster.cli(0, &["up", "--file", file.to_str().unwrap()]).ok();
    assert!(up.stderr.contains("club-door is as planned"), "{up:?}");
    wait_level(&cluster, 0);
}

fn level(cluster: &Cluster, at: usize) -> Option<u64> {
    cluster.get(at, "/v1/status")?["feature_level"].as_u64()
}

/// The program of a release.
fn released(cluster: &Cluster, release: &str) -> PathBuf {
    let program = cluster.path(&format!("smartnode-{release}"));
    outside::unpack_release(release, &program);
    program
}

/// Creates tenants, one after another, through the first two hosts until `end` is set. Returns the acknowledged ones.
fn write_tenants(sockets: [PathBuf; 2], end: &AtomicBool) -> Vec<String> {
    let mut made = Vec::new();
    for number in 0.. {
        if end.load(Ordering::Relaxed) {
            break;
        }
        let (name, key) = (format!("t{number}"), format!("Idempotency-Key: upgrade-{number}"));
        let body = format!(r#"{{"name":"{name}"}}"#);
        let done = |socket: &PathBuf| {
            http::try_ask(socket, "POST", "/v1/tenants", &[&key], &body).is_ok_and(|answer| answer.status == 201)
        };
        poll::until("a write is done", BACK, || sockets.iter().any(done).then_some(()));
        made.push(name);
    }
    made
}

/// Upgrades a cluster of a release with feature level `then`, while a client writes. The release does not know
/// `new_option`.
fn upgrade(release: &str, then: u64, new_option: Option<&str>) {
    let mut cluster = Cluster::hosts(3, &format!("from{then}"));
    let (old, new) = (released(&cluster, release), smartnode_tests::smartnode());
    (0..3).for_each(|at| cluster.lab.host_mut(at).program = old.clone());
    cluster.form();
    cluster.pack(0);
    let beat = cluster.create(0, "beat", &["--node", "n1"], BEAT);
    cluster.create(0, "count", &["--node", "n2", "--exclusive"], COUNT);
    // One member is down until the end.
    cluster.kill_daemon(2);
    let sockets = [0, 1].map(|at| cluster.lab.host(at).admin_socket());
    let end = AtomicBool::new(false);
    let made = thread::scope(|scope| {
        let writer = scope.spawn(|| write_tenants(sockets, &end));
        // The old program can be restored as long as a member may need it.
        for (at, program) in [(0, &new), (0, &old), (0, &new), (1, &new)] {
            cluster.stop(at);
            cluster.lab.host_mut(at).program = program.clone();
            cluster.start(at);
            cluster.wait_ready(at);
            assert_eq!(level(&cluster, at), Some(then));
        }
        end.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    });
    let later: Vec<&str> = ["machine", "create", "later", "--image", "base"].into_iter().chain(new_option).collect();
    if new_option.is_some() {
        cluster.cli(0, &later).expect(5, &["earlier version", "smartnode node list"]);
    }
    cluster.lab.host_mut(2).program = new;
    cluster.start(2);
    cluster.wait_ready(2);
    cluster.wait_members(3);
    wait_level(&cluster, 2);
    cluster.cli(2, &later).ok();

    let tenants = cluster.cli(2, &["tenant", "list", "-o", "name"]).ok().stdout;
    let lost: Vec<_> = made.iter().filter(|name| !tenants.lines().any(|line| line == *name)).collect();
    assert!(made.len() > 5 && lost.is_empty(), "{} tenants were made, and lost are {lost:?}", made.len());
    // Their supervisors are still those of the release.
    let now = cluster.inspect(1, "beat").unwrap();
    assert_eq!((pid(&now), owner(&now)), (pid(&beat), Some(0)), "{now}");
    cluster.expect_count_past(1, "count", 10);
    assert_eq!(cluster.expect_running_once(0, "count"), 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_fabric_of_the_first_release_is_upgraded_node_by_node() {
    upgrade(FIRST, 1, Some("--workdir=/srv"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_fabric_of_the_second_release_is_upgraded_node_by_node() {
    upgrade(SECOND, 3, None);
}
