//! `doctor --probe` behind a real firewall.

use serde_json::Value;

use super::firewalls::enable_ufw;
use crate::fixtures::{Peer, ensure_node};
use crate::host::Host;
use crate::network::{EXTERNAL_V4, HOST_V4, serve_once};

fn probe(host: &Host) -> Value {
    let server = serve_once(EXTERNAL_V4, std::io::empty());
    // A closed port takes half of the timeout.
    let options = format!("--timeout 2m --node n1 --from peer --port 8090 --egress {server}");
    let output = host.try_run(&format!("smartnode doctor --probe -o json {options}"));
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[track_caller]
fn assert_results(report: &Value, checks: &[&str], result: &str) {
    for check in checks {
        let mut items = report["items"].as_array().into_iter().flatten();
        assert!(items.any(|it| it["check"] == *check && it["result"] == result), "{check} is not {result}: {report}");
    }
}

pub(super) fn probe_finds_closed_ports(host: &Host) {
    Peer::prepare(host);
    ensure_node(host);
    let _peer = Peer::join(host, HOST_V4);
    host.run("ufw allow 7420");
    enable_ufw(host, "22");
    let report = probe(host);
    assert_results(&report, &["probe-machine", "probe-dns", "probe-volume", "probe-egress"], "ok");
    assert_results(&report, &["probe-port", "probe-ingress"], "problem");
    host.run("ufw allow 80,443,8090/tcp");
    assert_results(&probe(host), &["probe-port", "probe-ingress"], "ok");
}
