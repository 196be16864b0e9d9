//! A database beside a restricted tenant that saturates one resource at a time.

mod latency;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_tests::report::Row;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

use self::latency::{Case, SCHEMA, Schedule, compare, sleep_until};
use crate::ProgressLog;
use crate::noisy_neighbour::{CpuAffinity, PORT};

const SCHEDULE: Schedule = Schedule {
    rate: 250,
    rounds: 4,
    warm_up: Duration::from_secs(2),
    settle: Duration::from_secs(1),
    window: Duration::from_millis(1_500),
};
const CONNECTIONS: usize = 16;
const NGINX_CONFIG: &str = "daemon off; master_process off; user root; pid /tmp/pid; events {} http { access_log off; \
    client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp; \
    keepalive_requests 100000000; server { listen 80; return 200 'the end'; } }";
/// Precedes the results that a guest prints for its host.
const ROWS_MARKER: &str = "rows: ";

fn node_with_database(log: &ProgressLog) -> Result<Cluster> {
    let cluster = Cluster::with_ingress(1, "bload");
    log.info("started the node");
    cluster.pack_postgres(0);
    cluster.create_postgres(0, "db", PORT, &words("--network default --memory 256MiB --volume data:/data"));
    cluster.sql_within(Duration::from_secs(60), 0, PORT, SCHEMA).context("failed to create the table")?;
    log.info("started the database");
    Ok(cluster)
}

/// A machine whose processes run only during [`Hog::run`].
struct Hog(i32);

impl Hog {
    fn create(tenant: &Tenant<'_>, name: &str, flags: &str, script: &str) -> Result<Self> {
        tenant.create_machine(name, &format!("{flags} --wait"), &format!("kill -STOP $$; {script}")).ok();
        Ok(Hog(tenant.status(name)["pid"].as_i64().context("the machine has no process")?.try_into()?))
    }

    /// Signals all descendants, and returns the sum of `count` over them.
    fn signal(parent: i32, signal: Signal, count: fn(i32) -> Option<f64>) -> f64 {
        let children = proc_file(parent, &format!("task/{parent}/children"));
        let visit = |child| {
            let _ = kill(Pid::from_raw(child), signal);
            count(child).unwrap_or(0.0) + Self::signal(child, signal, count)
        };
        children.split_whitespace().flat_map(str::parse).map(visit).sum()
    }

    fn run(&self, time: Duration, count: fn(i32) -> Option<f64>) -> f64 {
        let before = Self::signal(self.0, Signal::SIGCONT, count);
        sleep_until(Instant::now() + time);
        Self::signal(self.0, Signal::SIGSTOP, count) - before
    }
}

fn proc_file(pid: i32, name: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

fn cpu_seconds(pid: i32) -> Option<f64> {
    Some(proc_file(pid, "schedstat").split(' ').next()?.parse::<f64>().ok()? / 1e9)
}

fn written_megabytes(pid: i32) -> Option<f64> {
    Some(proc_file(pid, "io").lines().find_map(|line| line.strip_prefix("wchar: "))?.parse::<f64>().ok()? / 1e6)
}

pub(crate) fn bench_cpu(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = &node_with_database(log)?;
    let script = "while :; do :; done & ".repeat(2 * std::thread::available_parallelism()?.get()) + "wait";
    let hog = Hog::create(&Tenant::create(cluster, "greedy", ""), "spin", "", &script)?;
    let load = &|time| Ok(hog.run(time, cpu_seconds));
    let case = Case { id: "neighbour-cpu", activity: "runs two busy loops per core", unit: "cores", load };
    Ok(vec![compare(cluster, SCHEDULE, &case)?])
}

/// Sends requests from outside the node as fast as they are answered, and returns their number.
fn flood(cluster: &Cluster, port: u16, time: Duration) -> Result<f64> {
    let (start, address) = (Instant::now(), cluster.lab.host(0).address);
    let connect = || (0..CONNECTIONS).map(|_| TcpStream::connect((address, port))).collect::<Result<Vec<_>, _>>();
    let cores = CpuAffinity::current()?;
    cores.pin_to_half(0)?;
    let streams = cluster.in_network(None, connect)?;
    let request = b"GET / HTTP/1.1\r\nHost: greedy.example.org\r\n\r\n";
    for mut stream in &streams {
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(request)?;
    }
    let (mut count, mut response) = (0.0, [0; 4096]);
    for mut stream in streams.iter().cycle().take_while(|_| start.elapsed() < time) {
        let mut length = 0;
        while !response[..length].ends_with(b"the end") {
            let read = stream.read(&mut response[length..])?;
            ensure!(read > 0 && response.starts_with(b"HTTP/1.1 200"), "a request to port {port} failed");
            length += read;
        }
        stream.write_all(request)?;
        count += 1.0;
    }
    Ok(count)
}

pub(crate) fn bench_port(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = &node_with_database(log)?;
    std::fs::write(cluster.path("nginx.conf"), NGINX_CONFIG)?;
    let config = cluster.path("nginx.conf").display().to_string();
    for line in [
        "tenant create greedy --ports 9000",
        &format!("--tenant greedy image from-host web /usr/sbin/nginx /etc/passwd /etc/group {config}"),
        &format!(
            "--tenant greedy machine create web --image web --publish 9000:80 --domain greedy.example.org=80 --wait \
             -- /usr/sbin/nginx -e stderr -c {config}"
        ),
    ] {
        cluster.cli(0, &words(line)).ok();
    }
    let measure = |(id, activity, port)| {
        let load = &|time| flood(cluster, port, time);
        poll::until("nginx responds", || load(Duration::from_millis(50)).ok().filter(|count| *count > 0.0));
        compare(
            cluster,
            SCHEDULE,
            &Case { id, activity, unit: "requests/s from a client on the lower half of the cores", load },
        )
    };
    let port = ("neighbour-port", "saturates its published port", 9_000);
    [port, ("neighbour-ingress", "saturates its ingress route", 80)].into_iter().map(measure).collect()
}

pub(crate) fn bench_api(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = &node_with_database(log)?;
    let authorization = format!("Authorization: Bearer {}", Tenant::create(cluster, "greedy", "").token);
    let (socket, path) = (cluster.lab.host(0).admin_socket(), "/v1/tenants/greedy/secrets");
    let client = &|number: usize, until: Instant| {
        let mut count = 0.0;
        while Instant::now() < until {
            let response = if number.is_multiple_of(2) {
                let body = format!(r#"{{"value": "{until:?} {count}"}}"#);
                http::request(&socket, "PUT", &format!("{path}/s{number}"), &[&authorization], &body)
            } else {
                http::request(&socket, "GET", path, &[&authorization], "")
            };
            ensure!(response.status < 300, "{}", response.body);
            count += 1.0;
        }
        Ok(count)
    };
    let load = &|time: Duration| -> Result<f64> {
        let until = Instant::now() + time;
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..4).map(|number| scope.spawn(move || client(number, until))).collect();
            clients.into_iter().map(|client| client.join().ok().context("an API client panicked")?).sum()
        })
    };
    let activity = "saturates the API with reads and writes";
    let schedule = Schedule { warm_up: Duration::from_secs(10), ..SCHEDULE };
    Ok(vec![compare(cluster, schedule, &Case { id: "neighbour-api", activity, unit: "requests/s", load })?])
}

/// Measures a tenant that overwrites files on a volume and in its writable layer at once.
fn measure_disk(log: &ProgressLog, schedule: Schedule, id: &str, activity: &str, dd_flags: &str) -> Result<Row> {
    let cluster = &node_with_database(log)?;
    let writer = |file| format!("while dd if=/dev/zero of={file} bs=1M count=512 conv=notrunc {dd_flags}; do :; done");
    let script = format!("{} & {}", writer("/data/file"), writer("/file"));
    let hog = Hog::create(&Tenant::create(cluster, "greedy", ""), "writer", "--volume data:/data", &script)?;
    let load = &|time| {
        let (written, stopped_at) = (hog.run(time, written_megabytes), Instant::now());
        for mount in ["data", ""] {
            nix::unistd::syncfs(std::fs::File::open(format!("/proc/{}/root/{mount}", hog.0))?)?;
        }
        log.info(&format!("the neighbour wrote {written:.0} MB; syncing took {:.1?}", stopped_at.elapsed()));
        Ok(written)
    };
    compare(cluster, schedule, &Case { id, activity, unit: "MB/s", load })
}

pub(crate) fn bench_direct_writes(log: &ProgressLog) -> Result<Vec<Row>> {
    let schedule = Schedule { warm_up: Duration::from_secs(4), ..SCHEDULE };
    Ok(vec![measure_disk(log, schedule, "neighbour-disk", "saturates the disk with direct writes", "oflag=direct")?])
}

/// Only cgroup v2 can limit buffered writes, so on other hosts this benchmark runs itself in a guest.
pub(crate) fn bench_buffered_writes(log: &ProgressLog) -> Result<Vec<Row>> {
    const NAME: &str = "neighbour-buffered";
    if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        let [warm_up, settle, window] = [10, 6, 5].map(Duration::from_secs);
        let schedule = Schedule { rate: 30, rounds: 3, warm_up, settle, window };
        let row = measure_disk(log, schedule, NAME, "saturates the disk with buffered writes (cgroup v2)", "")?;
        log.info(&format!("{ROWS_MARKER}{}", serde_json::to_string(&row)?));
        return Ok(vec![row]);
    }
    let mut guest = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/guests/exec"));
    let output = guest.arg(std::env::current_exe()?).arg(NAME).stderr(std::process::Stdio::inherit()).output()?;
    let console = String::from_utf8_lossy(&output.stdout);
    let json = console.lines().find_map(|line| Some(line.split_once(ROWS_MARKER)?.1));
    let mut row: Row = serde_json::from_str(json.with_context(|| format!("the guest failed: {console}"))?)?;
    row.add_note("In an emulated guest with Debian 12's kernel, and journaled ext4 on a disk of 40 MB/s");
    row.add_note("Most of the neighbour's writes stay in the page cache until an unmeasured sync ends the round");
    Ok(vec![row])
}
