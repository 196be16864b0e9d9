//! Nodes that depart by force, or beside a dead node.

use smartnode_tests::Cluster;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;

const WRITE: &[&str] = &["/bin/sh", "-c", "echo last > /data/word"];

fn read_word(cluster: &Cluster) -> String {
    cluster.create_machine(0, "reader", &["-v", "data:/data"], IDLE);
    cluster.exec(0, "reader", &["/bin/cat", "/data/word"]).ok().stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_dead_primary_does_not_count_as_a_copy() {
    let mut cluster = Cluster::with_image(4, "deadp");
    cluster.run_ok("node drain n1 --wait");
    cluster.run_ok("volume create data --size 16MiB --copies 1 --every 1s");
    cluster.create_machine(0, "db", &["--node", "n4", "-v", "data:/data"], IDLE);
    cluster.exec(0, "db", WRITE).ok();
    cluster.run_ok("machine delete db --yes --wait");
    let holder = cluster.wait_synced(0, "data");
    cluster.run_ok(if holder == "n2" { "node cordon n3" } else { "node cordon n2" });
    cluster.kill_host(3);
    cluster.wait_alive(0, 3);
    let dry_run = format!("node remove {holder} --dry-run");
    cluster.cli(0, &words(&dry_run)).expect(5, &["volume default/data", "no other node can store it"]);
    cluster.run_ok("node uncordon n1");
    cluster.run_ok(&dry_run).expect(0, &["must first hand over", "volume default/data"]);
    let plan = cluster.run_ok(&format!("node remove {holder} --force --dry-run"));
    plan.expect(0, &["volume default/data (unless n4 returns)"]);
    cluster.run_ok(&format!("node remove {holder} --yes"));
    assert_eq!(read_word(&cluster), "last\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_forced_leave_syncs_copies_and_reports_its_loss() {
    let cluster = Cluster::with_image(2, "force");
    cluster.run_ok("volume create data --size 16MiB --copies 1 --every 1h");
    cluster.create_machine(0, "db", &["--node", "n2", "-v", "data:/data"], IDLE);
    cluster.wait_copy(0, "data", 0);
    cluster.create_machine(0, "pin", &["--node", "n2", "-v", "single:/data"], IDLE);
    cluster.exec(0, "db", WRITE).ok();
    cluster.cli(0, &words("node remove n2 --yes")).expect(5, &["node drain n2 --wait"]);
    let losses = ["volume default/single", "recent writes to volume default/data"];
    cluster.cli(1, &words("leave --force --dry-run")).expect(0, &losses);
    let left = cluster.cli_stale(1, &words("leave --force --yes"));
    left.expect(0, &[losses[0], losses[1], "stay in the cluster"]);
    cluster.wait_output(0, "events", "may have lost recent writes to volume default/data");
    cluster.run_ok("machine delete db --yes --wait");
    assert_eq!(read_word(&cluster), "last\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_unused_volume_and_its_snapshot_move_to_a_worker() {
    let mut cluster = Cluster::with_hosts(2, "towrk");
    cluster.form_with_workers();
    cluster.pack_image(0);
    cluster.run_ok("volume create data --size 16MiB");
    cluster.create_machine(0, "db", &["--node", "n1", "-v", "data:/data"], IDLE);
    cluster.exec(0, "db", WRITE).ok();
    cluster.run_ok("snapshot create data before");
    cluster.run_ok("machine delete db --yes --wait");
    cluster.run_ok("volume move data --to n2 --wait");
    cluster.run_ok("node drain n1 --wait");
    assert_eq!(read_word(&cluster), "last\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_dead_node_may_have_key_value_writes_whatever_its_raft_role() {
    let mut cluster = Cluster::new(4, "deadk");
    let socket = cluster.lab.host(0).admin_socket().display().to_string();
    let url = "http://n/v1/tenants/default/kv/shop/value?key=a";
    cluster.run_on(0, "curl", &words(&format!("-fsS --unix-socket {socket} {url} -X PUT --data-binary kept"))).ok();
    cluster.kill_host(3);
    cluster.wait_alive(0, 3);
    cluster.run_ok("node remove n4 --force --dry-run").expect(0, &["may have", "key-value store default/shop"]);
}
