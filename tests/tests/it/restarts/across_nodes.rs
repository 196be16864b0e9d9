//! Requests to a machine on another node, during restarts and partitions.

use std::io::{Read, Write};
use std::net::TcpStream;

use fabric::testing::deadline;
use nix::sys::socket::{setsockopt, sockopt};

use super::*;

/// Responds after 200 ms, and reports the peer's address. Resets the connection after a response to `RESET`, and logs a
/// reset by the client.
const SLOW_SERVER: &str = r#"$SIG{TERM} = sub { exit }; $SIG{CHLD} = "IGNORE";
    socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1); bind(S, pack("Sna12", 2, 80, "")) && listen(S, 99) or die $!;
    while (1) { $from = accept(C, S) or next; if (fork) { close C; next } close S;
    $peer = join ".", (unpack "S n C4", $from)[2 .. 5];
    while ($read = sysread(C, $_, 9999)) {
        select(undef, undef, undef, 0.2); syswrite(C, "HTTP/1.1 204 OK\r\nPeer: $peer\r\n\r\n");
        if (/^RESET/) { setsockopt(C, 1, 13, pack("ii", 1, 0)); exit }
    }
    defined $read or print "client reset\n"; exit }"#;

/// The ingress is on n1, and the only machine on n2.
fn start_cluster(tag: &str) -> (Cluster, [Endpoint; 2]) {
    let cluster = Cluster::with_ingress(3, tag);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    let flags = format!("--node n2 --publish {REMOTE_PORT}:80 --domain {REMOTE_HOST}");
    let line = format!("machine create far {flags} --image perl --wait -- /usr/bin/perl -e");
    cluster.cli(0, &[&words(&line)[..], &[SLOW_SERVER]].concat()).ok();
    let endpoints = [80, REMOTE_PORT].map(|port| endpoint(&cluster, 0, REMOTE_HOST, port));
    endpoints.iter().for_each(|endpoint| wait_serving(&cluster, endpoint));
    (cluster, endpoints)
}

/// Sends `text` on a new connection, and waits for the start of the response.
fn exchange(cluster: &Cluster, port: &Endpoint, text: &[u8]) -> TcpStream {
    let mut client = cluster.in_network(None, || TcpStream::connect(port.address)).unwrap();
    client.set_read_timeout(Some(deadline())).unwrap();
    client.write_all(text).unwrap();
    client.read_exact(&mut [0]).unwrap();
    client
}

fn expect_reset(mut client: TcpStream) {
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs root and namespaces"]
fn orderly_restarts_fail_no_request_and_failures_arrive_as_resets() {
    let (mut cluster, [ingress, port]) = start_cluster("xstart");
    assert!(!request(&cluster, &ingress).unwrap().contains("peer: 127."), "a new route does not look local");
    expect_reset(exchange(&cluster, &port, b"RESET"));
    let abort = nix::libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(&exchange(&cluster, &port, b"GET"), sockopt::Linger, &abort).unwrap();
    poll::until_true("the machine sees the reset", || {
        cluster.cli(0, &["machine", "logs", "far"]).stdout.contains("client reset")
    });

    let mut clients = Clients::default();
    for (endpoint, mode) in [(&ingress, Mode::KeepAlive), (&ingress, Mode::Reconnect), (&port, Mode::Reconnect)] {
        clients.add(&cluster, endpoint, mode);
    }
    clients.expect_progress("at the start");
    for at in [1, 0] {
        cluster.lab.signal_daemon(at, Signal::SIGTERM);
        cluster.wait_exit(at);
        cluster.start_and_wait(at);
        clients.expect_progress("after a restart");
    }
    clients.finish();

    let open = exchange(&cluster, &port, b"GET");
    cluster.kill_daemon(0);
    expect_reset(open);
}

#[test]
#[ignore = "needs root and namespaces"]
fn requests_are_relayed_between_partitioned_nodes() {
    let (cluster, endpoints) = start_cluster("xrelay");
    let chain = "add table inet cut; add chain inet cut input { type filter hook input priority 0; }";
    let cut = format!("{chain}; add rule inet cut input ip saddr {} drop", cluster.lab.host(1).address);
    cluster.use_stale_reads();
    cluster.run_on(0, "nft", &[&cut]).ok();
    endpoints.iter().for_each(|endpoint| wait_serving(&cluster, endpoint));
    let health = format!("-si --noproxy * -H Host:{REMOTE_HOST} http://127.0.0.1/.well-known/smartnode-health");
    poll::until_true("the ingress is healthy", || {
        cluster.run_on(0, "curl", &words(&health)).stdout.starts_with("HTTP/1.1 200")
    });
}
