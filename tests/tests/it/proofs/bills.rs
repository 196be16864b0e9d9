//! Bills outlast an upgrade, a partition, the replacement of every voter, and a restore.
#![expect(clippy::disallowed_methods, reason = "writes the audit log to a file")]

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, external_files, poll, smartnode};

/// The lines of one machine in a node's usage report.
fn lines(cluster: &Cluster, at: usize, machine: &str) -> Vec<Value> {
    let report = poll::until("the node reports usage", || cluster.get_stale(at, "/v1/usage")).0;
    report["lines"].as_array().unwrap().iter().filter(|line| line["name"] == machine).cloned().collect()
}

/// Runs a machine on the third node until it has usage.
fn run_machine(cluster: &Cluster, name: &str) {
    cluster.create_machine(0, name, &["--node", "n3"], IDLE);
    poll::until("the machine has usage", || lines(cluster, 2, name).pop());
}

/// Deletes a machine, and returns its lines once its last record has been reported.
fn final_lines(cluster: &Cluster, sink: &WebServer, name: &str) -> Vec<Value> {
    cluster.run_ok(&format!("machine delete {name} --yes --wait"));
    let is_delivered = || sink.accepted().iter().any(|request| request.json()["subject"] == name).then_some(());
    poll::until("the sink receives the record", is_delivered);
    poll::until("the report has the record", || Some(lines(cluster, 2, name)).filter(|it| !it.is_empty())).0
}

fn expect_lines(cluster: &Cluster, at: usize, expected: &[Value]) {
    let found = || lines(cluster, at, expected[0]["name"].as_str().unwrap());
    poll::until_or(|| (found() == expected).then_some(()), || format!("expected {expected:?}, found {:?}", found()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn bills_of_release_0_4_survive_an_upgrade_new_voters_and_a_restore() {
    let mut cluster = Cluster::with_hosts(5, "books");
    let released = cluster.path("released");
    external_files::unpack_release("0673b402", &released);
    (0..3).for_each(|at| cluster.lab.host_mut(at).binary = released.clone());
    cluster.init();
    let token = cluster.create_token(3);
    (1..3).for_each(|at| cluster.join(at, &token));
    cluster.wait_tolerance(0);
    cluster.pack_image(0);
    let sink = WebServer::start(&cluster, None, |_| (200, String::new()));
    cluster.cli(0, &["sink", "create", "books", &sink.url("/"), "--topic", "usage"]).ok();
    ["before", "after"].into_iter().for_each(|name| run_machine(&cluster, name));
    let mut bills = vec![final_lines(&cluster, &sink, "before")];
    let audit = cluster.run_ok("audit export").stdout;

    (0..3).for_each(|at| cluster.stop(at));
    for at in 0..3 {
        cluster.lab.host_mut(at).binary = smartnode();
        cluster.start(at);
    }
    (0..3).for_each(|at| cluster.wait_ready(at));
    cluster.wait_tolerance(0);
    expect_lines(&cluster, 0, &bills[0]);
    poll::until("the lines leave the ledger", || (0..3).find(|at| cluster.log(*at).contains("moved usage totals")));
    expect_lines(&cluster, 0, &bills[0]);
    let (upgraded, file) = (cluster.run_ok("audit export").stdout, cluster.path("audit.jsonl"));
    assert!(audit.lines().count() > 5 && upgraded.starts_with(&audit), "{audit}\n{upgraded}");
    std::fs::write(&file, upgraded).unwrap();
    cluster.run_ok(&format!("audit verify {}", file.display()));

    cluster.isolate(2);
    let isolated = lines(&cluster, 2, "after");
    let is_long = |gap: &Value| {
        gap["cause"] == "pending" && gap["end_ms"].as_u64() > gap["start_ms"].as_u64().map(|ms| ms + 25_000)
    };
    let is_held = || cluster.get_stale(2, "/v1/usage").filter(|report| is_long(&report["gaps"][0]));
    let (held, _) = poll::within("the isolated node holds usage", 2 * fabric::testing::deadline(), is_held);
    assert!(held["partial"] == true && held["provisional_since_ms"].is_u64(), "{held}");
    expect_lines(&cluster, 2, &bills[0]);
    cluster.heal();
    cluster.wait_members(3);
    let hours =
        |lines: &[Value]| lines.iter().find(|it| it["meter"] == "machine").unwrap()["quantity"].as_f64().unwrap();
    let is_billed = || (hours(&lines(&cluster, 2, "after")) - hours(&isolated)) * 3_600.0 > 15.0;
    poll::until_true("the held usage is billed", is_billed);
    bills.push(final_lines(&cluster, &sink, "after"));

    cluster.join(3, &token);
    cluster.wait_members(4);
    for at in 0..3 {
        cluster.cli(at, &words("leave --purge --yes")).ok();
        cluster.wait_exit(at);
    }
    bills.iter().for_each(|bill| expect_lines(&cluster, 3, bill));
    restore_on_last_host(&mut cluster);
    bills.iter().for_each(|bill| expect_lines(&cluster, 4, bill));
}

fn restore_on_last_host(cluster: &mut Cluster) {
    let [key, target] = ["key", "repository"].map(|name| cluster.path(name).display().to_string());
    cluster.run_on(3, "mkdir", &[&target]).ok();
    cluster.cli(3, &["volume", "backups", "key", &key]).ok();
    cluster.cli(3, &["backup", "--to", &target, "--key", &key]).ok();
    cluster.kill_host(3);
    let host = cluster.lab.host(4);
    let flags = format!("--data-dir {} --name n5 --listen {}:7420", host.data_dir.display(), host.address);
    cluster.cli(4, &words(&format!("restore --from {target} --key {key} {flags} --force"))).ok();
    cluster.start_and_wait(4);
}
