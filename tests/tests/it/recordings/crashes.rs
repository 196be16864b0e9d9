//! The data directory of a node that ran hundreds of random commands, and was killed during writes.
//!
//! The ledger has no snapshot, so this version applies every entry of the old feature level again.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use smartnode_tests::Cluster;

use super::{
    RELEASE_0_1, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, ask, expect_responses, read_file, read_json,
    start_recorded_nodes, unpack,
};
use crate::releases::{confirm_upgrade, wait_feature_level};

/// The prefix of the tenants that a client created between the recording of the responses and the crash.
const LATE_TENANTS: &str = "acknowledged-";

fn names(list: &Value) -> BTreeSet<&str> {
    list["items"].as_array().into_iter().flatten().filter_map(|item| item["name"].as_str()).collect()
}

/// Asserts that no list has gained a resource, as it would if a refused command succeeded now.
fn expect_no_additions(cluster: &Cluster, responses: &Value) {
    for (query, old) in responses.as_object().unwrap() {
        let new = ask(cluster, query);
        let added: Vec<&str> = names(&new).difference(&names(old)).copied().collect();
        assert!(added.iter().all(|name| name.starts_with(LATE_TENANTS)), "{query} has gained {added:?}");
    }
}

fn expect_acknowledged_tenants(cluster: &Cluster) {
    let acknowledged = fs::read_to_string(cluster.path("tenants.txt")).unwrap();
    assert!(acknowledged.lines().count() >= 20, "{acknowledged}");
    let tenants = ask(cluster, "tenant list");
    for name in acknowledged.lines() {
        assert!(names(&tenants).contains(name), "{name} is lost");
    }
}

/// Asserts that a machine's file counts without a gap, at least to the last number that the machine reported as synced.
fn expect_synced_lines(cluster: &Cluster, machine: &str, file: &str) {
    let synced = fs::read_to_string(cluster.path(&format!("{machine}.txt"))).unwrap();
    let synced: usize = synced.trim().parse().unwrap();
    let expected: String = (1..=synced).map(|number| format!("{number:06}\n")).collect();
    let content = read_file(cluster, "writers", machine, file);
    assert!(content.starts_with(&expected), "{machine} had synced {synced} lines, and has: {content}");
}

fn check_crash(release: &str, tag: &str) {
    let mut cluster = Cluster::with_hosts(1, tag);
    unpack(&cluster, release, "crash.tar.xz");
    let responses = read_json(&cluster.path("answers.json"));
    start_recorded_nodes(&mut cluster, &responses);
    // The conversions of later levels only add fields to these responses.
    if [RELEASE_0_1, RELEASE_0_3].contains(&release) {
        confirm_upgrade(&cluster, &["tenant acme", "tenant writers"]);
    } else {
        wait_feature_level(&cluster, 0);
    }
    expect_responses(&cluster, &responses);
    expect_no_additions(&cluster, &responses);
    expect_acknowledged_tenants(&cluster);
    expect_synced_lines(&cluster, "disk", "/journal");
    if release != RELEASE_0_1 {
        expect_synced_lines(&cluster, "volume", "/data/journal");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn random_log_and_synced_writes_of_release_0_1_survive_a_crash() {
    check_crash(RELEASE_0_1, "crash1");
}

#[test]
#[ignore = "needs root and namespaces"]
fn random_log_and_synced_writes_of_release_0_3_survive_a_crash() {
    check_crash(RELEASE_0_3, "crash3");
}

#[test]
#[ignore = "needs root and namespaces"]
fn random_log_and_synced_writes_of_release_0_4_survive_a_crash() {
    check_crash(RELEASE_0_4, "crash4");
}

#[test]
#[ignore = "needs root and namespaces"]
fn random_log_and_synced_writes_of_release_0_5_survive_a_crash() {
    check_crash(RELEASE_0_5, "crash5");
}

#[test]
#[ignore = "needs root and namespaces"]
fn random_log_and_synced_writes_of_release_0_6_survive_a_crash() {
    check_crash(RELEASE_0_6, "crash6");
}
