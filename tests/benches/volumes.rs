//! Volume benchmarks: move duration, and the cost of replication for an idle volume and for a database.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use smartnode_lab::external_client::ExternalClient;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::{Cluster, poll, smartnode};

use crate::ProgressLog;
use crate::disks::NodeDisk;
use crate::idle::{pause, process_usage};
use crate::moves::{lxd_moves, move_once};
use crate::nodes::until_image_everywhere;
use crate::peers::lxd;

/// Writes a 1 GiB file once, then runs `counter-server` while rewriting a different 1 % of the file every second.
/// Records when the stop signal arrives.
const WRITE_SCRIPT: &str = r#"
    [ -f /data/whole ] || { dd if=/dev/urandom of=/data/blob bs=1M count=1024 && echo > /data/whole; } || exit 1
    part=0
    while :; do
        dd if=/dev/urandom of=/data/blob bs=1M count=10 seek=$((part * 10)) conv=notrunc 2> /dev/null
        part=$(((part + 1) % 100))
        sleep 1
    done &
    trap 'echo $EPOCHREALTIME > /data/stopped; exit' TERM
    "$1" counter-server --port 8080 --file /data/count &
    wait
"#;
const MOVES: usize = 8;

/// Milliseconds from the stop signal of the machine's previous run to the exec of its current one.
fn stop_to_exec_ms(cluster: &Cluster) -> Result<f64> {
    let stopped: f64 = cluster.exec(0, "counter", &["/bin/dd", "if=/data/stopped"]).ok().stdout.trim().parse()?;
    let machine = cluster.inspect(0, "counter").context("machine counter not found")?;
    Ok(machine["status"]["started_ms"].as_f64().context("the machine has no start time")? - stopped * 1e3)
}

/// Measures moves of a machine that rewrites 1 % of its 1 GiB volume every second.
pub(crate) fn bench_moves(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Move of a machine with a 1 GiB volume (1% rewritten per second), from stop signal to exec (veth)";
    let mut exec = Row::new("move-volume-exec", title, "ms", &[Goal::at_most(Statistic::P95, 70.0)]);
    exec.add_note("Each node has its own loop device with journaled ext4. The devices share one physical disk");
    let title = "Longest client wait during the move of a machine with a 1 GiB volume (1% rewritten per second)";
    let mut row = Row::new("move-volume", title, "ms", &[Goal::at_most(Statistic::P95, 100.0)]);
    let mut total = Row::new(
        "move-volume-command",
        "Total time of `machine move --wait` with a 1 GiB volume (1% rewritten per second)",
        "ms",
        &[],
    );
    let disks = [NodeDisk::create()?, NodeDisk::create()?, NodeDisk::create()?];
    let mut cluster = Cluster::with_hosts(disks.len(), "bmvol");
    for (at, disk) in disks.iter().enumerate() {
        cluster.lab.host_mut(at).data_dir = disk.data_dir();
    }
    cluster.form();
    let binary = smartnode().display().to_string();
    cluster.cli(0, &["image", "from-host", "busy", &binary, "/bin/bash", "/bin/dd", "/bin/sleep"]).ok();
    until_image_everywhere(&cluster);
    cluster.cli(0, &["volume", "create", "data", "--size", "2GiB"]).ok();
    let head = ["machine", "create", "counter", "--image", "busy", "--volume", "data:/data"];
    let serve = ["--publish", "8080:8080", "--wait", "--", "/bin/bash", "-c", WRITE_SCRIPT, "busy", &binary];
    cluster.cli(0, &[&head[..], &serve].concat()).ok();
    let nodes = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, 8080));
    let client = ExternalClient::start(&cluster.lab.switch_namespace(), nodes.collect())
        .context("failed to start the external client")?;
    for _ in 0..MOVES {
        let (outage, command) = move_once(&cluster, &client)?;
        row.ours.push(outage);
        total.ours.push(command);
        let exec_ms = stop_to_exec_ms(&cluster)?;
        exec.ours.push(exec_ms);
        log.info(&format!("moved: stop to exec {exec_ms:.0} ms, longest wait {outage:.0} ms, total {command:.0} ms"));
    }
    drop(client);
    drop(cluster);
    row.add_peer(lxd::NAME, lxd_moves(log, 1024));
    row.add_note("LXD: total time to stop, move and start a container with 1 GiB of unchanging data on its disk");
    Ok(vec![exec, row, total])
}

/// Returns the timestamp of a volume's newest complete copy, and how long its sync paused writers. Both are in
/// milliseconds.
pub(crate) fn latest_copy(cluster: &Cluster, at: usize, volume: &str) -> Option<(u64, f64)> {
    let volume: Value = cluster.get(at, &format!("/v1/tenants/default/volumes/{volume}"))?;
    let copies = volume["copies"].as_array()?.iter().filter(|copy| copy["complete"] == true);
    let copies = copies.filter_map(|copy| Some((copy["as_of_ms"].as_u64()?, copy["pause_us"].as_f64()? / 1e3)));
    copies.max_by_key(|(as_of_ms, _)| *as_of_ms)
}

/// Waits for a copy with a timestamp later than `after`. Returns the same values as [`latest_copy`].
pub(crate) fn until_copied(cluster: &Cluster, at: usize, volume: &str, after: u64) -> (u64, f64) {
    let newer_copy = || latest_copy(cluster, at, volume).filter(|(as_of_ms, _)| *as_of_ms > after);
    poll::until(&format!("volume {volume} has a newer copy"), newer_copy).0
}

/// A script that creates 100,000 files, and then does nothing.
const FILES_SCRIPT: &str = r#"
    directory=0
    while [ $directory -lt 100 ]; do
        mkdir /data/$directory
        file=0
        while [ $file -lt 1000 ]; do
            echo $file > /data/$directory/$file
            file=$((file + 1))
        done
        directory=$((directory + 1))
    done
    echo whole
    exec sleep 1000000
"#;
/// Time over which CPU usage is measured, with copies and without.
const SAMPLE_WINDOW: Duration = Duration::from_secs(15);

/// Measures the cost of replicating an idle volume.
pub(crate) fn bench_idle_sync(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "CPU usage of replicating an idle volume every 5 s (10 GiB, 100,000 files, share of one core)";
    let mut cpu = Row::new("copy-cpu", title, "%", &[Goal::at_most(Statistic::Median, 1.0)]);
    let title = "Write pause per sync of an idle volume (10 GiB, 100,000 files, replicated every 5 s)";
    let mut pause_row = Row::new("copy-pause", title, "ms", &[Goal::at_most(Statistic::Max, 30.0)]);
    cpu.add_note("The daemon's CPU usage with replication, minus its usage without replication");
    let cluster = Cluster::new(2, "bcopy");
    cluster.cli(0, &["image", "from-host", "files", "/bin/sh", "/bin/mkdir", "/bin/sleep"]).ok();
    cluster.cli(0, &["volume", "create", "files", "--size", "10GiB"]).ok();
    let head = ["machine", "create", "files", "--image", "files", "--network", "none", "--volume", "files:/data"];
    cluster.cli(0, &[&head[..], &["--node", "n1", "--", "/bin/sh", "-c", FILES_SCRIPT]].concat()).ok();
    let is_done = || cluster.cli(0, &["machine", "logs", "files"]).stdout.contains("whole").then_some(());
    poll::until("all files are created", is_done);

    let daemon = cluster.lab.daemon_pid(0).context("the daemon is not running")?;
    let percent = || {
        let before = process_usage(daemon)?.1;
        pause("CPU usage is sampled", SAMPLE_WINDOW);
        anyhow::Ok((process_usage(daemon)?.1 - before) * 100.0 / SAMPLE_WINDOW.as_secs_f64())
    };
    pause("kernel writeback finishes", Duration::from_secs(10));
    let without = percent()?;
    cluster.cli(0, &["volume", "copies", "files", "1", "--every", "5s"]).ok();
    // Skip two syncs, which are not idle: the first sends all data, and the second the writes made meanwhile.
    let mut last = until_copied(&cluster, 0, "files", 0).0;
    last = until_copied(&cluster, 0, "files", last).0;
    let with = percent()?;
    cpu.ours = vec![(with - without).max(0.0)];
    for _ in 0..3 {
        let (as_of_ms, pause_ms) = until_copied(&cluster, 0, "files", last);
        pause_row.ours.push(pause_ms);
        last = as_of_ms;
    }
    log.info(&format!("{without:.2} % without copies, {with:.2} % with them; pauses {:.1?} ms", pause_row.ours));
    Ok(vec![cpu, pause_row])
}

const ROUNDS: usize = 5;
const ROUND_SECONDS: &str = "5";
/// Published ports of the database on a volume, and of the one in a plain directory.
const PORTS: [u16; 2] = [5432, 5433];

/// Runs pgbench for one round and returns the transactions per second.
fn measure_tps(cluster: &Cluster, port: u16) -> Result<f64> {
    let mut load = cluster.pgbench(0, port);
    run_pgbench(load.args(["--no-vacuum", "--client=8", "--jobs=2", "--time", ROUND_SECONDS]))
}

/// Runs a pgbench command and returns the transactions per second.
pub(crate) fn run_pgbench(load: &mut Command) -> Result<f64> {
    let output = load.output()?;
    ensure!(output.status.success(), "pgbench failed: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let rate = text.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("missing tps in pgbench output: {}", String::from_utf8_lossy(&output.stderr)))
}

/// Measures pgbench on a volume with copies, and in a directory of the same host.
pub(crate) fn bench_postgres(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "pgbench transaction rate on a volume replicated every 5 s (8 clients)";
    let mut rate = Row::new("pgbench", title, "1/s", &[]);
    let title = "pgbench transaction rate on a replicated volume, relative to a plain directory";
    let mut ratio = Row::new("pgbench-ratio", title, "x", &[Goal::at_least(Statistic::Median, 0.85)]);
    let cluster = Cluster::new(2, "bpgb");
    cluster.pack_postgres(0);
    cluster.cli(0, &["volume", "create", "data", "--size", "4GiB", "--copies", "1", "--every", "5s"]).ok();
    cluster.create_postgres(0, "copied", PORTS[0], &["--node", "n1", "--volume", "data:/data"]);
    cluster.create_postgres(0, "plain", PORTS[1], &["--node", "n1"]);
    PORTS.iter().for_each(|port| cluster.fill_postgres(0, *port, 10));
    let mut last = until_copied(&cluster, 0, "data", 0).0;
    let (mut plain, mut copies) = (Vec::new(), 0);
    for round in 0..ROUNDS {
        rate.ours.push(measure_tps(&cluster, PORTS[0])?);
        let now = latest_copy(&cluster, 0, "data").map_or(last, |(as_of_ms, _)| as_of_ms);
        copies += usize::from(now > last);
        last = now;
        plain.push(measure_tps(&cluster, PORTS[1])?);
        ratio.ours.push(rate.ours[round] / plain[round]);
        log.info(&format!("{:.0}/s on the volume, {:.0}/s in a directory", rate.ours[round], plain[round]));
    }
    rate.add_peer("a plain directory", Ok(plain));
    rate.add_note(format!(
        "Rounds of 5 s alternate between the volume and the directory; a sync completed in {copies} of {ROUNDS} \
         volume rounds"
    ));
    Ok(vec![rate, ratio])
}
