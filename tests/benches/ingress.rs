//! Compares the HTTP ingress with nginx and haproxy, which receive the same load.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use smartnode_lab::processes;
use smartnode_tests::Cluster;
use smartnode_tests::report::{Goal, Row, Statistic, Summary};

use crate::ProgressLog;
use crate::load::{self, Endpoint};
use crate::peers::Process;
use crate::peers::proxies::{self, LARGE_BYTES, LARGE_PATH, ORIGIN_PORT, Ports, SMALL_BODY};
use crate::ports::LINK;

const CLIENTS: usize = 16;
const ROUNDS: usize = 9;
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// The lowest accepted rate of a local route, relative to the better of nginx and haproxy.
const LOCAL_RATIO_MIN: f64 = 0.9;
const INGRESS_PORTS: Ports = Ports { http: 80, https: 443 };
const NGINX_PORTS: Ports = Ports { http: 8081, https: 8441 };
const HAPROXY_PORTS: Ports = Ports { http: 8082, https: 8442 };
const ALL_PORTS: [Ports; 3] = [INGRESS_PORTS, NGINX_PORTS, HAPROXY_PORTS];
/// HTTPS has its own domain, because the ingress redirects HTTP requests for a domain with a certificate.
const TLS_DOMAIN: &str = "secure.example.org";
const NOTE: &str = "16 HTTP/1.1 clients with keep-alive. The backend is nginx, in a machine for smartnode and as a host \
                    process for the other proxies, which have one worker per core, reuse backend connections and use \
                    128 KiB buffers. All three write access logs. HTTPS is TLS 1.3 with AES-128-GCM";
const REMOTE_NOTE: &str = "16 HTTP/1.1 clients with keep-alive. nginx forwards over reused TLS 1.3 connections to a second \
                           nginx in front of the backend. The first proxy of each path writes an access log";
const HANDSHAKE_NOTE: &str = "16 clients, which share the cores with the proxy. Each connection has a full TLS 1.3 \
                              handshake with a P-256 certificate, and one small request";
const THREAD_NOTE: &str =
    "Share of the proxy process's CPU time in each round. An even split between two threads is 50 %";
/// The direct path declines a request with this header, and hyper then keeps the connection. Both proxies remove it.
const HYPER_HEADER: &str = "TE: trailers\r\n";
const HYPER_NOTE: &str =
    "Both proxies receive `TE: trailers`, which selects the ingress's hyper path instead of its direct path";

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

/// The ingress and its peers on the first host, and their backends on the last.
struct Testbed {
    _processes: Vec<Process>,
    cluster: Cluster,
    certificate: CertificateDer<'static>,
    /// Added to the requests for all proxies.
    headers: &'static str,
}

fn start(hosts: usize) -> Result<Testbed> {
    let (cluster, node) = (Cluster::with_ingress(hosts, "bingress"), format!("--node=n{hosts}"));
    let (origin, large) = (proxies::write_origin_config(&cluster)?, proxies::write_large_file(&cluster)?);
    let (config, large) = (path_text(&origin)?, path_text(&large)?);
    cluster
        .cli(0, &["image", "from-host", "web", "/usr/sbin/nginx", "/etc/passwd", "/etc/group", &config, &large])
        .ok();
    let [plain, secure] = ["localhost", TLS_DOMAIN].map(|domain| format!("--domain={domain}={ORIGIN_PORT}"));
    let create = ["machine", "create", "web", "--image", "web", &node, &plain, &secure, "--wait"];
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
    let mut processes = vec![proxies::start_nginx(&cluster, hosts - 1, &origin)?];
    if hosts == 1 {
        processes.push(proxies::start_nginx_proxy(&cluster, NGINX_PORTS, &both)?);
        processes.push(proxies::start_haproxy(&cluster, HAPROXY_PORTS, &both)?);
    } else {
        processes.extend(proxies::start_nginx_chain(&cluster, NGINX_PORTS, &both)?);
    }
    Ok(Testbed { _processes: processes, cluster, certificate: issued.cert.der().clone(), headers: "" })
}

/// Measures throughput and tail latency.
pub(crate) fn bench_requests(log: &ProgressLog) -> Result<Vec<Row>> {
    let (testbed, mut rows) = (start(1)?, Vec::new());
    for case in &CASES {
        let samples = measure(&testbed, case, ALL_PORTS)?;
        for (name, Samples { rates, p99s_ms }) in ["smartnode", "nginx", "haproxy"].iter().zip(&samples) {
            log.info(&format!("{}: {name} {rates:.0?}/s, p99 {p99s_ms:.2?} ms", case.title));
        }
        rows.extend(to_rows(case, samples));
    }
    Ok(rows)
}

/// Measures throughput without the direct path, which is worth keeping only while hyper misses [`LOCAL_RATIO_MIN`].
pub(crate) fn bench_hyper(log: &ProgressLog) -> Result<Vec<Row>> {
    let (testbed, mut rows) = (Testbed { headers: HYPER_HEADER, ..start(1)? }, Vec::new());
    for case in &CASES {
        rows.extend(compare_with_nginx(log, &testbed, case, &[], |suffix, title, unit, goals| {
            let title = format!("Ingress request rate with hyper alone{title} ({}, loopback)", case.title);
            let notes = vec![NOTE.to_owned(), HYPER_NOTE.to_owned()];
            Row { notes, ..Row::new(&format!("{}-hyper{suffix}", case.id), &title, unit, goals) }
        })?);
    }
    Ok(rows)
}

/// Measures throughput to a machine on another node.
pub(crate) fn bench_remote(log: &ProgressLog) -> Result<Vec<Row>> {
    let (testbed, mut rows) = (start(2)?, Vec::new());
    for case in CASES.iter().filter(|case| !case.is_tls) {
        let goals = [Goal::at_least(Statistic::Median, 1.0)];
        rows.extend(compare_with_nginx(log, &testbed, case, &goals, |suffix, title, unit, goals| {
            let title = format!("Ingress request rate to another node{title} ({}, {LINK})", case.title);
            let id = format!("{}-remote{suffix}", case.id);
            Row { notes: vec![REMOTE_NOTE.to_owned()], ..Row::new(&id, &title, unit, goals) }
        })?);
    }
    Ok(rows)
}

/// Returns the rate and its ratio to nginx. `row` receives the suffixes of the id and the title, the unit and the goals.
fn compare_with_nginx(
    log: &ProgressLog,
    testbed: &Testbed,
    case: &Case,
    ratio_goals: &[Goal],
    row: impl Fn(&str, &str, &str, &[Goal]) -> Row,
) -> Result<[Row; 2]> {
    let [ours, nginx] = measure(testbed, case, [INGRESS_PORTS, NGINX_PORTS])?.map(|samples| samples.rates);
    log.info(&format!("{}: smartnode {ours:.0?}/s, nginx {nginx:.0?}/s", case.title));
    let ratios = ours.iter().zip(&nginx).map(|(ours, nginx)| ours / nginx).collect();
    let ratio = Row { ours: ratios, ..row("-ratio", ", relative to nginx", "x", ratio_goals) };
    let mut rate = Row { ours, ..row("", "", "1/s", &[]) };
    rate.add_peer(proxies::NGINX, Ok(nginx));
    Ok([rate, ratio])
}

/// Measures new HTTPS connections.
pub(crate) fn bench_handshakes(log: &ProgressLog) -> Result<Vec<Row>> {
    let case =
        Case { id: "ingress-handshakes", title: "Ingress TLS handshakes (loopback)", is_large: false, is_tls: true };
    let (testbed, mut rates) = (start(1)?, <[Vec<f64>; 3]>::default());
    let endpoints = ready_endpoints(&testbed, &case, &ALL_PORTS)?;
    let proxy = processes::proxies_of(&testbed.cluster.lab.host(0).data_dir).pop().context("no proxy is running")?;
    let mut threads = [("first", "busiest"), ("second", "second busiest")].map(|(id, rank)| {
        let title = format!("Ingress TLS handshakes: CPU share of the {rank} thread");
        Row { notes: vec![THREAD_NOTE.to_owned()], ..Row::new(&format!("{}-{id}-thread", case.id), &title, "%", &[]) }
    });
    for _ in 0..ROUNDS {
        let before = thread_times_ns(proxy)?;
        for (endpoint, rates) in endpoints.iter().zip(&mut rates) {
            rates.push(load::handshake_rate(endpoint, CLIENTS, ROUND_DURATION)?);
        }
        let shares = thread_shares(&before, &thread_times_ns(proxy)?);
        log.info(&format!("CPU time by thread: {shares:.1?} %"));
        threads.iter_mut().zip(shares).for_each(|(row, share)| row.ours.push(share));
    }
    let [ours, nginx, haproxy] = rates;
    log.info(&format!("smartnode {ours:.0?}/s, nginx {nginx:.0?}/s, haproxy {haproxy:.0?}/s"));
    let mut row = Row { ours, notes: vec![HANDSHAKE_NOTE.to_owned()], ..Row::new(case.id, case.title, "1/s", &[]) };
    row.add_peer(proxies::NGINX, Ok(nginx));
    row.add_peer(proxies::HAPROXY, Ok(haproxy));
    Ok([row].into_iter().chain(threads).collect())
}

/// The CPU time of each thread of a process, by its directory in `/proc`.
fn thread_times_ns(pid: i32) -> Result<BTreeMap<PathBuf, f64>> {
    let read = |thread: PathBuf| {
        let statistics = std::fs::read_to_string(thread.join("schedstat")).ok()?;
        Some((thread, statistics.split(' ').next()?.parse::<f64>().ok()?))
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?;
    let times: BTreeMap<_, _> = threads.flatten().filter_map(|thread| read(thread.path())).collect();
    ensure!(!times.is_empty(), "failed to read /proc/{pid}/task/*/schedstat");
    Ok(times)
}

/// Percentages of the CPU time between two readings, largest first.
fn thread_shares(before: &BTreeMap<PathBuf, f64>, after: &BTreeMap<PathBuf, f64>) -> Vec<f64> {
    let mut used: Vec<f64> = after.iter().map(|(thread, ns)| ns - before.get(thread).unwrap_or(&0.0)).collect();
    used.sort_by(|a, b| b.total_cmp(a));
    let total: f64 = used.iter().sum();
    used.iter().map(|ns| 100.0 * ns / total).collect()
}

/// For `make bench-check`: fails if a local route is too slow beside nginx and haproxy.
pub(crate) fn check_local_routes() -> Result<()> {
    let (testbed, mut slow) = (start(1)?, Vec::new());
    println!("{:<32} {:>10} {:>10} {:>6}", "ingress requests/s, median", "current", "best peer", "ratio");
    for case in &CASES {
        let samples = measure(&testbed, case, ALL_PORTS)?;
        let ratio = Summary::of(&rate_ratios(&samples)).median;
        let [ours, nginx, haproxy] = samples.map(|samples| Summary::of(&samples.rates).median);
        let passes = ratio >= LOCAL_RATIO_MIN;
        let verdict = if passes { "ok" } else { "TOO SLOW" };
        println!("{:<32} {ours:>10.1} {:>10.1} {ratio:>6.2}  {verdict}", case.title, nginx.max(haproxy));
        slow.extend((!passes).then_some(case.title));
    }
    ensure!(slow.is_empty(), "below {LOCAL_RATIO_MIN} times the better of nginx and HAProxy: {}", slow.join("; "));
    Ok(())
}

fn rate_ratios([ours, nginx, haproxy]: &[Samples; 3]) -> Vec<f64> {
    (0..ROUNDS).map(|at| ours.rates[at] / nginx.rates[at].max(haproxy.rates[at])).collect()
}

fn path_text(path: &Path) -> Result<String> {
    Ok(path.to_str().context("the path is not valid UTF-8")?.to_owned())
}

fn request(is_large: bool) -> load::Request {
    ("GET", if is_large { LARGE_PATH } else { "/" }.to_owned(), String::new())
}

/// Waits until each proxy serves the case.
fn ready_endpoints(testbed: &Testbed, case: &Case, proxies: &[Ports]) -> Result<Vec<Endpoint>> {
    let (request, bytes) = (request(case.is_large), if case.is_large { LARGE_BYTES } else { SMALL_BODY.len() });
    let (host, mut endpoints) = (testbed.cluster.lab.host(0), Vec::new());
    for ports in proxies {
        let port = if case.is_tls { ports.https } else { ports.http };
        let mut endpoint = Endpoint::new(host, SocketAddr::new(host.address, port), testbed.headers)?;
        if case.is_tls {
            endpoint = endpoint.with_tls(TLS_DOMAIN, testbed.certificate.clone())?;
        }
        load::poll_until_ok(&endpoint, &request, Instant::now()).with_context(|| format!("port {port}"))?;
        ensure!(load::send(&endpoint, &request)?.len() == bytes, "wrong response size at port {port}");
        endpoints.push(endpoint);
    }
    Ok(endpoints)
}

/// Measures the proxies in alternating rounds.
fn measure<const N: usize>(testbed: &Testbed, case: &Case, proxies: [Ports; N]) -> Result<[Samples; N]> {
    let (endpoints, is_large) = (ready_endpoints(testbed, case, &proxies)?, case.is_large);
    let mut samples = proxies.map(|_| Samples::default());
    for _ in 0..ROUNDS {
        for (endpoint, samples) in endpoints.iter().zip(&mut samples) {
            let load = load::closed_loop(std::slice::from_ref(endpoint), CLIENTS, ROUND_DURATION, move |_, _| {
                request(is_large)
            })?;
            samples.rates.push(load.per_second);
            samples.p99s_ms.push(load.percentile(99));
        }
    }
    Ok(samples)
}

fn to_rows(case: &Case, samples: [Samples; 3]) -> [Row; 4] {
    let row = |suffix: &str, title: &str, unit: &str, goals: &[Goal], ours: Vec<f64>| {
        let title = format!("Ingress {title} ({}, loopback)", case.title);
        Row { ours, notes: vec![NOTE.to_owned()], ..Row::new(&format!("{}{suffix}", case.id), &title, unit, goals) }
    };
    let ratios = rate_ratios(&samples);
    let [ours, nginx, haproxy] = samples;
    let title = "request rate, relative to the better of nginx and HAProxy";
    let rate_ratio = row("-ratio", title, "x", &[Goal::at_least(Statistic::Median, LOCAL_RATIO_MIN)], ratios);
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
