//! The cost of backups, failovers, resyncs, snapshots and moves of a 1 TiB volume, by the amount of data in it, and the
//! lag behind a writer that outruns its link. Needs about four times the largest size in free disk space.
//!
//! `SMARTNODE_BENCH_VOLUME_MIB` lists the sizes, such as `100,1024`. `SMARTNODE_BENCH_RESTIC_MIB` sets the largest one
//! that is compared with restic, which takes minutes for 10 GiB, and `SMARTNODE_BENCH_BACKUP_MIB` the largest one that is
//! backed up at all.

mod lab;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use smartnode_tests::report::{Goal, Row, Statistic, Summary};
use smartnode_tests::volume_loads::{FastWriter, unix_ms};
use smartnode_tests::{Cluster, poll};

use self::lab::{EXT4_NODE, MIB, OBSERVER, TRANSFER_TIMEOUT, Traffic, VolumeLab, XFS_NODE, drop_caches};
use crate::ProgressLog;
use crate::growth::size_from_env;
use crate::nodes::ms_since;
use crate::peers::restic::{self, Restic};

const SIZES_VAR: &str = "SMARTNODE_BENCH_VOLUME_MIB";
/// A node's disk holds the data twice after a failover.
const SIZE_MIB_RANGE: std::ops::RangeInclusive<u64> = 16..=12_288;
const ROUNDS: usize = 3;
/// Above this size, steps that read all data run only once.
const REPEATED_MIB_MAX: u64 = 1_024;
const METHOD: &str = "A 1 TiB volume with one copy and incompressible data. Caches are dropped before each sample. \
                      Bytes read are the disk reads of all daemons. Bytes sent include the cluster's other traffic";

/// Collects the rows of one size.
struct Samples<'a> {
    log: &'a ProgressLog,
    mebibytes: u64,
    rows: Vec<Row>,
}

fn describe_size(mebibytes: u64) -> String {
    if mebibytes.is_multiple_of(1_024) { format!("{} GiB", mebibytes / 1_024) } else { format!("{mebibytes} MiB") }
}

fn row_id(name: &str, mebibytes: u64) -> String {
    format!("volume-{name}-{mebibytes}")
}

impl Samples<'_> {
    fn add(&mut self, name: &str, title: &str, unit: &str, value: f64) -> &mut Row {
        let id = row_id(name, self.mebibytes);
        self.log.info(&format!("{id}: {value:.1} {unit}"));
        let at = self.rows.iter().position(|row| row.id == id).unwrap_or(self.rows.len());
        if at == self.rows.len() {
            let mut row = Row::new(&id, &format!("{title} ({} of data)", describe_size(self.mebibytes)), unit, &[]);
            row.add_note(METHOD);
            self.rows.push(row);
        }
        self.rows[at].ours.push(value);
        &mut self.rows[at]
    }

    fn add_traffic(&mut self, name: &str, step: &str, traffic: Traffic) {
        self.add(&format!("{name}-read"), &format!("Bytes read in {step}"), "MiB", traffic.read);
        self.add(&format!("{name}-sent"), &format!("Bytes sent in {step}"), "MiB", traffic.sent);
    }

    /// Adds a share of the data, with a goal of 3 %.
    fn add_share(&mut self, name: &str, title: &str, mebibytes: f64) {
        let percent = 100.0 * mebibytes / self.mebibytes as f64;
        self.add(name, title, "%", percent).aims = vec![Goal::at_most(Statistic::Median, 3.0)];
    }
}

fn measure_backups(lab: &mut VolumeLab, samples: &mut Samples<'_>, rounds: usize) -> Result<()> {
    let (target, key) = (lab.cluster.path("backups"), lab.cluster.path("key"));
    fs::create_dir(&target)?;
    lab.run(&format!("volume backups key {}", key.display()));
    let backup = format!("volume backup data --to {} --key {}", target.display(), key.display());
    lab.run(&backup);
    for _ in 0..rounds {
        lab.change_one_percent()?;
        // The reads of a sync must not count.
        lab.wait_synced();
        drop_caches()?;
        let (before, started) = (lab.traffic()?, Instant::now());
        lab.run(&backup);
        let (took, traffic) = (ms_since(started), lab.traffic_since(before)?);
        samples.add("backup", "Time of a backup after a 1% change in scattered 8 KiB pages", "ms", took);
        samples.add_traffic("backup", "a backup after a 1% change", traffic);
        samples.add_share("backup-share", "Share of the data read in a backup after a 1% change", traffic.read);
    }
    fs::remove_dir_all(&target)?;
    if lab.mebibytes <= size_from_env("SMARTNODE_BENCH_RESTIC_MIB", 1_024)? as u64 {
        let (id, times) = (row_id("backup", lab.mebibytes), measure_restic(lab, rounds));
        let row = samples.rows.iter_mut().find(|row| row.id == id).context("no backup was measured")?;
        row.aims = vec![Goal::at_most_peer(Statistic::Median)];
        row.add_peer(restic::NAME, times);
        row.add_note("restic: the same files after the same kind of change, to a local directory, without compression");
    }
    Ok(())
}

fn measure_restic(lab: &mut VolumeLab, rounds: usize) -> Result<Vec<f64>> {
    let (restic, files, mut times) = (Restic::new()?, lab.data_path(), Vec::new());
    restic.back_up(&files)?;
    for _ in 0..rounds {
        lab.change_one_percent()?;
        lab.wait_synced();
        drop_caches()?;
        let started = Instant::now();
        restic.back_up(&files)?;
        times.push(ms_since(started));
    }
    Ok(times)
}

/// Crashes the ext4 node, and brings it back after a change on the new primary.
fn measure_failover_and_resync(lab: &mut VolumeLab, samples: &mut Samples<'_>) -> Result<()> {
    let dirty_map = lab.cluster.volume_dir(OBSERVER, "data", EXT4_NODE).join("dirty");
    lab.wait_synced();
    drop_caches()?;
    let client = lab.start_client()?;
    let killed = Instant::now();
    lab.cluster.kill_host(EXT4_NODE);
    let (dead, before) = (Instant::now(), lab.traffic()?);
    fabric::if_found(fs::remove_file(dirty_map))?;
    let (first, _) = poll::within("the machine fails over", TRANSFER_TIMEOUT, || client.first_response_after(dead));
    let (took, traffic) = ((first.received_at - killed).as_secs_f64() * 1e3, lab.traffic_since(before)?);
    drop(client);
    samples.add("failover", "Volume failover time, from killing the node to the first write", "ms", took);
    samples.add_traffic("failover", "a volume failover, until the first write", traffic);

    lab.change_one_percent()?;
    drop_caches()?;
    let (before, started, started_ms) = (lab.traffic()?, Instant::now(), unix_ms());
    lab.cluster.start_and_wait(EXT4_NODE);
    lab.cluster.wait_copies_after(OBSERVER, "data", started_ms, TRANSFER_TIMEOUT);
    let (took, traffic) = (ms_since(started), lab.traffic_since(before)?);
    samples.add("resync", "Time until a crashed primary on ext4 is a complete copy, after a 1% change", "ms", took);
    samples.add_traffic("resync", "the resync of a crashed primary", traffic);
    samples.add_share("resync-share", "Share of the data sent in the resync of a crashed primary", traffic.sent);
    lab.cluster.wait_members(3);
    lab.cluster.wait_tolerance(OBSERVER);
    lab.delete_retained();
    Ok(())
}

/// The primary must be on the XFS node.
fn measure_snapshot(lab: &VolumeLab, samples: &mut Samples<'_>) -> Result<()> {
    drop_caches()?;
    let (before, used_bytes) = (lab.traffic()?, lab.cluster.disk_used_bytes(XFS_NODE));
    let (took, pause) = lab.time_with_client("snapshot create data sample")?;
    let taken = lab.cluster.disk_used_bytes(XFS_NODE).saturating_sub(used_bytes) as f64 / MIB;
    samples.add("snapshot", "Total time of `snapshot create` on XFS", "ms", took).aims =
        vec![Goal::at_most(Statistic::Median, 1_000.0)];
    let title = "Longest time between synced writes during a snapshot on XFS, with a write every 10 ms";
    samples.add("snapshot-pause", title, "ms", pause).aims = vec![Goal::at_most(Statistic::Max, 100.0)];
    samples.add("snapshot-space", "Disk space taken by a snapshot on XFS", "MiB", taken);
    samples.add_traffic("snapshot", "a snapshot on XFS", lab.traffic_since(before)?);
    lab.run("snapshot delete sample --yes --wait");
    lab.delete_retained();
    Ok(())
}

fn measure_move(lab: &VolumeLab, samples: &mut Samples<'_>, to: usize) -> Result<()> {
    lab.wait_synced();
    drop_caches()?;
    let before = lab.traffic()?;
    let (took, downtime) = lab.time_with_client(&format!("machine move counter --to n{} --wait", to + 1))?;
    let traffic = lab.traffic_since(before)?;
    samples.add("move", "Total time of `machine move --wait` to a copy's node", "ms", took);
    samples.add("move-downtime", "Downtime of a move to a copy's node", "ms", downtime);
    samples.add_traffic("move", "a move to a copy's node", traffic);
    Ok(())
}

fn measure_size(log: &ProgressLog, mebibytes: u64) -> Result<Vec<Row>> {
    let mut lab = VolumeLab::create(mebibytes)?;
    log.info(&format!("wrote and copied {}", describe_size(mebibytes)));
    let mut samples = Samples { log, mebibytes, rows: Vec::new() };
    let rounds = if mebibytes <= REPEATED_MIB_MAX { ROUNDS } else { 1 };
    if mebibytes <= size_from_env("SMARTNODE_BENCH_BACKUP_MIB", usize::MAX)? as u64 {
        measure_backups(&mut lab, &mut samples, rounds)?;
    }
    for _ in 0..rounds {
        measure_failover_and_resync(&mut lab, &mut samples)?;
        // The number of moves is odd, so the primary ends on the ext4 node.
        for to in [EXT4_NODE, XFS_NODE].into_iter().cycle().take(ROUNDS / rounds) {
            if to == EXT4_NODE {
                measure_snapshot(&lab, &mut samples)?;
            }
            measure_move(&lab, &mut samples, to)?;
        }
    }
    Ok(samples.rows)
}

/// Compares the median of a row at two sizes.
fn ratio_row(rows: &[Row], name: &str, subject: &str, (small, large): (u64, u64)) -> Result<Row> {
    let median = |mebibytes: u64| {
        let row = rows.iter().find(|row| row.id == row_id(name, mebibytes));
        row.map(|row| Summary::of(&row.ours).median).context("a size was not measured")
    };
    let title = format!("{subject} with {} of data, relative to {}", describe_size(large), describe_size(small));
    let mut row = Row::new(&format!("volume-{name}-ratio"), &title, "x", &[Goal::at_most(Statistic::Median, 1.2)]);
    row.ours.push(median(large)? / median(small)?);
    Ok(row)
}

fn selected_sizes() -> Result<Vec<u64>> {
    let list = std::env::var(SIZES_VAR).unwrap_or_else(|_| "100,1024,10240".to_owned());
    let parsed: Result<Vec<u64>, _> = list.split(',').map(str::parse).collect();
    let mut sizes = parsed.with_context(|| format!("invalid {SIZES_VAR}: expected a list such as 100,1024"))?;
    ensure!(sizes.iter().all(|size| SIZE_MIB_RANGE.contains(size)), "{SIZES_VAR} must be within {SIZE_MIB_RANGE:?}");
    sizes.sort_unstable();
    sizes.dedup();
    Ok(sizes)
}

pub(crate) fn bench_sizes(log: &ProgressLog) -> Result<Vec<Row>> {
    let (sizes, mut rows) = (selected_sizes()?, Vec::new());
    for mebibytes in &sizes {
        rows.extend(measure_size(log, *mebibytes)?);
    }
    let [small, .., large] = sizes[..] else { return Ok(rows) };
    let mut ratios = vec![
        ratio_row(&rows, "failover", "Volume failover time", (small, large))?,
        ratio_row(&rows, "move", "Total time of a move to a copy's node", (small, large))?,
        ratio_row(&rows, "move-downtime", "Downtime of a move to a copy's node", (small, large))?,
    ];
    ratios.append(&mut rows);
    Ok(ratios)
}

pub(crate) fn bench_fast_writer(log: &ProgressLog) -> Result<Vec<Row>> {
    let title = "Greatest age of a copy with `--max-loss 30s`, under a writer at ten times the link's speed";
    let mut age = Row::new("volume-writer-age", title, "s", &[Goal::at_most(Statistic::Max, 30.0)]);
    let title = "Average rate of a writer that attempts 25 MB/s, with its copy behind a link of 2.5 MB/s";
    let mut rate = Row::new("volume-writer-rate", title, "MB/s", &[]);
    age.add_note("The writer rewrites a file of 250 MB for 60 s, without syncing it. `tc tbf` limits the link");
    let cluster = Cluster::with_image(2, "bfast");
    let writer = FastWriter::start(&cluster, 0, 100, "--max-loss 30s");
    age.ours.push(writer.greatest_copy_age(&cluster, Duration::from_secs(60)).as_secs_f64());
    rate.ours.push(writer.bytes_per_sec() / 1e6);
    log.info(&format!("greatest age {:.1?} s, writer at {:.1?} MB/s", age.ours, rate.ours));
    Ok(vec![age, rate])
}
