//! Sequential reads and writes, on a synchronous and an asynchronous volume.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use fabric::testing::deadline;
use smartnode_tests::report::{Goal, Row, Statistic};
use smartnode_tests::soak::SyncCluster;
use smartnode_tests::volume_loads::unix_ms;

use super::setup::{ASYNC, ASYNC_PEER, COPY, OBSERVER, SYNC};
use crate::ProgressLog;

const ROUNDS: usize = 3;
const FILE_MIB: u64 = 512;
const REQUEST_BYTES: usize = 4 << 20;
const ALIGNMENT_BYTES: usize = 4_096;

/// A file on a machine's volume, opened for direct I/O.
pub(super) struct BulkFile(File);

impl BulkFile {
    pub(super) fn create(cluster: &SyncCluster, machine: &str) -> Result<Self> {
        cluster.exec(OBSERVER, machine, &["/bin/sh", "-c", ": > /data/bulk"]).ok();
        let path = cluster.machine_root(OBSERVER, machine).join("data/bulk");
        let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(&path);
        Ok(BulkFile(file.with_context(|| format!("failed to open {}", path.display()))?))
    }

    /// Runs `request` for each part of the file with a buffer of random bytes, and flushes. Returns MiB per second.
    fn transfer(&self, request: impl Fn(&mut [u8], u64) -> std::io::Result<()>) -> Result<f64> {
        let mut memory = vec![0_u8; REQUEST_BYTES + ALIGNMENT_BYTES];
        let padding = memory.as_ptr().align_offset(ALIGNMENT_BYTES);
        let buffer = &mut memory[padding..padding + REQUEST_BYTES];
        File::open("/dev/urandom")?.read_exact(buffer)?;
        let start = Instant::now();
        for offset in (0..FILE_MIB << 20).step_by(REQUEST_BYTES) {
            request(&mut *buffer, offset)?;
        }
        self.0.sync_data()?;
        Ok(FILE_MIB as f64 / start.elapsed().as_secs_f64())
    }

    pub(super) fn write(&self) -> Result<f64> {
        self.transfer(|buffer, offset| self.0.write_all_at(buffer, offset)).context("failed to write to the volume")
    }

    fn read(&self) -> Result<f64> {
        self.transfer(|buffer, offset| self.0.read_exact_at(buffer, offset)).context("failed to read from the volume")
    }
}

/// The rates of one round, in MiB per second.
#[derive(Debug, Clone, Copy)]
struct Rates {
    synchronous: f64,
    asynchronous: f64,
}

fn to_rows(operation: &str, ratio_min: f64, rounds: &[Rates]) -> [Row; 2] {
    let (id, title) = (format!("sync-{operation}"), format!("Sequential {operation} rate on a synchronous volume"));
    let mut rate = Row::new(&id, &title, "MiB/s", &[]);
    rate.ours = rounds.iter().map(|rates| rates.synchronous).collect();
    rate.add_peer(ASYNC_PEER, Ok(rounds.iter().map(|rates| rates.asynchronous).collect()));
    rate.add_note("512 MiB in direct requests of 4 MiB, then one flush. The copy is on a local link and the same disk");
    let goals = [Goal::at_least(Statistic::Median, ratio_min)];
    let mut ratio = Row::new(&format!("{id}-ratio"), &format!("{title}, relative to {ASYNC_PEER}"), "x", &goals);
    ratio.ours = rounds.iter().map(|rates| rates.synchronous / rates.asynchronous).collect();
    [rate, ratio]
}

pub(super) fn measure(log: &ProgressLog, cluster: &SyncCluster) -> Result<Vec<Row>> {
    let (synchronous, asynchronous) = (BulkFile::create(cluster, SYNC)?, BulkFile::create(cluster, ASYNC)?);
    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let write = Rates { synchronous: synchronous.write()?, asynchronous: asynchronous.write()? };
        ensure!(cluster.is_in_sync(SYNC, COPY), "the synchronous copy was dropped during a write");
        // The asynchronous volume's next sync would otherwise slow the reads.
        cluster.wait_copies_after(OBSERVER, ASYNC, unix_ms(), deadline());
        let read = Rates { synchronous: synchronous.read()?, asynchronous: asynchronous.read()? };
        log.info(&format!(
            "sync and async: write {:.0} and {:.0} MiB/s, read {:.0} and {:.0} MiB/s",
            write.synchronous, write.asynchronous, read.synchronous, read.asynchronous
        ));
        reads.push(read);
        writes.push(write);
    }
    Ok(to_rows("read", 0.8, &reads).into_iter().chain(to_rows("write", 0.4, &writes)).collect())
}
