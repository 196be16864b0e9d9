//! Ingress connections to another node switch to TCP when they are busy, and stay on QUIC if the port is blocked.

use std::io::{Read, Write};

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, http, poll};

/// A Perl web server with keep-alive. For `/end`, `/hang` and `/reset`, the response has no length and ends with the
/// connection. For `/framed`, a reset follows a complete response.
const SERVER: &str = r#"
    $SIG{TERM} = sub { exit };
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) { accept(C, S) or next; fork or last; close(C) }
    while ($request = <C>) {
        while (<C>) { last if /^\r?\n/ }
        setsockopt(C, 1, 13, pack("ii", 1, 0)) if $request =~ /reset|framed/;
        if ($request =~ /framed/) { syswrite(C, "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwhole"); exit }
        if ($request !~ m{/(end|hang|reset)}) { syswrite(C, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"); next }
        syswrite(C, "HTTP/1.1 200 OK\r\n\r\nlast");
        <C> if $request =~ /hang/;
        exit;
    }
"#;
const ON_TCP: &str = "smartnode_tunnel_connections{transport=\"tcp\"} ";
const FAILURES: &str = "smartnode_tunnel_tcp_failures_total ";

fn fetch(cluster: &Cluster, path: &str) -> CommandOutput {
    fetch_from(cluster, "web", path)
}

fn fetch_from(cluster: &Cluster, machine: &str, path: &str) -> CommandOutput {
    cluster.run_on(0, "curl", &words(&format!("-sSf --noproxy * --max-time 60 http://{machine}.localhost/{path}")))
}

fn metric(cluster: &Cluster, series: &str) -> Option<u64> {
    let text = http::get(&cluster.lab.host(0).admin_socket(), "/metrics")?;
    text.lines().find_map(|line| line.strip_prefix(series)?.parse().ok())
}

/// Sends requests, which must all succeed, until the metric is positive.
fn send_until(cluster: &Cluster, series: &str) {
    poll::until_true(series, || {
        let is_reached = metric(cluster, series) > Some(0);
        assert_eq!(fetch(cluster, "[1-40]").ok().stdout, "ok".repeat(40));
        is_reached
    });
}

/// Calls `prepare` before each request, since each one ends its connection to the machine.
fn check_endings(cluster: &Cluster, machine: &str, prepare: impl Fn()) {
    for (path, body) in [("end", "last"), ("framed", "whole")] {
        prepare();
        assert_eq!(fetch_from(cluster, machine, path).ok().stdout, body);
    }
    prepare();
    let error = fetch_from(cluster, machine, "reset").stderr;
    assert!(error.starts_with("curl: ("), "a truncated response appeared complete");
    assert!(!error.starts_with("curl: (28)"), "the reset did not arrive");
}

#[test]
#[ignore = "needs root and namespaces"]
fn busy_connections_use_tcp_unless_the_port_is_blocked() {
    let mut cluster = Cluster::with_ingress(2, "tcptun");
    let nft = |script: &str| drop(cluster.run_on(1, "nft", &[script]).ok());
    cluster.run_ok("image from-host perl /usr/bin/perl");
    for (name, node) in [("near", "n1"), ("web", "n2")] {
        let create = format!("machine create {name} --image perl --node {node} --domain {name}.localhost=80 --wait");
        cluster.cli(0, &[&words(&create)[..], &["--", "/usr/bin/perl", "-e", SERVER]].concat()).ok();
    }
    nft("table inet block { chain input { type filter hook input priority 0; tcp dport 7420 drop; }; }");
    wait_eq("ok", || fetch(&cluster, "").stdout);
    send_until(&cluster, FAILURES);
    poll::until_true("no connection uses TCP", || metric(&cluster, ON_TCP) == Some(0));
    check_endings(&cluster, "web", || ());
    wait_eq("ok", || fetch_from(&cluster, "near", "").stdout);
    check_endings(&cluster, "near", || ());

    nft("delete table inet block");
    check_endings(&cluster, "web", || send_until(&cluster, ON_TCP));
    send_until(&cluster, ON_TCP);
    let mut client = cluster.connect_from_outside((cluster.lab.host(0).address, 80).into()).unwrap();
    client.write_all(b"GET /hang HTTP/1.1\r\nHost: web.localhost\r\nConnection: close\r\n\r\n").unwrap();
    let (mut response, mut byte) = (Vec::new(), [0]);
    while !response.ends_with(b"4\r\nlast\r\n") {
        client.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    cluster.kill_daemon(1);
    // A final chunk would make the truncated response appear complete.
    let end = client.read(&mut byte).map_err(|error| error.kind());
    assert!(matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
}
