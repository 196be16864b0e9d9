//! This version opens the data that each release has recorded, 60 days later. tests/data/README.md lists the files.
#![expect(clippy::disallowed_methods, reason = "reads files of releases, and drives real programs")]

mod backups;
mod crashes;
mod migration_mode;
mod nodes;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use serde_json::Value;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use crate::releases::{RELEASE_0_5, RELEASE_0_6};

const RELEASE_0_1: &str = "850829c";
const RELEASE_0_3: &str = "f84ac8b";
const RELEASE_0_4: &str = "0673b402";

/// Simulated time between saving and reopening the data, in seconds. Longer than a certificate's lifetime.
const DOWNTIME_S: i64 = 60 * 24 * 3600;

/// The only program in the image `journal`. Its source is scripts/recording/journal.c.
const JOURNAL: &str = "/srv/journal";

fn fixture_path(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(release).join(name)
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Runs `tar` on an archive of a release, in the cluster's temporary directory.
fn run_tar(cluster: &Cluster, operation: &str, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args([operation, "--xz", "--xattrs", "--xattrs-include=*", "--numeric-owner", "--file"]).arg(archive);
    let output = tar.arg("--directory").arg(cluster.path("")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn unpack(cluster: &Cluster, release: &str, archive: &str) {
    run_tar(cluster, "--extract", &fixture_path(release, archive));
}

/// The time at which a recording is opened, in seconds. It is a fixed date, so that the tokens and CAs in the saved data
/// do not expire as real time passes.
fn reopened_at(responses: &Value) -> i64 {
    responses["status"]["started_ms"].as_i64().unwrap() / 1000 + DOWNTIME_S
}

/// Makes all hosts run this version, with their clocks long after the recording of `responses`.
fn shift_clocks(cluster: &mut Cluster, responses: &Value) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() as i64;
    let environment = cluster.clock_skew_env(reopened_at(responses) - now);
    let exports = environment.map(|(name, value)| format!("export {}={value:?}\n", name.display()));
    let binary = cluster.path("smartnode-later");
    let script = format!("#!/bin/sh\n{}exec {:?} \"$@\"\n", exports.concat(), smartnode_tests::smartnode());
    fs::write(&binary, script).unwrap();
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
    for at in 0..cluster.lab.hosts().len() {
        cluster.lab.host_mut(at).binary = binary.clone();
    }
}

/// Gives each host its unpacked data directory, long after its certificate expired.
fn use_recorded_directories(cluster: &mut Cluster, responses: &Value) {
    shift_clocks(cluster, responses);
    for at in 0..cluster.lab.hosts().len() {
        let name = format!("goldn{at}");
        cluster.lab.host_mut(at).data_dir = cluster.path(&name);
        cluster.lab.host_mut(at).name = name;
    }
}

fn start_recorded_nodes(cluster: &mut Cluster, responses: &Value) {
    use_recorded_directories(cluster, responses);
    for at in 0..cluster.lab.hosts().len() {
        cluster.start(at);
    }
    cluster.wait_ready(0);
    let started_ms = poll::until("the node has a quorum", || cluster.get(0, "/v1/status")?["started_ms"].as_i64()).0;
    assert!(started_ms / 1000 >= reopened_at(responses), "the node uses the shifted clock");
}

/// Returns this version's response to a recorded query.
fn ask(cluster: &Cluster, query: &str) -> Value {
    let query = if query == "door list" { "ingress list" } else { query };
    cluster.run_ok(&format!("{query} -o json")).json()
}

/// Asserts that this version returns the responses recorded from a release.
fn expect_responses(cluster: &Cluster, responses: &Value) {
    for (query, old) in responses.as_object().unwrap() {
        // Skip responses that must differ: node and cluster status are live data, and tokens expire.
        if !["status", "node list", "token list"].contains(&query.as_str()) {
            expect_preserved(old, &ask(cluster, query), query);
        }
    }
}

/// Asserts that `new` contains everything in `old`, except for runtime state.
fn expect_preserved(old: &Value, new: &Value, path: &str) {
    // Fields that change at runtime, for example because jobs have run in new machines since the recording.
    const RUNTIME_FIELDS: [&str; 21] = [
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
        "instances",
        "operation",
        "sent_to",
        "cost_micros",
        "trouble",
        "flush_latency_us",
        "last_ms",
    ];
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in old.iter().filter(|(key, _)| !RUNTIME_FIELDS.contains(&key.as_str())) {
                let now = new.get(key).unwrap_or_else(|| panic!("{path}.{key} is gone"));
                expect_preserved(value, now, &format!("{path}.{key}"));
            }
        }
        // Match items by name, since a job may have added new ones.
        (Value::Array(old), Value::Array(new)) if old.iter().all(|item| item["name"].is_string()) => {
            for item in old {
                let same = new.iter().find(|now| now["name"] == item["name"] && now["tenant"] == item["tenant"]);
                let same = same.unwrap_or_else(|| panic!("{path} has lost {}", item["name"]));
                expect_preserved(item, same, &format!("{path}.{}", item["name"]));
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            assert_eq!(old.len(), new.len(), "{path}");
            old.iter()
                .zip(new)
                .enumerate()
                .for_each(|(n, (old, new))| expect_preserved(old, new, &format!("{path}[{n}]")));
        }
        _ => assert_eq!(old, new, "{path}"),
    }
}

/// Waits until a machine with the image `journal` runs, and returns one of its files.
fn read_file(cluster: &Cluster, tenant: &str, machine: &str, file: &str) -> String {
    let line = format!("--tenant {tenant} machine exec {machine} -- {JOURNAL} cat {file}");
    let cat = || cluster.cli(0, &words(&line));
    let content = || Some(cat()).filter(|output| output.code == 0);
    poll::until_or(content, || format!("{line}: {:?}", cat())).0.stdout
}

/// Waits until the app `notes` responds with the recorded text, which it reads from its database and its store.
fn expect_notes(cluster: &Cluster, recorded: &Path) {
    let notes = fs::read_to_string(recorded).unwrap();
    wait_eq(notes.trim(), || cluster.fetch_on(0, "http://127.0.0.1:8383/").trim().to_owned());
}
