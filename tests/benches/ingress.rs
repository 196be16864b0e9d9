//! Compares the HTTP ingress with nginx and haproxy. Each proxy forwards to a backend on the same host and receives the
//! same load.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic};

use crate::ProgressLog;
use crate::load::{self, Endpoint};
use crate::peers::proxies::{self, LARGE_BYTES, LARGE_PATH, ORIGIN_PORT, Ports, SMALL_BODY};

const CLIENTS: usize = 16;
const ROUNDS: usize = 5;
const ROUND_DURATION: Duration = Duration::from_secs(1);
const INGRESS_PORTS: Ports = Ports { http: 80, https: 443 };
const NGINX_PORTS: Ports = Ports { http: 8081, https: 8441 };
const HAPROXY_PORTS: Ports = Ports { http: 8082, https: 8442 };
/// HTTPS has its own domain, because the ingress redirects HTTP requests for a domain with a certificate.
const TLS_DOMAIN: &str = "secure.example.org";
const NOTE: &str = "16 HTTP/1.1 clients with keep-alive. The backend is nginx, in a machine for smartnode and as a host \
                    process for the other proxies, which have one worker per core, reuse backend connections and use \
                    128 KiB buffers. HTTPS is TLS 1.3 with AES-128-GCM";

struct Case {
    id: &'static str,
    title: &'static str,
    is_large: bool,
    is_tls: bool,
}

const CASES: [Case; 4] = [
    Case { id: "ingress", title: "HTTP, small responses", is_large: false, is_tls: false },
    Case { id: "ingress-large", title: "HTTP, 100 KB responses", is_large: true, is_tls: false },
    Case { id: "ingress-tls", title: "HTTPS, small responses", is_large: false, is_tls: true },
    Case { id: "ingress-tls-large", title: "HTTPS, 100 KB responses", is_large: true, is_tls: true },
];

/// The results of one proxy, by round.
#[derive(Default)]
struct Samples {
    rates: Vec<f64>,
    p99s_ms: Vec<f64>,
}

/// Measures throughput and tail latency.
pub(crate) fn bench_requests(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = Cluster::with_ingress(1, "bingress");
    let (origin, large) = (proxies::write_origin_config(&cluster)?, proxies::write_large_file(&cluster)?);
    let (config, large) = (path_text(&origin)?, path_text(&large)?);
    cluster
        .cli(0, &["image", "from-host", "web", "/usr/sbin/nginx", "/etc/passwd", "/etc/group", &config, &large])
        .ok();
    let [plain, secure] = ["localhost", TLS_DOMAIN].map(|domain| format!("--domain={domain}={ORIGIN_PORT}"));
    let create = ["machine", "create", "web", "--image", "web", &plain, &secure, "--wait"];
    cluster.cli(0, &[&create[..], &["--", "/usr/sbin/nginx", "-e", "stderr", "-c", &config]].concat()).ok();

    let issued = rcgen::generate_simple_self_signed([TLS_DOMAIN.to_owned()])?;
    let write = |name: &str, text: &str| {
        std::fs::write(cluster.path(name), text)?;
        path_text(&cluster.path(name))
    };
    let (chain, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
    let both = write("both.pem", &format!("{chain}{key}"))?;
    let (chain, key) = (write("chain.pem", &chain)?, write("key.pem", &key)?);
    cluster.cli(0, &["certificate", "add", TLS_DOMAIN, "--cert", &chain, "--key", &key]).ok();
    let _processes = [
        proxies::start_nginx(&cluster, &origin)?,
        proxies::start_nginx_proxy(&cluster, NGINX_PORTS, &both)?,
        proxies::start_haproxy(&cluster, HAPROXY_PORTS, &both)?,
    ];

    let mut rows = Vec::new();
    for case in &CASES {
        let samples = measure(&cluster, case, issued.cert.der())?;
        for (name, Samples { rates, p99s_ms }) in ["smartnode", "nginx", "haproxy"].iter().zip(&samples) {
            log.info(&format!("{}: {name} {rates:.0?}/s, p99 {p99s_ms:.2?} ms", case.title));
        }
        rows.extend(to_rows(case, samples));
    }
    Ok(rows)
}

fn path_text(path: &Path) -> Result<String> {
    Ok(path.to_str().context("the path is not valid UTF-8")?.to_owned())
}

/// Measures the ingress, nginx and haproxy in alternating rounds.
fn measure(cluster: &Cluster, case: &Case, certificate: &CertificateDer<'static>) -> Result<[Samples; 3]> {
    let (path, bytes) = if case.is_large { (LARGE_PATH, LARGE_BYTES) } else { ("/", SMALL_BODY.len()) };
    let request = move |_, _| ("GET", path.to_owned(), String::new());
    let (host, mut endpoints) = (cluster.lab.host(0), Vec::new());
    for ports in [INGRESS_PORTS, NGINX_PORTS, HAPROXY_PORTS] {
        let port = if case.is_tls { ports.https } else { ports.http };
        let mut endpoint = Endpoint::new(host, SocketAddr::new(host.address, port), "")?;
        if case.is_tls {
            endpoint = endpoint.with_tls(TLS_DOMAIN, certificate.clone())?;
        }
        load::poll_until_ok(&endpoint, &request(0, 0), Instant::now()).with_context(|| format!("port {port}"))?;
        ensure!(load::send(&endpoint, &request(0, 0))?.len() == bytes, "wrong response size at port {port}");
        endpoints.push([endpoint]);
    }
    let mut samples = <[Samples; 3]>::default();
    for _ in 0..ROUNDS {
        for (endpoint, samples) in endpoints.iter().zip(&mut samples) {
            let load = load::closed_loop(endpoint, CLIENTS, ROUND_DURATION, request)?;
            samples.rates.push(load.per_second);
            samples.p99s_ms.push(load.percentile(99));
        }
    }
    Ok(samples)
}

fn to_rows(case: &Case, [ours, nginx, haproxy]: [Samples; 3]) -> [Row; 4] {
    let row = |suffix: &str, title: &str, unit: &str, goals: &[Goal], ours: Vec<f64>| {
        let title = format!("Ingress {title} ({}, loopback)", case.title);
        Row { ours, notes: vec![NOTE.to_owned()], ..Row::new(&format!("{}{suffix}", case.id), &title, unit, goals) }
    };
    let ratios = (0..ROUNDS).map(|at| ours.rates[at] / nginx.rates[at].max(haproxy.rates[at])).collect();
    let title = "request rate, relative to the better of nginx and HAProxy";
    let rate_ratio = row("-ratio", title, "x", &[Goal::at_least(Statistic::Median, 1.0)], ratios);
    let ratios = (0..ROUNDS).map(|at| ours.p99s_ms[at] / nginx.p99s_ms[at].min(haproxy.p99s_ms[at])).collect();
    let title = "p99 latency, relative to the better of nginx and HAProxy";
    let p99_ratio = row("-p99-ratio", title, "x", &[Goal::at_most(Statistic::Median, 1.0)], ratios);
    let mut rate = row("", "request rate", "1/s", &[], ours.rates);
    let mut p99 = row("-p99", "p99 latency", "ms", &[], ours.p99s_ms);
    for (name, samples) in [(proxies::NGINX, nginx), (proxies::HAPROXY, haproxy)] {
        rate.add_peer(name, Ok(samples.rates));
        p99.add_peer(name, Ok(samples.p99s_ms));
    }
    [rate, p99, rate_ratio, p99_ratio]
}
