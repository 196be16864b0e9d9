//! Published ports in the kernel: forwarding, limits, host firewalls, and access from machines.
#![expect(clippy::disallowed_methods, reason = "UDP clients")]

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::ports::{exchange_line, expect_closed};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

/// Responds on TCP and UDP port 80 with its name and the last four bytes of the client's address. It listens on the
/// IPv4 address in its second argument, or else on `::`. The line `close` closes the TCP listener.
const SERVER: &str = r#"
    ($name, $ip) = @ARGV; $family = $ip ? 2 : 10; $SIG{CHLD} = "IGNORE";
    $at = $ip ? pack("S n C4 x8", 2, 80, split(/\./, $ip)) : pack("S n x24", 10, 80);
    sub reply { "$name " . join(".", unpack($ip ? "x4 C4" : "x20 C4", $from)) }
    socket(U, $family, 2, 0) && bind(U, $at) or die $!;
    if (!fork) { send(U, reply(), 0, $from) while $from = recv(U, $text, 99, 0); exit }
    socket(T, $family, 1, 0) && setsockopt(T, 1, 2, 1) && bind(T, $at) && listen(T, 99) or die $!;
    while ($from = accept(C, T)) {
        if (!fork) { while (<C>) { shutdown(T, 0) if /close/; syswrite(C, reply() . "\n") } exit }
        close(C);
    }
    sleep;
"#;
const CLIENT_IP: &str = "10.77.0.254";

/// `arguments` are the machine's name and, optionally, its listen address.
fn create_server(cluster: &Cluster, arguments: &str, flags: &str) {
    let arguments = words(arguments);
    let line = format!("machine create {} --image base {flags} --wait -- /usr/bin/perl -e", arguments[0]);
    cluster.cli(0, &[&words(&line)[..], &[SERVER], &arguments].concat()).ok();
}

fn shell(cluster: &Cluster, script: &str) {
    cluster.run_on(0, "sh", &["-ec", script]).ok();
}

fn address(cluster: &Cluster, host: usize, port: u16) -> SocketAddr {
    SocketAddr::new(cluster.lab.host(host).address, port)
}

/// Opens a connection on which the server has responded.
fn connect(cluster: &Cluster, to: SocketAddr) -> io::Result<TcpStream> {
    let stream = cluster.connect_from_outside(to)?;
    exchange_line(&stream, "").map(|_| stream)
}

fn reply(stream: &TcpStream) -> String {
    exchange_line(stream, "").expect("the connection is open")
}

fn is_in_kernel(cluster: &Cluster, stream: &TcpStream) -> bool {
    cluster.is_forwarded_by_kernel(0, stream.local_addr().unwrap())
}

/// Connects until the first host's kernel forwards a connection. No attempt may fail.
fn connect_in_kernel(cluster: &Cluster, to: SocketAddr) -> TcpStream {
    let attempt = || Some(connect(cluster, to).expect("the port is open")).filter(|it| is_in_kernel(cluster, it));
    poll::until_or(attempt, || format!("{to} is not forwarded by the kernel:\n{}", cluster.log(0))).0
}

fn udp_client(cluster: &Cluster, to: SocketAddr) -> UdpSocket {
    let client =
        cluster.in_network(None, || UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })).unwrap();
    client.connect(to).and_then(|()| client.set_read_timeout(Some(Duration::from_secs(1)))).unwrap();
    client
}

fn udp_reply(client: &UdpSocket) -> String {
    let mut text = [0; 99];
    let length = client.send(b"?").and_then(|_| client.recv(&mut text)).unwrap_or(0);
    String::from_utf8_lossy(&text[..length]).into_owned()
}

fn check_both_protocols(cluster: &Cluster, to: SocketAddr, expected: &str) -> (TcpStream, UdpSocket) {
    let stream = connect_in_kernel(cluster, to);
    assert_eq!(reply(&stream), expected);
    cluster.wait_for_dnat(0, &format!("udp . {}", to.port()));
    let client = udp_client(cluster, to);
    wait_eq(expected, || udp_reply(&client));
    assert!(cluster.is_forwarded_by_kernel(0, client.local_addr().unwrap()), "UDP to {to}");
    (stream, client)
}

/// Two replicas are on the first host and one is on the second.
fn check_replicas(cluster: &Cluster) {
    for (name, node) in [("a", "n1"), ("b", "n1"), ("c", "n2")] {
        create_server(cluster, name, &format!("--node {node} --network lan --label service=web -p 9000:80"));
    }
    let port = address(cluster, 0, 9000);
    let next = || {
        let stream = connect(cluster, port).expect("a replica responds");
        (reply(&stream)[..1].to_owned(), is_in_kernel(cluster, &stream))
    };
    poll::until_true("replicas take turns, the local ones in the kernel", || {
        let turns: Vec<_> = (0..6).map(|_| next()).collect();
        let count = |name: &str| turns.iter().filter(|turn| **turn == (name.to_owned(), name != "c")).count();
        ["a", "b", "c"].map(count) == [2; 3]
    });
    cluster.run_ok("machine delete c --yes");
    poll::until_true("only the local replicas remain", || (0..3).all(|_| next().1));

    // While the daemon is paused, the rules still include the replica that has stopped listening.
    let stream = connect_in_kernel(cluster, port);
    cluster.lab.signal_daemon(0, Signal::SIGSTOP);
    let closed = exchange_line(&stream, "close").unwrap();
    let clients: Vec<_> = (0..3).map(|_| cluster.connect_from_outside(port)).collect();
    cluster.lab.signal_daemon(0, Signal::SIGCONT);
    for client in clients {
        assert_ne!(reply(&client.expect("no client is refused")), closed);
    }
    assert_eq!(reply(&stream), closed);
}

fn check_rule_added_without_a_daemon(cluster: &Cluster, port: SocketAddr) {
    let set = "set $(nft list tables | grep -o 'inet smartnode-.*') monitored";
    shell(cluster, &format!("nft list {set} | grep -q 'timeout 30s'"));
    poll::until_true("the proxy serves new connections", || {
        // Has the same effect as the timeout.
        shell(cluster, &format!("nft flush {set}"));
        !is_in_kernel(cluster, &connect(cluster, port).expect("the port stays open"))
    });
    let chain = "type filter hook input priority 0; tcp dport 8080 reject with tcp reset";
    shell(cluster, &format!("nft 'table inet host {{ chain rules {{ {chain}; }}; }}'"));
    assert!(connect(cluster, port).is_err(), "the host firewall was bypassed");
    shell(cluster, "nft delete table inet host");
}

#[test]
#[ignore = "needs root and namespaces"]
fn kernel_forwards_ports_to_local_machines_without_the_daemon() {
    let mut cluster = Cluster::with_hosts(2, "dnat");
    cluster.form_with_workers();
    shell(&cluster, "ip address add fd77::1/64 dev eth0 nodad; sysctl -q net.ipv4.conf.all.rp_filter=1");
    let switch = cluster.lab.switch_namespace();
    shell(&cluster, &format!("ip -n {switch} address add fd77::9/64 dev br0 nodad"));
    cluster.run_ok("image from-host base /usr/bin/perl");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24 --subnet fd09::/64");
    create_server(&cluster, "any", "--node n1 --network lan -p 8080:80 -p 8080:80/udp");
    create_server(&cluster, "own 10.9.0.7", "--node n1 --network lan:10.9.0.7 -p 8081:80 -p 8081:80/udp");
    create_server(&cluster, "local 127.0.0.1", "--node n1 --network lan -p 8082:80");
    cluster.cli(0, &["network", "firewall", "lan", "deny in any"]).expect_failure("would bypass the firewall");
    let rules = ["deny in any from 10.0.0.0/8", "deny in any from fd00::/8", "deny out any"];
    cluster.cli(0, &[&["network", "firewall", "lan"][..], &rules].concat()).ok();

    let (port, expected) = (address(&cluster, 0, 8080), format!("any {CLIENT_IP}"));
    let (stream, datagrams) = check_both_protocols(&cluster, port, &expected);
    let (v6_stream, _) = check_both_protocols(&cluster, "[fd77::1]:8080".parse().unwrap(), "any 0.0.0.9");
    let (_, replaced) = check_both_protocols(&cluster, address(&cluster, 0, 8081), &format!("own {CLIENT_IP}"));
    assert!(!is_in_kernel(&cluster, &connect(&cluster, address(&cluster, 0, 8082)).unwrap()));
    let from_host = cluster.in_network(Some(0), || TcpStream::connect(port)).unwrap();
    assert_eq!((reply(&from_host), is_in_kernel(&cluster, &from_host)), (format!("any {}", port.ip()), true));
    // One UDP socket alternates between the proxy on the other node and the kernel.
    for host in [1, 0] {
        datagrams.connect(address(&cluster, host, 8080)).unwrap();
        wait_eq(&expected, || udp_reply(&datagrams));
    }

    cluster.kill_daemon(0);
    assert_eq!(reply(&connect_in_kernel(&cluster, port)), expected);
    check_rule_added_without_a_daemon(&cluster, port);
    cluster.start_and_wait(0);
    cluster.run_ok("machine delete own --yes");
    create_server(&cluster, "next", "--node n1 --network lan -p 8081:80/udp");
    wait_eq(&format!("next {CLIENT_IP}"), || udp_reply(&replaced));
    check_replicas(&cluster);
    assert_eq!((reply(&stream), udp_reply(&datagrams)), (expected.clone(), expected));

    cluster.run_ok("machine update any --publish none");
    [stream, v6_stream, from_host].iter().for_each(expect_closed);
}

/// A flood of connections stops at the tenant's limit, on both paths together.
fn check_limit(cluster: &Cluster) {
    create_server(cluster, "kernel", "--tenant a --node n1 -p 8001:80");
    create_server(cluster, "proxied 127.0.0.1", "--tenant a --node n1 -p 8002:80");
    cluster.wait_for_dnat(0, "tcp . 8001");
    for host in [0, 1] {
        let open = |number: u16| connect(cluster, address(cluster, host, 8001 + number % 2)).ok();
        let flood = || Some((0..60).filter_map(open).collect::<Vec<_>>()).filter(|held| held.len() >= 20);
        let (held, _) = poll::until("20 connections are accepted", flood);
        assert_eq!(held.len(), 20);
        assert!(cluster.fetch_on(1, &format!("http://{}/", address(cluster, host, 8080))).starts_with("web "));
        held.iter().for_each(|stream| assert!(reply(stream).ends_with(CLIENT_IP)));
        drop(held);
        poll::until("closed connections no longer count", || open(0));
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenants_reach_only_open_cluster_ports_and_floods_stop_at_their_limit() {
    let cluster = Cluster::with_ingress(2, "hairpin");
    let tenant = Tenant::create(&cluster, "a", "--ports 8000-8009 --limit connections=20");
    ["default", "a"].iter().for_each(|tenant| cluster.pack_tools(tenant));
    let [local, remote] = [0, 1].map(|host| cluster.lab.host(host).address);
    // Unrelated services, one of which holds a published port.
    let _services = [(0, 9999), (1, 9999), (1, 80), (1, 8000)]
        .map(|(host, port)| cluster.in_network(Some(host), || TcpListener::bind(("0.0.0.0", port))).unwrap());
    let flags = format!("--node n2 -p 8080:80 -p {remote}:8081:80 -p 127.0.0.1:8082:80 --domain shop.example.org=80");
    cluster.create_http_server("web", &format!("machine create {flags}"));
    cluster.create_http_server("own", "--tenant a machine create --node n1 -p 8000:80");
    cluster.wait_for_dnat(0, "tcp . 8000");

    // curl exits with 7 if the connection is refused, and with 28 on a timeout.
    let fetch = |host, port: u16| {
        let curl = format!("exec own -- /usr/bin/curl -s --max-time 20 -H Host:shop.example.org http://{host}:{port}/");
        let output = tenant.cli(&curl);
        output.stdout.split_once(' ').map_or_else(|| format!("exit {}", output.code), |(name, _)| name.to_owned())
    };
    // Only the first node has an ingress.
    wait_eq("web", || fetch(local, 80));
    assert_eq!(fetch(remote, 80), "exit 7");
    let from_remote = format!("exec far -- /usr/bin/curl -s --max-time 20 -H Host:shop.example.org http://{local}/");
    create_server(&cluster, "far", "--tenant a --node n2");
    poll::until_true("another node's ingress responds", || tenant.cli(&from_remote).stdout.starts_with("web "));
    for host in [local, remote] {
        wait_eq("own", || fetch(host, 8000));
        assert_eq!([8080, 8081, 8082, 9999].map(|port| fetch(host, port)), ["exit 7"; 4], "{host}");
    }
    cluster.run_ok("tenant update a --allow-egress 10.77.0.0/24");
    wait_eq("web", || fetch(remote, 8081));
    for host in [local, remote] {
        wait_eq("web", || fetch(host, 8080));
        assert_eq!([8082, 9999].map(|port| fetch(host, port)), ["exit 7"; 2], "{host}");
    }
    check_limit(&cluster);
}

/// The relevant rules of ufw, Docker and firewalld. Port 8080 is open, and port 8081 is not.
const HOST_FIREWALLS: &str = "flush ruleset
table ip filter {
  chain DOCKER-USER { }
  chain FORWARD { type filter hook forward priority 0; policy drop; jump DOCKER-USER; }
  chain INPUT { type filter hook input priority 0; policy drop
    ct state established,related accept; iif lo accept; tcp dport 8080 accept; reject with tcp reset; }
}
table inet firewalld {
  chain nat_PREROUTING { type nat hook prerouting priority -90; }
  chain filter_FORWARD { type filter hook forward priority 10
    ct state established,related accept; ct status dnat accept; reject with icmpx admin-prohibited; }
}";

#[test]
#[ignore = "needs root and namespaces"]
fn reloaded_host_firewall_is_repaired_and_not_bypassed() {
    let cluster = Cluster::new(1, "reload");
    cluster.run_ok("image from-host base /usr/bin/perl");
    create_server(&cluster, "web", "-p 8080:80 -p 8081:80");
    let [open, closed] = [8080, 8081].map(|port| address(&cluster, 0, port));
    let stream = connect_in_kernel(&cluster, open);

    cluster.run_on(0, "nft", &[HOST_FIREWALLS]).ok();
    poll::until_true("the rules are restored", || {
        connect(&cluster, open).expect("the open port stays open");
        assert!(connect(&cluster, closed).is_err(), "the host firewall was bypassed");
        cluster.run_on(0, "nft", &["list ruleset"]).stdout.contains("chain admit")
    });
    connect_in_kernel(&cluster, open);
    assert!((0..3).all(|_| connect(&cluster, closed).is_err()));
    assert_eq!(reply(&stream), format!("web {CLIENT_IP}"));

    // The node cannot open this firewall, so it falls back to the proxy.
    shell(
        &cluster,
        "nft 'table inet strict { chain everything { type filter hook forward priority 0; policy drop; }; }'",
    );
    assert!((0..3).all(|_| !is_in_kernel(&cluster, &connect(&cluster, open).unwrap())));
}
