//! Benchmarks traffic between daemons on a LAN and behind NAT, and compares the VPN gateway with wireguard-go.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::routers::{Nat, Routers, shell};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, external_files, poll};

use crate::ProgressLog;
use crate::idle::pause;

const ROUNDS: usize = 5;
const IPERF_ARGS: &str = "--time 2 --json --client";
/// Time until the connections that joining opened have closed.
const SETTLE_TIME: Duration = Duration::from_secs(25);
/// Includes each periodic check at least once.
const SAMPLE_WINDOW: Duration = Duration::from_secs(61);

fn parse_gbps(reply: CommandOutput) -> Result<f64> {
    Ok(reply.ok().json()["end"]["sum_received"]["bits_per_second"].as_f64().context("missing rate in iperf3 output")?
        / 1e9)
}

/// A public server and two workers behind this kind of NAT.
fn nat_cluster(tag: &str, nat: Nat) -> (Cluster, [Routers; 2]) {
    let mut cluster = Cluster::with_hosts(3, tag);
    let routers = [1, 2].map(|at| cluster.put_behind_nat(at, &[nat], Duration::ZERO));
    cluster.form_with_workers();
    (cluster, routers)
}

/// Creates a machine on each of the last two nodes, and waits until their path is `path` ("direct" or "relayed").
fn connect_machines(cluster: &Cluster, path: &str) {
    let last = cluster.lab.hosts().len();
    cluster.pack_tools("default");
    cluster.create_http_server("one", &format!("machine create --node n{}", last - 1));
    cluster.create_http_server("two", &format!("machine create --node n{last}"));
    wait_eq(path, || {
        cluster.fetch("one", "two");
        let network = cluster.get(0, "/v1/tenants/default/networks/default").unwrap_or_default();
        network["nodes"][0]["paths"][0]["way"].as_str().unwrap_or_default().to_owned()
    });
}

/// TCP throughput between the machines of each cluster in Gbit/s, in alternating rounds.
fn measure_streams(clusters: [&Cluster; 2]) -> Result<[Vec<f64>; 2]> {
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (cluster, samples) in clusters.iter().zip(&mut samples) {
            samples.push(parse_gbps(cluster.exec(0, "one", &words(&format!("/usr/bin/iperf3 {IPERF_ARGS} two"))))?);
        }
    }
    Ok(samples)
}

/// Needs the binary of release 0.4; see `scripts/setup releases`.
pub(crate) fn bench_lan_stream(log: &ProgressLog) -> Result<Vec<Row>> {
    let [mut current, mut released] = ["bstream", "bstream4"].map(|tag| Cluster::with_hosts(2, tag));
    let binary = released.path("smartnode-0.4");
    external_files::unpack_release("0673b402", &binary);
    (0..2).for_each(|at| released.lab.host_mut(at).binary = binary.clone());
    for cluster in [&mut current, &mut released] {
        cluster.form_with_workers();
        connect_machines(cluster, "direct");
    }
    let [ours, theirs] = measure_streams([&current, &released])?;
    log.info(&format!("{ours:.2?} Gbit/s, release 0.4 {theirs:.2?}"));
    let title = "Overlay TCP throughput, relative to release 0.4 (one stream; veth, no delay or loss)";
    let mut row = Row::new("overlay-stream", title, "x", &[Goal::at_least(Statistic::Median, 1.0)]);
    row.ours = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
    Ok(vec![row])
}

fn sent_bytes(cluster: &Cluster, at: usize) -> Result<f64> {
    let link = cluster.run_on(at, "ip", &words("-json -statistics link show eth0")).ok().json();
    link[0]["stats64"]["tx"]["bytes"].as_f64().context("missing byte count in ip output")
}

pub(crate) fn bench_idle(_: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Outbound traffic of an idle worker behind NAT (3-node cluster; veth, no delay or loss)";
    let mut idle = Row::new("nat-idle", title, "KB/s", &[Goal::at_most(Statistic::Max, 1.0)]);
    let (cluster, _routers) = nat_cluster("bquiet", Nat::Symmetric);
    pause("the cluster settles", SETTLE_TIME);
    let before = [sent_bytes(&cluster, 1)?, sent_bytes(&cluster, 2)?];
    pause("traffic is sampled", SAMPLE_WINDOW);
    for (at, before) in (1..).zip(before) {
        idle.ours.push((sent_bytes(&cluster, at)? - before) / SAMPLE_WINDOW.as_secs_f64() / 1e3);
    }
    Ok(vec![idle])
}

pub(crate) fn bench_relay(log: &ProgressLog) -> Result<Vec<Row>> {
    let (symmetric, _routers) = nat_cluster("brelay", Nat::Symmetric);
    let (punched, _routers) = nat_cluster("bpunch", Nat::PortRestricted);
    connect_machines(&symmetric, "relayed");
    connect_machines(&punched, "direct");
    let [ours, direct] = measure_streams([&symmetric, &punched])?;
    log.info(&format!("relayed {ours:.2?} and direct {direct:.2?} Gbit/s"));
    let title = "Relayed TCP throughput, relative to the direct path (veth, no delay or loss)";
    let mut share = Row::new("nat-share", title, "x", &[Goal::at_least(Statistic::Median, 0.6)]);
    share.ours = ours.iter().zip(&direct).map(|(relayed, direct)| relayed / direct).collect();
    share.add_note("The relay shares CPU cores with both endpoints");
    let title = "Relayed TCP throughput between machines behind two NAT routers (one stream; veth, no delay or loss)";
    let mut relayed = Row { ours, ..Row::new("nat-relayed", title, "Gbit/s", &[]) };
    relayed.add_peer("the direct path between the routers", Ok(direct));
    Ok(vec![relayed, share])
}

/// Measures download throughput from `server` to the second host.
fn measure_downloads(cluster: &Cluster, server: &str) -> Result<Vec<f64>> {
    let download = |seconds: &str| {
        cluster.run_on(1, "iperf3", &words(&format!("--reverse {IPERF_ARGS} {server} --time {seconds}")))
    };
    // With `--json`, iperf3 can exit with 0 although the server was not ready.
    let responded = |reply: &CommandOutput| reply.code == 0 && !reply.stdout.contains("\"error\"");
    let measure =
        |seconds| parse_gbps(poll::until("the server responds", || Some(download(seconds)).filter(responded)).0);
    measure("1")?;
    (0..ROUNDS).map(|_| measure("3")).collect()
}

/// Baseline: download throughput with wireguard-go at both ends.
fn measure_wireguard_go(cluster: &Cluster) -> Result<Vec<f64>> {
    let keys = [(); 2].map(|()| shell("key=$(wg genkey); echo $key $(echo $key | wg pubkey)"));
    let configuration = |own: usize| {
        let (private, public, other) = (words(&keys[own])[0], words(&keys[1 - own])[1], 2 - own);
        format!(
            "[Interface]\nPrivateKey = {private}\nListenPort = 51820\nAddress = 10.6.0.{}/32\nMTU = 1280\n\
             [Peer]\nPublicKey = {public}\nEndpoint = 10.77.0.{other}:51820\nAllowedIPs = 10.6.0.{other}/32\n",
            own + 1
        )
    };
    let _tunnels = [0, 1].map(|at| cluster.connect_vpn(at, &configuration(at)));
    let mut server =
        cluster.command_on(0, "timeout").args(words("120 iperf3 --server")).stdout(Stdio::null()).spawn()?;
    let measured = measure_downloads(cluster, "10.6.0.1");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(server.id() as i32), nix::sys::signal::SIGTERM)?;
    server.wait()?;
    measured
}

pub(crate) fn bench_vpn(_: &ProgressLog) -> Result<Vec<Row>> {
    let mut row = Row::new(
        "vpn",
        "VPN download throughput, from a machine on the gateway to a wireguard-go client (veth, no delay or loss)",
        "Gbit/s",
        &[],
    );
    let mut cluster = Cluster::with_hosts(2, "bvpn");
    cluster.init();
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24");
    cluster.create_http_server("files", "machine create --network lan:10.9.0.7");
    let tunnel = cluster.connect_vpn(1, &cluster.run_ok("vpn create laptop --network lan").stdout);
    row.ours = measure_downloads(&cluster, "10.9.0.7")?;
    drop(tunnel);
    row.add_peer("wireguard-go at both ends", measure_wireguard_go(&cluster));
    Ok(vec![row])
}
