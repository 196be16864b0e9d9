//! JavaScript apps compared with workerd, Deno and Bun: cold start time, requests per second on one core, and idle
//! memory. Also two smartnode-only features: reloading during development, and a thousand idle deployed apps.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use smartnode_lab::processes::proxies_of;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::runtimes::{self, App, Runtime};
use smartnode_tests::{Cluster, poll};

use crate::ProgressLog;
use crate::idle::{pause, process_usage};
use crate::load::{self, Endpoint};
use crate::nodes::{WAIT_TIMEOUT, ms_since};
use crate::peers::Process;
use crate::resource_sharing::pss_mib;

const COLD_STARTS: u16 = 20;
const ROUNDS: usize = 3;
const ROUND_DURATION: Duration = Duration::from_secs(3);
const CLIENTS: usize = 16;
/// Number of idle apps in the memory measurement. They share the pages of the runtime's binary.
const IDLE_APPS: u16 = 8;
/// The warm app's port, then the base ports of the cold-started and the idle apps. No port is reused.
const PORTS: [u16; 3] = [9000, 9100, 9200];
const RELOAD_PORT: u16 = 9300;
const RELOADS: usize = 10;
/// Delay between requests to a starting app.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// Number of idle deployed apps. Only `WOKEN_APPS` of them get a request, since two cores fit only 20 instances.
const DEPLOYED_APPS: usize = 1_000;
const WOKEN_APPS: usize = 10;
/// Time for which the daemon's CPU time is counted.
const CPU_SAMPLE_WINDOW: Duration = Duration::from_secs(30);

/// Sends a GET request to a loopback port.
pub(crate) fn get(port: u16, host: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Starts an app and returns the milliseconds until its first response.
fn start_app(cluster: &Cluster, mut command: Command, port: u16) -> Result<(Process, f64)> {
    cluster.in_network(Some(0), || {
        let started_at = Instant::now();
        let mut process = Process::start(&mut command)?;
        let probe = || match get(port, "localhost") {
            Ok(response) if response.starts_with("HTTP/1.1 200") => Some(true),
            _ => process.has_exited().then_some(false),
        };
        let (responded, _) = poll::until_every(POLL_INTERVAL, WAIT_TIMEOUT, probe, || format!("{command:?} responds"));
        let took = ms_since(started_at);
        ensure!(responded, "the app exited before responding");
        Ok((process, took))
    })
}

/// One runtime's samples: cold start in ms, warm requests per second, and idle memory in MiB.
type Samples = [Vec<f64>; 3];

fn measure_runtime(cluster: &Cluster, app: &App, runtime: Runtime) -> Result<Samples> {
    let start = |port, core| start_app(cluster, runtime.command(cluster, app, port, core)?, port);
    let [warm, cold, idle] = PORTS;
    let cold = (0..COLD_STARTS).map(|number| Ok(start(cold + number, None)?.1)).collect::<Result<Vec<f64>>>()?;
    let warm = {
        let _process = start(warm, Some(0))?.0;
        let endpoint = [Endpoint::new(cluster.lab.host(0), SocketAddr::from((Ipv4Addr::LOCALHOST, warm)), "")?];
        let round =
            |_| load::closed_loop(&endpoint, CLIENTS, ROUND_DURATION, |_, _| ("GET", "/".into(), String::new()));
        (0..ROUNDS).map(round).map(|load| Ok(load?.per_second)).collect::<Result<Vec<f64>>>()?
    };
    let idle = (0..IDLE_APPS).map(|number| Ok(start(idle + number, None)?.0)).collect::<Result<Vec<Process>>>()?;
    pause("the apps settle", Duration::from_secs(2));
    let memory = idle.iter().map(|process| pss_mib(process.id() as i32)).collect::<Result<Vec<f64>>>()?;
    Ok([cold, warm, memory])
}

/// Milliseconds from a source change until the new code responds.
fn measure_reload(cluster: &Cluster, app: &App) -> Result<Vec<f64>> {
    let main = app.sources.join("main.js");
    let source = std::fs::read_to_string(&main)?;
    let mut command = cluster.lab.client(0, &["app", "dev", "--listen", &RELOAD_PORT.to_string()]);
    // Point `TMPDIR` at the cluster's directory, because the process is killed and cannot remove its temporary files
    // itself.
    command.arg(&app.sources).env("TMPDIR", cluster.path("")).stdout(Stdio::null()).stderr(Stdio::null());
    let _process = start_app(cluster, command, RELOAD_PORT)?.0;
    let change = |number: usize| -> Result<f64> {
        let greeting = format!("Hello {number}");
        let started_at = Instant::now();
        std::fs::write(&main, source.replace("Hello", &greeting))?;
        let is_served =
            || get(RELOAD_PORT, "localhost").is_ok_and(|response| response.contains(&greeting)).then_some(());
        cluster.in_network(Some(0), || {
            poll::until_every(POLL_INTERVAL, WAIT_TIMEOUT, is_served, || format!("the app returns {greeting}"))
        });
        Ok(ms_since(started_at))
    };
    (0..RELOADS).map(change).collect()
}

/// Measures the app that `smartnode app init` creates, in each runtime.
pub(crate) fn bench_runtimes(log: &ProgressLog) -> Result<Vec<Row>> {
    let median = Statistic::Median;
    let title = "JavaScript app cold start, from process start to first response";
    let cold = Row::new("app-cold", title, "ms", &[Goal::at_most(median, 10.0)]);
    let title = format!("JavaScript app request rate (warm, one core, {CLIENTS} clients)");
    let warm = Row::new("app-warm", &title, "1/s", &[Goal::at_least_peer(median)]);
    let title = format!("Memory (PSS) per idle JavaScript app ({IDLE_APPS} running)");
    let memory = Row::new("app-memory", &title, "MiB", &[Goal::at_most(median, 5.0)]);
    let mut rows = [cold, warm, memory];
    let cluster = Cluster::with_hosts(1, "bapp");
    let app = App::new(&cluster)?;
    for runtime in [Runtime::Smartnode].into_iter().chain(Runtime::PEERS) {
        let measured = measure_runtime(&cluster, &app, runtime).map_err(|error| format!("{error:#}"));
        if let Ok([cold, warm, memory]) = &measured {
            log.info(&format!("{}: {cold:.1?} ms, {warm:.0?} 1/s, {memory:.1?} MiB", runtime.name()));
        }
        for (at, row) in rows.iter_mut().enumerate() {
            let samples = measured.as_ref().map(|all| all[at].clone()).map_err(|reason| anyhow!("{reason}"));
            match runtime {
                Runtime::Smartnode => row.ours = samples?,
                _ => row.add_peer(runtime.name(), samples),
            }
        }
    }
    let title = "`app dev` reload time, from source change to updated response";
    let mut reload = Row::new("app-reload", title, "ms", &[Goal::at_most(median, 200.0)]);
    reload.ours = measure_reload(&cluster, &app)?;
    Ok(rows.into_iter().chain([reload]).collect())
}

/// Resident MiB and CPU seconds of the first node's daemon and its proxy, which holds the apps' routes.
fn node_usage(cluster: &Cluster) -> Result<(f64, f64)> {
    let mut total = process_usage(cluster.lab.daemon_pid(0).context("the daemon is not running")?)?;
    for proxy in proxies_of(&cluster.lab.host(0).data_dir) {
        let (mib, seconds) = process_usage(proxy.unsigned_abs())?;
        total = (total.0 + mib, total.1 + seconds);
    }
    Ok(total)
}

/// Measures a thousand apps on one node, and the first request to some of them.
pub(crate) fn bench_idle_apps(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!("Daemon and proxy memory per app scaled to zero ({DEPLOYED_APPS} deployed)");
    let mut memory = Row::new("app-many-memory", &title, "KiB", &[Goal::at_most(Statistic::Median, 5.0 * 1024.0)]);
    let mut cpu = Row::new(
        "app-many-cpu",
        "Daemon and proxy CPU usage with 1000 apps scaled to zero (share of one core)",
        "%",
        &[],
    );
    let title = "First-request latency of an app scaled to zero, through the ingress";
    let mut first = Row::new("app-many-first", title, "ms", &[]);
    memory.add_note("Apps scaled to zero have no running process");
    let cluster = Cluster::with_ingress(1, "bapps");
    let app = App::new(&cluster)?;
    let path = app.sources.to_str().context("the path is not valid UTF-8")?;
    cluster.cli(0, &["app", "deploy", path, "--name", "app0", "--domain", "app0.example.org"]).ok();
    let before = node_usage(&cluster)?.0;
    runtimes::deploy_clones(&cluster, "app0", (1..DEPLOYED_APPS).map(|number| format!("app{number}")));
    pause("the apps settle", Duration::from_secs(10));
    let start = node_usage(&cluster)?;
    pause("idle usage is sampled", CPU_SAMPLE_WINDOW);
    let end = node_usage(&cluster)?;
    memory.ours = vec![(end.0 - before) * 1024.0 / (DEPLOYED_APPS - 1) as f64];
    cpu.ours = vec![(end.1 - start.1) * 100.0 / CPU_SAMPLE_WINDOW.as_secs_f64()];
    for number in 1..=WOKEN_APPS {
        let start = Instant::now();
        let response = cluster.in_network(Some(0), || get(80, &format!("app{number}.example.org")))?;
        first.ours.push(ms_since(start));
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    log.info(&format!("{:.1?} KiB, {:.2?} %, {:.0?} ms", memory.ours, cpu.ours, first.ours));
    Ok(vec![memory, cpu, first])
}
