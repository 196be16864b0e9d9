//! Resource sharing on one host: CPU shares under contention, how fast idle capacity is lent, and the cost of an idle
//! machine.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_tests::machines::{IMAGE, pid};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, poll, smartnode};

use crate::ProgressLog;
use crate::idle::{pause, process_usage};
use crate::nodes::{ms_since, until};

/// CPU guarantees of the three machines, in millicores.
const CPU_MILLIS: [u32; 3] = [100, 200, 400];
const ROUNDS: usize = 5;
const ROUND_DURATION: Duration = Duration::from_secs(4);
/// Number of times that a neighbour becomes idle.
const BURSTS: usize = 10;
/// Window over which a machine's CPU usage is averaged. It spans many kernel ticks, the unit of CPU accounting.
const WINDOW: Duration = Duration::from_millis(40);
/// A machine that uses this fraction of the CPU counts as having all cores, since the host needs some too.
const FULL_FRACTION: f64 = 0.9;
const IDLE_MACHINES: usize = 200;

/// A script that uses every core.
fn burn_script() -> Result<String> {
    Ok("while :; do :; done & ".repeat(std::thread::available_parallelism()?.get()) + "wait")
}

/// The cgroup that accounts for a machine's CPU time. cgroup v1 has a separate `cpuacct` hierarchy.
fn cpu_cgroup(id: &str, pid: u64) -> Result<PathBuf> {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let find = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let (parent, _) = path.split_once(id)?;
            let is_wanted = controllers.split(',').any(|name| name == controller);
            is_wanted.then(|| PathBuf::from(format!("/sys/fs/cgroup/{controller}{parent}{id}")))
        })
    };
    find("cpuacct").or_else(|| find("")).with_context(|| format!("cgroup of machine {id} not found"))
}

/// CPU time that a group has used, in seconds.
fn cpu_seconds(group: &Path) -> Result<f64> {
    if let Ok(nanos) = std::fs::read_to_string(group.join("cpuacct.usage")) {
        return Ok(nanos.trim().parse::<f64>()? / 1e9);
    }
    let text = std::fs::read_to_string(group.join("cpu.stat"))?;
    let micros =
        text.lines().find_map(|line| line.strip_prefix("usage_usec ")).context("missing usage_usec in cpu.stat")?;
    Ok(micros.trim().parse::<f64>()? / 1e6)
}

/// Creates a machine that uses every core. Returns its control group.
fn create_cpu_burner(cluster: &Cluster, name: &str, cpu_millis: u32) -> Result<PathBuf> {
    let created = cluster.create_machine(0, name, &["--cpu", &format!("{cpu_millis}m")], &burn_script()?);
    cpu_cgroup(created["id"].as_str().context("missing machine ID")?, pid(&created).context("missing process ID")?)
}

/// Measures how closely the CPU shares of three busy machines match their guarantees.
pub(crate) fn bench_cpu_shares(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Largest deviation from the guaranteed CPU share (3 busy machines, guarantees 1:2:4)";
    let mut row = Row::new("share", title, "%", &[Goal::at_most(Statistic::Max, 10.0)]);
    let cluster = Cluster::with_image(1, "bshare");
    let machines = CPU_MILLIS.iter().map(|share| create_cpu_burner(&cluster, &format!("m{share}"), *share));
    let machines = machines.collect::<Result<Vec<_>>>()?;
    let sample = || machines.iter().map(|group| cpu_seconds(group)).collect::<Result<Vec<f64>>>();
    pause("the machines warm up", ROUND_DURATION);
    for _ in 0..ROUNDS {
        let before = sample()?;
        pause("CPU shares are sampled", ROUND_DURATION);
        let cpu_times: Vec<f64> = sample()?.iter().zip(&before).map(|(now, before)| now - before).collect();
        let (all, guaranteed) = (cpu_times.iter().sum::<f64>(), f64::from(CPU_MILLIS.iter().sum::<u32>()));
        let deviations = cpu_times
            .iter()
            .zip(CPU_MILLIS)
            .map(|(cpu_times, share)| (cpu_times / all * guaranteed / f64::from(share) - 1.0).abs());
        row.ours.push(deviations.fold(0.0, f64::max) * 100.0);
        log.info(&format!("{cpu_times:.2?} s of CPU time in {ROUND_DURATION:?}"));
    }
    Ok(vec![row])
}

/// Sends a signal to all processes of a machine.
fn signal_cgroup(group: &Path, signal: Signal) -> Result<()> {
    for pid in std::fs::read_to_string(group.join("cgroup.procs"))?.lines() {
        let _ = kill(Pid::from_raw(pid.parse()?), signal);
    }
    Ok(())
}

/// Waits until the machine with this cgroup uses all cores for a whole `WINDOW`. Returns the milliseconds until that
/// window started.
fn until_all_cores(cgroup: &Path) -> Result<f64> {
    let all = FULL_FRACTION * std::thread::available_parallelism()?.get() as f64;
    let (start, mut samples) = (Instant::now(), VecDeque::new());
    let first = until("the machine uses all cores", || {
        let now = (Instant::now(), cpu_seconds(cgroup).ok()?);
        samples.push_back(now);
        // Keeps the latest sample that is at least a window old.
        while samples.get(1).is_some_and(|(at, _)| now.0.duration_since(*at) >= WINDOW) {
            samples.pop_front();
        }
        let (from, before) = *samples.front()?;
        let elapsed = now.0.duration_since(from);
        (elapsed >= WINDOW && (now.1 - before) / elapsed.as_secs_f64() >= all).then_some(from)
    });
    Ok(first.duration_since(start).as_secs_f64() * 1e3)
}

/// Measures how quickly a busy machine gets all cores after its neighbour becomes idle.
pub(crate) fn bench_burst(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Time until a machine uses all cores after its neighbour goes idle (the neighbour is guaranteed \
             twice as much CPU)";
    let mut row = Row::new("burst", title, "ms", &[Goal::at_most(Statistic::Max, 100.0)]);
    row.add_note(format!(
        "Measured to the start of the first {WINDOW:?} window in which the machine used 90% of all cores"
    ));
    let cluster = Cluster::with_image(1, "bburst");
    let (machine, neighbour) = (create_cpu_burner(&cluster, "small", 100)?, create_cpu_burner(&cluster, "large", 200)?);
    for _ in 0..BURSTS {
        pause("both machines are busy", Duration::from_secs(1));
        signal_cgroup(&neighbour, Signal::SIGSTOP)?;
        row.ours.push(until_all_cores(&machine)?);
        signal_cgroup(&neighbour, Signal::SIGCONT)?;
    }
    log.info(&format!("reached all cores after {:.1?} ms", row.ours));
    Ok(vec![row])
}

/// Proportional set size (PSS) of a process, in MiB.
pub(crate) fn pss_mib(pid: i32) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let kib = text.lines().find_map(|line| line.strip_prefix("Pss:")).context("missing Pss in smaps_rollup")?;
    Ok(kib.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}

/// Ids of the processes that run this binary, matched by inode because they may rename themselves.
fn pids_of(binary: &Path) -> Result<Vec<i32>> {
    let file = std::fs::metadata(binary)?;
    let matches = |pid: &i32| {
        let found = std::fs::metadata(format!("/proc/{pid}/exe"));
        found.is_ok_and(|found| (found.dev(), found.ino()) == (file.dev(), file.ino()))
    };
    let entries = std::fs::read_dir("/proc")?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    Ok(pids.filter(matches).collect())
}

/// Measures many idle machines on one host.
pub(crate) fn bench_idle_machines(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = format!("Memory overhead per idle machine ({IDLE_MACHINES} on one host)");
    let mut memory = Row::new("many-memory", &title, "MiB", &[Goal::at_most(Statistic::Median, 1.0)]);
    let title = "Time to create and start 200 machines sequentially on one host";
    let mut time = Row::new("many-time", title, "s", &[]);
    memory.add_note(
        "Includes smartnode's per-machine helper processes and the daemon's growth; excludes the workload itself",
    );
    let cluster = Cluster::with_image(1, "bmany");
    let daemon = cluster.lab.daemon_pid(0).context("the daemon is not running")?;
    let (before, start) = (process_usage(daemon)?.0, Instant::now());
    for number in 0..IDLE_MACHINES {
        let name = format!("m{number}");
        let head = ["machine", "create", &name, "--image", IMAGE, "--network", "none", "--cpu", "5m", "--memory", "8m"];
        cluster.cli(0, &[&head[..], &["--", "/bin/sleep", "1000000"]].concat()).ok();
    }
    poll::until_true("all machines are running", || {
        let running = cluster.cli(0, &["machine", "list", "--state", "running", "-o", "name"]).ok().stdout;
        running.lines().count() == IDLE_MACHINES
    });
    time.ours = vec![ms_since(start) / 1e3];
    pause("the machines settle", Duration::from_secs(10));
    // Each machine has three helper processes: supervisor, log writer and init.
    let mut helpers = pids_of(&smartnode())?;
    helpers.retain(|pid| *pid != daemon as i32);
    let helpers_mib = helpers.iter().map(|pid| pss_mib(*pid)).sum::<Result<f64>>()?;
    let grown = process_usage(daemon)?.0 - before;
    memory.ours = vec![(helpers_mib + grown) / IDLE_MACHINES as f64];
    let processes = helpers.len();
    log.info(&format!("{processes} helper processes use {helpers_mib:.1} MiB; the daemon grew by {grown:.1} MiB"));
    Ok(vec![memory, time])
}
