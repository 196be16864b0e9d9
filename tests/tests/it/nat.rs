//! Tests a cluster of one public server and several hosts behind NAT, which can only make outgoing connections.

use std::time::Duration;

use serde_json::{Value, json};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::routers::Nat;
use smartnode_tests::{Cluster, external_files, poll};

const CHANNEL_OPENED: &str = "opened a relay channel";

/// Waits until the values of `field` in the status's `behind_nat` list equal the array `expected`.
fn wait_nat_status(cluster: &Cluster, field: &str, expected: &Value) {
    let actual = || {
        let status = cluster.get(0, "/v1/status").unwrap_or_default();
        status["behind_nat"].as_array().into_iter().flatten().map(|node| node[field].clone()).collect::<Value>()
    };
    poll::until_or(|| (actual() == *expected).then_some(()), || format!("{field} is {}, not {expected}", actual()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn hosts_behind_single_and_double_nat_work_through_relay() {
    let mut cluster = Cluster::with_hosts(3, "nat");
    let home = cluster.put_behind_nat(1, &[Nat::PortRestricted], Duration::from_millis(30));
    let office = cluster.put_behind_nat(2, &[Nat::Symmetric, Nat::PortRestricted], Duration::ZERO);
    office.set_mtu(&cluster.lab.switch_namespace(), 2, 1_280);
    cluster.form_with_workers();
    wait_nat_status(&cluster, "anchors", &json!([["n1"], ["n1"]]));
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    cluster.create_http_server("one", "machine create --network lan --node n2 --publish 8080:80");
    cluster.create_http_server("two", "machine create --network lan --node n3");
    wait_eq("one 10.9.0.3", || cluster.fetch("two", "one"));
    wait_nat_status(&cluster, "relayed", &json!([{ "n3": "n1" }, { "n2": "n1" }]));
    assert!(
        cluster
            .run_ok("status")
            .stdout
            .contains("n2 (public address 10.77.0.102:7420), reachable via n1; relayed to n3 via n1")
    );

    for line in [CHANNEL_OPENED, "reduced probes and gossip behind NAT"] {
        poll::until_true(line, || [1, 2].iter().all(|at| cluster.log(*at).contains(line)));
    }

    // Published ports work on the public server and behind NAT.
    wait_eq("one 10.77.0.1", || cluster.fetch_on(0, "10.77.0.1:8080"));
    wait_eq("one 192.168.1.2", || cluster.fetch_on(2, "192.168.1.2:8080"));

    // A disk is transferred through the relay.
    cluster.create_http_server("three", "machine create --network lan");
    for (node, script) in [("n2", "echo kept > /note"), ("n3", "read word < /note; [ $word = kept ]")] {
        if cluster.inspect(0, "three").is_some_and(|machine| machine["placement"]["node"] != node) {
            cluster.run_ok(&format!("machine move three --to {node} --wait"));
        }
        cluster.exec(0, "three", &["/bin/sh", "-c", script]).ok();
    }

    home.set_public_address(150);
    wait_eq("10.77.0.150:7420", || {
        cluster.get(0, "/v1/nodes/n2").unwrap_or_default()["gossip"]["public_address"]
            .as_str()
            .unwrap_or_default()
            .into()
    });
    wait_eq("one 10.9.0.3", || cluster.fetch("two", "one"));
    cluster.wait_alive(0, 3);

    // A worker's node list has only itself, so its log shows what it has detected.
    let deaths = |cluster: &Cluster| cluster.log(1).matches("node is down").count();
    let before = deaths(&cluster);
    cluster.kill_host(2);
    cluster.wait_alive(0, 2);
    poll::until_true("n2 learns of the death", || deaths(&cluster) > before);
}

#[test]
#[ignore = "needs root and namespaces"]
fn release_0_6_works_as_relay_and_behind_nat() {
    let mut cluster = Cluster::with_hosts(4, "nat06");
    let _routers = [1, 2, 3].map(|at| cluster.put_behind_nat(at, &[Nat::Symmetric], Duration::ZERO));
    let released = cluster.path("smartnode-0.6");
    external_files::unpack_release("4e83c0a6", &released);
    let current = std::mem::replace(&mut cluster.lab.host_mut(0).binary, released.clone());
    cluster.lab.host_mut(3).binary = released;
    cluster.form_with_workers();
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    for (name, node) in [("one", "n2"), ("two", "n3"), ("old", "n4"), ("relay", "n1")] {
        cluster.create_http_server(name, &format!("machine create --network lan --node {node}"));
    }
    let exchange_streams = |cluster: &Cluster| {
        for peer in ["two", "old", "relay"] {
            wait_eq(&format!("{peer} 10.9.0.2"), || cluster.fetch("one", peer));
            for (client, server) in [("one", peer), (peer, "one")] {
                let upload = ["/usr/bin/iperf3", "--client", server, "--bytes", "1M", "--window", "128K"];
                poll::until_true("a stream completes", || cluster.exec(0, client, &upload).code == 0);
            }
        }
    };
    exchange_streams(&cluster);

    cluster.stop(0);
    cluster.lab.host_mut(0).binary = current;
    cluster.start_and_wait(0);
    exchange_streams(&cluster);
    poll::until_true(CHANNEL_OPENED, || cluster.log(1).contains(CHANNEL_OPENED));
    cluster.wait_alive(0, 4);
}

#[test]
#[ignore = "needs root and namespaces"]
fn hosts_behind_port_preserving_nat_connect_directly() {
    let mut cluster = Cluster::with_hosts(4, "punch");
    let kinds = [(1, Nat::PortRestricted), (2, Nat::PortRestricted), (3, Nat::FullCone)];
    let _routers = kinds.map(|(at, kind)| cluster.put_behind_nat(at, &[kind], Duration::ZERO));
    cluster.form_with_workers();
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    for (name, node) in [("one", "n2"), ("two", "n3"), ("three", "n4")] {
        cluster.create_http_server(name, &format!("machine create --network lan --node {node}"));
    }
    wait_eq("direct direct", || {
        ["two", "three"].iter().for_each(|other| drop(cluster.fetch("one", other)));
        let network = cluster.get(0, "/v1/tenants/default/networks/lan").unwrap_or_default();
        let paths = network["nodes"][0]["paths"].as_array().cloned().unwrap_or_default();
        paths.iter().filter_map(|path| path["way"].as_str()).collect::<Vec<_>>().join(" ")
    });
    wait_eq("two 10.9.0.2", || cluster.fetch("one", "two"));
}
