//! The data directories of three nodes, with one resource of each kind.

use std::fs;

use smartnode_tests::{Cluster, http, poll};

use super::{
    RELEASE_0_1, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, ask, expect_notes, expect_responses, fixture_path,
    read_json, start_recorded_nodes, unpack,
};
use crate::releases::{confirm_upgrade, wait_feature_level};

/// The compose file from which releases since 0.3 created the project `club`.
const CLUB_COMPOSE: &str = r#"{"name": "club", "volumes": {"papers": {}}, "services": {"door": {
    "image": "sh", "command": ["/bin/sh", "-c", "while :; do sleep 1; done"], "environment": {"ROOM": "1"},
    "volumes": ["papers:/papers"]}}}"#;

/// Starts three nodes from a release's saved data directories.
fn start_from_fixture(release: &str, tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(3, tag);
    fs::write(cluster.path("smartnode.toml"), "unprotected_sync_volumes = true\n").unwrap();
    unpack(&cluster, release, "nodes.tar.xz");
    start_recorded_nodes(&mut cluster, &read_json(&fixture_path(release, "answers.json")));
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    cluster
}

fn expect_recorded_state(cluster: &Cluster, release: &str) {
    let mut responses = read_json(&fixture_path(release, "answers.json"));
    // The site's invitation has expired during the downtime.
    if let Some(state) = responses.pointer_mut("/site list/items/0/state") {
        *state = "expired".into();
    }
    expect_responses(cluster, &responses);
}

/// Asserts that a machine's `file` survived the upgrade. The machine appends `line` at each start, so it must appear at
/// least twice.
fn expect_written(cluster: &Cluster, machine: &str, file: &str, line: &str) {
    let content = || {
        let reply = cluster.exec(1, machine, &["/bin/cat", file]);
        (reply.code == 0 && reply.stdout.lines().count() >= 2).then_some(reply.stdout)
    };
    let (content, _) = poll::until("the machine runs on its disk", content);
    assert!(content.lines().all(|content| content == line), "{content}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_of_the_first_release_opens_despite_expired_certificates() {
    let cluster = start_from_fixture(RELEASE_0_1, "gold");
    expect_recorded_state(&cluster, RELEASE_0_1);
    expect_written(&cluster, "keeper", "/precious", "kept-for-ever");
    expect_tenants_restricted(&cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_stores_and_services_of_the_second_release_stay_intact() {
    let cluster = start_from_fixture(RELEASE_0_3, "silver");
    expect_recorded_state(&cluster, RELEASE_0_3);
    expect_workloads(&cluster);
    expect_tenants_restricted(&cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_of_release_0_4_opens_intact() {
    let cluster = start_from_fixture(RELEASE_0_4, "bronze");
    expect_recorded_state(&cluster, RELEASE_0_4);
    expect_workloads(&cluster);
    expect_app_and_member(&cluster, RELEASE_0_4);
    expect_health_gate_added(&cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_of_release_0_5_opens_intact() {
    let cluster = start_from_fixture(RELEASE_0_5, "iron");
    expect_recorded_state(&cluster, RELEASE_0_5);
    expect_workloads(&cluster);
    expect_app_and_member(&cluster, RELEASE_0_5);
    expect_notes(&cluster, &fixture_path(RELEASE_0_5, "notes.txt"));
    expect_health_gate_added(&cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_of_release_0_6_opens_intact() {
    let cluster = start_from_fixture(RELEASE_0_6, "steel");
    // The responses include the login, the uploaded certificate, the protection rules and the paused backups.
    expect_recorded_state(&cluster, RELEASE_0_6);
    expect_workloads(&cluster);
    expect_written(&cluster, "mirror", "/data/precious", "kept-in-sync");
    expect_app_and_member(&cluster, RELEASE_0_6);
    expect_notes(&cluster, &fixture_path(RELEASE_0_6, "notes.txt"));
    wait_feature_level(&cluster, 0);
    assert_eq!(ask(&cluster, "machine inspect keeper")["spec"]["on_loss"], "wait", "level 7 converts the default");
}

/// Confirms the upgrade of a cluster whose tenants are from before 0.4.
fn expect_tenants_restricted(cluster: &Cluster) {
    let is_restricted = |tenant: &str| ask(cluster, &format!("tenant inspect {tenant}"))["walls"]["guarded"] == true;
    assert!(!is_restricted("acme"), "nothing changes during the hold");
    confirm_upgrade(cluster, &["tenant acme"]);
    assert!(is_restricted("acme") && !is_restricted("default"));
}

/// Confirms the upgrade of a cluster whose project is from 0.4 or 0.5.
fn expect_health_gate_added(cluster: &Cluster) {
    let before = ask(cluster, "service inspect club-door");
    assert_eq!(before["spec"]["update"]["ignore_health"], true, "nothing changes during the hold");
    confirm_upgrade(cluster, &["service default/club-door"]);
    let after = ask(cluster, "service inspect club-door");
    assert!(after["spec"]["update"]["ignore_health"].is_null(), "{after}");
    assert_eq!(after["template"], before["template"]);
    expect_project_unchanged(cluster);
}

/// Checks the app and the member's token that releases since 0.4 have stored.
fn expect_app_and_member(cluster: &Cluster, release: &str) {
    poll::until_true("the app responds", || cluster.fetch_on(0, "http://127.0.0.1:8282/7").trim() == "kept 7 1.234,5");

    let token = fs::read_to_string(fixture_path(release, "anna.token")).unwrap();
    let header = format!("Authorization: Bearer {}", token.trim());
    let list_machines = |tenant: &str| {
        let path = format!("/v1/tenants/{tenant}/machines");
        http::request(&cluster.lab.host(0).admin_socket(), "GET", &path, &[&header], "")
    };
    assert_eq!(list_machines("acme").json()["items"][0]["name"], "idle");
    assert!(matches!(list_machines("default").status, 403 | 404), "the token is limited to its tenant");
}

/// Checks the disks, the key-value store and the compose project that releases since 0.3 have stored.
fn expect_workloads(cluster: &Cluster) {
    expect_written(cluster, "keeper", "/precious", "kept-for-ever");
    expect_written(cluster, "vault", "/data/precious", "kept-on-a-volume");
    assert!(!cluster.cli(0, &["app", "kv", "get", "hello", "greeting"]).ok().stdout.is_empty());
    expect_project_unchanged(cluster);
}

/// The compose file is the one that the old release deployed, so no machine may be replaced.
fn expect_project_unchanged(cluster: &Cluster) {
    let file = cluster.path("club.yaml");
    fs::write(&file, CLUB_COMPOSE).unwrap();
    let up = cluster.cli(0, &["up", "--file", file.to_str().unwrap()]).ok();
    assert!(up.stderr.contains("club-door unchanged"), "{up:?}");
}
