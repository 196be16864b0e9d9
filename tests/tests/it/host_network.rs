//! The network services that a host gives its machines: DNS across bursts and restarts, and egress through firewalls.
#![expect(clippy::disallowed_methods, reason = "drives real processes and sockets")]

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use fabric::testing::deadline;
use netvirt::netns::Netns;
use netvirt::switch::RulesetWatch;
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};
use smartnode_lab::processes;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::{Cluster, poll, smartnode};

/// The lab's address outside the cluster.
const LAN_HOST: &str = "10.77.0.254";
const NAME_SERVER: &str = "127.0.0.11:53";
const BURST: u16 = 500;

/// Returns the machine's network namespace and address.
fn create_machine(cluster: &Cluster, name: &str, flags: &str) -> (Netns, Ipv4Addr) {
    let machine = cluster.create_http_server(name, format!("machine create {flags}").trim_end());
    let namespace = Netns::of_process(machine["status"]["pid"].as_u64().unwrap() as u32).unwrap();
    (namespace, machine["interfaces"][0]["addresses"][0].as_str().unwrap().parse().unwrap())
}

fn udp_socket(address: (&str, u16)) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20))?;
    socket.set_read_timeout(Some(deadline()))?;
    Ok(socket)
}

/// Starts a node whose only resolver is the returned socket.
fn cluster_with_resolver() -> (Cluster, UdpSocket) {
    let mut cluster = Cluster::with_hosts(1, "names");
    let (wrapper, resolv_conf) = (cluster.path("program"), cluster.path("resolv.conf"));
    fs::write(&resolv_conf, format!("nameserver {LAN_HOST}\n")).unwrap();
    let run =
        format!("mount --bind {} /etc/resolv.conf && exec {} \"$@\"", resolv_conf.display(), smartnode().display());
    fs::write(&wrapper, format!("#!/bin/sh\nexec unshare --mount sh -c '{run}' - \"$@\"\n")).unwrap();
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    cluster.lab.host_mut(0).binary = wrapper;
    cluster.lab.start_daemon(0, &["init"]).unwrap();
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.wait_ready(0);
    let resolver = cluster.in_network(None, || udp_socket((LAN_HOST, 53))).unwrap();
    (cluster, resolver)
}

fn query(id: u16, name: &str) -> Vec<u8> {
    let mut message = [&id.to_be_bytes()[..], b"\x01\0\0\x01\0\0\0\0\0\0"].concat();
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    message.extend(b"\0\0\x01\0\x01");
    message
}

fn dns_client(machine: &Netns) -> UdpSocket {
    let client = machine.within(|| udp_socket(("0.0.0.0", 0))).unwrap();
    client.connect(NAME_SERVER).unwrap();
    client
}

/// Queries are never repeated, so a lost one fails here.
fn receive(client: &UdpSocket) -> Vec<u8> {
    let mut message = [0; 512];
    let length = client.recv(&mut message).expect("a DNS response");
    assert_eq!(message[3] & 0xf, 0, "the response code");
    message[..length].to_vec()
}

/// Sends `count` queries at once. `resolver` responds to those that are forwarded.
fn check_burst(client: &UdpSocket, count: u16, name: &str, resolver: Option<&UdpSocket>) {
    for id in 0..count {
        client.send(&query(id, name)).unwrap();
    }
    for resolver in std::iter::repeat_n(resolver, count.into()).flatten() {
        let mut message = [0; 512];
        let (length, from) = resolver.recv_from(&mut message).expect("a forwarded query");
        message[2] |= 0x80;
        resolver.send_to(&message[..length], from).unwrap();
    }
    assert_eq!((0..count).map(|_| receive(client)).collect::<BTreeSet<_>>().len(), usize::from(count));
}

/// Waits until the node has exactly one standby, which is not `replaced` and has received the names.
fn wait_standby(cluster: &Cluster, replaced: Option<i32>) -> i32 {
    let data_dir = &cluster.lab.host(0).data_dir;
    let current = || match processes::dns_standbys_of(data_dir)[..] {
        [pid] if Some(pid) != replaced => {
            let sockets = fs::read_to_string(format!("/proc/{pid}/net/unix")).ok()?;
            sockets.contains("dns.sock").then_some(pid)
        }
        _ => None,
    };
    poll::until_or(current, || format!("no new DNS standby:\n{}", cluster.log(0))).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn dns_bursts_lose_no_query() {
    let (mut cluster, resolver) = cluster_with_resolver();
    cluster.pack_tools("default");
    let client = dns_client(&create_machine(&cluster, "web", "").0);
    // The first query resolves the gateway's MAC address, for which the machine queues only a few packets.
    check_burst(&client, 1, "web", None);
    check_burst(&client, BURST, "web", None);
    check_burst(&client, BURST, "www.example.test", Some(&resolver));
    wait_standby(&cluster, None);
    cluster.kill_daemon(0);
    check_burst(&client, 10, "www.example.test", Some(&resolver));
}

#[test]
#[ignore = "needs root and namespaces"]
fn dns_survives_daemon_restarts() {
    let mut cluster = Cluster::new(1, "standby");
    cluster.pack_tools("default");
    let (web, _) = create_machine(&cluster, "web", "");
    let (_, db) = create_machine(&cluster, "db", "--label service=store");
    let (client, mut standby) = (dns_client(&web), None);
    let resolves = |name: &str| client.send(&query(1, name)).is_ok() && receive(&client).ends_with(&db.octets());
    for signal in [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGKILL] {
        standby = Some(wait_standby(&cluster, standby));
        cluster.lab.signal_daemon(0, signal);
        cluster.wait_exit(0);
        assert!(["db", "db.default.internal", "store", "tasks.store"].into_iter().all(resolves), "after {signal}");
        let mut stream = web.within(|| TcpStream::connect(NAME_SERVER)).unwrap();
        stream.set_read_timeout(Some(deadline())).unwrap();
        stream.write_all(&[vec![0, 20], query(1, "db")].concat()).unwrap();
        stream.read_exact(&mut [0; 22]).expect("a response over TCP");
        drop(stream);
        cluster.start(0);
        poll::until_true("the old standby exits", || {
            assert!(resolves("db"));
            processes::dns_standbys_of(&cluster.lab.host(0).data_dir).iter().all(|pid| Some(*pid) != standby)
        });
        cluster.wait_ready(0);
    }
    let crashed = wait_standby(&cluster, standby);
    processes::kill(crashed);
    wait_standby(&cluster, Some(crashed));
    cluster.stop(0);
    assert!(resolves("db"));
    let data_dir = &cluster.lab.host(0).data_dir;
    fs::remove_file(data_dir.join("dns.sock")).unwrap();
    poll::until_true("the standby exits", || processes::dns_standbys_of(data_dir).is_empty());
}

fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.run_on(0, "sh", &["-ec", script]).ok().stdout
}

fn connect(machine: &Netns, server: &TcpListener) -> io::Result<TcpStream> {
    machine.within(|| TcpStream::connect_timeout(&server.local_addr()?, Duration::from_secs(1)))
}

/// Waits until the rules of the chain `FORWARD` have these targets.
fn wait_targets(cluster: &Cluster, iptables: &str, expected: &str) {
    let list = || cluster.run_on(0, iptables, &["-w", "-S", "FORWARD"]).stdout;
    wait_eq(expected, || {
        list().split(" -j ").skip(1).filter_map(|rest| rest.split_whitespace().next()).collect::<Vec<_>>().join(" ")
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn exceptions_override_a_final_deny_but_not_explicit_rules() {
    let cluster = Cluster::new(1, "final");
    cluster.pack_tools("default");
    let (web, _) = create_machine(&cluster, "web", "-p 8080:80 -p 8081:80");
    let [open, denied] = [81, 82].map(|port| cluster.in_network(None, || TcpListener::bind((LAN_HOST, port))).unwrap());
    let deny = "FORWARD -p tcp --dport 82 -j REJECT --reject-with tcp-reset";
    for (iptables, commands, targets) in [
        ("iptables-nft", format!("$i -A {deny}; $i -A FORWARD -j DROP"), "REJECT ACCEPT ACCEPT DROP"),
        (
            "iptables-nft",
            format!("$i -P FORWARD DROP; $i -D FORWARD -j DROP; $i -A {deny}"),
            "REJECT REJECT ACCEPT ACCEPT",
        ),
        (
            "iptables-nft",
            format!("nft flush ruleset; $i -A {deny}; $i -A FORWARD -j REJECT"),
            "REJECT ACCEPT ACCEPT REJECT",
        ),
        // The new table causes a notification, which iptables-legacy does not send.
        (
            "iptables-legacy",
            format!("$i -A {deny}; $i -A FORWARD -j REJECT; nft add table t"),
            "REJECT ACCEPT ACCEPT REJECT",
        ),
    ] {
        shell(&cluster, &format!("i='{iptables} -w'; {commands}"));
        wait_targets(&cluster, iptables, targets);
        poll::until_true("the machine has egress", || connect(&web, &open).is_ok());
        assert!(connect(&web, &denied).is_err(), "{commands}");
    }

    shell(
        &cluster,
        "for rule in '-i lo' '-p tcp -m multiport --dports 22,8080'; do iptables-nft -A INPUT $rule -j ACCEPT; done",
    );
    shell(&cluster, "iptables-nft -A INPUT -j REJECT --reject-with icmp-host-prohibited");
    for _ in 0..20 {
        cluster.connect_from_outside((cluster.lab.host(0).address, 8080).into()).expect("the port is open");
    }
    let data_dir = cluster.lab.host(0).data_dir.to_str().unwrap();
    let report = cluster.cli(0, &["doctor", "--data-dir", data_dir, "-o", "json"]).stdout;
    for expected in ["machines have an exception", "no rule for port 7420/udp", "no rule for port 8081/tcp"] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
    for wrong in ["no conflicting", "port 8080/tcp", "drops outbound", "drops forwarded packets"] {
        assert!(!report.contains(wrong), "{wrong}: {report}");
    }
    cluster.run_ok("machine delete web --yes");
    for iptables in ["iptables-nft", "iptables-legacy"] {
        wait_targets(&cluster, iptables, "REJECT REJECT");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn flush_is_reported_and_open_connections_resume_before_the_rules_return() {
    let cluster = Cluster::new(1, "flush");
    cluster.pack_tools("default");
    let (web, _) = create_machine(&cluster, "web", "");
    let server = cluster.in_network(None, || TcpListener::bind((LAN_HOST, 81))).unwrap();
    let client = web.within(|| TcpStream::connect(server.local_addr()?)).unwrap();
    let accepted = server.accept().unwrap().0;
    client.set_read_timeout(Some(deadline())).unwrap();
    let transfer = || (&accepted).write_all(b"x").and_then(|()| (&client).read_exact(&mut [0])).unwrap();
    // Together, these would exceed the deadline if each had to wait for the periodic pass.
    let mut flushes = 0;
    poll::until_true("the rules return after each flush", || {
        if cluster.run_on(0, "nft", &["list ruleset"]).stdout.contains("masquerade") {
            shell(&cluster, "nft flush ruleset");
            flushes += 1;
        }
        flushes == 20
    });
    poll::until_true("the machine has egress", || connect(&web, &server).is_ok());
    transfer();

    // With the daemon paused, only the first step of the repair runs.
    cluster.lab.signal_daemon(0, Signal::SIGSTOP);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let watch = cluster.in_network(Some(0), || {
        let _context = runtime.enter();
        RulesetWatch::open(fabric::NodeId([7; 32])).unwrap()
    });
    shell(&cluster, "nft flush ruleset");
    runtime.block_on(async { tokio::time::timeout(deadline(), watch.changed()).await }).unwrap().unwrap();
    // This segment reaches the host's own TCP stack.
    (&accepted).write_all(b"y").unwrap();
    let refused = cluster.connect_from_outside((cluster.lab.host(0).address, 9).into());
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    watch.resume_nat().unwrap();
    (&client).read_exact(&mut [0]).unwrap();
    transfer();
    cluster.lab.signal_daemon(0, Signal::SIGCONT);
}

#[test]
#[ignore = "needs root and namespaces"]
fn missing_ipv4_egress_is_reported_and_leave_restores_unused_forwarding() {
    const SETTINGS: &str = "ipv4/ip_forward ipv6/conf/all/forwarding ipv6/conf/eth0/accept_ra";
    let mut cluster = Cluster::with_hosts(1, "undo");
    let settings = |cluster: &Cluster| shell(cluster, &format!("cd /proc/sys/net; echo $(cat {SETTINGS})"));
    shell(&cluster, &format!("cd /proc/sys/net; set {SETTINGS}; echo 0 > $1; echo 0 > $2; echo 1 > $3"));
    cluster.lab.start_daemon(0, &["init"]).unwrap();
    cluster.wait_ready(0);
    cluster.pack_tools("default");
    create_machine(&cluster, "web", "");
    assert_eq!(settings(&cluster).trim(), "1 1 2");

    cluster.add_ipv6_addresses(1);
    shell(&cluster, "ip route flush exact 0.0.0.0/0; ip route replace ::/0 via fd77::9");
    poll::until_true("the machine reports its missing egress", || {
        cluster.cli(0, &["machine", "inspect", "web", "-o", "json"]).stdout.contains("no egress")
    });

    shell(&cluster, "ip link add docker0 type bridge; ip address add 172.17.0.1/16 dev docker0");
    cluster.cli(0, &["leave", "--force", "--yes"]).ok();
    poll::until_true("only IPv4 is still forwarded", || settings(&cluster).trim() == "1 0 1");
    assert_eq!(shell(&cluster, "nft list tables | grep smartnode").trim(), "table ip smartnode-closed");
    assert!(!shell(&cluster, "tc qdisc show dev eth0").contains("clsact"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn forwarding_follows_ufw_output_rules_and_the_listed_interfaces() {
    let mut cluster = Cluster::with_hosts(2, "fwd");
    shell(&cluster, "echo 0 > /proc/sys/net/ipv4/ip_forward");
    cluster.lab.start_daemon(0, &["init", "--forward-interfaces", "wg*"]).unwrap();
    cluster.wait_ready(0);
    cluster.pack_tools("default");
    let (web, _) = create_machine(&cluster, "web", "");
    let [open, denied] = [81, 82].map(|port| cluster.in_network(None, || TcpListener::bind((LAN_HOST, port))).unwrap());
    shell(&cluster, "iptables-nft -N ufw-user-output; iptables-nft -P FORWARD DROP");
    shell(&cluster, "iptables-nft -A ufw-user-output -p tcp -m multiport --dports 82:84,90 -j DROP");
    poll::until_true("the rule applies to the machine", || {
        connect(&web, &open).is_ok() && connect(&web, &denied).is_err()
    });
    shell(&cluster, "iptables-nft -F ufw-user-output; iptables-nft -P FORWARD ACCEPT");
    poll::until_true("the rule is gone", || connect(&web, &denied).is_ok());

    // The second host becomes a VPN peer, which reaches the LAN only through the first.
    let peer = cluster.lab.host(1).namespace().unwrap();
    shell(
        &cluster,
        &format!("ip -n {peer} link set eth0 down; iptables-nft -t nat -A POSTROUTING -s 10.66.0.2 -j MASQUERADE"),
    );
    let link = |name: &str| {
        let script = format!(
            "ip link add {name} up type veth peer vpn netns {peer}; ip address add 10.66.0.1/24 dev {name}
            ip -n {peer} link set vpn up; ip -n {peer} address add 10.66.0.2/24 dev vpn
            ip -n {peer} route add {LAN_HOST} via 10.66.0.1"
        );
        shell(&cluster, &script)
    };
    let client = Netns::open_or_create(peer).unwrap();
    link("tun0");
    let data_dir = cluster.lab.host(0).data_dir.to_str().unwrap();
    poll::until_true("doctor reports the dropped packets", || {
        assert!(connect(&client, &open).is_err());
        cluster.cli(0, &["doctor", "--data-dir", data_dir, "-o", "json"]).stdout.contains("from tun0")
    });
    shell(&cluster, "ip link delete tun0");
    link("wg0");
    poll::until_true("the listed interface is forwarded", || connect(&client, &open).is_ok());

    assert!(shell(&cluster, "tc qdisc show dev eth0").contains("clsact"));
    cluster.stop(0);
    assert!(!shell(&cluster, "tc qdisc show dev eth0").contains("clsact"), "an older version would never remove it");
}
