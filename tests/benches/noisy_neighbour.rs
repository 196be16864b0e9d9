//! Noisy neighbour: a database next to a tenant that uses all the resources it can, within its permissions and with
//! ordinary tools.

use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use smartnode_tests::machines::{IDLE, pid};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

use crate::ProgressLog;
use crate::peers::run;
use crate::peers::runc::{self, Runc};

pub(crate) const PORT: u16 = 5_432;
/// Number of one-minute rounds in each phase: database alone, with the noisy tenant, and alone again. The baseline is
/// measured twice because the host's speed drifts.
const ROUNDS: [usize; 3] = [2, 10, 1];
/// Number of one-minute rounds under runc.
const RUNC_ROUNDS: usize = 2;
/// Memory available to each node and its machines. Limited because all three nodes share this host.
const NODE_MEMORY_KIB: u64 = 2 << 20;

/// The noisy tenant's services, as (name, flags, script).
const HOGS: [(&str, &str, &str); 6] = [
    ("cpu", "", "while :; do :; done"),
    ("memory", "", "exec perl -e 'push(@all, q(x) x 1e6), select(undef, undef, undef, 0.005) while 1'"),
    ("disk", "", "exec dd if=/dev/zero of=/all bs=1M"),
    (
        "forks",
        "--stop-timeout 1s",
        "exec perl -e 'for (1 .. 999) { $child = fork; sleep 999 if defined $child && !$child } sleep 999'",
    ),
    ("log", "", "exec yes"),
    (
        "mute",
        "--publish 9000-9007:9000-9007",
        "exec perl -e 'for (9000 .. 9007) { socket($s[$_], 2, 1, 0); bind($s[$_], pack(q(S n x12), 2, $_)); listen($s[$_], 4096) } sleep 9999'",
    ),
];

/// Runs pgbench for a minute and returns the p99 latency in milliseconds.
pub(crate) fn measure_p99(cluster: &Cluster) -> Result<f64> {
    run_pgbench(cluster.pgbench(0, PORT))
}

/// Like [`measure_p99`], for any database.
pub(crate) fn run_pgbench(mut client: Command) -> Result<f64> {
    let logs = tempfile::tempdir()?;
    client.args(words("--client 4 --rate 100 --time 60 --log")).current_dir(logs.path());
    let client = client.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // Raise the client's priority: a real client would run on another host and not compete for these cores.
    run(Command::new("renice").args(["-n", "-20", "-p", &client.id().to_string()]))?;
    let output = client.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let log =
        std::fs::read_to_string(std::fs::read_dir(logs.path())?.next().context("pgbench log not found")??.path())?;
    let mut latencies: Vec<u64> = log.lines().filter_map(|line| line.split(' ').nth(2)?.parse().ok()).collect();
    latencies.sort_unstable();
    Ok(*latencies.get(latencies.len() * 99 / 100).context("no transactions in the pgbench log")? as f64 / 1_000.0)
}

/// Keeps requesting more resources, including the other tenant's, until `stop` is set.
fn hog_resources(cluster: &Cluster, greedy: &Tenant<'_>, stop: &AtomicBool) -> Result<()> {
    let head = format!("GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n", greedy.token);
    let _streams: Vec<_> = (0..200).map(|_| http::open(&cluster.lab.host(0).admin_socket(), &head)).collect();
    let address = |at: u16| SocketAddr::new(cluster.lab.host(0).address, 9_000 + at % 8);
    let connect =
        || (0..800).filter_map(|at| TcpStream::connect_timeout(&address(at), Duration::from_millis(50)).ok()).collect();
    let _connections: Vec<_> = cluster.in_network(None, connect);
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let fill = "x".repeat(30_000);
        greedy.cli_with_script(
            &format!("service create s{number} --image base --network none --replicas 0 -e FILL={fill}"),
            IDLE,
        );
        for line in [
            "domain add db.example.org",
            "secret inspect word",
            "image pull 10.77.0.1:5432/db",
            "--tenant default exec db -- ls",
        ] {
            ensure!(greedy.cli(line).code != 0, "command unexpectedly succeeded: {line}");
        }
        for flags in ["--publish 80:80", "--publish 5432:80", "--domain db.example.org=80"] {
            ensure!(
                greedy.create_machine("thief", flags, IDLE).code != 0,
                "machine create unexpectedly succeeded with {flags}"
            );
        }
    }
    Ok(())
}

/// This thread's original CPU affinity, restored on drop.
pub(crate) struct CpuAffinity(CpuSet);

impl CpuAffinity {
    const THIS_THREAD: Pid = Pid::from_raw(0);

    pub(crate) fn current() -> Result<Self> {
        Ok(CpuAffinity(sched_getaffinity(Self::THIS_THREAD)?))
    }

    /// Pins this thread and its future children to the first or second half of the cores.
    pub(crate) fn pin_to_half(&self, half: usize) -> Result<()> {
        let all: Vec<usize> = (0..CpuSet::count()).filter(|core| self.0.is_set(*core) == Ok(true)).collect();
        let mut chosen = CpuSet::new();
        let cores =
            all.chunks(all.len().div_ceil(2)).nth(half).context("this benchmark requires at least two cores")?;
        cores.iter().try_for_each(|core| chosen.set(*core))?;
        Ok(sched_setaffinity(Self::THIS_THREAD, &chosen)?)
    }
}

impl Drop for CpuAffinity {
    fn drop(&mut self) {
        let _ = sched_setaffinity(Self::THIS_THREAD, &self.0);
    }
}

/// Creates three nodes, with ingress on the first. If `cores` is given, the first node gets half of the cores
/// exclusively, as if it were a separate host.
pub(crate) fn small_cluster(cores: Option<&CpuAffinity>) -> Result<Cluster> {
    let mut cluster = Cluster::with_hosts(3, "bgreed");
    let all_kib: u64 =
        std::fs::read_to_string("/proc/meminfo")?.split_whitespace().nth(1).context("memory")?.parse()?;
    std::fs::write(
        cluster.path("smartnode.toml"),
        format!("front_door = true\nkeep_memory = \"{}KiB\"\n", all_kib.saturating_sub(NODE_MEMORY_KIB)),
    )?;
    cores.map_or(Ok(()), |cores| cores.pin_to_half(0))?;
    cluster.init();
    cores.map_or(Ok(()), |cores| cores.pin_to_half(1))?;
    cluster.join_all();
    for daemon in (0..3).filter_map(|at| cluster.lab.daemon_pid(at)) {
        cluster.run_on(0, "prlimit", &["--pid", &daemon.to_string(), "--nproc=1200:"]).ok();
    }
    Ok(cluster)
}

/// Runs the database and the tenant's busy loops under runc, on the same cores as in the cluster.
fn measure_runc(log: &ProgressLog) -> Result<Vec<f64>> {
    let cores = CpuAffinity::current()?;
    cores.pin_to_half(0)?;
    let mut runc = Runc::with_postgres(800, 5)?;
    cores.pin_to_half(1)?;
    let alone =
        (0..ROUNDS[0]).try_fold(f64::MAX, |best, _| run_pgbench(runc.client("pgbench")).map(|it| it.min(best)))?;
    for half in [0, 1, 1] {
        cores.pin_to_half(half)?;
        for (_, _, script) in HOGS.iter().filter(|(name, ..)| ["cpu", "log"].contains(name)) {
            runc.start(10, &["/bin/sh", "-c", script])?;
        }
    }
    let round = |_| {
        run_pgbench(runc.client("pgbench")).inspect(|p99| log.info(&format!("runc: {p99:.1} ms, alone {alone:.1} ms")))
    };
    (0..RUNC_ROUNDS).map(round).map(|p99| Ok(p99? / alone)).collect()
}

pub(crate) fn bench_noisy_neighbour(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut row = measure_cluster(log)?;
    row.add_peer(runc::NAME, measure_runc(log));
    row.add_note("Under runc, the tenant only runs its busy loops, and the database has no proxy and no volume");
    Ok(vec![row])
}

fn measure_cluster(log: &ProgressLog) -> Result<Row> {
    let title = "Database p99 latency next to a tenant that saturates all resources, relative to running alone";
    let mut row = Row::new("neighbour", title, "x", &[Goal::at_most(Statistic::Median, 1.5)]);
    let cores = CpuAffinity::current()?;
    let cluster = &small_cluster(Some(&cores))?;
    cluster.pack_postgres(0);
    cluster.cli(0, &words("domain add example.org")).ok();
    let flags = "--node n1 --cpu 0.8 --memory 512MiB --volume data:/data --domain db.example.org=5432 --secret word=/proc/sys/kernel/ostype";
    cluster.create_postgres(0, "db", PORT, &words(flags));
    cluster.fill_postgres(0, PORT, 5);
    let (before, greedy) = (
        cluster.inspect(0, "db"),
        Tenant::create(cluster, "greedy", "--ports 1-5000,9000-9007 --limit machine-disk=256MiB"),
    );
    let mut alone = (0..ROUNDS[0]).map(|_| measure_p99(cluster)).collect::<Result<Vec<_>>>()?;
    for (name, flags, script) in HOGS {
        greedy
            .cli_with_script(
                &format!("service create {name} --image base --network none --replicas 3 --cpu 0.01 {flags}"),
                script,
            )
            .ok();
    }
    let stop = AtomicBool::new(false);
    let contended = std::thread::scope(|scope| {
        let hog = scope.spawn(|| hog_resources(cluster, &greedy, &stop));
        let round = |number| {
            // Several of the noisy services never have a ready replica, which would block the drain.
            let line = "node drain n3 --force --max-unavailable 3 --wait --timeout 4m";
            let drain = (number == ROUNDS[1] / 2).then(|| cluster.lab.client(0, &words(line)).output());
            if let Some(drain) = drain.transpose()? {
                let stderr = String::from_utf8_lossy(&drain.stderr);
                ensure!(drain.status.success(), "failed to drain the node: {stderr}");
            }
            measure_p99(cluster).inspect(|p99| log.info(&format!("{p99:.1} ms, alone {alone:.1?} ms")))
        };
        let rounds = (0..ROUNDS[1]).map(round).collect::<Result<Vec<_>>>();
        stop.store(true, Ordering::Relaxed);
        hog.join().ok().context("the noisy tenant's client panicked")?.and(rounds)
    })?;
    ensure!(
        cluster.inspect(0, "db").as_ref().and_then(pid) == before.as_ref().and_then(pid),
        "the database process was terminated"
    );
    ensure!(
        cluster.exec(0, "db", &["/bin/sh", "-c", "read word < /run/secrets/word; echo $word"]).stdout == "Linux\n",
        "the database lost its secret"
    );
    let domains = cluster.cli(0, &words("ingress list -o name")).stdout;
    ensure!(domains.contains("db.example.org"), "the database lost its domain");
    for (name, ..) in HOGS {
        greedy.cli(&format!("service delete {name} --yes")).ok();
    }
    poll::until_true("the noisy tenant's machines are deleted", || {
        greedy.cli("machine list -o name").ok().stdout.is_empty()
    });
    for _ in 0..ROUNDS[2] {
        alone.push(measure_p99(cluster)?);
    }
    alone.sort_by(f64::total_cmp);
    let baseline = alone[alone.len() / 2];
    row.ours = contended.iter().map(|p99| p99 / baseline).collect();
    row.add_note(format!(
        "The database runs 100 transactions/s (p99 alone: {baseline:.1} ms, the median of {alone:.1?}). Its node has \
         half of the host's cores and also serves the noisy tenant's requests. Two more nodes and the clients use the \
         other half, and all share one disk. One node is drained during the run. The database keeps its process, \
         domain and secret"
    ));
    Ok(row)
}
