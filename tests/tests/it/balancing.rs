//! `node balance` for the spread of services and for pending machines.

use std::collections::BTreeSet;

use smartnode_tests::machines::{is_running, owner};
use smartnode_tests::{Cluster, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn balance_spreads_a_service_and_frees_capacity_for_a_pending_machine() {
    let cluster = Cluster::new(2, "spread");
    cluster.run_ok("image from-host base /bin/sleep");
    let cores = cluster.get(0, "/v1/nodes/n1").unwrap()["capacity"]["cpu_millis"].as_f64().unwrap() / 1000.0;
    let create = |command: &str, share: f64| {
        cluster.run_ok(&format!("{command} --image base --network none --cpu {:.2} -- /bin/sleep 9999", cores * share))
    };
    let moves = |flag: &str| {
        cluster.run_ok(&format!("node balance {flag} -o json")).json()["moves"].as_array().map_or(0, Vec::len)
    };
    let balance = || {
        poll::until_true("one move is planned", || moves("--dry-run") == 1);
        assert_eq!((moves("--wait"), moves("--dry-run")), (1, 0));
    };
    cluster.run_ok("node cordon n2");
    create("service create web --replicas 2 --update-monitor 0s --update-drain 0s --wait", 0.06);
    cluster.run_ok("node uncordon n2");
    balance();
    let machines = cluster.get(0, "/v1/tenants/default/machines").unwrap();
    let nodes: BTreeSet<_> = machines["items"].as_array().unwrap().iter().filter_map(owner).collect();
    assert_eq!(nodes.len(), 2);

    create("machine create large", 0.97);
    cluster.wait_machine(0, "large", "suggests balancing", |machine| {
        machine["waiting"].as_str().is_some_and(|reason| reason.contains("smartnode node balance"))
    });
    balance();
    cluster.wait_machine(0, "large", "runs", is_running);
}
