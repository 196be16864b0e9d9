//! Open connections across a reload of nftables.

use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::fixtures::{WEB_BODY, WEB_PORT, ensure_web};
use crate::host::Host;
use crate::network::{HOST_V4, HOST_V6};
use crate::shell::until;

/// Opens a connection that the kernel forwards, so that the host has no socket for it.
fn connect_through_dnat(host: &Host, ip: &str) -> TcpStream {
    let is_forwarded = |stream: &io::Result<TcpStream>| {
        let sockets = |port: u16| host.run(&format!("ss -Htn sport = :{WEB_PORT} dport = :{port}"));
        stream.as_ref().is_ok_and(|stream| sockets(stream.local_addr().unwrap().port()).is_empty())
    };
    until("the kernel forwards a connection", || TcpStream::connect((ip, WEB_PORT)), is_forwarded).unwrap()
}

/// The daemon is paused, so that the requests arrive while the host has no NAT rules.
pub(super) fn open_connections(host: &Host) {
    const SIGNAL_DAEMON: &str = "systemctl kill --kill-whom=main smartnode --signal";
    ensure_web(host);
    host.defer(&format!("{SIGNAL_DAEMON} CONT; nft delete table inet filter"));
    host.run("(echo flush ruleset; nft list ruleset) > /run/saved.nft; nft --check --file /run/saved.nft");
    let streams = [HOST_V4, HOST_V6].map(|ip| connect_through_dnat(host, ip));
    host.run(&format!("{SIGNAL_DAEMON} STOP; systemctl restart nftables"));
    for mut stream in &streams {
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    }
    assert_eq!(TcpStream::connect((HOST_V4, 9)).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    host.run(&format!("{SIGNAL_DAEMON} CONT"));
    for stream in streams {
        stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        assert!(io::read_to_string(stream).unwrap().contains(WEB_BODY));
    }
}
