//! Workers projects on workerd: the request rate through the ingress, compared with bare workerd behind nginx, and the
//! first request to an app that is scaled to zero.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::runtimes::{self, Runtime};
use smartnode_tests::{Cluster, poll, wrangler};

use crate::ProgressLog;
use crate::idle::pause;
use crate::load::{self, Endpoint};
use crate::nodes::ms_since;
use crate::peers::Process;
use crate::peers::proxies::{self, ORIGIN_PORT};

/// The paths of `tests/workers/handlers`.
const HANDLERS: [&str; 4] = ["hello", "json", "template", "regex"];
const CLIENTS: usize = 16;
const ROUNDS: usize = 9;
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// Lets V8 optimize a handler before it is measured.
const WARM_UP: Duration = Duration::from_secs(2);
const COLD_STARTS: usize = 10;
const NGINX_PORT: u16 = 8090;
const NOTE: &str = "16 HTTP/1.1 clients with keep-alive, on the same host. Both sides run one workerd process with the \
                    same script, in alternating rounds";

/// Runs the project's script on workerd alone, at [`ORIGIN_PORT`] of the first host.
fn start_bare_workerd(cluster: &Cluster, project: &Path) -> Result<Process> {
    let config = format!(
        r#"using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [(name = "app", worker = (
    modules = [(name = "main.js", esModule = embed "main.js")], compatibilityDate = "2025-06-01"))],
  sockets = [(name = "http", address = "127.0.0.1:{ORIGIN_PORT}", http = (), service = "app")]);
"#
    );
    std::fs::write(project.join("bare.capnp"), config)?;
    let binary = Runtime::Workerd.binary()?;
    let mut command = cluster.command_on(0, binary.to_str().context("the path is not valid UTF-8")?);
    Process::start(command.arg("serve").arg(project.join("bare.capnp")))
}

/// Requests per second in each round, through the ingress and through nginx.
fn measure_handler(cluster: &Cluster, handler: &'static str) -> Result<(Vec<f64>, Vec<f64>)> {
    let request = move |_, _| ("GET", format!("/{handler}"), String::new());
    let host = cluster.lab.host(0);
    let prepare = |port| -> Result<_> {
        let endpoint = [Endpoint::new(host, SocketAddr::new(host.address, port), "")?];
        load::poll_until_ok(&endpoint[0], &request(0, 0), Instant::now()).with_context(|| format!("port {port}"))?;
        load::closed_loop(&endpoint, CLIENTS, WARM_UP, request)?;
        Ok((load::send(&endpoint[0], &request(0, 0))?, endpoint))
    };
    let ((our_body, ingress), (bare_body, nginx)) = (prepare(80)?, prepare(NGINX_PORT)?);
    ensure!(our_body == bare_body, "the responses of /{handler} differ");
    let rate = |endpoint: &[Endpoint]| {
        load::closed_loop(endpoint, CLIENTS, ROUND_DURATION, request).map(|load| load.per_second)
    };
    (0..ROUNDS).map(|_| Ok((rate(&ingress)?, rate(&nginx)?))).collect()
}

/// Deploys the app `cold`, and copies of it that are scaled to zero.
fn deploy_cold_apps(cluster: &Cluster, project: &Path) {
    wrangler::deploy(cluster, project, &["--name", "cold", "--domain", "cold.example.org"]).ok();
    runtimes::deploy_clones(cluster, "cold", (0..COLD_STARTS).map(|number| format!("cold{number}")));
}

fn first_request_ms(cluster: &Cluster, number: usize) -> Result<f64> {
    pause("the node is idle", Duration::from_secs(2));
    cluster.in_network(Some(0), || {
        let start = Instant::now();
        let response = crate::apps::get(80, &format!("cold{number}.example.org"))?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(ms_since(start))
    })
}

/// The first request to an app on a node that runs no machine, and so has to set up the network first.
pub(crate) fn bench_lone_app(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = Cluster::with_ingress(1, "blone");
    let project = wrangler::copy_project("handlers", &cluster.path(""));
    wrangler::install_engine(&cluster);
    deploy_cold_apps(&cluster, &project);
    let title = "First-request latency of a workerd app scaled to zero, on a node without other machines";
    let mut row = Row::new("app-lone", title, "ms", &[Goal::at_most(Statistic::Median, 150.0)]);
    row.add_note(
        "The node has the app's image, and the engine is in the page cache. The node first sets up the network",
    );
    let mut running = "cold".to_owned();
    for number in 0..COLD_STARTS {
        cluster.run_ok(&format!("service scale {running}=0"));
        poll::until_true("no machine is left", || cluster.run_ok("machine list -o name").stdout.is_empty());
        row.ours.push(first_request_ms(&cluster, number)?);
        running = format!("cold{number}");
    }
    log.info(&format!("lone: {:.0?} ms", row.ours));
    Ok(vec![row])
}

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = Cluster::with_ingress(1, "bworkerd");
    let project = wrangler::copy_project("handlers", &cluster.path(""));
    wrangler::install_engine(&cluster);
    wrangler::deploy(&cluster, &project, &["--domain", "localhost", "--instances", "1"]).ok();
    let peer = [start_bare_workerd(&cluster, &project)?, proxies::start_nginx_http_proxy(&cluster, NGINX_PORT)?];
    let mut rows = Vec::new();
    for handler in HANDLERS {
        let (ours, bare) = measure_handler(&cluster, handler)?;
        log.info(&format!("{handler}: smartnode {ours:.0?}/s, workerd behind nginx {bare:.0?}/s"));
        let title = format!("workerd app request rate through the ingress ({handler} handler)");
        let (id, goal) = (format!("app-workerd-{handler}"), Goal::at_least(Statistic::Median, 0.9));
        let mut ratio =
            Row::new(&format!("{id}-ratio"), &format!("{title}, relative to workerd behind nginx"), "x", &[goal]);
        ratio.ours = ours.iter().zip(&bare).map(|(ours, bare)| ours / bare).collect();
        let mut rate = Row { ours, notes: vec![NOTE.to_owned()], ..Row::new(&id, &title, "1/s", &[]) };
        rate.add_peer(&format!("{} behind {}", Runtime::Workerd.name(), proxies::NGINX), Ok(bare));
        rows.extend([rate, ratio]);
    }
    drop(peer);
    let title = "First-request latency of a workerd app scaled to zero, through the ingress";
    let mut cold = Row::new("app-workerd-cold", title, "ms", &[Goal::at_most(Statistic::Median, 150.0)]);
    cold.add_note("The node has the app's image and network, and the engine is in the page cache");
    deploy_cold_apps(&cluster, &project);
    cold.ours = (0..COLD_STARTS).map(|number| first_request_ms(&cluster, number)).collect::<Result<_>>()?;
    log.info(&format!("cold: {:.0?} ms", cold.ours));
    rows.push(cold);
    Ok(rows)
}
