//! Reads the segments of a departing node, and stores them on its successor.
//!
//! A segment travels in parts, each of which becomes a segment. A part's name depends only on its origin, so a repeated
//! transfer replaces the earlier one.
#![expect(clippy::disallowed_methods, reason = "access logs are not simulated")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use fabric::model::Name;
use fabric::{Digest, NodeId, if_found, records};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::space::space;

use super::files::{AccessLogFiles, DIRECTORY, timestamp_us};
use super::writer::{TENANT_BYTES_MAX, is_nearly_full, total_bytes_max};

const PART_BYTES_MAX: usize = 1 << 20;
/// Holds a part until it is complete.
const INCOMING_FILE: &str = "incoming";

static INCOMING_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentFile {
    pub tenant: Name,
    pub path: PathBuf,
    pub bytes: u64,
}

/// Whole lines of one segment.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AccessLogPartV1 {
    pub tenant: Name,
    /// The segment's file name on the sender.
    pub segment: String,
    pub index: u32,
    /// At most 1 MiB.
    pub lines: Vec<u8>,
}

records!(AccessLogPartV1 = (985, 1));

fn list(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    if_found(fs::read_dir(directory))?.into_iter().flatten().collect()
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

impl SegmentFile {
    /// Omits lines that no search would find, such as one that is still being written.
    pub fn read_parts(&self) -> io::Result<Vec<AccessLogPartV1>> {
        // Retention may have deleted the file.
        let content = if_found(fs::read(&self.path))?.unwrap_or_default();
        let segment = self.path.file_name().unwrap_or_default().to_string_lossy();
        let is_valid = |line: &&[u8]| line.ends_with(b"\n") && line.len() <= PART_BYTES_MAX;
        let mut parts = Vec::<AccessLogPartV1>::new();
        for line in lines(&content).filter(is_valid) {
            if let Some(part) = parts.last_mut()
                && part.lines.len() + line.len() <= PART_BYTES_MAX
            {
                part.lines.extend_from_slice(line);
                continue;
            }
            let index = parts.len() as u32;
            parts.push(AccessLogPartV1 {
                tenant: self.tenant.clone(),
                segment: segment.to_string(),
                index,
                lines: line.to_vec(),
            });
        }
        Ok(parts)
    }
}

impl AccessLogFiles {
    /// The segments of all tenants, newest first.
    pub fn segment_files(&self) -> io::Result<Vec<SegmentFile>> {
        let mut found = Vec::new();
        for directory in list(&self.data_dir.join(DIRECTORY))? {
            let Ok(tenant) = directory.file_name().to_string_lossy().parse::<Name>() else { continue };
            for path in list(&directory.path())?.iter().map(fs::DirEntry::path) {
                if path.extension().is_some_and(|extension| extension == "log")
                    && let Some(metadata) = if_found(fs::metadata(&path))?
                {
                    found.push(SegmentFile { tenant: tenant.clone(), path, bytes: metadata.len() });
                }
            }
        }
        found.sort_by(|a, b| b.path.file_name().cmp(&a.path.file_name()));
        Ok(found)
    }

    /// Makes a part durable, and applies this node's limits. `now_us` is the host's time.
    pub fn store_part(&self, sender: NodeId, part: &AccessLogPartV1, now_us: u64) -> io::Result<()> {
        if !part.tenant.is_valid() || part.lines.len() > PART_BYTES_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let times = || lines(&part.lines).filter_map(timestamp_us);
        let (Some(first_us), Some(last_us)) = (times().min(), times().max()) else { return Ok(()) };
        let disk = space(&self.data_dir);
        if is_nearly_full(disk) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let origin = Digest::of(format!("{sender} {} {}", part.segment, part.index).as_bytes());
        let root = self.data_dir.join(DIRECTORY);
        let directory = self.directory(part.tenant.as_str());
        let _lock = INCOMING_LOCK.lock();
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let mut file = File::create(directory.join(INCOMING_FILE))?;
        file.write_all(&part.lines)?;
        // Retention and searches take the time of the last line from the file.
        file.set_modified(UNIX_EPOCH + Duration::from_micros(last_us.min(now_us)))?;
        file.sync_all()?;
        fs::rename(directory.join(INCOMING_FILE), directory.join(format!("{first_us}-{origin}.log")))?;
        for changed in [&directory, &root, &self.data_dir] {
            File::open(changed)?.sync_all()?;
        }
        self.trim(TENANT_BYTES_MAX, total_bytes_max(disk));
        Ok(())
    }
}
