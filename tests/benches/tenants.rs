//! Tenant benchmarks: the cost of token checks, and deployments among many projects.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::tenants::Tenant;
use smartnode_tests::{Cluster, http, wrangler};

use crate::ProgressLog;

const ROUNDS: usize = 7;
const IDLE_CONNECTIONS: usize = 10_000;
const PROJECTS: usize = 100;
const SERVICES_PER_PROJECT: usize = 10;

fn ms_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1_000.0
}

/// Measures token validation, and a client's latency while many idle connections are open.
pub(crate) fn bench_tokens(log: &ProgressLog) -> Result<Vec<Row>> {
    let title =
        "Request latency added by API token authentication (1,000 tokens, compared with root on the same socket)";
    let mut check = Row::new("token", title, "us", &[Goal::at_most(Statistic::Median, 20.0)]);
    let title = format!(
        "API p99 latency over new TLS connections while another host holds {IDLE_CONNECTIONS} idle connections"
    );
    let mut tail = Row::new("token-silent", &title, "ms", &[Goal::at_most(Statistic::Max, 100.0)]);
    tail.add_note("Each request runs `smartnode whoami` and includes process startup");
    let mut cluster = Cluster::with_hosts(2, "btoken");
    let address = SocketAddr::new(cluster.lab.host(0).address, 7_421);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address.to_string()])?;
    cluster.wait_ready(0);
    let (tenant, socket) = (Tenant::create(&cluster, "a", "--limit requests=none"), cluster.lab.host(0).admin_socket());
    let request = json!({ "role": "auditor" }).to_string();
    let created: Vec<_> = (0..1_000).map(|_| http::request(&socket, "POST", "/v1/api-tokens", &[], &request)).collect();
    let header = format!(
        "Authorization: Bearer {}",
        created[0].json()["token"].as_str().context("missing token in the response")?
    );
    for _ in 0..ROUNDS {
        let mut took: [Vec<f64>; 2] = Default::default();
        for (side, headers) in [&[][..], &[header.as_str()]].into_iter().enumerate().cycle().take(4_000) {
            let start = Instant::now();
            ensure!(
                http::request(&socket, "GET", "/v1/version", headers, "").status == 200,
                "the request was rejected"
            );
            took[side].push(ms_since(start) * 1_000.0);
        }
        took.iter_mut().for_each(|side| side.sort_by(f64::total_cmp));
        check.ours.push(took[1][1_000] - took[0][1_000]);
    }
    let ca = cluster.lab.host(0).data_dir.join("ca.pem").display().to_string();
    let args = ["--admin", &format!("https://{address}"), "--ca", &ca, "whoami"].map(str::to_owned);
    nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)
        .and_then(|(_, max)| nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, max, max))?;
    for _ in 0..3 {
        let open = || {
            (0..IDLE_CONNECTIONS)
                .filter_map(|_| TcpStream::connect_timeout(&address, Duration::from_millis(50)).ok())
                .collect()
        };
        let (idle, mut took): (Vec<TcpStream>, _) = (cluster.in_network(Some(1), open), Vec::new());
        for _ in 0..100 {
            let start = Instant::now();
            ensure!(
                tenant.command(&args.each_ref().map(String::as_str)).output()?.status.success(),
                "the request was rejected"
            );
            took.push(ms_since(start));
        }
        took.sort_by(f64::total_cmp);
        log.info(&format!("{} connections: {:.1} ms", idle.len(), took[98]));
        tail.ours.push(took[98]);
    }
    Ok(vec![check, tail])
}

/// Measures a no-op `up` and an `app deploy` in a cluster with many projects.
pub(crate) fn bench_deployments(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!(
        "`up` time for an unchanged project (one of {PROJECTS} projects with {SERVICES_PER_PROJECT} services each)"
    );
    let mut up = Row::new("up", &title, "ms", &[Goal::at_most(Statistic::Median, 300.0)]);
    up.add_note("Three nodes; the other projects' services have no machines");
    let title = "`app deploy` time, until the new version responds and the old one is removed";
    let mut deploy = Row::new("app-deploy", title, "ms", &[Goal::at_most(Statistic::Median, 1_000.0)]);
    deploy.add_note("Includes 0.25 s for nodes to reroute traffic");
    let title = "`app deploy` time on workerd, until the new version responds and the old one is removed";
    let mut workerd = Row::new("app-deploy-workerd", title, "ms", &deploy.aims);
    workerd.add_note("The engine is already installed, and the project needs no bundling");
    let cluster = Cluster::with_image(3, "bup");
    let (path, app) = (cluster.path("compose.yaml").display().to_string(), cluster.path("app").display().to_string());
    for project in (0..PROJECTS).rev() {
        let service = json!({ "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "scale": u8::from(project == 0), "network_mode": "none" });
        let services: serde_json::Map<_, _> =
            (0..SERVICES_PER_PROJECT).map(|number| (format!("s{number}"), service.clone())).collect();
        std::fs::write(&path, json!({ "name": format!("p{project}"), "services": services }).to_string())?;
        cluster.cli(0, &["up", "--file", &path, "--wait", "--stable-for", "0s"]).ok();
    }
    cluster.cli(0, &["app", "init", &app]).ok();
    cluster.cli(0, &["app", "deploy", &app]).ok();
    let project = wrangler::copy_project("handlers", &cluster.path(""));
    wrangler::install_engine(&cluster);
    wrangler::deploy(&cluster, &project, &[]).ok();
    for round in 0..ROUNDS {
        let start = Instant::now();
        cluster.cli(round % 3, &["up", "--file", &path]).ok();
        up.ours.push(ms_since(start));
        let source = format!("export default {{ fetch: () => new Response('{round}') }};");
        std::fs::write(format!("{app}/main.js"), &source)?;
        let start = Instant::now();
        cluster.cli(0, &["app", "deploy", &app]).ok();
        deploy.ours.push(ms_since(start));
        std::fs::write(project.join("main.js"), &source)?;
        let start = Instant::now();
        wrangler::deploy(&cluster, &project, &[]).ok();
        workerd.ours.push(ms_since(start));
    }
    log.info(&format!("up {:.0?} ms, deploy {:.0?} ms, on workerd {:.0?} ms", up.ours, deploy.ours, workerd.ours));
    Ok(vec![up, deploy, workerd])
}
