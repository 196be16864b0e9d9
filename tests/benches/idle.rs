//! Resource usage of an idle node, and false failure detections on an overloaded host.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::unistd::Pid;
use smartnode_lab::processes::proxies_of;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, poll};

use crate::ProgressLog;
use crate::nodes::list_nodes;
use crate::peers::etcd::{self, Etcd};
use crate::peers::serf::{self, Serf};

const NODES: usize = 10;
const ETCD_MEMBERS: usize = 3;
/// Time after which a newly created cluster is idle.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(20);
/// Time for which usage is measured.
pub(crate) const SAMPLE_WINDOW: Duration = Duration::from_secs(30);
/// How long all cores are saturated.
const BUSY_DURATION: Duration = Duration::from_secs(600);
/// Interval at which each node is asked for the nodes that it considers down.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A field of `/proc/PID/status` in MiB.
pub(crate) fn memory_mib(pid: u32, field: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)).context("incomplete /proc/PID/status")?;
    Ok(value.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}

/// Resident memory in MiB, and CPU time so far in seconds.
pub(crate) fn process_usage(pid: u32) -> Result<(f64, f64)> {
    let cpu_time = nix::time::clock_getcpuclockid(Pid::from_raw(pid as i32))?.now()?;
    Ok((memory_mib(pid, "VmRSS:")?, Duration::from(cpu_time).as_secs_f64()))
}

/// Bytes that the host of a process has sent so far, including Ethernet headers.
fn sent_bytes(pid: u32) -> Result<f64> {
    let devices = std::fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let counters =
        devices.lines().find_map(|line| line.trim().strip_prefix("eth0:")).context("the host has no eth0")?;
    Ok(counters.split_whitespace().nth(8).context("incomplete /proc/PID/net/dev")?.parse()?)
}

pub(crate) fn pause(reason: &str, duration: Duration) {
    poll::holds_for(reason, duration, || true);
}

/// The usage of one idle host.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IdleUsage {
    pub resident_mib: f64,
    pub anonymous_mib: f64,
    /// Share of one core.
    pub cpu_percent: f64,
    pub sent_bytes_per_s: f64,
}

/// Measures hosts over `window`, each given by the ids of its processes.
fn sample_hosts(hosts: &[Vec<u32>], window: Duration) -> Result<Vec<IdleUsage>> {
    let totals = |pids: &Vec<u32>| -> Result<(f64, f64)> {
        let cpu_seconds = pids.iter().map(|pid| process_usage(*pid).map(|usage| usage.1)).sum::<Result<f64>>()?;
        Ok((cpu_seconds, sent_bytes(pids[0])?))
    };
    let before = hosts.iter().map(totals).collect::<Result<Vec<_>>>()?;
    pause("usage is sampled", window);
    let mut samples = Vec::new();
    for (pids, (old_cpu, old_bytes)) in hosts.iter().zip(before) {
        let (cpu, bytes) = totals(pids)?;
        let memory = |field| pids.iter().map(|pid| memory_mib(*pid, field)).sum::<Result<f64>>();
        samples.push(IdleUsage {
            resident_mib: memory("VmRSS:")?,
            anonymous_mib: memory("RssAnon:")?,
            cpu_percent: (cpu - old_cpu) * 100.0 / window.as_secs_f64(),
            sent_bytes_per_s: (bytes - old_bytes) / window.as_secs_f64(),
        });
    }
    Ok(samples)
}

/// Measures every node's daemon together with its proxy processes.
pub(crate) fn sample_nodes(cluster: &Cluster, window: Duration) -> Result<Vec<IdleUsage>> {
    let mut hosts = Vec::new();
    for (at, host) in cluster.lab.hosts().iter().enumerate() {
        let mut pids = vec![cluster.lab.daemon_pid(at).context("a daemon is not running")?];
        pids.extend(proxies_of(&host.data_dir).into_iter().map(i32::unsigned_abs));
        hosts.push(pids);
    }
    sample_hosts(&hosts, window)
}

fn sample_peer(pids: &[u32]) -> Result<Vec<IdleUsage>> {
    pause("the processes settle", SETTLE_TIME);
    sample_hosts(&pids.iter().map(|pid| vec![*pid]).collect::<Vec<_>>(), SAMPLE_WINDOW)
}

/// Measures ten nodes without machines.
pub(crate) fn bench_idle_nodes(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = Cluster::new(NODES, "bidle");
    pause("the nodes settle", SETTLE_TIME);
    let ours = sample_nodes(&cluster, SAMPLE_WINDOW)?;
    drop(cluster);
    log.info(&format!("{ours:.2?}"));
    let peers = [
        (etcd::NAME, Etcd::new(ETCD_MEMBERS, "eidle").and_then(|etcd| sample_peer(&etcd.pids()))),
        (serf::NAME, Serf::new(NODES, "sidle").and_then(|serf| sample_peer(&serf.pids()))),
    ];
    let row = |id: &str, what: &str, unit: &str, goals: &[Goal], value: fn(&IdleUsage) -> f64| {
        let mut row = Row::new(id, &format!("{what} of an idle node (10-node cluster on a bridge)"), unit, goals);
        row.ours = ours.iter().map(value).collect();
        for (name, samples) in &peers {
            let samples = samples.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"));
            row.add_peer(name, samples.map(|all| all.iter().map(value).collect()));
        }
        row.add_note("etcd (3 members) provides only consensus; serf (10 agents) provides only membership");
        row
    };
    let (memory_goals, cpu_goals) =
        ([Goal::at_most(Statistic::Max, 10.0)], [Statistic::Median, Statistic::Max].map(Goal::at_most_peer));
    Ok(vec![
        row("idle-memory", "Anonymous memory", "MiB", &memory_goals, |it| it.anonymous_mib),
        row("idle-cpu", "CPU usage", "% of a core", &cpu_goals, |it| it.cpu_percent),
        row("idle-resident", "Resident memory", "MiB", &[], |it| it.resident_mib),
        row("idle-traffic", "Outgoing traffic", "B/s", &[], |it| it.sent_bytes_per_s),
    ])
}

/// Processes that each use a whole core. Killed on drop.
struct CpuBurners(Vec<Child>);

impl CpuBurners {
    fn start() -> Result<Self> {
        let mut burners = CpuBurners(Vec::new());
        for _ in 0..std::thread::available_parallelism()?.get() {
            let mut command = Command::new("sh");
            command.args(["-c", "while :; do :; done"]).stdin(Stdio::null());
            burners.0.push(command.spawn()?);
        }
        Ok(burners)
    }
}

impl Drop for CpuBurners {
    fn drop(&mut self) {
        for burner in &mut self.0 {
            let _ = burner.kill();
            let _ = burner.wait();
        }
    }
}

/// Counts live nodes that are reported as down while other processes saturate every core for ten minutes.
pub(crate) fn bench_false_deaths(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Nodes falsely declared dead during 10 minutes of CPU saturation (10 nodes)";
    let mut row = Row::new("busy", title, "", &[Goal::at_most(Statistic::Max, 0.0)]);
    row.add_note("Ten serf agents ran concurrently under the same load");
    let cluster = Cluster::new(NODES, "bbusy");
    let serf = Serf::new(NODES, "sbusy").map_err(|error| format!("{error:#}"));
    let burners = CpuBurners::start()?;
    // The nodes that each observer reported as down in its last poll. Only newly reported ones are counted.
    let (mut down, mut deaths, mut polls) = (vec![Vec::new(); NODES], 0usize, 0usize);
    let mut at = 0;
    let start = std::time::Instant::now();
    poll::until_every(
        POLL_INTERVAL / NODES as u32,
        BUSY_DURATION + Duration::from_secs(60),
        || {
            if let Some(nodes) = list_nodes(&cluster, at) {
                let now: Vec<_> = nodes.iter().filter(|node| node["liveness"] == "down").cloned().collect();
                let now: Vec<String> = now.iter().filter_map(|node| Some(node["name"].as_str()?.to_owned())).collect();
                let newly_down = now.iter().filter(|name| !down[at].contains(*name)).count();
                if newly_down > 0 {
                    log.info(&format!("n{} reports {now:?} as down", at + 1));
                }
                (deaths, polls, down[at]) = (deaths + newly_down, polls + 1, now);
            }
            at = (at + 1) % NODES;
            (start.elapsed() >= BUSY_DURATION).then_some(())
        },
        || "the 10-minute load period ends".to_owned(),
    );
    drop(burners);
    log.info(&format!("{deaths} false positives in {polls} polls"));
    row.ours = vec![deaths as f64];
    let peer = serf.map_err(anyhow::Error::msg).and_then(|serf| Ok(vec![serf.reported_deaths()? as f64]));
    row.add_peer(serf::NAME, peer);
    Ok(vec![row])
}
