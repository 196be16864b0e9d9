//! Tests that published ports and the ingress preserve the client's address, and deliver a response even if the server
//! closes the connection early.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use smartnode_tests::{Cluster, poll};

const CLIENT_IP: &str = "10.77.0.254";
const HOST: &str = "shop.example.org";

/// Perl server that returns each client's address, over TCP and UDP on port 80 of the address in its arguments.
const ADDRESS_SERVER: &str = r#"
    $at = pack("S n C4 x8", 2, 80, @ARGV);
    socket(T, 2, 1, 0) && setsockopt(T, 1, 2, 1) && bind(T, $at) && listen(T, 99) or die $!;
    socket(U, 2, 2, 0) && bind(U, $at) or die $!;
    sub name { join ".", (unpack "S n C4", $_[0])[2 .. 5] }
    if (!fork) { while ($from = recv(U, $text, 99, 0)) { send(U, name($from), 0, $from) } exit }
    while ($from = accept(C, T)) { syswrite(C, name($from)); close(C) }
"#;

/// A Perl server that reads only the start of each request, responds with 413, and closes the connection. It waits for
/// unread data first (`MSG_PEEK`), so that closing always causes a reset.
const REJECTING_SERVER: &str = r#"
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (accept(C, S)) {
        sysread(C, $_, 99);
        recv(C, $_, 1, 2);
        syswrite(C, "HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\nConnection: close\r\n\r\nbig\n");
        close(C);
    }
"#;

/// A Perl server that sends an error and closes without reading, like Redis with too many clients.
const BUSY_SERVER: &str = r#"
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (accept(C, S)) { syswrite(C, "-ERR max number of clients reached\r\n"); close(C) }
"#;

/// Creates a machine on the second node.
fn create_server(cluster: &Cluster, name: &str, flags: &[&str], script: &str, arguments: &[&str]) {
    let head = ["machine", "create", name, "--image", "perl", "--node", "n2", "--network", "lan"];
    let rest = ["--wait", "--", "/usr/bin/perl", "-e", script];
    cluster.cli(0, &[&head[..], flags, &rest, arguments].concat()).ok();
}

/// Sends `text` to a host's port. Returns the whole response, and the error that ended the connection.
fn send_tcp(cluster: &Cluster, host: usize, port: u16, text: &[u8]) -> io::Result<(String, Option<ErrorKind>)> {
    let address = SocketAddr::new(cluster.lab.host(host).address, port);
    let mut stream = cluster.connect_from_outside(address)?;
    let mut response = String::new();
    let (sent, received) = (stream.write_all(text), stream.read_to_string(&mut response));
    Ok((response, sent.and(received).err().map(|error| error.kind())))
}

/// Sends a datagram to a host's port and returns the response.
#[expect(clippy::disallowed_methods, reason = "a client")]
fn send_udp(cluster: &Cluster, host: usize, port: u16) -> io::Result<String> {
    let client = cluster.in_network(None, || UdpSocket::bind("0.0.0.0:0"))?;
    client.connect((cluster.lab.host(host).address, port))?;
    client.set_read_timeout(Some(Duration::from_secs(1)))?;
    client.send(b"?")?;
    let mut response = [0; 99];
    let length = client.recv(&mut response)?;
    Ok(String::from_utf8_lossy(&response[..length]).into_owned())
}

#[test]
#[ignore = "needs root and namespaces"]
fn servers_see_client_addresses_and_early_responses_arrive() {
    let cluster = Cluster::with_ingress(2, "client");
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();

    // One server listens on all addresses, the other only on 127.0.0.1.
    create_server(
        &cluster,
        "open",
        &["--publish", "8080:80", "--publish", "8080:80/udp"],
        ADDRESS_SERVER,
        &["0", "0", "0", "0"],
    );
    create_server(
        &cluster,
        "near",
        &["--publish", "8081:80", "--publish", "8081:80/udp"],
        ADDRESS_SERVER,
        &["127", "0", "0", "1"],
    );
    for (host, port) in [(0, 8080), (1, 8080), (0, 8081), (1, 8081)] {
        let what = format!("port {port} of n{} preserves the client address", host + 1);
        let by_tcp = || (send_tcp(&cluster, host, port, b"").ok()? == (CLIENT_IP.to_owned(), None)).then_some(());
        poll::until(&format!("{what}, by TCP"), by_tcp);
        let by_udp = || (send_udp(&cluster, host, port).ok()? == CLIENT_IP).then_some(());
        poll::until(&format!("{what}, by UDP"), by_udp);
    }
    check_early_responses(&cluster);
}

fn check_early_responses(cluster: &Cluster) {
    let flags = ["--publish", "8082:80", "--publish", "8084:80/no-dnat", "--domain", HOST];
    create_server(cluster, "strict", &flags, REJECTING_SERVER, &[]);
    create_server(cluster, "busy", &["--publish", "8083:80"], BUSY_SERVER, &[]);
    let length = 2 << 20;
    let head = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let upload = [head.as_bytes(), &vec![7u8; length]].concat();
    let check = |host: usize, port: u16, sent: &[u8], expected: &str, endings: &[Option<ErrorKind>]| {
        let (send, path) = (|| send_tcp(cluster, host, port, sent), format!("port {port} of n{}", host + 1));
        let responds = || send().ok().filter(|(response, _)| response.ends_with(expected));
        poll::until(&format!("{path} forwards to the machine"), responds);
        for _ in 0..20 {
            let (response, ending) = send().expect(&path);
            assert!(response.ends_with(expected) && endings.contains(&ending), "{path}: {response:?}, {ending:?}");
        }
    };
    let (reset, busy) = (Some(ErrorKind::ConnectionReset), "-ERR max number of clients reached\r\n");
    // The ingress ends a complete response normally. Published ports forward the server's reset.
    check(0, 80, &upload, "big\n", &[None]);
    check(1, 8084, &upload, "big\n", &[reset]);
    for host in [0, 1] {
        check(host, 8082, &upload, "big\n", &[reset]);
        check(host, 8083, b"", busy, &[None]);
        // The server itself sends a reset only if the request arrives before it closes the connection.
        check(host, 8083, b"PING\r\n", busy, &[None, reset]);
    }
}
