//! Automatic machine maintenance: garbage collection, planned downtime, and restart backoff.
#![expect(clippy::disallowed_methods, reason = "looks at the disks and control groups of nodes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use smartnode_lab::processes;
use smartnode_tests::machines::{COUNTER, HEARTBEAT, IDLE, IMAGE, is_running, owner, pid};
use smartnode_tests::shared::SharedCluster;
use smartnode_tests::{Cluster, poll};

/// Lists all files below a directory, recursively.
fn list_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.path() {
            path if path.is_dir() => found.extend(list_files(&path)),
            path => found.push(path),
        }
    }
    found
}

/// The machine's cgroup in the v1 freezer hierarchy.
fn freezer_cgroup(id: &str) -> Option<PathBuf> {
    let groups = fs::read_dir("/sys/fs/cgroup/freezer").ok()?.flatten();
    groups.map(|prefix| prefix.path().join(id)).find(|group| group.is_dir())
}

fn mount_namespace(process: &Path) -> Option<PathBuf> {
    fs::read_link(process.join("ns/mnt")).ok()
}

/// Whether any process uses the mount namespace.
fn is_in_use(namespace: &Path) -> bool {
    let mut processes = fs::read_dir("/proc").expect("there is /proc").flatten();
    processes.any(|process| mount_namespace(&process.path()).is_some_and(|mounts| mounts == namespace))
}

#[test]
#[ignore = "needs root and namespaces"]
fn leftovers_of_a_crashed_machine_are_removed() {
    let mut cluster = Cluster::with_image(1, "orphan");
    let created = cluster.create_machine(0, "m", &[], IDLE);
    let id = created["id"].as_str().unwrap().to_owned();
    let directory = cluster.lab.host(0).data_dir.join("machines").join(&id);
    let group = freezer_cgroup(&id).expect("this test requires cgroup v1");
    let supervisors = processes::supervisors_of(&directory);
    let old_pid = pid(&created).unwrap().to_string();
    fs::write(group.join("freezer.state"), "FROZEN").unwrap();
    cluster.kill_daemon(0);
    // Kill the supervisor processes together, since a surviving one would stop the machine.
    processes::kill_together(&supervisors);
    // Frozen processes survive SIGKILL. Removing this directory leaves the daemon with no record of them.
    fs::remove_dir_all(&directory).unwrap();
    let namespace = mount_namespace(&Path::new("/proc").join(&old_pid)).expect("a frozen process has its mounts");
    // The kernel would otherwise reuse the namespace's number, possibly for the restarted machine.
    let pinned = fs::File::open(format!("/proc/{old_pid}/ns/mnt")).unwrap();
    assert!(is_in_use(&namespace) && group.exists());
    cluster.start_and_wait(0);
    // The desired state is still running. The next start finds and removes the old frozen cgroup.
    let (again, _) = cluster.wait_machine(0, "m", "runs again", |machine| {
        is_running(machine) && pid(machine).is_some_and(|pid| pid.to_string() != old_pid)
    });
    assert_eq!(again["status"]["restarts"], 0, "no start attempt failed: {again}");
    poll::until_true("its mounts are gone with its processes", || !is_in_use(&namespace));
    drop(pinned);
    cluster.cli(0, &["machine", "delete", "m", "--yes", "--wait"]).ok();
    poll::until_true("its control group is gone", || freezer_cgroup(&id).is_none());
}

#[test]
#[ignore = "needs root and namespaces"]
fn deleted_image_is_collected_and_used_image_stays() {
    let mut cluster = Cluster::with_image(3, "images");
    cluster.cli(0, &["image", "from-host", "other", "/bin/sh", "/bin/ls", "/usr/bin/perl"]).ok();
    let created = cluster.create_machine(0, "m", &[], "echo kept > /kept; while :; do sleep 1; done");
    let origin = owner(&created).unwrap();
    let images: Vec<PathBuf> = (0..3).map(|at| cluster.lab.host(at).data_dir.join("images")).collect();
    let count = |what: &str| -> Vec<usize> {
        images.iter().map(|images| fs::read_dir(images.join(what)).map_or(0, Iterator::count)).collect()
    };
    poll::until_true("each node has both", || count("manifests") == [2, 2, 2]);
    let chunks = |at: usize| list_files(&images[at].join("chunks")).len();
    let before: Vec<usize> = (0..3).map(chunks).collect();
    // A restarted daemon must not garbage-collect the images of its machines.
    cluster.restart(origin);
    cluster.cli(origin, &["image", "delete", "other", "--yes"]).ok();
    poll::until_true("one image is left", || count("manifests") == [1, 1, 1]);
    poll::until_true("its chunks are gone", || (0..3).all(|at| chunks(at) < before[at]));
    poll::until_true("its files are gone", || count("rootfs").iter().all(|n| *n <= 1));
    let (after, _) = cluster.wait_running_on(origin, "m", origin);
    assert_eq!(pid(&after), pid(&created));
    cluster.cli(0, &["machine", "restart", "m", "--wait"]).ok();
    assert_eq!(cluster.exec(0, "m", &["/bin/cat", "/kept"]).ok().stdout, "kept\n");

    cluster.cli(0, &["machine", "delete", "m", "--yes", "--wait"]).ok();
    cluster.cli(0, &["image", "delete", IMAGE, "--yes"]).ok();
    poll::until_true("no chunk is left", || (0..3).all(|at| chunks(at) == 0));
    poll::until_true("no image is left", || count("manifests") == [0; 3] && count("rootfs") == [0; 3]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn exclusive_machine_keeps_running_during_announced_stop() {
    let mut cluster = Cluster::with_image(3, "absent");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    // Announce a downtime far longer than the test deadline, so that no wait below can succeed merely because the
    // downtime expired.
    cluster.cli(origin, &["stop", "--absence", "30m"]).ok();
    assert_eq!(cluster.wait_exit(origin), 0);
    poll::holds_for("the machine stays on its node", Duration::from_secs(12), || {
        cluster.inspect(other, "m").is_none_or(|machine| owner(&machine) == Some(origin))
    });
    cluster.start_and_wait(origin);
    let absent = |cluster: &Cluster| {
        let node = cluster.cli(origin, &["node", "inspect", &format!("n{}", origin + 1), "-o", "json"]);
        node.code != 0 || node.stdout.contains("absent_until_ms")
    };
    poll::until_true("the absence is ended", || !absent(&cluster));
    let count = cluster.heartbeats(origin, &id).len();
    poll::until_true("heartbeats continue", || cluster.heartbeats(origin, &id).len() > count + 20);
    let (after, _) = cluster.wait_running_on(origin, "m", origin);
    assert_eq!((pid(&after), &after["placement"]["epoch"]), (pid(&created), &created["placement"]["epoch"]), "{after}");
    let beats = cluster.heartbeats(origin, &id);
    let gap = beats.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    assert!(gap < 150, "the machine paused for {gap} centiseconds");

    // The absence has ended, so the normal lease applies again: in a partition the machine freezes long before the
    // announced 30 minutes.
    cluster.isolate(origin);
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    eprintln!("runs elsewhere after {took:?}");
    poll::until_true("heartbeats start on the new node", || cluster.heartbeats(next, &id).len() > 5);
    let (last, first) = (*cluster.heartbeats(origin, &id).last().unwrap(), cluster.heartbeats(next, &id)[0]);
    assert!(last < first, "last heartbeat on the old node at {last}, first on the new node at {first} (centiseconds)");
}

#[test]
#[ignore = "needs root and namespaces"]
fn expired_absence_freezes_machine_before_failover() {
    let mut cluster = Cluster::with_image(3, "late");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    cluster.cli(origin, &["stop", "--absence", "15s"]).ok();
    assert_eq!(cluster.wait_exit(origin), 0);
    let stopped = *cluster.heartbeats(origin, &id).last().unwrap();
    let (next, _) = cluster.wait_elsewhere(other, "m", origin);
    poll::until_true("heartbeats start on the new node", || cluster.heartbeats(next, &id).len() > 5);
    let (last, first) = (*cluster.heartbeats(origin, &id).last().unwrap(), cluster.heartbeats(next, &id)[0]);
    assert!(last < first, "last heartbeat on the old node at {last}, first on the new node at {first} (centiseconds)");
    assert!(last - stopped > 1_000, "heartbeats lasted {} centiseconds of a 15 s absence", last - stopped);
    cluster.start_and_wait(origin);
    assert_eq!(cluster.expect_single_instance(other, "m"), next);
    assert_eq!(cluster.heartbeats(origin, &id).last().copied().unwrap_or(last), last, "the old instance kept running");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_stopped_machine_is_moved_with_its_disk() {
    let cluster = SharedCluster::attach();
    cluster.pack_image(0);
    let created = cluster.create_machine(0, "count", &[], COUNTER);
    let from = owner(&created).unwrap();
    let to = cluster.other_than(&[from]);
    poll::until_true("the counter advances", || cluster.counter_values(0, "count").len() > 5);
    cluster.cli(0, &["machine", "stop", "count", "--wait"]).ok();
    let disk = |at: usize| cluster.lab.host(at).data_dir.join("machines").join(created["id"].as_str().unwrap());
    let last = fs::read_to_string(disk(from).join("upper/count")).unwrap().lines().count() as u64;
    cluster.cli(0, &["machine", "move", "count", "--to", &format!("n{}", to + 1), "--wait"]).ok();
    poll::until_true("the source has cleaned up", || !disk(from).exists());
    poll::until_true("nothing is staged", || {
        let staged = fs::read_dir(cluster.lab.host(to).data_dir.join("staging")).map_or(0, Iterator::count);
        staged == 0
    });
    assert!(disk(to).join("upper/count").exists());
    cluster.cli(0, &["machine", "start", "count", "--wait"]).ok();
    cluster.expect_count_past(0, "count", last);
    assert_eq!(cluster.expect_single_instance(0, "count"), to);
}

#[test]
#[ignore = "needs root and namespaces"]
fn repeated_supervisor_loss_restarts_with_backoff() {
    let cluster = Cluster::with_image(1, "patience");
    let created = cluster.create_machine(0, "m", &[], IDLE);
    let directory = cluster.lab.host(0).data_dir.join("machines").join(created["id"].as_str().unwrap());
    for attempt in 1..=5u64 {
        let (before, _) = cluster.wait_machine(0, "m", "runs", is_running);
        let killed = std::time::Instant::now();
        processes::supervisors_of(&directory).into_iter().for_each(processes::kill);
        if attempt == 5 {
            // The restart delay starts at 100 ms and doubles each time, so it is now 1.6 s. During the delay, the
            // status shows the reason.
            let shows_backoff = |machine: &serde_json::Value| {
                let why = machine["status"]["reason"].as_str().unwrap_or_default();
                machine["status"]["state"] == "restarting" && why.contains("killed") && why.contains("restart 5 in")
            };
            cluster.wait_machine(0, "m", "reports the restart delay", shows_backoff);
        }
        let is_restarted = |machine: &serde_json::Value| is_running(machine) && pid(machine) != pid(&before);
        let (machine, _) = cluster.wait_machine(0, "m", "runs again", is_restarted);
        let took = killed.elapsed();
        assert_eq!(machine["status"]["restarts"].as_u64(), Some(attempt), "{machine}");
        assert!(attempt < 5 || took > Duration::from_millis(900), "the start {attempt} came after {took:?}");
    }
    // A machine that waits for its next start can be deleted.
    processes::supervisors_of(&directory).into_iter().for_each(processes::kill);
    cluster.cli(0, &["machine", "delete", "m", "--yes", "--wait"]).ok();
}
