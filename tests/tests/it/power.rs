//! Orderly host shutdowns: reboot, power-off, and the last node leaving.
#![expect(clippy::disallowed_methods, reason = "gives hosts a systemd of their own")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use smartnode_tests::machines::{COUNTER, IDLE, owner, pid};
use smartnode_tests::{Cluster, poll};

use crate::drains::{create_service, pack_image, under_load};

fn write_script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

/// Puts a fake `systemctl` first on a daemon's PATH. Returns the file whose contents it prints as the job list.
fn fake_systemd(cluster: &mut Cluster, at: usize) -> PathBuf {
    let directory = cluster.path(&format!("systemd-{at}"));
    fs::create_dir(&directory).unwrap();
    let (jobs, wrapper) = (directory.join("jobs"), directory.join("smartnode"));
    fs::write(&jobs, "").unwrap();
    write_script(&directory.join("systemctl"), &format!("exec cat {jobs:?}"));
    write_script(
        &wrapper,
        &format!("export PATH={directory:?}:\"$PATH\"\nexec {:?} \"$@\"", smartnode_tests::smartnode()),
    );
    cluster.lab.host_mut(at).binary = wrapper;
    jobs
}

/// Simulates systemd shutting the host down: adds `target` (such as `reboot.target`) to the fake job list, and sends
/// the daemon SIGTERM.
fn shut_down(cluster: &mut Cluster, at: usize, jobs: &Path, target: &str) {
    fs::write(jobs, format!("311 smartnode.service stop  running\n285 {target} start waiting\n")).unwrap();
    cluster.lab.signal_daemon(at, Signal::SIGTERM);
}

#[test]
#[ignore = "needs root and namespaces"]
fn reboot_keeps_machines_and_power_off_migrates_them() {
    let mut cluster = Cluster::with_hosts(3, "power");
    let jobs: Vec<PathBuf> = (0..3).map(|at| fake_systemd(&mut cluster, at)).collect();
    cluster.form();
    cluster.pack_image(0);
    let created = cluster.create_machine(0, "count", &["--exclusive"], COUNTER);
    let origin = owner(&created).unwrap();
    let (name, other) = (format!("n{}", origin + 1), cluster.other_than(&[origin]));
    let pinned = cluster.create_machine(0, "bound", &["--node", &name], IDLE);
    let node = |cluster: &Cluster| cluster.get(other, &format!("/v1/nodes/{name}"));

    shut_down(&mut cluster, origin, &jobs[origin], "reboot.target");
    assert_eq!(cluster.wait_exit(origin), 0);
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let (until_ms, _) = poll::until("the node is absent", || node(&cluster)?["absent_until_ms"].as_u64());
    let minutes = until_ms.saturating_sub(now_ms()) / 60_000;
    assert!((8..=10).contains(&minutes), "it is absent for {minutes} minutes");
    cluster.start_and_wait(origin);
    let (after, _) = cluster.wait_running_on(origin, "count", origin);
    assert_eq!(pid(&after), pid(&created));

    let count = *cluster.counter_values(origin, "count").last().expect("the counter has a value");
    shut_down(&mut cluster, origin, &jobs[origin], "poweroff.target");
    let (next, took) = cluster.wait_elsewhere(other, "count", origin);
    eprintln!("moved within {took:?}");
    cluster.expect_count_past(next, "count", count);
    assert_eq!(cluster.wait_exit(origin), 0);
    // The pinned machine has stopped and waits with its disk on this node.
    assert!(cluster.supervisor_hosts(pinned["id"].as_str().unwrap()).is_empty());
    assert_eq!(owner(&cluster.inspect(other, "bound").unwrap()), Some(origin));
    assert_eq!(node(&cluster).unwrap()["draining"], true, "nothing new is placed there");
    poll::until("the pinned machine's node is absent", || node(&cluster)?["absent_until_ms"].as_u64());

    cluster.start_and_wait(origin);
    cluster.wait_running_on(other, "bound", origin);
    poll::until("the node accepts new machines", || (node(&cluster)?["draining"] == false).then_some(()));
    let refused = cluster.cli(other, &["machine", "move", "bound", "--wait"]);
    refused.expect(5, &["pinned to", "smartnode stop --absence 10m"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn power_off_loses_no_request() {
    let mut cluster = Cluster::with_hosts(2, "poweroff");
    let jobs = fake_systemd(&mut cluster, 1);
    cluster.form();
    pack_image(&cluster);
    cluster.run_ok("node cordon n1");
    create_service(&cluster, "web --replicas 2 --publish 8080:80", 1);
    create_service(&cluster, "solo --publish 8081:80", 1);
    cluster.run_ok("node uncordon n1");
    shut_down(&mut cluster, 1, &jobs, "poweroff.target");
    under_load(&cluster, || {
        poll::until_true("n2 has no machines", || !cluster.run_ok("machine list").stdout.contains(" n2 "));
    });
    assert_eq!(cluster.wait_exit(1), 0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn last_node_leaving_stops_all_machines() {
    let mut cluster = Cluster::with_image(1, "last");
    let created = cluster.create_machine(0, "m", &[], IDLE);
    let id = created["id"].as_str().unwrap();
    cluster.cli(0, &["leave", "--yes"]).expect(5, &["the only copy of image", "--force"]);
    cluster.cli(0, &["leave", "--force"]).expect(2, &["confirmation", "--yes"]);
    assert_eq!(cluster.supervisor_hosts(id), [0_usize]);
    cluster.cli(0, &["leave", "--force", "--yes"]).expect(0, &["destroyed the cluster"]);
    assert_eq!(cluster.wait_exit(0), 0);
    assert!(cluster.supervisor_hosts(id).is_empty(), "the machine is still running");
    assert!(cluster.lab.host(0).data_dir.join("machines").join(id).exists(), "the disk is preserved");
    cluster.run_failing_daemon(0, &["start"]).expect(4, &["has left or was removed"]);
}
