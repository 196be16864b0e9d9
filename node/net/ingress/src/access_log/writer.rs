//! Appends batches of lines to segments, within the node's disk budget.
#![expect(clippy::disallowed_methods, reason = "access logs are not simulated")]

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use smartnode_data_io::space::{DiskSpace, space, watermarks};
use smartnode_http_proxy::access_log::Batch;

use super::files::{AccessLogFiles, BLOCK_BYTES, DIRECTORY, timestamp_us};

const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENT_US: u64 = 6 * 3_600_000_000;
pub(super) const TENANT_BYTES_MAX: u64 = 128 << 20;
/// Limit for all tenants, further capped at 2 % of the disk.
const TOTAL_BYTES_MAX: u64 = 1 << 30;
/// The limits are applied whenever this fraction of the total has been written.
const TRIM_DIVISOR: u64 = 64;

/// Logging stops before the node counts as full, which would affect its machines.
pub(super) fn is_nearly_full(disk: Option<DiskSpace>) -> bool {
    disk.is_some_and(|disk| disk.free_bytes < watermarks(disk.total_bytes).high)
}

pub(super) fn total_bytes_max(disk: Option<DiskSpace>) -> u64 {
    disk.map_or(TOTAL_BYTES_MAX, |disk| TOTAL_BYTES_MAX.min(disk.total_bytes / 50))
}

#[derive(Debug)]
struct OpenSegment {
    path: PathBuf,
    first_us: u64,
    bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Writer {
    files: AccessLogFiles,
    segments: BTreeMap<Arc<str>, OpenSegment>,
    /// Dropped lines that each tenant's log does not mention yet.
    unreported: BTreeMap<Arc<str>, u64>,
    bytes_since_trim: u64,
    is_failing: bool,
}

impl Writer {
    pub(crate) fn new(files: AccessLogFiles) -> Self {
        // The first write applies the limits to the files of earlier processes.
        let bytes_since_trim = TOTAL_BYTES_MAX;
        Writer { files, segments: BTreeMap::new(), unreported: BTreeMap::new(), bytes_since_trim, is_failing: false }
    }

    /// Returns the number of dropped lines.
    pub(crate) fn write(&mut self, batches: Vec<(Arc<str>, Batch)>) -> u64 {
        self.write_within(batches, space(&self.files.data_dir))
    }

    pub(super) fn write_within(&mut self, batches: Vec<(Arc<str>, Batch)>, disk: Option<DiskSpace>) -> u64 {
        let is_full = is_nearly_full(disk);
        let (mut dropped, mut failure) = (0, None);
        for (tenant, batch) in batches {
            let unreported = self.unreported.remove(&tenant).unwrap_or(0) + batch.dropped;
            dropped += batch.dropped;
            let result = match is_full {
                true => Err(io::ErrorKind::StorageFull.into()),
                false => self.append(&tenant, &batch.text, unreported),
            };
            if let Err(error) = result {
                dropped += batch.lines;
                self.unreported.insert(tenant, unreported + batch.lines);
                failure = Some(error);
            }
        }
        if let Some(error) = failure.as_ref().filter(|_| !self.is_failing) {
            tracing::warn!(%error, "failed to write the access log; dropping lines");
        }
        self.is_failing = failure.is_some();
        let total_bytes = total_bytes_max(disk);
        if self.bytes_since_trim >= total_bytes / TRIM_DIVISOR {
            self.files.trim(TENANT_BYTES_MAX, total_bytes);
            self.segments.retain(|_, segment| segment.path.exists());
            self.bytes_since_trim = 0;
        }
        dropped
    }

    /// After a failure the segment is abandoned, so that no line continues a partly written one.
    fn append(&mut self, tenant: &Arc<str>, text: &[u8], dropped: u64) -> io::Result<()> {
        let first_us = timestamp_us(text).ok_or(io::ErrorKind::InvalidData)?;
        let has_space =
            |it: &OpenSegment| it.bytes < SEGMENT_BYTES && (it.first_us..it.first_us + SEGMENT_US).contains(&first_us);
        // The file is opened for each batch, because the daemon may have deleted it.
        let reopen = |segment: OpenSegment| Some((File::options().append(true).open(&segment.path).ok()?, segment));
        let (mut file, mut segment) = match self.segments.remove(tenant).filter(has_space).and_then(reopen) {
            Some(open) => open,
            None => self.create(tenant, first_us)?,
        };
        self.bytes_since_trim += text.len() as u64;
        if dropped > 0 {
            file.write_all(format!("{first_us} - [smartnode] access log lines lost: dropped={dropped}\n").as_bytes())?;
        }
        file.write_all(text)?;
        segment.bytes += text.len() as u64;
        self.segments.insert(tenant.clone(), segment);
        Ok(())
    }

    fn create(&mut self, tenant: &str, first_us: u64) -> io::Result<(File, OpenSegment)> {
        let directory = self.files.directory(tenant);
        // Not recursive, so that a deleted data directory stays deleted. Creating the file reports any failure.
        for path in [&self.files.data_dir.join(DIRECTORY), &directory] {
            let _ = DirBuilder::new().mode(0o700).create(path);
        }
        self.bytes_since_trim += BLOCK_BYTES;
        let path = directory.join(format!("{first_us}-{}.log", std::process::id()));
        Ok((File::create_new(&path)?, OpenSegment { path, first_us, bytes: 0 }))
    }
}
