//! The same protocol and firewall cases through DNAT, the local proxy and another node.
#![expect(clippy::disallowed_methods, reason = "UDP clients")]

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::ports::exchange_line;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

/// Responds to datagrams and lines on port 80 with the client's address, except for these commands:
///
/// - `reset` responds, and resets the connection.
/// - `count` reads to the end, and responds with the number of bytes. It logs a read error with the rest of its line.
/// - `passive` accepts one connection on port 81 of this connection's local address, as an FTP server does.
const SERVER: &str = r#"
    $SIG{CHLD} = "IGNORE"; $| = 1; $at = pack("S n x24", 10, 80);
    sub client { join(":", unpack("x8 (H4)8", $from)) }
    socket(U, 10, 2, 0) && bind(U, $at) or die $!;
    if (!fork) { send(U, client(), 0, $from) while $from = recv(U, $text, 99, 0); exit }
    socket(T, 10, 1, 0) && bind(T, $at) && listen(T, 99) or die $!;
    while ($from = accept(C, T)) {
        if (fork) { close(C); next }
        while (<C>) {
            if (/reset/) { syswrite(C, "partial"); setsockopt(C, 1, 13, pack("i i", 1, 0)); exit }
            if (/count (.*)/) {
                syswrite(C, "ready\n");
                $total += $read while $read = sysread(C, $text, 65536);
                defined $read ? syswrite(C, $total) : print "$1: $!\n";
                exit;
            }
            if (/passive/) {
                $local = getsockname(C); substr($local, 2, 2) = pack("n", 81);
                socket(P, 10, 1, 0) && setsockopt(P, 1, 2, 1) && bind(P, $local) && listen(P, 1) or die $!;
                syswrite(C, "ready\n");
                $from = accept(D, P); close(P); syswrite(D, client()); exit;
            }
            syswrite(C, client() . "\n");
        }
        exit;
    }
"#;
const CLIENT_V4: &str = "10.77.0.254";
const CLIENT_V6: &str = "fd77::9";
/// Added to a path's port to get the one that forwards to port 81.
const PASSIVE_OFFSET: u16 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Path {
    host: usize,
    port: u16,
}

const KERNEL: Path = Path { host: 0, port: 8080 };
const PROXY: Path = Path { host: 0, port: 8081 };
const OTHER_NODE: Path = Path { host: 1, port: 8080 };
const PATHS: [Path; 3] = [KERNEL, PROXY, OTHER_NODE];

fn canonical(reply: &str) -> String {
    reply.parse::<Ipv6Addr>().map_or_else(|_| reply.to_owned(), |ip| ip.to_canonical().to_string())
}

fn tcp_reply(stream: &TcpStream) -> io::Result<String> {
    exchange_line(stream, "").map(|reply| canonical(&reply))
}

fn udp_reply(client: &UdpSocket) -> String {
    let mut text = [0; 99];
    let length = client.send(b"?").and_then(|_| client.recv(&mut text)).unwrap_or(0);
    canonical(&String::from_utf8_lossy(&text[..length]))
}

/// The remaining data, and the error that ended it.
fn read_rest(mut stream: &TcpStream) -> (String, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let error = stream.read_to_end(&mut bytes).err().map(|error| error.kind());
    (canonical(&String::from_utf8_lossy(&bytes)), error)
}

struct Suite {
    cluster: Cluster,
}

impl Suite {
    fn new(tag: &str) -> Self {
        let mut cluster = Cluster::with_hosts(2, tag);
        cluster.form_with_workers();
        cluster.add_ipv6_addresses(2);
        cluster.run_ok("image from-host base /usr/bin/perl");
        let ports = "-p 8080:80 -p 8080:80/udp -p 8090:81 -p 8081:80/no-dnat -p 8081:80/udp,no-dnat -p 8091:81/no-dnat";
        let line = format!("machine create server --image base --node n1 {ports} --wait -- /usr/bin/perl -e");
        cluster.cli(0, &[&words(&line)[..], &[SERVER]].concat()).ok();
        Suite { cluster }
    }

    fn v4(&self, path: Path) -> SocketAddr {
        SocketAddr::new(self.cluster.lab.host(path.host).address, path.port)
    }

    fn v6(&self, path: Path) -> SocketAddr {
        format!("[fd77::{}]:{}", path.host + 1, path.port).parse().unwrap()
    }

    fn on_both_hosts(&self, script: &str) {
        for host in [0, 1] {
            self.cluster.run_on(host, "sh", &["-ec", script]).ok();
        }
    }

    fn load_chain(&self, hook: &str, rules: &str) {
        self.on_both_hosts(&format!(
            "nft 'table inet host {{ chain rules {{ type filter hook {hook} priority 0; {rules}; }}; }}'"
        ));
    }

    fn unload_chain(&self) {
        self.on_both_hosts("nft delete table inet host");
        self.cluster.wait_for_dnat(0, "tcp . 8080");
    }

    fn try_connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let stream = self.cluster.connect_from_outside(to)?;
        tcp_reply(&stream).map(|_| stream)
    }

    /// Opens a connection that really takes the path.
    fn connect(&self, path: Path, to: SocketAddr) -> TcpStream {
        let attempt = || {
            let stream = self.try_connect(to).expect("the port is open");
            let is_in_kernel = self.cluster.is_forwarded_by_kernel(path.host, stream.local_addr().unwrap());
            (is_in_kernel == (path == KERNEL)).then_some(stream)
        };
        poll::until_or(attempt, || format!("{to} takes the wrong path:\n{}", self.cluster.log(0))).0
    }

    fn udp_client(&self, to: SocketAddr, seen_as: &str) -> UdpSocket {
        let local = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let client = self.cluster.in_network(None, || UdpSocket::bind(local)).unwrap();
        client.connect(to).and_then(|()| client.set_read_timeout(Some(Duration::from_secs(1)))).unwrap();
        wait_eq(seen_as, || udp_reply(&client));
        client
    }

    /// An IPv4 connection and a UDP flow on each path.
    fn open_flows(&self) -> [(TcpStream, UdpSocket); 3] {
        self.cluster.wait_for_dnat(0, "udp . 8080");
        PATHS.map(|path| {
            let is_on_path = |it: &UdpSocket| {
                self.cluster.is_forwarded_by_kernel(path.host, it.local_addr().unwrap()) == (path == KERNEL)
            };
            let attempt = || Some(self.udp_client(self.v4(path), CLIENT_V4)).filter(is_on_path);
            (self.connect(path, self.v4(path)), poll::until("UDP takes the path", attempt).0)
        })
    }

    fn wait_for_proxy(&self, cause: &str) {
        self.cluster.wait_for_no_dnat(0, "tcp . 8080");
        let report = self.cluster.run("doctor").stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(report.contains("8080/tcp") && report.contains(&format!("instead of DNAT: {cause}")), "{report}");
    }

    fn check_protocols(&self, path: Path, to: SocketAddr, client: &str) {
        self.udp_client(to, client);
        let mut stream = self.connect(path, to);
        assert_eq!(tcp_reply(&stream).unwrap(), client, "{to}");
        exchange_line(&stream, "count upload").unwrap();
        stream.write_all(&vec![7; 1_000_000]).and_then(|()| stream.shutdown(Shutdown::Write)).unwrap();
        assert_eq!(read_rest(&stream), ("1000000".to_owned(), None), "half-close at {to}");

        let control = self.connect(path, to);
        exchange_line(&control, "passive").expect("the server can bind to its local address");
        let data = self.cluster.connect_from_outside((to.ip(), to.port() + PASSIVE_OFFSET).into()).unwrap();
        assert_eq!(read_rest(&data), (client.to_owned(), None), "passive transfer at {to}");

        let mut stream = self.connect(path, to);
        stream.write_all(b"reset\n").unwrap();
        assert_eq!(read_rest(&stream), ("partial".to_owned(), Some(ErrorKind::ConnectionReset)), "{to}");

        let stream = self.connect(path, to);
        exchange_line(&stream, &format!("count {to}")).unwrap();
        setsockopt(&stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 }).unwrap();
        drop(stream);
        self.cluster.wait_output(0, "logs server", &format!("{to}: Connection reset by peer"));
    }

    fn check_rate_limit(&self) {
        let flows = self.open_flows();
        // The second host starts tracking connections with this rule, so its open ones also count as new.
        let excess = "tcp flags syn ct state new limit rate over 1/day burst 3 packets";
        let limit = |port| format!("tcp dport {port} {excess} reject with tcp reset");
        self.load_chain("input", &[8080, 8081].map(limit).join("; "));
        self.wait_for_proxy("firewall chain inet host rules may drop or limit");
        for (path, (open, _)) in PATHS.into_iter().zip(&flows) {
            assert_eq!((0..10).filter(|_| self.try_connect(self.v4(path)).is_ok()).count(), 3, "{path:?}");
            assert_eq!(tcp_reply(open).unwrap(), CLIENT_V4);
        }
        self.unload_chain();
    }

    fn check_ban(&self) {
        let (banned, others) = (self.open_flows(), PATHS.map(|path| self.connect(path, self.v6(path))));
        let from = format!("ip saddr {CLIENT_V4}");
        self.load_chain(
            "input",
            &format!("{from} tcp dport 8080-8081 reject with tcp reset; {from} udp dport 8080-8081 reject"),
        );
        for (path, (stream, datagrams)) in PATHS.into_iter().zip(&banned) {
            poll::until_true("the banned client's connection ends", || tcp_reply(stream).is_err());
            wait_eq("", || udp_reply(datagrams));
            assert!(self.try_connect(self.v4(path)).is_err(), "{path:?}");
        }
        others.iter().for_each(|stream| assert_eq!(tcp_reply(stream).unwrap(), CLIENT_V6));
        self.unload_chain();
    }

    fn check_rejected_forwarding(&self) {
        let flows = self.open_flows();
        self.load_chain("forward", "reject with icmpx admin-prohibited");
        self.wait_for_proxy("firewall chain inet host rules may drop forwarded");
        for (path, (stream, datagrams)) in PATHS.into_iter().zip(&flows) {
            assert!((0..5).all(|_| self.try_connect(self.v4(path)).is_ok()), "{path:?}");
            wait_eq(CLIENT_V4, || udp_reply(datagrams));
            if path == KERNEL {
                assert_eq!(read_rest(stream).1, Some(ErrorKind::ConnectionReset), "the connection must not hang");
            } else {
                assert_eq!(tcp_reply(stream).unwrap(), CLIENT_V4);
            }
        }
        self.unload_chain();
    }

    fn check_flush(&self) {
        let flows = self.open_flows();
        self.on_both_hosts("nft flush ruleset");
        flows[1..].iter().for_each(|(stream, _)| assert_eq!(tcp_reply(stream).unwrap(), CLIENT_V4));
        self.cluster.wait_for_dnat(0, "tcp . 8080");
        assert_eq!(tcp_reply(&flows[0].0).unwrap(), CLIENT_V4);
        flows.iter().for_each(|(_, datagrams)| wait_eq(CLIENT_V4, || udp_reply(datagrams)));
    }

    /// Each host gets a second address. Only packets from that address have a route to the client.
    fn check_policy_routing(&self) {
        let (switch, client) = (self.cluster.lab.switch_namespace(), "192.0.2.9");
        let uplink = |host: usize| format!("198.51.100.{}", host + 1);
        for host in [0, 1] {
            let (first, second) = (self.cluster.lab.host(host).address, uplink(host));
            let script = format!(
                "ip -n {switch} address replace {client}/32 dev br0
                ip -n {switch} route add {second} via {first} src {client}
                ip address add {second}/32 dev lo
                ip route add blackhole {client}
                ip route add default via {CLIENT_V4} table 100
                ip rule add from {second} table 100 priority 77"
            );
            self.cluster.run_on(host, "sh", &["-ec", &script]).ok();
        }
        self.wait_for_proxy("the host uses policy routing (ip rule 77)");
        for path in PATHS {
            let to = SocketAddr::new(uplink(path.host).parse().unwrap(), path.port);
            assert_eq!(tcp_reply(&self.try_connect(to).unwrap()).unwrap(), client);
            self.udp_client(to, client);
        }
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn protocols_behave_the_same_on_every_path() {
    let mut suite = Suite::new("paths");
    let [(open, datagrams), ..] = suite.open_flows();
    for path in PATHS {
        suite.check_protocols(path, suite.v4(path), CLIENT_V4);
        suite.check_protocols(path, suite.v6(path), CLIENT_V6);
    }

    // Turning DNAT off for the node interrupts no client.
    suite.cluster.stop(0);
    suite.cluster.lab.start_daemon(0, &["start", "--dnat", "off"]).expect("a daemon");
    suite.cluster.wait_ready(0);
    suite.cluster.wait_for_no_dnat(0, "tcp . 8080");
    suite.connect(PROXY, suite.v4(KERNEL));
    assert_eq!(tcp_reply(&open).unwrap(), CLIENT_V4);
    wait_eq(CLIENT_V4, || udp_reply(&datagrams));
}

#[test]
#[ignore = "needs root and namespaces"]
fn later_host_rules_apply_on_every_path() {
    let suite = Suite::new("rules");
    suite.check_rate_limit();
    suite.check_ban();
    suite.check_rejected_forwarding();
    suite.check_flush();
    suite.check_policy_routing();
}
