//! Tests how machines behave when the daemon, their supervisor or the whole host fails.
#![expect(clippy::disallowed_methods, reason = "reads the disk of a machine that does not run")]

use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_lab::processes;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{HEARTBEAT, IDLE, owner, pid};
use smartnode_tests::{Cluster, poll};

/// Longest gap between heartbeats of an unfrozen machine, in hundredths of a second.
const HEARTBEAT_GAP_MAX: u64 = 300;
const HANG_DURATION: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs root and namespaces"]
fn daemon_restart_does_not_affect_machines() {
    let mut cluster = Cluster::with_image(3, "back");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let id = created["id"].as_str().unwrap().to_owned();
    let (origin, process, epoch) = (owner(&created).unwrap(), pid(&created), created["placement"]["epoch"].clone());
    cluster.restart(origin);
    cluster.wait_members(3);
    let (after, _) = cluster.wait_running_on(origin, "m", origin);
    assert_eq!((pid(&after), &after["placement"]["epoch"]), (process, &epoch), "{after}");
    assert_eq!(cluster.expect_single_instance(origin, "m"), origin);
    assert_eq!(cluster.exec(cluster.other_than(&[origin]), "m", &["/bin/sh", "-c", "exit 3"]).code, 3);

    // A graceful stop announces the downtime, so the machine must not fail over even after the node is detected as
    // down.
    cluster.cli(origin, &["stop"]).ok();
    assert_eq!(cluster.wait_exit(origin), 0);
    let other = cluster.other_than(&[origin]);
    cluster.wait_alive(other, 2);
    poll::holds_for("the machine stays on its node", Duration::from_secs(8), || {
        cluster.inspect(other, "m").is_none_or(|machine| owner(&machine) == Some(origin))
    });
    cluster.start_and_wait(origin);
    let (after, _) = cluster.wait_running_on(origin, "m", origin);
    assert_eq!((pid(&after), &after["placement"]["epoch"]), (process, &epoch), "{after}");
    let beats = cluster.heartbeats(origin, &id);
    let pause = beats.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    assert!(pause < HEARTBEAT_GAP_MAX, "it paused for {pause} hundredths of a second");
    assert!(
        (0..3).filter(|at| *at != origin).all(|at| cluster.heartbeats(at, &id).is_empty()),
        "the machine ran on another node"
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_restarts_after_its_supervisor_dies() {
    let cluster = Cluster::with_image(1, "super");
    let created = cluster.create_machine(0, "m", &[], IDLE);
    let directory = cluster.lab.host(0).data_dir.join("machines").join(created["id"].as_str().unwrap());
    let supervisors = processes::supervisors_of(&directory);
    assert!(!supervisors.is_empty());
    supervisors.into_iter().for_each(processes::kill);
    let restarted = |machine: &serde_json::Value| {
        smartnode_tests::machines::is_running(machine) && pid(machine).is_some() && pid(machine) != pid(&created)
    };
    cluster.wait_machine(0, "m", "runs again", restarted);
    assert_eq!(cluster.expect_single_instance(0, "m"), 0);
    cluster.exec(0, "m", &["/bin/true"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn restart_never_machine_fails_on_supervisor_loss_until_started() {
    let cluster = Cluster::with_image(1, "never");
    let created = cluster.create_machine(0, "m", &["--restart", "never"], IDLE);
    let directory = cluster.lab.host(0).data_dir.join("machines").join(created["id"].as_str().unwrap());
    let supervisors = processes::supervisors_of(&directory);
    assert!(!supervisors.is_empty());
    supervisors.into_iter().for_each(processes::kill);
    let failed =
        |machine: &serde_json::Value| machine["status"]["state"] == "failed" && machine["desired"] == "running";
    cluster.wait_machine(0, "m", "has failed", failed);
    poll::holds_for("the machine stays failed", Duration::from_secs(4), || {
        cluster.inspect(0, "m").is_none_or(|m| failed(&m))
    });
    // `machine start` must restart the failed machine, even though its desired state is already `running`.
    cluster.cli(0, &["machine", "start", "m", "--wait"]).ok();
    assert_eq!(cluster.expect_single_instance(0, "m"), 0);
    // Simulate a host shutdown by sending SIGTERM to all supervisors. Only the machine without `--restart never` comes
    // back.
    let always = cluster.create_machine(0, "always", &[], IDLE);
    let machines = cluster.lab.host(0).data_dir.join("machines");
    for supervisor in processes::supervisors_of(&machines) {
        // The list includes log writers, which may already have exited with their supervisor.
        assert!(matches!(kill(Pid::from_raw(supervisor), Signal::SIGTERM), Ok(()) | Err(Errno::ESRCH)));
    }
    cluster.wait_machine(0, "m", "has failed", failed);
    cluster.wait_machine(0, "always", "runs again", |machine| {
        machine["status"]["state"] == "running" && pid(machine) != pid(&always)
    });
    poll::holds_for("the other machine stays failed", Duration::from_secs(4), || {
        cluster.inspect(0, "m").is_none_or(|m| failed(&m))
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_of_dead_host_fails_over_and_runs_once() {
    let mut cluster = Cluster::with_image(3, "host");
    let created = cluster.create_machine(0, "m", &[], "echo once > /mark; while :; do sleep 1; done");
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    cluster.kill_host(origin);
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    eprintln!("runs elsewhere after {took:?}");
    wait_eq("once\n", || cluster.exec(other, "m", &["/bin/cat", "/mark"]).stdout);
    let machine = cluster.inspect(other, "m").unwrap();
    assert_eq!(machine["placement"]["fresh"], true, "{machine}");
    cluster.start_and_wait(origin);
    cluster.wait_members(3);
    poll::until_true("the old disk is quarantined", || cluster.has_quarantined(origin, &id));
    assert_eq!(cluster.expect_single_instance(origin, "m"), next);
    poll::holds_for("one copy runs", Duration::from_secs(3), || cluster.supervisor_hosts(&id) == [next]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn dead_hosts_disk_is_quarantined_even_after_later_moves() {
    let mut cluster = Cluster::with_image(3, "since");
    let created = cluster.create_machine(0, "m", &[], "echo once > /mark; while :; do sleep 1; done");
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    cluster.kill_host(origin);
    let (next, _) = cluster.wait_elsewhere(other, "m", origin);
    let last = cluster.other_than(&[origin, next]);
    cluster.cli(next, &["machine", "move", "m", "--to", &format!("n{}", last + 1), "--wait"]).ok();
    // The source of a completed move deletes its disk instead of quarantining it.
    let disk = cluster.lab.host(next).data_dir.join("machines").join(&id);
    poll::until_true("the moved copy is gone", || !disk.exists());
    assert!(!cluster.has_quarantined(next, &id));
    cluster.start_and_wait(origin);
    cluster.wait_members(3);
    poll::until_true("the old disk is quarantined", || cluster.has_quarantined(origin, &id));
    assert_eq!(cluster.expect_single_instance(origin, "m"), last);
}

/// The earliest heartbeat on any host other than `origin`.
fn first_heartbeat_elsewhere(cluster: &Cluster, id: &str, origin: usize) -> u64 {
    let hosts = (0..cluster.lab.hosts().len()).filter(|at| *at != origin);
    hosts.flat_map(|at| cluster.heartbeats(at, id)).min().expect("a heartbeat on another node")
}

/// Asserts that the last heartbeat on `origin` precedes all heartbeats elsewhere, and returns its time.
fn expect_no_overlap(cluster: &Cluster, id: &str, origin: usize) -> u64 {
    let (last, first) =
        (*cluster.heartbeats(origin, id).last().unwrap(), first_heartbeat_elsewhere(cluster, id, origin));
    assert!(last < first, "last heartbeat on the old node at {last}, first on the new node at {first} (centiseconds)");
    last
}

#[test]
#[ignore = "needs root and namespaces"]
fn exclusive_machine_runs_once_while_its_daemon_is_dead() {
    let mut cluster = Cluster::with_image(3, "alone");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    cluster.kill_daemon(origin);
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    eprintln!("runs elsewhere after {took:?}");
    poll::until_true("heartbeats start on the new node", || cluster.heartbeats(next, &id).len() > 20);
    // The supervisor is alive and has frozen the machine by itself.
    let last = expect_no_overlap(&cluster, &id, origin);
    cluster.start_and_wait(origin);
    cluster.wait_members(3);
    poll::until_true("the old disk is quarantined", || cluster.has_quarantined(origin, &id));
    assert_eq!(cluster.expect_single_instance(origin, "m"), next);
    assert_eq!(cluster.heartbeats(origin, &id).last(), Some(&last), "the old instance kept running after the failover");
}

#[test]
#[ignore = "needs root and namespaces"]
fn exclusive_machine_never_runs_twice_in_a_partition() {
    let cluster = Cluster::with_image(3, "excl");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    // As a control, add a non-exclusive machine. It is expected to run on two hosts at once, which shows that the test
    // can detect an overlap.
    let control = cluster.create_machine(0, "control", &[], HEARTBEAT);
    cluster.cli(0, &["machine", "move", "control", "--to", &format!("n{}", origin + 1), "--wait"]);
    cluster.wait_running_on(0, "control", origin);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    let other = cluster.other_than(&[origin]);
    cluster.isolate(origin);
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    eprintln!("runs elsewhere after {took:?}");
    poll::until_true("heartbeats start on the new node", || cluster.heartbeats(next, &id).len() > 20);
    let last = expect_no_overlap(&cluster, &id, origin);
    let control = control["id"].as_str().unwrap();
    let (elsewhere, _) = cluster.wait_elsewhere(other, "control", origin);
    poll::until("the non-exclusive machine runs twice", || {
        let first = *cluster.heartbeats(elsewhere, control).first()?;
        cluster.heartbeats(origin, control).last().filter(|last| **last > first).map(drop)
    });
    cluster.heal();
    cluster.wait_members(3);
    poll::until_true("the old disk is quarantined", || cluster.has_quarantined(origin, &id));
    assert_eq!(cluster.expect_single_instance(origin, "m"), next);
    assert_eq!(
        cluster.heartbeats(origin, &id).last(),
        Some(&last),
        "the old instance kept running after the partition"
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn exclusive_machine_freezes_without_quorum_and_resumes() {
    let mut cluster = Cluster::with_image(3, "pause");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let others: Vec<usize> = (0..3).filter(|at| *at != origin).collect();
    others.iter().for_each(|at| cluster.kill_daemon(*at));
    let count = |cluster: &Cluster| cluster.heartbeats(origin, &id).len();
    // Heartbeats come every 50 ms and polls are at least 20 ms apart, so 30 unchanged polls mean that the machine is
    // frozen.
    let (mut last, mut unchanged) = (count(&cluster), 0);
    poll::until_true("the machine freezes", || {
        let now = count(&cluster);
        unchanged = if now == last { unchanged + 1 } else { 0 };
        last = now;
        unchanged > 30
    });
    let frozen = count(&cluster);
    others.iter().for_each(|at| cluster.start(*at));
    let (after, _) = cluster.wait_running_on(origin, "m", origin);
    assert_eq!(pid(&after), pid(&created), "paused, not killed");
    poll::until_true("heartbeats continue", || count(&cluster) > frozen + 10);
    assert_eq!(cluster.expect_single_instance(origin, "m"), origin);
}

#[test]
#[ignore = "needs root and namespaces"]
fn hung_daemon_causes_no_second_owner() {
    let cluster = Cluster::with_image(3, "hang");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    cluster.lab.signal_daemon(origin, Signal::SIGSTOP);
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    poll::holds_for(
        "the machine stays on the new node while the daemon hangs",
        HANG_DURATION.saturating_sub(took),
        || cluster.inspect(other, "m").is_none_or(|machine| owner(&machine) == Some(next)),
    );
    cluster.lab.signal_daemon(origin, Signal::SIGCONT);
    cluster.wait_members(3);
    assert_eq!(cluster.expect_single_instance(other, "m"), next);
    expect_no_overlap(&cluster, &id, origin);
}

#[test]
#[ignore = "needs root and namespaces"]
fn exited_machine_stays_down_until_started() {
    let mut cluster = Cluster::with_image(3, "ended");
    let script = "echo ran >> /runs; while ! [ -e /go ]; do sleep 0.05; done; exit 4";
    let created = cluster.create_machine(0, "once", &["--restart", "never"], script);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    // Ignore the result: the machine's exit may also kill this command.
    cluster.exec(0, "once", &["/bin/sh", "-c", ": > /go"]);
    let has_exited = |machine: &serde_json::Value| {
        machine["status"]["state"] == "exited" && machine["status"]["exit_code"] == 4 && machine["desired"] == "stopped"
    };
    cluster.wait_machine(0, "once", "is reported as exited", has_exited);
    let listed = cluster.cli(0, &["machine", "list", "--state", "exited"]).ok().stdout;
    assert!(listed.contains("once") && listed.contains("exited with code 4"), "{listed}");

    // Moving the exited machine does not start it.
    let to = cluster.other_than(&[origin]);
    cluster.create_machine(0, "other", &[], IDLE);
    for name in ["once", "other"] {
        let there = cluster.inspect(0, name).is_some_and(|machine| owner(&machine) == Some(to));
        if !there {
            cluster.cli(0, &["machine", "move", name, "--to", &format!("n{}", to + 1), "--wait"]).ok();
        }
    }
    cluster.wait_running_on(0, "other", to);
    cluster.wait_machine(0, "once", "is still exited after the move", |machine| {
        has_exited(machine) && owner(machine) == Some(to)
    });
    assert_eq!(cluster.supervisor_hosts(&id), Vec::<usize>::new());
    let runs = cluster.lab.host(to).data_dir.join("machines").join(&id).join("upper/runs");
    assert_eq!(std::fs::read_to_string(runs).unwrap(), "ran\n", "the machine ran only on the first node");

    // When the node dies, the running machine fails over but the exited one does not.
    cluster.kill_host(to);
    let at = cluster.other_than(&[to]);
    cluster.wait_elsewhere(at, "other", to);
    poll::holds_for("the machine is not restarted", Duration::from_secs(8), || {
        cluster.supervisor_hosts(&id).is_empty()
            && cluster.inspect(at, "once").is_none_or(|machine| has_exited(&machine))
    });
    assert!(
        cluster.inspect(at, "once").is_some_and(|machine| has_exited(&machine)),
        "the machine is reported as exited"
    );
    // The exited machine runs again once a user starts it.
    cluster.cli(at, &["machine", "start", "once", "--wait"]).ok();
    assert_ne!(cluster.expect_single_instance(at, "once"), to);
}

#[test]
#[ignore = "needs root and namespaces"]
fn waiting_reason_is_shown_until_node_returns() {
    let mut cluster = Cluster::with_image(3, "waits");
    let created = cluster.create_machine(0, "m", &["--node", "n2"], IDLE);
    cluster.kill_daemon(1);
    let waits = |machine: &serde_json::Value| machine["waiting"].as_str().is_some_and(|why| why.contains("n2"));
    cluster.wait_machine(0, "m", "waits for n2", waits);
    cluster.start_and_wait(1);
    let runs = |machine: &serde_json::Value| pid(machine) == pid(&created) && machine.get("waiting").is_none();
    cluster.wait_machine(0, "m", "keeps running with no waiting reason", runs);
}

#[test]
#[ignore = "needs root and namespaces"]
fn hung_supervisor_in_partition_causes_no_second_owner() {
    let cluster = Cluster::with_image(3, "stuck");
    let created = cluster.create_machine(0, "m", &["--exclusive"], HEARTBEAT);
    let (id, origin) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let other = cluster.other_than(&[origin]);
    poll::until_true("heartbeats start", || cluster.heartbeats(origin, &id).len() > 5);
    let supervisors = processes::supervisors_of(&cluster.lab.host(origin).data_dir.join("machines").join(&id));
    // Take the lowest pid: the other process is the supervisor's child, the log writer.
    let supervisor = *supervisors.iter().min().expect("a supervisor");
    cluster.isolate(origin);
    kill(Pid::from_raw(supervisor), Signal::SIGSTOP).expect("SIGSTOP");
    let (next, took) = cluster.wait_elsewhere(other, "m", origin);
    eprintln!("runs elsewhere after {took:?}");
    poll::until_true("heartbeats start on the new node", || cluster.heartbeats(next, &id).len() > 20);
    let last = expect_no_overlap(&cluster, &id, origin);
    // The supervisor was suspended, so it must have been the daemon that stopped the machine.
    let message = "was still running when its lease expired";
    assert!(cluster.log(origin).contains(message), "the daemon did not fence it");
    cluster.heal();
    cluster.wait_members(3);
    poll::until_true("the old disk is quarantined", || cluster.has_quarantined(origin, &id));
    assert_eq!(cluster.expect_single_instance(origin, "m"), next);
    assert_eq!(
        cluster.heartbeats(origin, &id).last(),
        Some(&last),
        "the old instance kept running after the partition"
    );
}
