//! Compares a published port with plain DNAT to a bridge, as Docker configures it.
//!
//! Two identical machines run on two hosts. The peer's machine has no smartnode network, so its host has none of
//! smartnode's rules.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use smartnode_tests::report::{Goal, Row, Statistic, Summary};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, machines};

use crate::ProgressLog;
use crate::nodes::until;
use crate::peers::proxies::{self, ORIGIN_PORT, SMALL_BODY};

const IPERF_PORT: u16 = 5201;
const ROUND_DURATION: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);
const PEER: &str = "DNAT to a bridge";
pub(crate) const LINK: &str = "veth LAN without delay or loss";

struct Measurement {
    id: &'static str,
    title: &'static str,
    unit: &'static str,
    is_lower_better: bool,
    rounds: usize,
    measure: fn(IpAddr) -> Result<f64>,
}

const MEASUREMENTS: [Measurement; 3] = [
    Measurement {
        id: "port-stream",
        title: "throughput of one TCP stream",
        unit: "Gbit/s",
        is_lower_better: false,
        rounds: 7,
        measure: throughput,
    },
    Measurement {
        id: "port-latency",
        title: "median HTTP round trip",
        unit: "µs",
        is_lower_better: true,
        rounds: 15,
        measure: latency,
    },
    Measurement {
        id: "port-connections",
        title: "connection rate of one client",
        unit: "1/s",
        is_lower_better: false,
        rounds: 21,
        measure: connection_rate,
    },
];

fn throughput(host: IpAddr) -> Result<f64> {
    let arguments = format!("--client {host} --port {IPERF_PORT} --time 1 --json");
    let report: Value =
        serde_json::from_slice(&std::process::Command::new("iperf3").args(words(&arguments)).output()?.stdout)?;
    let rate = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(rate.with_context(|| format!("iperf3 failed: {}", report["error"]))? / 1e9)
}

fn connect(host: IpAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(host, ORIGIN_PORT).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn latency(host: IpAddr) -> Result<f64> {
    let (mut stream, mut response) = (connect(host)?, [0; 1_024]);
    let (start, mut micros) = (Instant::now(), Vec::new());
    while start.elapsed() < ROUND_DURATION {
        let sent_at = Instant::now();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let length = stream.read(&mut response)?;
        ensure!(response[..length].ends_with(SMALL_BODY.as_bytes()), "unexpected response");
        micros.push(sent_at.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Summary::of(&micros).median)
}

pub(crate) fn connection_rate(host: IpAddr) -> Result<f64> {
    let (start, mut count) = (Instant::now(), 0.0);
    while start.elapsed() < ROUND_DURATION {
        let (mut stream, mut response) = (connect(host)?, String::with_capacity(1_024));
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut response)?;
        ensure!(response.ends_with(SMALL_BODY), "unexpected response");
        count += 1.0;
    }
    Ok(count / start.elapsed().as_secs_f64())
}

/// Connects the process's network namespace to a bridge on the second host, and forwards both ports to it.
fn set_up_plain_dnat(cluster: &Cluster, pid: u64) {
    let script = format!(
        "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
         ip link add veth0 up master docker0 type veth peer name eth0 netns {pid}
         nsenter -t {pid} -n sh -ec 'ip link set eth0 up; ip address add 172.17.0.2/16 dev eth0
           ip route add default via 172.17.0.1'
         sysctl -qe net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=0
         nft 'table ip plain {{ chain ports {{ type nat hook prerouting priority -100;
           fib daddr type local tcp dport {{ {ORIGIN_PORT}, {IPERF_PORT} }} dnat to 172.17.0.2; }}; }}'"
    );
    cluster.run_on(1, "sh", &["-ec", &script]).ok();
}

fn start_servers(cluster: &Cluster) -> Result<()> {
    let config = proxies::write_origin_config(cluster)?.display().to_string();
    cluster.run_ok(&format!(
        "image from-host web /bin/sh /usr/bin/iperf3 /usr/sbin/nginx /etc/passwd /etc/group {config}"
    ));
    let script = format!("iperf3 --server >/dev/null & exec /usr/sbin/nginx -e stderr -c {config}");
    let create = |flags: &str| {
        let line = format!("machine create {flags} --image web --wait -o json -- /bin/sh -c");
        cluster.cli(0, &[&words(&line)[..], &[&script]].concat()).ok().json()
    };
    create(&format!("ours --node n1 -p {ORIGIN_PORT}:{ORIGIN_PORT} -p {IPERF_PORT}:{IPERF_PORT}"));
    let peer = create("peer --node n2 --network none");
    set_up_plain_dnat(cluster, machines::pid(&peer).context("the machine has no process")?);
    for port in [ORIGIN_PORT, IPERF_PORT] {
        cluster.wait_for_dnat(0, &format!("tcp . {port}"));
    }
    Ok(())
}

pub(crate) fn bench_ports(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = Cluster::new(2, "bport");
    start_servers(&cluster)?;
    let (our_host, peer_host) = (cluster.lab.host(0).address, cluster.lab.host(1).address);
    until("the peer responds", || cluster.in_network(None, || latency(peer_host)).ok());
    let mut rows = Vec::new();
    for Measurement { id, title, unit, is_lower_better, rounds, measure } in MEASUREMENTS {
        let mut row = Row::new(id, &format!("Published port: {title} ({LINK})"), unit, &[]);
        let relative = format!("Published port: {title}, relative to plain DNAT (below 1: slower; {LINK})");
        let mut ratio = Row::new(&format!("{id}-ratio"), &relative, "x", &[Goal::at_least(Statistic::Median, 0.9)]);
        let mut peer_samples = Vec::new();
        for _ in 0..rounds {
            let ours = cluster.in_network(None, || measure(our_host))?;
            let peer = cluster.in_network(None, || measure(peer_host))?;
            log.info(&format!("{title}: {ours:.1} {unit}; {PEER}: {peer:.1} {unit}"));
            row.ours.push(ours);
            peer_samples.push(peer);
            ratio.ours.push(if is_lower_better { peer / ours } else { ours / peer });
        }
        row.add_peer(PEER, Ok(peer_samples));
        rows.extend([row, ratio]);
    }
    Ok(rows)
}
