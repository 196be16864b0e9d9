//! Two hosts and a witness survive the loss of one host.
#![expect(clippy::disallowed_methods, reason = "reads the files of real nodes")]

use smartnode_tests::Cluster;
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::tenants::words;

/// The bytes that identify an Ed25519 private key in PKCS #8, after its length and version.
const PRIVATE_KEY_PREFIX: &[u8] = &[0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

#[test]
#[ignore = "needs root and namespaces"]
fn witness_keeps_quorum_without_storing_secrets() {
    let mut cluster = Cluster::with_first_node(3, "witn");
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);
    assert!(cluster.run_ok("status").stdout.contains("add a third voter or a witness"));
    let created = cluster.run_ok("token create --role witness -o json").json();
    cluster.join(2, created["token"].as_str().expect("a token"));
    cluster.wait_tolerance(0);
    cluster.run_ok("status --check --wait");
    assert_eq!(cluster.run_ok("node inspect n3 -o json").json()["role"], "witness");
    smartnode_tests::poll::until("the witness shows its role and the leader", || {
        let status = cluster.cli_stale(2, &["status", "-o", "json"]).json();
        (status["role"] == "witness" && status["leader"].is_string()).then_some(())
    });
    cluster.run_ok("node uncordon n3");
    cluster.pack_image(0);
    let machine = cluster.create_machine(0, "db", &["--exclusive", "--env", "PASSWORD=correct-horse"], IDLE);
    cluster.cli(0, &words("machine move db --to n3")).expect_failure("n3 is a witness");

    let mut lost = owner(&machine).expect("it runs");
    for attempt in 0..2 {
        cluster.kill_host(lost);
        let survivor = 1 - lost;
        cluster.wait_running_on(survivor, "db", survivor);
        cluster.cli(survivor, &["tenant", "create", &format!("t{attempt}")]).ok();
        cluster.start_and_wait(lost);
        cluster.wait_tolerance(survivor);
        cluster.wait_alive(survivor, 3);
        lost = survivor;
    }

    let ledger_contains = |at: usize, bytes: &[u8]| {
        let files = ["ledger.redb", "ledger.journal", "feed"].map(|name| cluster.lab.host(at).data_dir.join(name));
        files
            .iter()
            .filter_map(|file| std::fs::read(file).ok())
            .any(|file| file.windows(bytes.len()).any(|part| part == bytes))
    };
    for secret in [b"correct-horse", PRIVATE_KEY_PREFIX] {
        assert!(ledger_contains(0, secret) && !ledger_contains(2, secret), "{secret:?}");
    }
    cluster.cli_stale(2, &words("token create")).expect_failure("");
    cluster.run_ok("node remove n3 --yes");
    cluster.run_ok("tenant create alone");
}
