//! A fully reserved cluster under a simulated day of bursty load: its utilization, and the effect on a database.

use anyhow::{Context, Result};
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::tenants::words;

use crate::ProgressLog;
use crate::noisy_neighbour::{PORT, measure_p99, run_pgbench, small_cluster};
use crate::peers::runc::{self, Runc};

/// Number of one-minute rounds: first with the database alone, then in the full cluster.
const ROUNDS: [usize; 2] = [2, 4];
/// Machines per node, besides the database.
const MACHINES_PER_NODE: u64 = 3;
/// A Perl script that simulates a day's load in two minutes: idle at night, and four times the CPU guarantee at noon.
/// It keeps 90 % of its memory filled. Arguments: guaranteed cores, guaranteed memory in bytes, and the starting hour.
const DAY_SCRIPT: &str = r#"($cores, $bytes, $hour) = @ARGV; push(@held, "x" x 1e6) while @held < 0.9 * $bytes / 1e6;
    while (1) { $busy = 4 * $cores * (0.5 + 0.5 * sin(6.283 * (time / 120 + $hour / 24))) ** 3; $until = (times)[0] + 0.02;
    $n++ while (times)[0] + 0 * grep(1, 1 .. 999) < $until; $rest = 0.02 / ($busy + 0.005) - 0.02; select(undef, undef, undef, $rest) if $rest > 0 }"#;

/// Busy and total CPU ticks of this host.
fn cpu_ticks() -> Result<(f64, f64)> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let all: Vec<f64> = text.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
    Ok((all.iter().sum::<f64>() - all[3] - all[4], all.iter().sum()))
}

/// Runs the database and the other machines' scripts under runc. Each of `loads` has the arguments of [`DAY_SCRIPT`].
fn measure_runc(loads: &[[String; 3]], log: &ProgressLog) -> Result<Vec<f64>> {
    let mut runc = Runc::with_postgres(500, 5)?;
    let alone =
        (0..ROUNDS[0]).try_fold(f64::MAX, |best, _| run_pgbench(runc.client("pgbench")).map(|it| it.min(best)))?;
    for [cores, bytes, hour] in loads {
        runc.start((cores.parse::<f64>()? * 1e3) as u64, &["/usr/bin/perl", "-e", DAY_SCRIPT, cores, bytes, hour])?;
    }
    let round = |_| {
        run_pgbench(runc.client("pgbench")).inspect(|p99| log.info(&format!("runc: {p99:.1} ms, alone {alone:.1} ms")))
    };
    (0..ROUNDS[1]).map(round).map(|p99| Ok(p99? / alone)).collect()
}

pub(crate) fn bench_simulated_day(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut loads = Vec::new();
    let [cpu, memory, mut p99] = measure_cluster(&mut loads, log)?;
    p99.add_peer(runc::NAME, measure_runc(&loads, log));
    p99.add_note("Under runc, the database has no proxy and no volume, and all containers are in one level of cgroups");
    Ok(vec![cpu, memory, p99])
}

/// Adds each machine's arguments for [`DAY_SCRIPT`] to `loads`.
fn measure_cluster(loads: &mut Vec<[String; 3]>, log: &ProgressLog) -> Result<[Row; 3]> {
    let goals = [Goal::at_least(Statistic::Median, 80.0)];
    let mut cpu = Row::new("full-cpu", "CPU utilization of a fully reserved cluster", "%", &goals);
    let mut memory =
        Row::new("full-memory", "Utilization of allocatable memory in a fully reserved cluster", "%", &goals);
    let title = "Database p99 latency in a fully reserved cluster, relative to running alone";
    let mut p99 = Row::new("full", title, "x", &[Goal::at_most(Statistic::Median, 1.5)]);
    let cluster = &small_cluster(None)?;
    cluster.pack_postgres(0);
    cluster.create_postgres(0, "db", PORT, &words("--node n1 --cpu 0.5 --memory 256MiB --volume data:/data"));
    cluster.fill_postgres(0, PORT, 5);
    // Use the best minute: the first may still be slowed by writeback from loading the data.
    let alone = (0..ROUNDS[0]).try_fold(f64::MAX, |best, _| measure_p99(cluster).map(|p99| p99.min(best)))?;
    let node = cluster.get(0, "/v1/nodes/n1").context("failed to get node n1")?;
    let [millis, bytes] =
        ["cpu_millis", "memory_bytes"].map(|name| node["capacity"][name].as_u64().unwrap_or_default());
    cluster.run_ok("image from-host perl /usr/bin/perl");
    // All three nodes report this host's cores as their own, so divide one node's CPU capacity among all machines.
    let cores = format!("{:.3}", (millis - 500) as f64 / 1e3 / (3 * MACHINES_PER_NODE) as f64);
    for number in 0..3 * MACHINES_PER_NODE {
        let share = ((bytes - if number % 3 == 0 { 256 << 20 } else { 0 }) / MACHINES_PER_NODE).to_string();
        let line = format!(
            "machine create m{number} --image perl --network none --node n{} --cpu {cores} --memory {share} --wait",
            number % 3 + 1
        );
        let hour = (24 * number / (3 * MACHINES_PER_NODE)).to_string();
        cluster
            .cli(0, &[&words(&line)[..], &["--", "/usr/bin/perl", "-e", DAY_SCRIPT, &cores, &share, &hour]].concat())
            .ok();
        cluster.run_ok(&format!("machine update m{number} --node none"));
        loads.push([cores.clone(), share, hour]);
    }
    cluster.run_ok("node balance --auto 1m");
    for _ in 0..ROUNDS[1] {
        let before = cpu_ticks()?;
        p99.ours.push(measure_p99(cluster)? / alone);
        let (after, machines) =
            (cpu_ticks()?, cluster.get(0, "/v1/tenants/default/machines").context("failed to list machines")?);
        cpu.ours.push(100.0 * (after.0 - before.0) / (after.1 - before.1));
        let used =
            machines["items"].as_array().into_iter().flatten().filter_map(|it| it["status"]["memory_bytes"].as_f64());
        memory.ours.push(100.0 * used.sum::<f64>() / (3 * bytes) as f64);
        log.info(&format!("CPU {:.0?} %, memory {:.0?} %, p99 {:.1?} x", cpu.ours, memory.ours, p99.ours));
    }
    p99.add_note(format!(
        "The database has guaranteed resources and runs 100 transactions/s (p99 alone: {alone:.1} ms). Three nodes \
         and the client share one host. Nine machines reserve the remaining capacity and take turns bursting to four \
         times their CPU guarantee. `balance --auto` is enabled but has no free capacity to move machines to"
    ));
    Ok([cpu, memory, p99])
}
