//! Ordinary ends of a host: it reboots, it is powered off, or it was the last one.
#![expect(clippy::disallowed_methods, reason = "gives hosts a systemd of their own")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use smartnode_tests::machines::{COUNT, IDLE, owner, pid};
use smartnode_tests::{Cluster, poll};

fn script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

/// Gives a host a `systemctl` that its daemon finds first. It prints the returned file.
fn give_systemd(cluster: &mut Cluster, at: usize) -> PathBuf {
    let directory = cluster.path(&format!("systemd-{at}"));
    fs::create_dir(&directory).unwrap();
    let (jobs, program) = (directory.join("jobs"), directory.join("smartnode"));
    fs::write(&jobs, "").unwrap();
    script(&directory.join("systemctl"), &format!("exec cat {jobs:?}"));
    script(&program, &format!("export PATH={directory:?}:\"$PATH\"\nexec {:?} \"$@\"", smartnode_tests::smartnode()));
    cluster.lab.host_mut(at).program = program;
    jobs
}

/// Stops the daemon of a host as systemd does when the host goes to `target`.
fn go_down(cluster: &mut Cluster, at: usize, jobs: &Path, target: &str) {
    fs::write(jobs, format!("311 smartnode.service stop  running\n285 {target} start waiting\n")).unwrap();
    cluster.lab.signal_daemon(at, Signal::SIGTERM);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_reboot_keeps_machines_and_a_power_off_hands_them_over_with_their_disks() {
    let mut cluster = Cluster::hosts(3, "power");
    let jobs: Vec<PathBuf> = (0..3).map(|at| give_systemd(&mut cluster, at)).collect();
    cluster.form();
    cluster.pack(0);
    let made = cluster.create(0, "count", &["--exclusive"], COUNT);
    let home = owner(&made).unwrap();
    let (name, other) = (format!("n{}", home + 1), cluster.other_than(&[home]));
    let bound = cluster.create(0, "bound", &["--node", &name], IDLE);
    let node = |cluster: &Cluster| cluster.get(other, &format!("/v1/nodes/{name}"));

    go_down(&mut cluster, home, &jobs[home], "reboot.target");
    assert_eq!(cluster.wait_ended(home), 0);
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let (until_ms, _) = poll::until("the node is absent", || node(&cluster)?["absent_until_ms"].as_u64());
    let minutes = until_ms.saturating_sub(now_ms()) / 60_000;
    assert!((8..=10).contains(&minutes), "it is absent for {minutes} minutes");
    cluster.start(home);
    cluster.wait_ready(home);
    let (kept, _) = cluster.wait_on(home, "count", home);
    assert_eq!(pid(&kept), pid(&made));

    let counted = *cluster.counted(home, "count").last().expect("it has counted");
    go_down(&mut cluster, home, &jobs[home], "poweroff.target");
    let (next, took) = cluster.wait_elsewhere(other, "count", home);
    eprintln!("handed over within {took:?}");
    cluster.expect_count_past(next, "count", counted);
    assert_eq!(cluster.wait_ended(home), 0);
    // Its disk is here, and it is pinned to this node: it has ended, and waits.
    assert!(cluster.copies(bound["id"].as_str().unwrap()).is_empty());
    assert_eq!(owner(&cluster.inspect(other, "bound").unwrap()), Some(home));
    assert_eq!(node(&cluster).unwrap()["draining"], true, "nothing new is placed there");

    cluster.start(home);
    cluster.wait_ready(home);
    cluster.wait_on(other, "bound", home);
    poll::until("it takes new machines", || (node(&cluster)?["draining"] == false).then_some(()));
    let refused = cluster.cli(other, &["machine", "move", "bound", "--wait"]);
    refused.expect(5, &["pinned to", "smartnode stop --absence 10m"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_cluster_ends_with_its_last_node_and_its_machines_with_it() {
    let mut cluster = Cluster::of(1, "last");
    cluster.pack(0);
    let made = cluster.create(0, "m", &[], IDLE);
    let id = made["id"].as_str().unwrap();
    cluster.cli(0, &["leave"]).expect(2, &["confirmation", "--yes"]);
    assert_eq!(cluster.copies(id), [0_usize]);
    cluster.cli(0, &["leave", "--yes"]).expect(0, &["the cluster has ended"]);
    assert_eq!(cluster.wait_ended(0), 0);
    assert!(cluster.copies(id).is_empty(), "it runs on");
    assert!(cluster.lab.host(0).data_dir.join("machines").join(id).exists(), "its disk is kept");
    cluster.daemon_fails(0, &["start"]).expect(4, &["has left it"]);
}
