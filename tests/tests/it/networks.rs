//! Machines in a network reach each other across nodes, and no other machine can reach them.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use smartnode_lab::external_client::REQUEST;
use smartnode_tests::machines::{HTTP_SERVER, IDLE, is_running, owner};
use smartnode_tests::shared::SharedCluster;
use smartnode_tests::{Cluster, http, poll};

/// An image with network tools.
const TOOLS_IMAGE: &str = "tools";

fn pack_tools_image(cluster: &Cluster) {
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/kill", "/usr/bin/ping"];
    cluster.cli(0, &[&["image", "from-host", TOOLS_IMAGE][..], &programs[..]].concat()).ok();
}

/// Creates a machine on a node, in these networks.
fn create_on(cluster: &Cluster, name: &str, on: usize, networks: &[&str]) -> Value {
    create_with(cluster, name, on, networks, &[])
}

fn create_with(cluster: &Cluster, name: &str, on: usize, networks: &[&str], flags: &[&str]) -> Value {
    let node = format!("n{}", on + 1);
    let mut args = vec!["machine", "create", name, "--image", TOOLS_IMAGE, "--node", &node];
    networks.iter().for_each(|network| args.extend(["--network", network]));
    args.extend(flags);
    args.extend(["--wait", "-o", "json", "--", "/bin/sh", "-c", IDLE]);
    cluster.cli(0, &args).ok().json()
}

/// Address number `index` of one of a machine's interfaces.
fn address(machine: &Value, interface: usize, index: usize) -> String {
    machine["interfaces"][interface]["addresses"][index].as_str().unwrap_or_else(|| panic!("{machine}")).to_owned()
}

/// Whether a ping from a machine succeeds.
fn can_ping(cluster: &Cluster, from: &str, to: &str) -> bool {
    cluster.exec(0, from, &["/usr/bin/ping", "-c", "1", "-W", "1", to]).code == 0
}

fn wait_ping(cluster: &Cluster, from: &str, to: &str, what: &str) {
    poll::until_true(what, || can_ping(cluster, from, to));
}

fn wait_no_ping(cluster: &Cluster, from: &str, to: &str, what: &str) {
    poll::until_true(what, || !can_ping(cluster, from, to));
}

#[test]
#[ignore = "needs root and namespaces"]
fn machines_in_a_network_connect_across_nodes() {
    let mut cluster = Cluster::new(3, "nets");
    pack_tools_image(&cluster);
    cluster.cli(1, &["network", "create", "lan", "--subnet", "10.9.0.0/24", "--subnet", "fd09::/64"]).ok();
    // Networks created without a subnet get distinct ones, even when created concurrently.
    let create = |at, name| cluster.cli(at, &["network", "create", name, "-o", "json"]).ok().json()["subnets"].clone();
    let (other, spare) = std::thread::scope(|scope| {
        let spare = scope.spawn(|| create(0, "spare"));
        (create(2, "other"), spare.join().expect("create the network"))
    });
    assert_ne!(other, spare);
    let one = create_on(&cluster, "one", 0, &["lan"]);
    let two = create_on(&cluster, "two", 1, &["lan:10.9.0.77"]);
    let three = create_on(&cluster, "three", 1, &["other"]);
    assert_eq!((address(&one, 0, 0), address(&two, 0, 0)), ("10.9.0.2".to_owned(), "10.9.0.77".to_owned()));
    for kind in 0..2 {
        wait_ping(&cluster, "one", &address(&two, 0, kind), "a machine on another node responds");
        wait_ping(&cluster, "two", &address(&one, 0, kind), "the reverse direction works");
    }
    assert!(!can_ping(&cluster, "one", &address(&three, 0, 0)), "another network is out of reach");
    assert!(!can_ping(&cluster, "one", "10.77.0.1"), "the host is unreachable");

    // A machine keeps its addresses when its process is restarted.
    cluster.exec(0, "two", &["/bin/sh", "-c", "kill -9 -1"]);
    cluster
        .wait_machine(0, "two", "runs again", |observed| observed["status"]["restarts"] == 1 && is_running(observed));
    wait_ping(&cluster, "one", &address(&two, 0, 0), "a restarted machine responds");

    // Connectivity returns after a daemon restart.
    cluster.restart(1);
    wait_ping(&cluster, "one", &address(&two, 0, 0), "the machine responds after a daemon restart");

    let used = cluster.cli(0, &["network", "delete", "lan", "--yes"]);
    used.expect(5, &["lan", "2 machines"]);
    for name in ["one", "two"] {
        cluster.cli(0, &["machine", "delete", name, "--yes", "--wait"]).ok();
    }
    cluster.cli(0, &["network", "delete", "lan", "--yes"]).ok();
    poll::until_true("a host without networks has no rules for them", || {
        let tables = cluster.run_on(0, "nft", &["list", "tables"]).ok().stdout;
        !tables.contains("inet smartnode-")
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn deleted_network_namespace_is_recreated() {
    let mut cluster = Cluster::new(2, "nett");
    pack_tools_image(&cluster);
    // This MTU is too small for IPv6, so the kernel disables IPv6 on the interfaces.
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24", "--mtu", "600"]).ok();
    create_on(&cluster, "one", 0, &["lan"]);
    let two = create_on(&cluster, "two", 1, &["lan"]);
    let address = address(&two, 0, 0);
    wait_ping(&cluster, "one", &address, "the server responds");
    let node = cluster.cli(0, &["node", "inspect", "n2", "-o", "json"]).ok().json();
    let names = cluster.run_on(1, "ip", &["netns", "list"]).ok().stdout;
    let is_own = |name: &&str| {
        let prefix = name.strip_prefix("smartnode-").and_then(|rest| rest.split('-').next());
        prefix.is_some_and(|prefix| node["id"].as_str().unwrap().starts_with(prefix))
    };
    let namespace = names.split_whitespace().find(is_own).expect("the network has a namespace");
    cluster.run_on(1, "ip", &["netns", "delete", namespace]).ok();
    cluster.restart(1);
    wait_ping(&cluster, "one", &address, "the machines are reattached");
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_address_moves_with_its_machine() {
    let cluster = SharedCluster::attach();
    pack_tools_image(&cluster);
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    create_on(&cluster, "one", 0, &["lan"]);
    let args = ["machine", "create", "two", "--image", TOOLS_IMAGE, "--network", "lan", "--wait", "-o", "json"];
    let two = cluster.cli(0, &[&args[..], &["--", "/bin/sh", "-c", IDLE]].concat()).ok().json();
    let source = owner(&two).expect("it runs");
    wait_ping(&cluster, "one", &address(&two, 0, 0), "the machine responds before the move");
    let to = format!("n{}", (source + 1) % 3 + 1);
    cluster.cli(0, &["machine", "move", "two", "--to", &to, "--wait"]).ok();
    wait_ping(&cluster, "one", &address(&two, 0, 0), "the machine responds after the move");
    let moved = cluster.inspect(0, "two").expect("the resource exists");
    assert_eq!(moved["interfaces"], two["interfaces"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn firewall_rules_filter_traffic_between_machines() {
    let cluster = SharedCluster::attach();
    pack_tools_image(&cluster);
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    let one = create_on(&cluster, "one", 0, &["lan"]);
    let two = create_on(&cluster, "two", 1, &["lan"]);
    wait_ping(&cluster, "one", &address(&two, 0, 0), "everything passes without rules");
    cluster.cli(0, &["network", "firewall", "lan", "deny in icmp"]).ok();
    wait_no_ping(&cluster, "one", &address(&two, 0, 0), "the network's rule holds");
    wait_no_ping(&cluster, "two", &address(&one, 0, 0), "the other node applies the rule too");
    cluster.cli(0, &["machine", "firewall", "two", "allow in icmp from 10.9.0.2/32"]).ok();
    wait_ping(&cluster, "one", &address(&two, 0, 0), "the machine's own rule comes first");
    assert!(!can_ping(&cluster, "two", &address(&one, 0, 0)), "the reverse direction is still denied");
    let network = cluster.cli(0, &["network", "inspect", "lan", "-o", "json"]).ok().json();
    assert_eq!(network["firewall"], serde_json::json!(["deny in icmp from any"]));
    assert!(network["nodes"][0]["drops"]["denied"].as_u64() > Some(0), "{network}");
    let path = &network["nodes"][0]["paths"][0];
    assert!(path["way"] == "direct" && path["to"] == "n2" && path["mtu"].as_u64() > Some(1_000), "{network}");
    cluster.cli(1, &["network", "trace", "one", "two"]).ok();
    cluster.cli(1, &["network", "trace", "two", "one"]).expect(1, &["firewall of one", "deny in icmp from any"]);
    cluster.cli(1, &["network", "trace", "two", "one", "--tcp", "80"]).ok();
    cluster.cli(1, &["network", "trace", "two", "10.9.0.99"]).expect(1, &["address 10.9.0.99 is not assigned"]);
    let wrong = cluster.cli(0, &["network", "firewall", "lan", "permit all"]);
    wrong.expect(1, &["permit all"]);
    for (name, kind, rule) in
        [("lan", "network", "deny in icmp from any\n"), ("two", "machine", "allow in icmp from 10.9.0.2/32\n")]
    {
        assert_eq!(cluster.cli(0, &[kind, "firewall", name]).ok().stdout, rule, "rules are shown, and stay");
        cluster.cli(0, &[kind, "firewall", name, "--clear"]).ok();
        assert_eq!(cluster.cli(0, &[kind, "firewall", name]).ok().stdout, "");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn machine_and_service_names_resolve_across_nodes() {
    let cluster = SharedCluster::attach();
    pack_tools_image(&cluster);
    for (name, subnet) in [("lan", "10.9.0.0/24"), ("back", "10.8.0.0/24")] {
        cluster.cli(0, &["network", "create", name, "--subnet", subnet]).ok();
    }
    create_on(&cluster, "one", 0, &["lan", "back"]);
    create_with(&cluster, "two", 1, &["lan"], &["--label", "service=web"]);
    create_on(&cluster, "three", 2, &["back"]);
    let qualified = format!("two.{}.internal", cluster.tenant());
    for name in ["two", qualified.as_str(), "three", "one"] {
        wait_ping(&cluster, "one", name, &format!("{name} resolves in a shared network"));
    }
    assert!(!can_ping(&cluster, "two", "three"), "names do not resolve in other networks");

    wait_ping(&cluster, "one", "web", "a service name resolves to its machines");
    cluster.cli(2, &["network", "trace", "one", "web"]).ok();
    cluster.cli(2, &["network", "trace", "one", qualified.as_str()]).ok();
    cluster.cli(0, &["machine", "stop", "two", "--wait"]).ok();
    wait_no_ping(&cluster, "one", "web", "stopped machines are excluded");
}

/// The body of an HTTP request from inside a machine, if it succeeds.
fn fetch(cluster: &Cluster, from: &str, url: &str) -> Option<String> {
    let output = cluster.exec(0, from, &["/usr/bin/curl", "--silent", "--fail", "--max-time", "2", url]);
    (output.code == 0).then_some(output.stdout)
}

#[test]
#[ignore = "needs root and namespaces"]
fn egress_is_masqueraded_and_cannot_reach_nodes() {
    let cluster = Cluster::new(2, "neto");
    cluster
        .cli(
            0,
            &["image", "from-host", TOOLS_IMAGE, "/bin/sh", "/bin/sleep", "/bin/cat", "/usr/bin/ping", "/usr/bin/curl"],
        )
        .ok();
    // Two tenants have networks with the same addresses on one node.
    cluster.cli(0, &["tenant", "create", "acme"]).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    cluster.cli(0, &["--tenant", "acme", "network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    create_on(&cluster, "one", 1, &["lan"]);
    wait_ping(&cluster, "one", "10.77.0.254", "the external host responds to ping");
    let listener = cluster.in_network(None, || TcpListener::bind("10.77.0.254:8000")).unwrap();
    let reply = || {
        let (mut stream, from) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 1024]);
        let reply = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{}", from.ip());
        stream.write_all(reply.as_bytes()).unwrap();
    };
    let observed = std::thread::scope(|scope| {
        scope.spawn(reply);
        fetch(&cluster, "one", "http://10.77.0.254:8000/").expect("the external server responds")
    });
    assert_eq!(observed, cluster.lab.host(1).address.to_string());
    for host in 0..2 {
        let address = cluster.lab.host(host).address.to_string();
        wait_no_ping(&cluster, "one", &address, "nodes are unreachable");
    }
    cluster.run_on(0, "ip", &["address", "add", "10.77.0.101/24", "dev", "eth0"]).ok();
    wait_no_ping(&cluster, "one", "10.77.0.101", "secondary node addresses are unreachable");
    cluster.cli(0, &["machine", "firewall", "one", "deny out any to 10.77.0.0/24"]).ok();
    wait_no_ping(&cluster, "one", "10.77.0.254", "firewall rules apply to egress");
}

/// Sends an external request to a published port. Returns the name of the machine that responded.
fn served_by(cluster: &Cluster, host: usize) -> Option<String> {
    let target = SocketAddr::new(cluster.lab.host(host).address, 8080);
    let request = || http::exchange(target, REQUEST, 1, 6);
    let response = cluster.in_network(None, request).ok()?;
    response.split_whitespace().last().map(str::to_owned)
}

/// Perl UDP echo server on the port and address in its arguments.
const UDP_ECHO_SERVER: &str = "socket(S, 2, 2, 0) && bind(S, pack('S n C4 x8', 2, @ARGV)) or die $!; \
     while ($from = recv(S, $text, 65535, 0)) { send(S, $text, 0, $from) }";

/// An external client connected to a host's published UDP port.
#[expect(clippy::disallowed_methods, reason = "a client")]
fn udp_client(cluster: &Cluster, host: usize, port: u16) -> UdpSocket {
    let client = cluster.in_network(None, || UdpSocket::bind("0.0.0.0:0")).expect("a port");
    client.connect((cluster.lab.host(host).address, port)).expect("an address");
    client.set_read_timeout(Some(Duration::from_secs(1))).expect("a time");
    client
}

/// Waits until each client gets its whole datagram back.
fn wait_echo(clients: &[UdpSocket], what: &str) {
    for client in clients {
        let (text, mut reply) = (vec![7; 60_000], vec![0; 65_535]);
        poll::until(what, || {
            client.send(&text).ok()?;
            let length = client.recv(&mut reply).ok()?;
            (reply[..length] == text).then_some(())
        });
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn published_port_balances_from_every_node() {
    let mut cluster = Cluster::new(3, "netp");
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    let head =
        ["machine", "create", "echo", "--image", "perl", "--network", "lan:10.9.0.5", "--publish", "5300:53/udp"];
    let rest = ["--wait", "--", "/usr/bin/perl", "-e", UDP_ECHO_SERVER, "53", "10", "9", "0", "5"];
    cluster.cli(0, &[&head[..], &rest].concat()).ok();
    assert!(cluster.cli(1, &["machine", "list"]).ok().stdout.contains("5300:53/udp"));
    let clients: Vec<UdpSocket> = (0..3).map(|host| udp_client(&cluster, host, 5300)).collect();
    wait_echo(&clients, "every node forwards UDP to the machine");
    cluster.cli(0, &["machine", "move", "echo", "--wait"]).ok();
    wait_echo(&clients, "UDP is forwarded after a move");

    for (name, node) in [("a", "n1"), ("b", "n2")] {
        let head = ["machine", "create", name, "--image", "perl", "--node", node, "--label", "service=web"];
        let rest = ["--publish", "8080:80", "--wait", "--", "/usr/bin/perl", "-e", HTTP_SERVER];
        cluster.cli(0, &[&head[..], &rest].concat()).ok();
    }
    for host in 0..3 {
        let all = || (served_by(&cluster, host), served_by(&cluster, host));
        poll::until_true("both machines respond in turn", || {
            let (one, other) = all();
            one.is_some() && other.is_some() && one != other
        });
    }
    cluster.kill_host(1);
    for host in [0, 2] {
        poll::until_true("the remaining machine keeps serving", || served_by(&cluster, host).as_deref() == Some("a"));
    }
}

/// The overlay path from n1 to n2, as reported by `network inspect lan`.
fn first_path(cluster: &Cluster) -> Value {
    let network = cluster.cli(2, &["network", "inspect", "lan", "-o", "json"]).ok().json();
    network["nodes"].as_array().and_then(|nodes| Some(nodes.first()?["paths"][0].clone())).unwrap_or_default()
}

#[test]
#[ignore = "needs root and namespaces"]
fn partitioned_nodes_relay_through_a_third() {
    let cluster = Cluster::new(3, "netr");
    pack_tools_image(&cluster);
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    create_on(&cluster, "one", 0, &["lan"]);
    let two = create_on(&cluster, "two", 1, &["lan"]);
    let address = address(&two, 0, 0);
    wait_ping(&cluster, "one", &address, "the server responds");
    let other = cluster.lab.host(1).address.to_string();
    let cut = format!(
        "add table inet cut; add chain inet cut input {{ type filter hook input priority 0; }}; add rule inet cut input ip saddr {other} drop"
    );
    cluster.use_stale_reads();
    cluster.run_on(0, "nft", &[&cut]).ok();
    poll::until_true("the third node relays packets", || {
        can_ping(&cluster, "one", &address) && first_path(&cluster)["via"] == "n3"
    });
    cluster.cli(2, &["network", "trace", "one", "two"]).ok();
    cluster.run_on(0, "nft", &["delete table inet cut"]).ok();
    poll::until_true("the direct path is restored", || {
        can_ping(&cluster, "one", &address) && first_path(&cluster)["way"] == "direct"
    });
}
