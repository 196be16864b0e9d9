//! Promotion and demotion of real nodes.
#![expect(clippy::disallowed_methods, reason = "reads the files of real nodes")]

use std::fs;

use smartnode_tests::machines::{IDLE, pid};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

use crate::backups::kv_request;

/// The start of an Ed25519 private key in PKCS#8.
const PRIVATE_KEY_PREFIX: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

fn has_ca_key(cluster: &Cluster, at: usize) -> bool {
    ["ledger.redb", "ledger.journal", "feed", "cluster"].iter().any(|file| {
        let content = fs::read(cluster.lab.host(at).data_dir.join(file)).unwrap_or_default();
        content.windows(PRIVATE_KEY_PREFIX.len()).any(|bytes| bytes == PRIVATE_KEY_PREFIX)
    })
}

#[test]
#[ignore = "needs root and namespaces"]
fn voter_and_worker_swap_roles_while_machines_run() {
    let mut cluster = Cluster::with_first_node(2, "roles");
    let token = cluster.run_ok("token create --role worker -o json").json();
    cluster.join(1, token["token"].as_str().unwrap());
    cluster.wait_alive(0, 2);
    cluster.pack_image(0);
    for node in ["n1", "n2"] {
        cluster.create_machine(0, &format!("on-{node}"), &["--node", node], IDLE);
    }
    let pids = |cluster: &Cluster| [0, 1].map(|at| pid(&cluster.wait_running_on(0, &format!("on-n{}", at + 1), at).0));
    let before = pids(&cluster);
    kv_request(&cluster, 0, &["-X", "PUT", "--data-binary", "three apples"]);
    cluster.cli(0, &words("node demote n1 --yes")).expect(5, &["last voter", "node promote"]);
    cluster.cli(1, &words("node promote n2")).expect(4, &[]);
    assert!(has_ca_key(&cluster, 0) && !has_ca_key(&cluster, 1));

    cluster.stop(1);
    cluster.run_ok("node promote n2");
    cluster.run_ok("ca rotate");
    cluster.start(1);
    assert_eq!(cluster.run_ok("node promote n2 --wait").stdout, "n2 is a voter\n");
    assert_eq!(cluster.run_ok("node demote n1 --dry-run").stdout, "n1 would be a worker\n");
    cluster.run_ok("node demote n1 --yes --wait").expect(0, &["smartnode ca rotate"]);
    assert!(has_ca_key(&cluster, 1) && !has_ca_key(&cluster, 0));
    for file in ["kv.redb", "audit/newer.jsonl"] {
        assert!(!cluster.lab.host(0).data_dir.join(file).exists(), "{file}");
    }
    cluster.cli(0, &words("token create")).expect(4, &[]);
    poll::until_true("the new voter has the key", || kv_request(&cluster, 1, &[]) == "three apples");

    cluster.cli(1, &words("node promote n1 --wait")).ok();
    cluster.run_ok("token create");
    assert_eq!(pids(&cluster), before);
}
