//! Full and corrupted disks: the node reports the problem and exits, and no acknowledged write is lost.
#![expect(clippy::disallowed_methods, reason = "simulates disk failures by changing node files")]

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use fabric::testing::deadline;
use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::machines::{IDLE, is_running, pid};
use smartnode_tests::{Cluster, http, poll};

/// Large enough for a node, but quick to fill.
const DISK_MIB: u32 = 8;

/// Creates a tenant through a node. Returns whether that was acknowledged.
fn create_tenant(cluster: &Cluster, at: usize, name: &str) -> bool {
    let body = format!(r#"{{"name":"{name}"}}"#);
    let key = format!("Idempotency-Key: {name}");
    let socket = cluster.lab.host(at).admin_socket();
    (200..300).contains(&http::request(&socket, "POST", "/v1/tenants", &[&key], &body).status)
}

fn list_tenants(cluster: &Cluster, at: usize) -> BTreeSet<String> {
    let list = cluster.cli(at, &["tenant", "list", "-o", "name"]);
    list.stdout.lines().map(str::to_owned).collect()
}

/// Waits until a node has all these tenants.
fn expect_tenants(cluster: &Cluster, at: usize, created: &BTreeSet<String>) {
    poll::until_or(
        || created.is_subset(&list_tenants(cluster, at)).then_some(()),
        || format!("n{} has every acknowledged write; it has {:?} of {created:?}", at + 1, list_tenants(cluster, at)),
    );
}

/// Fills the disk of a voter, writes through the others, and brings the voter back.
fn fill_and_recover(cluster: &mut Cluster, disk: &SmallDisk, victim: usize, created: &mut BTreeSet<String>) {
    let other = cluster.other_than(&[victim]);
    disk.fill();
    // Keep writing both before and after the voter detects the full disk.
    let write = |created: &mut BTreeSet<String>| {
        let name = format!("t{}", created.len());
        let written = || create_tenant(cluster, other, &name).then_some(());
        poll::until(&format!("n{} writes {name}", other + 1), written);
        created.insert(name);
    };
    for _ in 0..8 {
        write(created);
    }
    // The journal is preallocated, so the voter fails only when it flushes the journal to the database. That happens
    // when the journal is idle or full.
    let message = || format!("n{} exits", victim + 1);
    poll::until_every(
        Duration::from_secs(2),
        deadline(),
        || {
            let exited = cluster.cli_stale(victim, &["status"]).code == 7;
            write(created);
            exited.then_some(())
        },
        message,
    );
    for _ in 0..8 {
        write(created);
    }
    assert_eq!(cluster.wait_exit(victim), 1);
    let log = cluster.log(victim);
    for message in ["No space left on device", "free up space in", "use `smartnode --data-dir", " start` if"] {
        assert!(log.contains(message), "no {message:?} in {log}");
    }
    // The other nodes report that they can tolerate no further failure.
    let is_degraded = || (cluster.cli(other, &["status", "-o", "json"]).ok().json()["tolerance"] == 0).then_some(());
    poll::until("the other nodes report no failure tolerance", is_degraded);

    // While the disk is full, a restart fails with the same error. Once space is freed, the voter recovers all data.
    cluster.run_failing_daemon(victim, &["start"]).expect(1, &["No space left on device", "free up space in"]);
    disk.remove_filler();
    cluster.start_and_wait(victim);
    cluster.wait_tolerance(victim);
    for at in 0..3 {
        expect_tenants(cluster, at, created);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn voter_with_full_disk_exits_with_error_and_recovers() {
    let mut cluster = Cluster::with_hosts(3, "full");
    let disks: Vec<_> = cluster.lab.hosts().iter().map(|host| SmallDisk::mount(&host.data_dir, DISK_MIB)).collect();
    cluster.form();
    let mut created = BTreeSet::new();
    let leader = cluster.leader(0);
    let follower = cluster.other_than(&[leader]);
    fill_and_recover(&mut cluster, &disks[follower], follower, &mut created);
    let leader = cluster.leader(0);
    fill_and_recover(&mut cluster, &disks[leader], leader, &mut created);
}

fn offsets_of(bytes: &[u8], text: &str) -> Vec<usize> {
    bytes.windows(text.len()).enumerate().filter(|(_, w)| *w == text.as_bytes()).map(|(at, _)| at).collect()
}

fn file_contains(file: &Path, text: &str) -> bool {
    !offsets_of(&std::fs::read(file).unwrap(), text).is_empty()
}

/// Flips a bit in every occurrence of `text` in a file.
fn corrupt(file: &Path, text: &str) {
    let mut bytes = std::fs::read(file).unwrap();
    let found = offsets_of(&bytes, text);
    assert!(!found.is_empty(), "{text:?} is not in {}", file.display());
    for at in found {
        bytes[at] ^= 1;
    }
    std::fs::write(file, bytes).unwrap();
}

#[test]
#[ignore = "needs root and namespaces"]
fn corrupt_log_record_is_reported_and_fixed_by_rejoining() {
    let mut cluster = Cluster::new(3, "damage");
    let mut created = BTreeSet::new();
    // Test both ways of detecting corruption. After a clean shutdown, records are verified as they are read. After a
    // kill, the whole database is checked.
    for (round, clean_shutdown) in [true, false].into_iter().enumerate() {
        let name = format!("the-record-that-rots-{round}");
        let leader = cluster.leader(0);
        let victim = cluster.other_than(&[leader]);
        let other = cluster.other_than(&[victim]);
        let data = cluster.lab.host(victim).data_dir.clone();
        let database = data.join("ledger.redb");
        // Follow the target record with more writes, so that the database's previous commit contains it too. If only
        // the newest commit had it, the corruption would look like an unfinished write and be rolled back. After each
        // write, wait until it is flushed from the journal to the database.
        for name in std::iter::once(name.clone()).chain((0..4).map(|at| format!("later-{round}-{at}"))) {
            assert!(create_tenant(&cluster, 0, &name), "{name}");
            let message = format!("{name} is in the database");
            poll::until_true(&message, || file_contains(&database, &name));
            created.insert(name);
        }
        expect_tenants(&cluster, victim, &created);
        let before = cluster.cli(victim, &["status", "-o", "json"]).ok().json()["node_id"].clone();
        if clean_shutdown {
            cluster.stop(victim)
        } else {
            cluster.kill_daemon(victim)
        }
        corrupt(&database, &name);
        for _ in 0..2 {
            let refused = cluster.run_failing_daemon(victim, &["start"]);
            refused.expect(1, &["ledger.redb", "smartnode node remove", "--force", "smartnode join"]);
            if clean_shutdown {
                refused.expect(1, &["log entry", "damaged"]);
            }
        }
        let meanwhile = format!("meanwhile-{round}");
        assert!(create_tenant(&cluster, other, &meanwhile));
        created.insert(meanwhile);

        // Recover by following the steps in the error message.
        let node = format!("n{}", victim + 1);
        cluster.cli(other, &["node", "remove", &node, "--force", "--yes"]).ok();
        std::fs::rename(&data, cluster.path(&format!("aside-{round}"))).unwrap();
        std::fs::create_dir(&data).unwrap();
        let token = cluster.cli(other, &["token", "create", "-o", "json"]).ok().json();
        let peer = format!("{}:7420", cluster.lab.host(other).address);
        cluster.lab.start_daemon(victim, &["join", &peer, "--token", token["token"].as_str().unwrap()]).unwrap();
        cluster.wait_ready(victim);
        cluster.wait_members(3);
        cluster.wait_tolerance(other);
        expect_tenants(&cluster, victim, &created);
        let after = cluster.cli(victim, &["status", "-o", "json"]).ok().json()["node_id"].clone();
        assert_ne!(before, after, "the node has a new identity");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_with_file_system_errors_is_checked_automatically() {
    let cluster = Cluster::with_image(1, "ailing");
    cluster.run_ok("volume create data --size 32MiB");
    let created = cluster.create_machine(0, "db", &["-v", "data:/data", "--stop-timeout", "1s"], IDLE);
    let mounts = cluster.exec(0, "db", &["/bin/cat", "/proc/mounts"]).ok().stdout;
    let device = mounts.lines().find_map(|line| line.strip_prefix("/dev/")?.split_once(" /data ")).unwrap().0;
    std::fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "a write has failed").unwrap();
    let is_restarted = |machine: &serde_json::Value| is_running(machine) && pid(machine) != pid(&created);
    cluster.wait_machine(0, "db", "is restarted", is_restarted);
    assert!(cluster.run_ok("events").stdout.contains("volume-checked"));
    cluster.exec(0, "db", &["/bin/sh", "-c", "echo again > /data/file"]).ok();
}
