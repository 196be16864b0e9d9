//! Synchronous volumes: commit rates, sequential I/O, the block server's memory, and failover time.

mod commits;
mod failover;
mod link;
mod native;
mod sequential;
mod setup;

use anyhow::{Context, Result};
use fabric::testing::deadline;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::soak::{BlockProcess, SyncCluster};

use self::commits::{Link, PLAIN};
use self::link::{DelayedLink, round_trip_ms};
use self::native::NativePair;
use self::sequential::BulkFile;
use self::setup::{ASYNC, COPY, OBSERVER, PRIMARY, SYNC, create_database, create_volume, form, wait_in_sync};
use crate::ProgressLog;
use crate::idle::memory_mib;

/// The first published port. PostgreSQL's replicating pair has the one before.
const FIRST_PORT: u16 = 5433;
const SERVER_MIB_MAX: f64 = 32.0;
const SERVER_MIB_PER_TIB_MAX: f64 = 16.0;

pub(crate) fn bench(log: &ProgressLog) -> Result<Vec<Row>> {
    let mut rows = measure_rates(log)?;
    rows.push(measure_large_volume(log)?);
    rows.push(failover::measure(log));
    Ok(rows)
}

fn measure_rates(log: &ProgressLog) -> Result<Vec<Row>> {
    let cluster = form("bsync");
    for (port, mode) in (FIRST_PORT..).zip([SYNC, ASYNC]) {
        create_volume(&cluster, mode, &format!("--size 4GiB --every 5s --replication {mode}"));
        create_database(&cluster, mode, port, &format!("--volume {mode}:/data"));
    }
    create_database(&cluster, PLAIN, FIRST_PORT + 2, "");
    let pair = NativePair::start(&cluster)?;
    nix::unistd::sync();
    wait_in_sync(&cluster, SYNC, COPY);
    cluster.wait_copies_current(OBSERVER, ASYNC, deadline());

    let local_ms = round_trip_ms(&cluster, PRIMARY, COPY)?;
    let local = Link { id: "local", title: "local link", round_trip_ms: local_ms, plain_ratio_min: Some(0.6) };
    let mut rows = commits::measure(log, &cluster, &pair, local)?;
    let sequential_rows = sequential::measure(log, &cluster)?;

    let delayed_link = DelayedLink::insert(&cluster, COPY)?;
    let delayed_ms = delayed_link.calibrate(&cluster, PRIMARY, COPY, 1.0)?;
    let delayed = Link { id: "1ms", title: "1 ms round trip", round_trip_ms: delayed_ms, plain_ratio_min: None };
    rows.extend(commits::measure(log, &cluster, &pair, delayed)?);
    rows.extend(sequential_rows);
    rows.push(measure_memory(log, &cluster, "sync-memory", 4)?);
    Ok(rows)
}

fn measure_large_volume(log: &ProgressLog) -> Result<Row> {
    let cluster = form("bslarg");
    create_volume(&cluster, SYNC, "--size 1TiB --replication sync");
    create_database(&cluster, SYNC, FIRST_PORT, &format!("--volume {SYNC}:/data"));
    wait_in_sync(&cluster, SYNC, COPY);
    BulkFile::create(&cluster, SYNC)?.write()?;
    measure_memory(log, &cluster, "sync-memory-large", 1_024)
}

fn measure_memory(log: &ProgressLog, cluster: &SyncCluster, id: &str, volume_gib: u32) -> Result<Row> {
    let directory = cluster.volume_dir(OBSERVER, SYNC, PRIMARY);
    let peak_mib = |process: BlockProcess| -> Result<f64> {
        let pid = process.find(&directory).pop().context("the block server is not running")?;
        memory_mib(pid.unsigned_abs(), "VmHWM:")
    };
    let (server, parent) = (peak_mib(BlockProcess::Server)?, peak_mib(BlockProcess::Parent)?);
    log.info(&format!("{volume_gib} GiB volume: the block server used {server:.1} MiB, its parent {parent:.1} MiB"));
    let max_mib = SERVER_MIB_MAX + SERVER_MIB_PER_TIB_MAX * f64::from(volume_gib) / 1_024.0;
    let title = format!("Peak resident memory of a block server ({volume_gib} GiB volume, about 1 GiB of data)");
    let mut row = Row::new(id, &title, "MiB", &[Goal::at_most(Statistic::Max, max_mib)]);
    row.ours.push(server);
    row.add_note(format!("The parent process used another {parent:.1} MiB. Both include shared pages of the binary"));
    Ok(row)
}
