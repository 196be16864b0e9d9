//! The overlay beside wireguard-go. Each has its own pair of hosts and its own link. They take turns, because
//! together they would compete for the CPU.

use anyhow::Result;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::slow_link::{Conditions, SlowLink};

use super::Endpoint;
use crate::ProgressLog;
use crate::overlay::peers::{ENCRYPTED_PEERS, WIREGUARD_GO};

/// Row id, title and iperf3 options.
const LOADS: [(&str, &str, &str); 3] = [
    ("tcp", "one TCP stream", ""),
    ("tcp16", "16 TCP streams", "--parallel 16"),
    ("udp", "UDP at 85 Mbit/s", "--udp --bitrate 85M --length 1300 --window 2M"),
];
/// TCP's slow start takes about this many round trips, in any tunnel.
const WARM_UP_RTTS: u64 = 18;
const SECONDS: usize = 4;

pub(crate) fn bench(log: &ProgressLog, name: &str, link: Conditions) -> Result<Vec<Row>> {
    let mut cluster = Cluster::with_hosts(4, "bwan");
    let _links = [1, 3].map(|at| SlowLink::insert(&cluster, at, link));
    cluster.init();
    cluster.join(1, &cluster.create_token(1));
    cluster.wait_members(2);
    cluster.pack_image(0);
    let ours = [Endpoint::machine(&cluster, 0, &[])?, Endpoint::machine(&cluster, 1, &[])?];
    let hosts = [2, 3].map(|at| cluster.lab.host(at));
    let namespaces = hosts.map(|host| host.namespace().unwrap_or_default().to_owned());
    let [first, second] = hosts.map(|host| host.address.to_string());
    let _daemons = WIREGUARD_GO.connect(&namespaces, [&first, &second])?;
    let theirs = [Endpoint::host(&cluster, 2, "10.45.0.1")?, Endpoint::host(&cluster, 3, "10.45.0.2")?];
    [&ours, &theirs].iter().for_each(|[near, far]| near.wait_reachable(far));

    let warm_up = (link.rtt_ms * WARM_UP_RTTS).div_ceil(1_000) as usize;
    let mut rows = Vec::new();
    for (id, load, options) in LOADS {
        let mut rate =
            Row::new(&format!("{name}-{id}"), &format!("Overlay throughput, {load} ({link})"), "Mbit/s", &[]);
        let mut peer_rates = Vec::new();
        for from in 0..2 {
            let measure = |ends: &[Endpoint; 2]| {
                let send = || ends[from].send_to(&ends[1 - from], options, warm_up, SECONDS);
                // iperf3 fails if the link loses the one datagram that starts a UDP test.
                send().or_else(|error| if id == "udp" { send() } else { Err(error) })
            };
            let (own, peer) = (measure(&ours)?, measure(&theirs)?);
            log.info(&format!("{load} from n{}: {own:.1} Mbit/s, wireguard-go {peer:.1}", from + 1));
            rate.ours.push(own);
            peer_rates.push(peer);
        }
        let title = format!("Overlay throughput relative to wireguard-go in the worse direction, {load} ({link})");
        let mut ratio = Row::new(&format!("{name}-{id}-ratio"), &title, "x", &[Goal::at_least(Statistic::Median, 0.9)]);
        ratio.ours.extend(rate.ours.iter().zip(&peer_rates).map(|(own, peer)| own / peer).reduce(f64::min));
        rate.add_peer(ENCRYPTED_PEERS[1], Ok(peer_rates));
        let algorithm = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")?;
        rate.add_note(format!(
            "One sample of {SECONDS} s per direction, after slow start. Data that waited for a retransmission can lift a \
             sample above the path's rate. TCP uses {}",
            algorithm.trim()
        ));
        rows.extend([rate, ratio]);
    }
    Ok(rows)
}
