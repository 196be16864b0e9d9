//! Docker and firewalld start on a host with machines. Both drop forwarded packets: the node opens Docker's rules by
//! itself, and `doctor` names the command for firewalld's.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

use super::ensure_tools;
use crate::cluster::Cluster;
use crate::host::Host;
use crate::network::{CLUSTER_HOSTS, CLUSTER_ROUTER, serve_once};
use crate::shell::until;

const GREETING: &str = "hello";
const PORT: u16 = 8080;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Sends the greeting to each client of port 80.
const SERVER: &str = r#"/usr/bin/perl -e 'socket(S, 2, 1, 0); bind(S, pack("Sna12", 2, 80, "")) or die; listen(S, 9);
    print(C "hello"), close C while accept(C, S)'"#;
/// Prints the response of the host and port in its arguments.
const CLIENT: &str = r#"/usr/bin/perl -e 'alarm 20; socket(S, 2, 1, 0);
    connect(S, pack("Sna4x8", 2, $ARGV[1], scalar gethostbyname($ARGV[0]))) or die; print <S>'"#;
const IN_MACHINE: &str = "timeout 60 smartnode machine exec near --";

fn read_published_port() -> io::Result<String> {
    let stream = TcpStream::connect_timeout(&SocketAddr::new(CLUSTER_HOSTS[1].parse().unwrap(), PORT), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    io::read_to_string(stream)
}

/// `launcher` runs the client in a machine or a Docker container.
#[track_caller]
fn until_router_is_reached(host: &Host, condition: &str, launcher: &str) {
    let request = || {
        let port = serve_once(CLUSTER_ROUTER, GREETING.as_bytes()).port();
        host.try_run(&format!("{launcher} {CLIENT} {CLUSTER_ROUTER} {port}"))
    };
    until(condition, request, |output| output.stdout == GREETING);
}

fn assert_traffic_passes(host: &Host, docker_image: &str) {
    let request_far = || host.try_run(&format!("{IN_MACHINE} {CLIENT} far 80"));
    until("the machine reaches one on another host", request_far, |output| output.stdout == GREETING);
    until_router_is_reached(host, "the machine has egress", IN_MACHINE);
    let is_greeting = |response: &io::Result<String>| response.as_ref().is_ok_and(|text| text == GREETING);
    until("the machine's port is published", read_published_port, is_greeting).unwrap();
    let in_docker = format!("docker run --rm --security-opt apparmor=unconfined {docker_image}");
    until_router_is_reached(host, "a Docker container has egress", &in_docker);
}

fn firewall_findings(host: &Host) -> Vec<Value> {
    let report = host.json("doctor");
    let items = report["items"].as_array().expect("a report of doctor");
    items.iter().filter(|item| item["check"] == "firewall").cloned().collect()
}

pub(crate) fn docker_and_firewalld(cluster: &Cluster) {
    ensure_tools(cluster);
    let host = &cluster.hosts[1];
    host.run(&format!(
        "sn machine create near --image tools --node n2 -p {PORT}:80 --wait -- {SERVER}
        sn machine create far --image tools --node n1 --wait -- {SERVER}"
    ));
    // Docker sets this policy if it starts before the node.
    host.run(&format!(
        "firewall-offline-cmd --add-port=7420/udp --add-port={PORT}/tcp; systemctl start firewalld
        systemctl start docker; iptables --policy FORWARD DROP"
    ));
    for finding in firewall_findings(host) {
        let command = finding["next"].as_str().unwrap_or_default();
        if finding["result"] == "warning" && command.starts_with("firewall-cmd ") {
            host.run(command);
        }
    }
    host.run("sn image export tools tools.tar; docker load --quiet --input tools.tar; rm tools.tar");
    let docker_image = host.run("docker images --quiet");

    assert_traffic_passes(host, &docker_image);
    host.run("firewall-cmd --reload");
    assert_traffic_passes(host, &docker_image);
    let findings = firewall_findings(host);
    assert!(findings.iter().any(|finding| finding["result"] == "ok"), "{findings:?}");
    host.run(
        "sn machine delete near far --wait; systemctl stop docker.socket docker firewalld
        iptables --policy FORWARD ACCEPT",
    );
}
