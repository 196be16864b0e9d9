//! A bill never falls and never counts a machine twice. It marks its gaps, and accepts credits.

use std::time::SystemTime;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, is_running, owner};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

fn report(cluster: &Cluster, at: usize) -> Value {
    poll::until("the node reports usage", || cluster.get_stale(at, "/v1/usage")).0
}

/// A meter's quantity in seconds, or in GiB-seconds.
fn seconds(report: &Value, name: &str, meter: &str) -> f64 {
    let lines = report["lines"].as_array().unwrap().iter();
    let matching = lines.filter(|line| line["name"] == name && line["meter"] == meter);
    matching.map(|line| line["quantity"].as_f64().unwrap() * 3_600.0).sum()
}

fn gap(report: &Value, cause: &str) -> Option<Value> {
    report["gaps"].as_array()?.iter().find(|gap| gap["cause"] == cause).cloned()
}

#[test]
#[ignore = "needs root and namespaces"]
fn lost_leader_withdraws_no_usage_and_its_gap_can_be_credited() {
    let mut cluster = Cluster::new(3, "lostbill");
    let acme = Tenant::create(&cluster, "acme", "");
    cluster.run_ok("price set disk=1EUR");
    acme.cli("volume create data --size 64m --copies 0").ok();
    // A volume takes up space only after its first mount.
    acme.create_machine("filler", "--volume data:/data --wait", IDLE).ok();
    acme.cli("machine delete filler --yes --wait").ok();
    let add = "credit add 1,234.50 --reason outage --tenant acme --idempotency-key refund -o name";
    let id = cluster.run_ok(add).stdout;
    assert_eq!(cluster.run_ok(add).stdout, id);
    acme.cli("credit add 1 --reason mine").expect(4, &[]);
    assert!(acme.cli("usage -o csv").ok().stdout.contains(",acme,credit,outage,"));
    assert!(cluster.run_ok("audit export").stdout.contains("add-credit"));

    let leader = cluster.leader(0);
    let other = (leader + 1) % 3;
    let disk = |cluster: &Cluster| seconds(&report(cluster, other), "data", "disk");
    let (before, _) = poll::until("the volume is metered", || Some(disk(&cluster)).filter(|it| *it > 0.0));
    cluster.kill_host(leader);
    cluster.wait_alive(other, 2);
    let silent = report(&cluster, other);
    assert!(seconds(&silent, "data", "disk") >= before && gap(&silent, "pending").is_some(), "{silent}");
    let remove = format!("node remove n{} --force --yes", leader + 1);
    poll::until_true("the node is removed", || cluster.cli(other, &words(&remove)).code == 0);
    let (lost, _) = poll::until("the gap is final", || gap(&report(&cluster, other), "node-lost"));
    let length_ms = lost["end_ms"].as_u64().unwrap() - lost["start_ms"].as_u64().unwrap();
    assert!(lost["tenant"] == "acme" && length_ms <= 60_000 && disk(&cluster) >= before, "{lost}");

    assert_eq!(report(&cluster, other)["credit_micros"], 1_234_500_000_u64);
    cluster.cli(other, &["credit", "delete", id.trim()]).ok();
    assert_eq!(report(&cluster, other)["credit_micros"], 0);
}

#[test]
#[ignore = "needs root and namespaces"]
fn volume_that_was_lost_with_its_node_is_not_billed() {
    let mut cluster = Cluster::with_image(3, "lostvol");
    for (name, node) in [("kept", "n1"), ("lost", "n3")] {
        cluster.run_ok(&format!("volume create {name} --size 1GiB --copies 0"));
        cluster.create_machine(0, name, &["--node", node, "--volume", &format!("{name}:/data")], IDLE);
    }
    let disk = |cluster: &Cluster, name: &str| seconds(&report(cluster, 0), name, "disk");
    poll::until_true("the volume is metered", || disk(&cluster, "lost") > 0.0);
    cluster.kill_host(2);
    cluster.wait_alive(0, 2);
    poll::until_true("the node is removed", || cluster.cli(0, &words("node remove n3 --force --yes")).code == 0);
    let totals = [(); 2].map(|()| {
        let before = disk(&cluster, "kept");
        poll::until_true("the other volume is metered", || disk(&cluster, "kept") > before + 1.0);
        disk(&cluster, "lost")
    });
    assert!(totals[1] - totals[0] < 0.001, "{totals:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn run_shorter_than_the_sampling_interval_is_billed_in_full() {
    let cluster = Cluster::with_image(1, "brief");
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let start = now();
    cluster.create_machine(0, "job", &[], IDLE);
    poll::until("the machine runs", || cluster.get(0, "/v1/tenants/default/machines/job").filter(is_running));
    let running = now();
    poll::until_true("the machine is metered", || seconds(&report(&cluster, 0), "job", "machine") > 1.0);
    let at_least = now() - running;
    cluster.run_ok("machine delete job --yes --wait");
    let at_most = now() - start;
    let billed = || seconds(&report(&cluster, 0), "job", "machine");
    let (total, _) = poll::until("the end of the run is billed", || Some(billed()).filter(|it| *it >= at_least));
    assert!(total <= at_most, "billed {total} s in {at_most} s");
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_that_fails_over_from_a_cut_off_node_is_billed_once() {
    check_failover_is_billed_once(&Cluster::with_image(3, "twice"), 3);
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_that_fails_over_from_a_cut_off_worker_is_billed_once() {
    let mut cluster = Cluster::with_first_node(2, "twicew");
    let created = cluster.run_ok("token create --role worker -o json").json();
    cluster.join(1, created["token"].as_str().unwrap());
    cluster.wait_alive(0, 2);
    cluster.pack_image(0);
    check_failover_is_billed_once(&cluster, 2);
}

/// Cuts off the last of `nodes` while it runs a machine.
fn check_failover_is_billed_once(cluster: &Cluster, nodes: usize) {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let start = now();
    cluster.create_machine(0, "web", &["--node", &format!("n{nodes}")], IDLE);
    cluster.run_ok("machine update web --node none");
    let machine = |at: usize| cluster.get(at, "/v1/tenants/default/machines/web").filter(is_running);
    let (first, _) = poll::until("the machine runs", || owner(&machine(0)?));
    let other = (first + 1) % nodes;
    let billed = || seconds(&report(cluster, other), "web", "machine");
    poll::until_true("the machine is metered", || billed() > 0.0);

    cluster.isolate(first);
    poll::until("the machine fails over", || owner(&machine(other)?).filter(|at| *at != first));
    let at_failover = billed();
    for more in [10.0, 20.0] {
        poll::until_true("both instances have run for a while", || billed() >= at_failover + more);
    }
    let before = billed();
    cluster.heal();
    cluster.wait_alive(other, nodes);
    poll::until("the old node marks the gap", || gap(&report(cluster, other), "superseded"));
    let after = billed();
    assert!(before <= after && after <= now() - start, "billed {before} s, then {after} s, in {} s", now() - start);
}
