//! Acknowledged writes survive the death of a leader or a majority.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;

use fabric::testing::deadline;
use serde_json::Value;
use smartnode_tests::machines::{COUNTER, IDLE, owner};
use smartnode_tests::{Cluster, http, poll};

/// Number of acknowledged writes per test.
const WRITES: u64 = 1_000;

fn label_patch(at: u64) -> String {
    format!(r#"{{"labels":{{"n":"{at}"}}}}"#)
}

#[test]
#[ignore = "needs root and namespaces"]
fn writes_continue_after_leader_death() {
    let mut cluster = Cluster::new(3, "lead");
    let leader = cluster.leader(0);
    let other = cluster.other_than(&[leader]);
    cluster.kill_daemon(leader);
    // An attempt that times out may still be applied.
    let create = ["tenant", "create", "later", "--timeout", "10s", "--idempotency-key", "later"];
    let written = || (cluster.cli_stale(other, &create).code == 0).then_some(());
    let ((), took) = poll::until("a write is acknowledged", written);
    eprintln!("the next write after {took:?}");
    cluster.start_and_wait(leader);
    cluster.wait_members(3);
    let exists = || cluster.cli(leader, &["tenant", "inspect", "later"]).code == 0;
    poll::until_true("the old leader has it", exists);
    cluster.cli(leader, &["status", "--wait-tolerance", "1"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn cluster_survives_majority_loss_and_full_restart() {
    let mut cluster = Cluster::with_image(3, "major");
    let created = cluster.create_machine(0, "m", &[], IDLE);
    let node = owner(&created).unwrap();
    let others: Vec<usize> = (0..3).filter(|at| *at != node).collect();
    cluster.use_stale_reads();
    others.iter().for_each(|at| cluster.kill_daemon(*at));
    // Reads still work. Writes are refused with the reason.
    assert_eq!(cluster.inspect(node, "m").unwrap()["id"], created["id"]);
    let refused = cluster.cli(node, &["tenant", "create", "lost"]);
    assert!(matches!(refused.code, 6 | 7), "{refused:?}");
    others.iter().for_each(|at| cluster.start(*at));
    others.iter().for_each(|at| cluster.wait_ready(*at));
    let written = || cluster.cli(node, &["tenant", "create", "found"]).code;
    poll::until_true("writes are back", || matches!(written(), 0 | 5));

    (0..3).for_each(|at| cluster.kill_daemon(at));
    (0..3).for_each(|at| cluster.start(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    cluster.wait_members(3);
    cluster.cli(0, &["status", "--wait-tolerance", "1"]).ok();
    // Use a linearizable read, which must include the acknowledged write. A plain read may be stale.
    let socket = cluster.lab.host(1).admin_socket();
    let read = || http::request(&socket, "GET", "/v1/tenants/found?consistency=linearizable", &[], "");
    let (found, _) = poll::until("n2 has a leader", || Some(read()).filter(|it| !matches!(it.status, 503 | 504)));
    assert_eq!(found.status, 200, "{found:?}");
    assert_eq!(cluster.expect_single_instance(2, "m"), node);
    let after = cluster.inspect(0, "m").unwrap();
    assert_eq!(after["status"]["pid"], created["status"]["pid"], "the machine kept running");
}

/// Sets a label to each value from 1 to `WRITES`, retrying each write until it is acknowledged. Returns the last value.
fn write_labels(socket: std::path::PathBuf, progress: mpsc::Sender<u64>) -> u64 {
    let path = "/v1/tenants/default/machines/m";
    let mut at = 1;
    while at <= WRITES {
        // A write without a response is retried with the same key, since it may have been applied.
        let key = format!("Idempotency-Key: write-{at}");
        if http::request(&socket, "PATCH", path, &[&key], &label_patch(at)).status == 200 {
            let _ = progress.send(at);
            at += 1;
        }
    }
    WRITES
}

#[test]
#[ignore = "needs root and namespaces"]
fn no_acknowledged_write_is_lost_with_its_leader() {
    let mut cluster = Cluster::with_image(3, "write");
    cluster.create_machine(0, "m", &[], IDLE);
    let leader = cluster.leader(0);
    let other = cluster.other_than(&[leader]);
    let socket = cluster.lab.host(other).admin_socket();
    let before = cluster.inspect(other, "m").unwrap()["revision"].as_u64().unwrap();
    let (progress, written) = mpsc::channel();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_labels(socket.clone(), progress));
        let reached = |wanted: u64| written.iter().find(|at| *at >= wanted).expect("the writer continues");
        reached(WRITES / 2);
        cluster.kill_daemon(leader);
        // The surviving voters have every acknowledged write, so a linearizable read must include them.
        let acknowledged = written.try_iter().last().unwrap_or(WRITES / 2);
        let read = || {
            let machine =
                http::request(&socket, "GET", "/v1/tenants/default/machines/m?consistency=linearizable", &[], "");
            (machine.status == 200).then(|| machine.json())
        };
        let (machine, _) = poll::until("a linearizable read", read);
        let observed: u64 = machine["spec"]["labels"]["n"].as_str().unwrap().parse().unwrap();
        assert!(observed >= acknowledged, "label {acknowledged} was acknowledged, {observed} is read");
        assert_eq!(writer.join().unwrap(), WRITES);
    });
    cluster.start_and_wait(leader);
    let observed = |at: usize| Some(cluster.inspect(at, "m")?["spec"]["labels"]["n"].as_str()?.parse() == Ok(WRITES));
    for at in 0..3 {
        poll::until("the last label is there", || observed(at).filter(|is| *is));
    }
    // Revisions are log indexes, so the revision must have grown by at least the number of writes.
    let after = cluster.inspect(other, "m").unwrap()["revision"].as_u64().unwrap();
    assert!(after - before >= WRITES, "{WRITES} writes, revisions {before} to {after}");
}

/// Creates tenants sequentially, retrying each with the same idempotency key until it is acknowledged.
fn create_tenants(socket: &std::path::Path, progress: &mpsc::Sender<u64>) {
    for at in 1..=WRITES {
        let key = format!("Idempotency-Key: tenant-{at}");
        let body = format!(r#"{{"name":"t{at}"}}"#);
        let written = || {
            // There is no socket while the daemon is dead.
            let response = http::try_request(socket, "POST", "/v1/tenants", &[&key], &body).ok()?;
            assert!(response.status < 300 || response.status >= 429, "{response:?}");
            (response.status < 300).then_some(())
        };
        poll::until(&format!("tenant {at} is created"), written);
        let _ = progress.send(at);
    }
}

fn tenant_numbers(cluster: &Cluster, at: usize) -> BTreeSet<u64> {
    let list = cluster.cli(at, &["tenant", "list", "-o", "name"]).stdout;
    list.lines().filter_map(|name| name.strip_prefix('t')?.parse().ok()).collect()
}

#[test]
#[ignore = "needs root and namespaces"]
fn no_acknowledged_write_is_lost_when_all_are_killed_at_once() {
    let mut cluster = Cluster::new(3, "allat");
    let socket = cluster.lab.host(1).admin_socket();
    let (progress, written) = mpsc::channel();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| create_tenants(&socket, &progress));
        for round in 1..=2 {
            written.iter().find(|at| *at >= round * WRITES / 3).expect("the writer continues");
            (0..3).for_each(|at| cluster.kill_daemon(at));
            let acknowledged = written.try_iter().last().unwrap_or(round * WRITES / 3);
            (0..3).for_each(|at| cluster.start(at));
            (0..3).for_each(|at| cluster.wait_ready(at));
            for at in 0..3 {
                let missing = || {
                    let present = tenant_numbers(&cluster, at);
                    (1..=acknowledged).find(|number| !present.contains(number))
                };
                poll::until_or(|| missing().is_none().then_some(()), || format!("n{}: {:?}", at + 1, missing()));
            }
        }
        writer.join().unwrap();
    });
    let all: BTreeSet<u64> = (1..=WRITES).collect();
    for at in 0..3 {
        poll::until_true("all thousand are there", || tenant_numbers(&cluster, at) == all);
    }
    cluster.wait_tolerance(0);
}

/// The node that is killed while a machine moves.
#[derive(Clone, Copy, PartialEq)]
enum Victim {
    Source,
    Destination,
    Leader,
}

/// The externally visible phases of a move. The tests kill a node in each.
const PHASES: [&str; 5] = ["preflight", "sync", "stop", "switch", "start"];

/// Number of moves that are tried for each phase, since a short phase may be missed between two checks.
const ATTEMPTS_PER_PHASE: usize = 5;

/// For each phase, starts a move, kills a daemon in that phase and restarts it. The volume has copies on both other
/// nodes, so the victim always holds its data.
fn kill_during_moves(victim: Victim, tag: &str) {
    let mut cluster = Cluster::with_image(3, tag);
    cluster.cli(0, &["volume", "create", "data", "--size", "64MiB", "--copies", "2", "--every", "1s"]).ok();
    let created = cluster.create_machine(0, "m", &["--restart", "always", "--volume", "data:/data"], COUNTER);
    cluster.exec(0, "m", &["/bin/dd", "if=/dev/urandom", "of=/blob", "bs=1048576", "count=32"]).ok();
    let mut from = owner(&created).unwrap();
    for phase in PHASES {
        let hit = (0..ATTEMPTS_PER_PHASE).any(|_| {
            let (killed_in, on) = move_with_kill(&mut cluster, victim, phase, from);
            from = on;
            killed_in == phase
        });
        assert!(hit, "all {ATTEMPTS_PER_PHASE} moves passed {phase} between polls");
    }
}

/// Runs one move away from `from`. Returns the phase in which the node was killed, and the machine's final node.
fn move_with_kill(cluster: &mut Cluster, victim: Victim, phase: &str, from: usize) -> (String, usize) {
    let last = *cluster.counter_values(from, "m").last().expect("the counter has a value");
    let word = format!("{last} {phase}\n");
    cluster.exec(from, "m", &["/bin/sh", "-c", &format!("echo '{last} {phase}' >> /data/words")]).ok();
    let leader = cluster.leader(from);
    let to = cluster.other_than(&if victim == Victim::Leader { vec![from] } else { vec![from, leader] });
    let target = match victim {
        Victim::Source => from,
        Victim::Destination => to,
        Victim::Leader => leader,
    };
    let observer = cluster.other_than(&[target]);
    let killed_in = kill_in_phase(cluster, phase, observer, target, to);
    cluster.start_and_wait(target);
    cluster.wait_members(3);
    let settled = |machine: &Value| machine["placement"]["moving_to"].is_null();
    cluster.wait_machine(observer, "m", "is settled", settled);
    let on = cluster.expect_single_instance(observer, "m");
    eprintln!("killed in phase {killed_in}: it ended on n{}, from n{} towards n{}", on + 1, from + 1, to + 1);
    assert!(on == from || on == to, "n{} is neither end", on + 1);
    cluster.expect_count_past(observer, "m", last + 10);
    let words = cluster.exec(observer, "m", &["/bin/cat", "/data/words"]).ok().stdout;
    assert!(words.ends_with(&word), "its volume has {words:?}, and not {word:?}");
    (killed_in, on)
}

/// Starts a move through `observer`, and kills `target` once the move has reached or passed `phase`. Returns the last
/// observed phase.
fn kill_in_phase(cluster: &mut Cluster, phase: &str, observer: usize, target: usize, to: usize) -> String {
    let name = format!("n{}", to + 1);
    let started = cluster.cli(observer, &["machine", "move", "m", "--to", &name, "-o", "json"]).ok().json();
    let path = format!("/v1/operations/{}", started["id"].as_str().expect("an operation has an id"));
    let socket = cluster.lab.host(observer).admin_socket();
    let index_of = |name: &str| PHASES.iter().position(|phase| *phase == name);
    let reached = || {
        let operation: Value = serde_json::from_str(&http::get(&socket, &path)?).ok()?;
        let current = operation["phase"].as_str()?.to_owned();
        let finished = operation["state"] != "running";
        (finished || index_of(&current) >= index_of(phase)).then_some(current)
    };
    let message = || format!("the move reaches {phase}");
    let (last_phase, _) = poll::until_every(Duration::from_millis(1), deadline(), reached, message);
    cluster.kill_daemon(target);
    last_phase
}

#[test]
#[ignore = "needs root and namespaces"]
fn moves_survive_source_death_in_every_phase() {
    kill_during_moves(Victim::Source, "mvsrc");
}

#[test]
#[ignore = "needs root and namespaces"]
fn moves_survive_destination_death_in_every_phase() {
    kill_during_moves(Victim::Destination, "mvdst");
}

#[test]
#[ignore = "needs root and namespaces"]
fn moves_survive_leader_death_in_every_phase() {
    kill_during_moves(Victim::Leader, "mvlead");
}
