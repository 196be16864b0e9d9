//! How the cost of requests grows with the ledger. A small and a large cluster of real daemons are measured in turns, so
//! that a change in the host's speed affects both. `SMARTNODE_BENCH_MACHINES` sets the size of the large one.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;
use serde_json::{Value, json};
use smartnode_tests::machines::IMAGE;
use smartnode_tests::report::{Goal, Row, Statistic, Summary};
use smartnode_tests::{Cluster, http, poll};

use crate::ProgressLog;
use crate::idle::pause;

const NODES: usize = 3;
const SMALL_MACHINES: usize = 100;
const MACHINES_PER_SERVICE: usize = 10;
const FILL_CLIENTS: usize = 32;
const ROUNDS: usize = 9;
const GROWTH_MAX: f64 = 1.5;
/// CPU time includes the background work that follows a round's requests for this long.
const AFTERMATH: Duration = Duration::from_millis(150);
const SETTLE_TIME: Duration = Duration::from_secs(5);
const IDLE_WINDOW: Duration = Duration::from_secs(20);

/// A size from the environment, for a quicker run.
pub(crate) fn size_from_env(name: &str, default: usize) -> Result<usize> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("invalid {name}")))
}

/// The CPU time of a process so far, in milliseconds.
pub(crate) fn cpu_ms(pid: u32) -> Result<f64> {
    let used = clock_gettime(clock_getcpuclockid(Pid::from_raw(pid as i32))?)?;
    Ok(Duration::from(used).as_secs_f64() * 1e3)
}

fn call(socket: &Path, method: &str, path: &str, body: Option<Value>) -> Result<http::Response> {
    let body = body.map(|body| body.to_string()).unwrap_or_default();
    let response = http::try_request(socket, method, &format!("/v1/tenants/default/{path}"), &[], &body)?;
    ensure!((200..300).contains(&response.status), "{method} {path}: {}", response.body);
    Ok(response)
}

fn machine_spec() -> Value {
    let (command, networks) = (["/bin/sleep", "1000000"], json!([{ "network": "default" }]));
    json!({ "image": IMAGE, "command": command, "networks": networks, "cpu_millis": 10, "stop_timeout_ms": 100 })
}

fn create_machine(socket: &Path, name: &str, desired: &str) -> Result<()> {
    call(socket, "POST", "machines", Some(json!({ "name": name, "desired": desired, "spec": machine_spec() })))
        .map(drop)
}

fn create_service(socket: &Path, name: &str) -> Result<()> {
    let spec = json!({ "machine": machine_spec(), "replicas": 0, "update": { "drain_ms": 0 } });
    call(socket, "POST", "services", Some(json!({ "name": name, "spec": spec }))).map(drop)
}

fn in_parallel(count: usize, work: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<()> {
    std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for first in 0..FILL_CLIENTS {
            let mut numbers = (first..count).step_by(FILL_CLIENTS).take_while(|_| !poll::is_interrupted());
            clients.push(scope.spawn(move || numbers.try_for_each(work)));
        }
        clients.into_iter().try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
    })
}

struct FilledCluster {
    cluster: Cluster,
    /// The leader's admin socket.
    socket: PathBuf,
    machines: usize,
}

impl FilledCluster {
    fn new(log: &ProgressLog, tag: &str, machines: usize) -> Result<Self> {
        let cluster = Cluster::with_image(NODES, tag);
        // Once a tenant with limits exists, the ledger prepares to undo each create.
        cluster.run_ok("tenant create limited");
        let (socket, services) = (cluster.lab.host(0).admin_socket(), machines / MACHINES_PER_SERVICE);
        create_service(&socket, "web")?;
        in_parallel(services, &|number| create_service(&socket, &format!("s{number:05}")))?;
        log.info(&format!("created {services} services"));
        in_parallel(machines, &|number| create_machine(&socket, &format!("m{number:06}"), "stopped"))?;
        log.info(&format!("created {machines} machines"));
        in_parallel(services, &|number| {
            call(&socket, "GET", &format!("services/s{number:05}?wait=ready"), None).map(drop)
        })?;
        for node in 1..=NODES {
            let flags = ["--network", "default", "--node", &format!("n{node}")];
            cluster.create_machine(0, &format!("resident{node}"), &flags, "exec sleep 1000000");
        }
        log.info("each node runs a machine");
        Ok(FilledCluster { socket: cluster.lab.host(cluster.leader(0)).admin_socket(), cluster, machines })
    }

    fn cpu_ms(&self) -> Result<f64> {
        (0..NODES).map(|at| cpu_ms(self.cluster.lab.daemon_pid(at).context("a daemon exited")?)).sum()
    }

    fn create_stopped(&self, number: usize) -> Result<()> {
        create_machine(&self.socket, &format!("new{number}"), "stopped")
    }

    fn create_running(&self, number: usize) -> Result<()> {
        create_machine(&self.socket, &format!("new{number}"), "running")?;
        call(&self.socket, "GET", &format!("machines/new{number}?wait=running"), None).map(drop)
    }

    fn delete_created(&self, count: usize) -> Result<()> {
        let paths: Vec<String> = (0..count).map(|number| format!("machines/new{number}")).collect();
        paths.iter().try_for_each(|path| call(&self.socket, "DELETE", path, None).map(drop))?;
        paths.iter().try_for_each(|path| call(&self.socket, "GET", &format!("{path}?wait=gone"), None).map(drop))
    }

    fn scale_to(&self, replicas: usize) -> Result<()> {
        call(&self.socket, "PATCH", "services/web", Some(json!({ "spec": { "replicas": replicas } })))?;
        call(&self.socket, "GET", "services/web?wait=ready", None).map(drop)
    }

    fn scale_to_zero(&self) -> Result<()> {
        self.scale_to(0)?;
        poll::until("the replicas are gone", || {
            let service = self.cluster.get(0, "/v1/tenants/default/services/web")?;
            service["machines"].as_array().is_none_or(Vec::is_empty).then_some(())
        });
        Ok(())
    }

    fn list_page(&self) -> Result<()> {
        let page = call(&self.socket, "GET", &format!("machines?limit=40&cursor=m{:06}", self.machines / 2), None)?;
        ensure!(page.body.contains("next_cursor"), "the page is not full");
        Ok(())
    }

    /// Runs one round. Returns the time and the CPU time per request, in milliseconds.
    fn measure(&self, request: &Request) -> Result<[f64; 2]> {
        let (before, start) = (self.cpu_ms()?, Instant::now());
        (0..request.count).try_for_each(|number| (request.send)(self, number))?;
        let time_ms = start.elapsed().as_secs_f64() * 1e3;
        pause("background work ends", AFTERMATH);
        let used_ms = self.cpu_ms()? - before;
        (request.undo)(self, request.count)?;
        Ok([time_ms, used_ms].map(|total| total / request.count as f64))
    }
}

struct Request {
    id: &'static str,
    title: &'static str,
    /// Requests per round.
    count: usize,
    send: fn(&FilledCluster, usize) -> Result<()>,
    undo: fn(&FilledCluster, usize) -> Result<()>,
}

const REQUESTS: [Request; 4] = [
    Request {
        id: "record",
        title: "creating a stopped machine",
        count: 30,
        send: FilledCluster::create_stopped,
        undo: FilledCluster::delete_created,
    },
    Request {
        id: "create",
        title: "creating a machine until it runs",
        count: 3,
        send: FilledCluster::create_running,
        undo: FilledCluster::delete_created,
    },
    Request {
        id: "scale",
        title: "scaling a service from 0 to 3 ready replicas",
        count: 1,
        send: |cluster, _| cluster.scale_to(3),
        undo: |cluster, _| cluster.scale_to_zero(),
    },
    Request {
        id: "list",
        title: "listing 40 machines from the middle",
        count: 100,
        send: |cluster, _| cluster.list_page(),
        undo: |_, _| Ok(()),
    },
];

/// `samples` are pairs from the small and the large cluster.
fn growth_row(log: &ProgressLog, id: &str, title: &str, unit: &str, goal: f64, samples: &[[f64; 2]]) -> Row {
    let mut row = Row::new(&format!("growth-{id}"), title, "x", &[Goal::at_most(Statistic::Median, goal)]);
    row.ours = samples.iter().map(|[small, large]| large / small).collect();
    let [small, large] =
        [0, 1].map(|side| Summary::of(&samples.iter().map(|it| it[side]).collect::<Vec<f64>>()).median);
    row.add_note(format!("From {small:.2} to {large:.2} {unit}"));
    log.info(&format!("{id}: from {small:.2} to {large:.2} {unit}"));
    row
}

pub(crate) fn bench_growth(log: &ProgressLog) -> Result<Vec<Row>> {
    let machines = size_from_env("SMARTNODE_BENCH_MACHINES", 50_000)?;
    ensure!(machines >= SMALL_MACHINES, "SMARTNODE_BENCH_MACHINES must be at least {SMALL_MACHINES}");
    let (large, small) = (FilledCluster::new(log, "bbig", machines)?, FilledCluster::new(log, "bfew", SMALL_MACHINES)?);
    let growth = format!("Growth from {SMALL_MACHINES} to {machines} machines");
    let mut rows = Vec::new();
    for request in &REQUESTS {
        let (mut times, mut cpu) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (small, large) = (small.measure(request)?, large.measure(request)?);
            times.push([small[0], large[0]]);
            cpu.push([small[1], large[1]]);
        }
        let Request { id, title, .. } = request;
        rows.push(growth_row(log, id, &format!("{growth}: time of {title}"), "ms", GROWTH_MAX, &times));
        let title = format!("{growth}: CPU time of all daemons for {title}");
        rows.push(growth_row(log, &format!("{id}-cpu"), &title, "ms", GROWTH_MAX, &cpu));
    }
    pause("the daemons settle", SETTLE_TIME);
    let before = [small.cpu_ms()?, large.cpu_ms()?];
    pause("the clusters are idle", IDLE_WINDOW);
    let used_ms = [small.cpu_ms()? - before[0], large.cpu_ms()? - before[1]];
    let percent = used_ms.map(|ms| ms / 10.0 / IDLE_WINDOW.as_secs_f64() / NODES as f64);
    rows.push(growth_row(log, "idle", &format!("{growth}: CPU usage of an idle node"), "% of a core", 1.0, &[percent]));
    rows[0].add_note(format!(
        "In all growth rows, three nodes run one machine each. The other machines are stopped and have no node, and the \
         {} services have no replicas. All are in one network",
        machines / MACHINES_PER_SERVICE
    ));
    Ok(rows)
}
