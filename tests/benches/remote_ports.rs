//! Compares a published port and the ingress with those of release 0.4, for a machine on another node.

use std::time::{Duration, Instant};

use anyhow::Result;
use smartnode_tests::report::Row;
use smartnode_tests::{Cluster, external_files};

use crate::ProgressLog;
use crate::load::{self, Endpoint};
use crate::peers::proxies::{self, LARGE_PATH, ORIGIN_PORT};
use crate::ports::{LINK, connection_rate};

const ROUNDS: usize = 7;
const ROUND_DURATION: Duration = Duration::from_millis(200);
const PEER: &str = "smartnode 0.4";
const INGRESS_PORT: u16 = 80;

struct Case {
    id: &'static str,
    title: &'static str,
    measure: fn(&Cluster) -> Result<f64>,
}

const CASES: [Case; 6] = [
    Case { id: "port-single", title: "port, requests of 1 client", measure: |it| requests(it, ORIGIN_PORT, 1, "/") },
    Case { id: "port", title: "port, requests of 16 clients", measure: |it| requests(it, ORIGIN_PORT, 16, "/") },
    Case { id: "port-large", title: "port, 100 KB responses", measure: |it| requests(it, ORIGIN_PORT, 16, LARGE_PATH) },
    Case { id: "port-connections", title: "port, connections of 1 client", measure: connections },
    Case { id: "ingress", title: "ingress, requests of 16 clients", measure: |it| requests(it, INGRESS_PORT, 16, "/") },
    Case {
        id: "ingress-large",
        title: "ingress, 100 KB responses",
        measure: |it| requests(it, INGRESS_PORT, 16, LARGE_PATH),
    },
];

fn requests(cluster: &Cluster, port: u16, clients: usize, path: &'static str) -> Result<f64> {
    let (host, request) = (cluster.lab.host(0), move |_: usize, _: usize| ("GET", path.to_owned(), String::new()));
    let endpoint = Endpoint::new(host, (host.address, port).into(), "")?;
    load::poll_until_ok(&endpoint, &request(0, 0), Instant::now())?;
    Ok(load::closed_loop(&[endpoint], clients, ROUND_DURATION, request)?.per_second)
}

fn connections(cluster: &Cluster) -> Result<f64> {
    let address = cluster.lab.host(0).address;
    cluster.in_network(None, || connection_rate(address))
}

/// Starts the ingress on the first host, and nginx in a machine on the second.
fn start(cluster: &mut Cluster) -> Result<()> {
    cluster.lab.start_daemon(0, &["init", "--front-door"])?;
    cluster.wait_ready(0);
    let (peer, token) = (cluster.lab.host(0).address.to_string(), cluster.create_token(1));
    cluster.lab.start_daemon(1, &["join", &peer, "--token", &token])?;
    cluster.wait_members(2);
    let (config, large) = (proxies::write_origin_config(cluster)?, proxies::write_large_file(cluster)?);
    let (config, large) = (config.display(), large.display());
    cluster.run_ok(&format!("image from-host web /usr/sbin/nginx /etc/passwd /etc/group {config} {large}"));
    cluster.run_ok(&format!(
        "machine create web --node n2 --image web --publish {ORIGIN_PORT}:{ORIGIN_PORT} \
         --domain localhost={ORIGIN_PORT} --wait -- /usr/sbin/nginx -e stderr -c {config}"
    ));
    Ok(())
}

pub(crate) fn bench_remote_ports(log: &ProgressLog) -> Result<Vec<Row>> {
    let (mut current, mut released) = (Cluster::with_hosts(2, "bremn"), Cluster::with_hosts(2, "bremo"));
    let binary = released.path("smartnode-0.4");
    external_files::unpack_release("0673b402", &binary);
    (0..2).for_each(|at| released.lab.host_mut(at).binary = binary.clone());
    start(&mut current)?;
    start(&mut released)?;
    let mut rows = Vec::new();
    for Case { id, title, measure } in CASES {
        let mut row =
            Row::new(&format!("remote-{id}"), &format!("Machine on another node: {title} ({LINK})"), "1/s", &[]);
        let mut peer_samples = Vec::new();
        for _ in 0..ROUNDS {
            row.ours.push(measure(&current)?);
            peer_samples.push(measure(&released)?);
        }
        log.info(&format!("{title}: {:.0?}/s; {PEER}: {peer_samples:.0?}/s", row.ours));
        row.add_peer(PEER, Ok(peer_samples));
        rows.push(row);
    }
    Ok(rows)
}
