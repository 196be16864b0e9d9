//! A worker that has a volume copy from its time as a voter.

use smartnode_tests::Cluster;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;

#[test]
#[ignore = "needs root and namespaces"]
fn a_demoted_node_with_a_secondary_copy_leaves() {
    let mut cluster = Cluster::with_image(2, "wcopy");
    cluster.run_ok("volume create data --size 16MiB --copies 1 --every 1s");
    cluster.create_machine(0, "db", &["--node", "n1", "-v", "data:/data"], IDLE);
    cluster.wait_copy(0, "data", 0);
    cluster.run_ok("node demote n2 --yes --wait");
    cluster.wait_ready(1);
    let left = cluster.cli_stale(1, &words("leave --yes")).ok();
    assert!(!left.stderr.contains("only copy"), "{}", left.stderr);
}
