//! `doctor --probe` behind a real firewall.

use serde_json::Value;

use super::firewalls::enable_ufw;
use crate::fixtures::{Peer, ensure_node};
use crate::host::Host;
use crate::network::{EXTERNAL_V4, HOST_V4, serve_once};

const INBOUND: [&str; 3] = ["probe-port", "probe-ingress", "probe-https"];

fn probe(host: &Host, timeout: &str) -> Value {
    let server = serve_once(EXTERNAL_V4, std::io::empty());
    let options = format!("--timeout {timeout} --node n1 --from peer --port 8090 --egress {server}");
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
    // A closed port takes a quarter of the timeout.
    let report = probe(host, "3m");
    assert_results(&report, &["firewall"], "warning");
    for port in [80, 443] {
        assert!(report.to_string().contains(&format!("no rule for port {port}/tcp")), "port {port}: {report}");
    }
    assert_results(&report, &INBOUND, "problem");
    host.run("ufw allow 80,443,8090/tcp");
    let report = probe(host, "8m");
    assert_results(&report, &["probe-machine", "probe-dns", "probe-volume", "probe-egress"], "ok");
    assert_results(&report, &INBOUND, "ok");
}
