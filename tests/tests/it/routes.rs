//! Opt-in access to a network: routes, floating addresses, and a host's LAN.

use smartnode_tests::Cluster;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;

#[test]
#[ignore = "needs root and namespaces"]
fn routes_need_consent_from_both_networks() {
    let cluster = Cluster::new(2, "route");
    cluster.run_ok("tenant create acme");
    ["default", "acme"].iter().for_each(|tenant| cluster.pack_tools(tenant));
    cluster.run_ok("network create front --subnet 10.1.0.0/24 --subnet fd01::/64");
    cluster.run_ok("network create back --subnet 10.2.0.0/24 --subnet fd02::/64");
    cluster.run_ok("--tenant acme network create lan --subnet 10.3.0.0/24");
    cluster.create_http_server("shop", "machine create --network front --node n1");
    cluster.create_http_server("db", "machine create --network back:10.2.0.7,fd02::7 --node n2");
    cluster.create_http_server("near", "machine create --network back:10.2.0.8 --node n1");
    cluster.create_http_server("cache", "service create --network back");
    cluster.create_http_server("theirs", "--tenant acme machine create --network lan --node n2 --label role=shop");
    assert_eq!(cluster.fetch("shop", "10.2.0.7"), "");

    cluster.run_ok("network routes front back acme/lan");
    for name in ["db", "near", "cache"] {
        wait_eq(&format!("{name} 10.1.0.2"), || cluster.fetch("shop", name));
    }
    wait_eq("shop 10.2.0.7", || cluster.fetch("db", "10.1.0.2"));
    cluster.exec(0, "shop", &words("/usr/bin/ping -c 1 -w 20 fd02::7")).ok();
    cluster.exec(0, "shop", &words("/usr/bin/iperf3 --client 10.2.0.7 --bytes 20M")).ok();
    cluster.cli(0, &["machine", "firewall", "db", "deny in any from 10.1.0.0/24"]).ok();
    wait_eq("", || cluster.fetch("shop", "10.2.0.7"));

    assert!(cluster.run_ok("network routes front").stdout.contains("has no route back"));
    assert_eq!(cluster.fetch("shop", "10.3.0.2"), "", "the other tenant has not agreed");
    cluster.run_ok("--tenant acme network routes lan default/front");
    wait_eq("theirs 10.1.0.2", || cluster.fetch("shop", "10.3.0.2"));
    assert_eq!(
        [cluster.fetch("near", "10.3.0.2"), cluster.fetch("shop", "theirs")],
        ["", ""],
        "no third network, no names"
    );
    cluster.run_ok("--tenant acme network routes lan --clear");
    wait_eq("", || cluster.fetch("shop", "10.3.0.2"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn floating_address_fails_over_when_a_host_dies() {
    let mut cluster = Cluster::new(3, "float");
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    for (name, node) in [("client", "n1"), ("second", "n2"), ("first", "n3")] {
        cluster.create_http_server(name, &format!("machine create --network lan --node {node}"));
    }
    assert_eq!(
        cluster.run_ok("network float db first second --network lan --address 10.9.0.100").stdout,
        "10.9.0.100\n"
    );
    cluster.run_ok("network float mail first --network lan");
    ["db", "mail"].iter().for_each(|name| wait_eq("first 10.9.0.2", || cluster.fetch("client", name)));
    cluster
        .cli(0, &words("machine create thief --image tools --network lan:10.9.0.100 -- /bin/sh"))
        .expect_failure("already used by db");
    cluster.kill_host(2);
    wait_eq("second 10.9.0.2", || cluster.fetch("client", "10.9.0.100"));
    cluster.run_ok("network unfloat db");
    wait_eq("", || cluster.fetch("client", "10.9.0.100"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn lan_address_moves_with_its_machine() {
    let mut cluster = Cluster::with_first_node(3, "lan");
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);
    cluster.pack_tools("default");
    let on_eth1 = "network create second --attach eth1 --subnet 10.76.0.0/24";
    cluster.run(on_eth1).expect_failure("interface eth1 not found");
    cluster.run_on(1, "ip", &words("link add eth1 type bridge")).ok();
    cluster.run_ok(on_eth1);
    cluster.run_ok("network create home --attach eth0 --subnet 10.77.0.0/24");
    cluster.cli(0, &words("machine create any --image tools --network home -- /bin/sh")).expect_failure("home:ADDRESS");
    cluster.run("service create any --image tools --network home -- /bin/sh").expect_failure("home:ADDRESS");
    cluster.run("machine create any --image tools --network home:10.77.0.2 -- /bin/sh").expect_failure("to a node");
    cluster.cli(0, &["network", "firewall", "home", "deny in any"]).expect_failure("attached to a LAN");
    let created = cluster.create_http_server("assistant", "machine create --network home:10.77.0.50");
    // The third host is not a node. It stands in for a phone or a printer.
    wait_eq("assistant 10.77.0.3", || cluster.fetch_on(2, "10.77.0.50"));
    cluster.exec(0, "assistant", &words("/usr/bin/ping -c 1 -w 20 10.77.0.3")).ok();
    let other = if created["placement"]["node"] == "n1" { "n2" } else { "n1" };
    cluster.run_ok(&format!("machine move assistant --to {other} --wait"));
    wait_eq("assistant 10.77.0.3", || cluster.fetch_on(2, "10.77.0.50"));
}
