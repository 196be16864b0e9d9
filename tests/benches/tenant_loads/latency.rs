//! Compares a database's latency alone and beside a load, in alternating rounds.

use std::ops::Range;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use smartnode_tests::Cluster;
use smartnode_tests::postgres::INSTALL_DIR;
use smartnode_tests::report::{Goal, Row, Statistic, Summary};
use smartnode_tests::tenants::words;

use crate::noisy_neighbour::PORT;

/// The name and pgbench script of each kind of query.
const QUERIES: [(&str, &str); 2] = [
    ("reads", "\\set id random(1, 10000)\nSELECT balance FROM accounts WHERE id = :id;\n"),
    ("writes", "\\set id random(1, 10000)\nUPDATE accounts SET balance = balance + 1 WHERE id = :id;\n"),
];
pub(super) const SCHEMA: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance int) WITH (fillfactor = 50); \
                                 INSERT INTO accounts SELECT generate_series(1, 10000), 0";

#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    /// Queries of each kind per second.
    pub rate: u32,
    pub rounds: u32,
    /// Unmeasured load before the first round, which uses up the tenant's burst allowance.
    pub warm_up: Duration,
    /// Unmeasured load at the start of each round, in which the node reacts.
    pub settle: Duration,
    pub window: Duration,
}

/// Runs a load for the given time, waits for its effects to end, and returns how much work it did.
pub(super) type Load<'a> = &'a dyn Fn(Duration) -> Result<f64>;

/// A pgbench process, which is killed on drop.
struct Client(Child);

impl Client {
    fn start(cluster: &Cluster, dir: &Path, (name, script): (&str, &str), rate: u32) -> Result<Self> {
        std::fs::write(dir.join(name), script)?;
        let address = cluster.lab.host(0).address;
        // A real client would not compete for the node's cores, so this one has real-time priority.
        let line = format!(
            "--fifo 1 {INSTALL_DIR}/bin/pgbench --host {address} --port {PORT} --username postgres --no-vacuum \
             --protocol prepared --client 2 --rate {rate} --time 3600 --file {name} --log --log-prefix {name}"
        );
        let mut command = std::process::Command::new("chrt");
        command.args(words(&line)).arg("postgres").current_dir(dir).stdout(Stdio::null());
        Ok(Client(cluster.in_network(None, || command.spawn())?))
    }

    /// Returns each query's scheduled start, and its latency from then in milliseconds.
    fn finish(mut self, dir: &Path, name: &str) -> Result<Vec<(SystemTime, f64)>> {
        // pgbench ends a timed run on SIGALRM.
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.0.id().try_into()?), nix::sys::signal::SIGALRM)?;
        ensure!(self.0.wait()?.success(), "pgbench failed");
        let parse = |line: &str| {
            let field = |at| line.split(' ').nth(at)?.parse::<u64>().ok();
            let start = Duration::from_micros(field(4)? * 1_000_000 + field(5)? - field(2)?);
            Some((SystemTime::UNIX_EPOCH + start, field(2)? as f64 / 1_000.0))
        };
        let log = std::fs::read_to_string(dir.join(format!("{name}.{}", self.0.id())))?;
        log.lines().map(parse).collect::<Option<_>>().context("invalid line in the pgbench log")
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for the end of a measurement window. Polling would disturb the measurement.
pub(super) fn sleep_until(end: Instant) {
    std::thread::sleep(end.saturating_duration_since(Instant::now()));
}

fn summarize(queries: &[(SystemTime, f64)], windows: &[Range<SystemTime>]) -> Summary {
    let within = queries.iter().filter(|(start, _)| windows.iter().any(|window| window.contains(start)));
    Summary::of(&within.map(|(_, latency)| *latency).collect::<Vec<_>>())
}

pub(super) struct Case<'a> {
    pub id: &'a str,
    /// Completes "a tenant that".
    pub activity: &'a str,
    /// The unit of the work that `load` returns.
    pub unit: &'a str,
    pub load: Load<'a>,
}

/// The row's four samples are the ratios of the median and the p99, for reads and for writes.
pub(super) fn compare(cluster: &Cluster, schedule: Schedule, case: &Case<'_>) -> Result<Row> {
    let Schedule { rate, rounds, warm_up, settle, window } = schedule;
    let dir = tempfile::tempdir_in("/run")?;
    let clients = QUERIES.map(|query| Client::start(cluster, dir.path(), query, rate));
    let (mut alone, mut beside, mut work) = (Vec::new(), Vec::new(), 0.0);
    for round in 0..rounds {
        let unmeasured = if round == 0 { warm_up + settle } else { settle };
        let start = SystemTime::now() + unmeasured;
        work = (case.load)(unmeasured + window)? / (unmeasured + window).as_secs_f64();
        ensure!(work > 0.0, "the neighbour did no work");
        beside.push(start..start + window);
        // Queries that the load has delayed must not count as running alone. Their backlog grows with the time that
        // the load took to end.
        let overrun = (start + window).elapsed().unwrap_or_default();
        sleep_until(Instant::now() + overrun + settle / 4 + window);
        alone.push(SystemTime::now() - window..SystemTime::now());
    }
    let title = format!("Database median and p99 beside a tenant that {}, relative to running alone", case.activity);
    let mut row = Row::new(case.id, &title, "x", &[Goal::at_most(Statistic::Max, 1.5)]);
    let mut details = String::new();
    for (client, (name, _)) in clients.into_iter().zip(QUERIES) {
        let queries = client?.finish(dir.path(), name)?;
        let (alone, beside) = (summarize(&queries, &alone), summarize(&queries, &beside));
        ensure!(alone.count > 0 && beside.count > 0, "no {name} were measured");
        row.ours.extend([beside.median / alone.median, beside.p99 / alone.p99]);
        details += &format!(
            "{name}: median {:.2} ms ({:.2} alone), p99 {:.2} ms ({:.2} alone); ",
            beside.median, alone.median, beside.p99, alone.p99
        );
    }
    row.add_note(format!("PostgreSQL {details}the neighbour gets {work:.1} {}", case.unit));
    row.add_note(format!(
        "One node with default guarantees; {rate} single-row reads and writes per second each, through a published \
         port over veth. {rounds} alternating rounds of {window:?}, each measured after {settle:?} of load, and the \
         first after another {warm_up:?}"
    ));
    Ok(row)
}
