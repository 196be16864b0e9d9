//! Lists and deletes segments, which are the files `access-logs/TENANT/FIRST_MICROSECOND-PID.log`.
#![expect(clippy::disallowed_methods, reason = "access logs are not simulated")]

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

pub const DIRECTORY: &str = "access-logs";
/// Holds the tenant's creation stamp and its top-level tenant, which the proxy process cannot look up.
const OWNER_FILE: &str = "owner";
pub(super) const BLOCK_BYTES: u64 = 4_096;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TenantRetentionV1 {
    /// Distinguishes tenants that had the same name.
    pub created_ms: u64,
    pub root: Name,
    pub bytes: u64,
    pub for_ms: u64,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub path: PathBuf,
    pub first_us: u64,
    /// Later than all lines.
    pub end_us: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone)]
pub struct AccessLogFiles {
    pub(super) data_dir: PathBuf,
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn read_segment(entry: fs::DirEntry) -> Option<Segment> {
    let first_us = entry.file_name().to_str()?.strip_suffix(".log")?.split_once('-')?.0.parse().ok()?;
    let metadata = entry.metadata().ok()?;
    // File times come from a coarser clock than the lines.
    let end_us = (metadata.mtime().max(0) as u64 + 2).saturating_mul(1_000_000);
    Some(Segment { path: entry.path(), first_us, end_us, bytes: metadata.len().next_multiple_of(BLOCK_BYTES) })
}

fn sort_newest_first(segments: &mut [Segment]) {
    segments.sort_by_key(|segment| Reverse((segment.end_us, segment.first_us)));
}

fn total_bytes(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| segment.bytes).sum()
}

impl AccessLogFiles {
    pub fn new(data_dir: &Path) -> Self {
        AccessLogFiles { data_dir: data_dir.to_owned() }
    }

    pub fn tenants(&self) -> Vec<Name> {
        entries(&self.data_dir.join(DIRECTORY)).filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    pub(super) fn directory(&self, tenant: &str) -> PathBuf {
        self.data_dir.join(DIRECTORY).join(tenant)
    }

    /// Newest first.
    pub(super) fn segments(&self, tenant: &Name) -> Vec<Segment> {
        let mut segments: Vec<Segment> = entries(&self.directory(tenant.as_str())).filter_map(read_segment).collect();
        sort_newest_first(&mut segments);
        segments
    }

    fn owner(&self, tenant: &Name) -> Option<(u64, Name)> {
        let text = fs::read_to_string(self.directory(tenant.as_str()).join(OWNER_FILE)).ok()?;
        let (created_ms, root) = text.split_once(' ')?;
        Some((created_ms.parse().ok()?, root.parse().ok()?))
    }

    /// Whether the lines belong to a deleted tenant of the same name.
    pub(super) fn has_other_owner(&self, tenant: &Name, created_ms: u64) -> bool {
        self.owner(tenant).is_some_and(|(recorded_ms, _)| recorded_ms != created_ms)
    }

    /// `retention` is `None` for a deleted tenant. The next call retries whatever fails.
    pub fn apply_retention(&self, tenant: &Name, retention: Option<&TenantRetentionV1>, now_ms: u64) {
        let directory = self.directory(tenant.as_str());
        let Some(retention) = retention.filter(|it| !self.has_other_owner(tenant, it.created_ms)) else {
            self.shorten(tenant, 0, u64::MAX);
            let _ = fs::remove_dir_all(directory);
            return;
        };
        if self.owner(tenant).is_none_or(|(_, root)| root != retention.root) {
            let _ = fs::write(directory.join(OWNER_FILE), format!("{} {}", retention.created_ms, retention.root));
        }
        self.shorten(tenant, retention.bytes, now_ms.saturating_sub(retention.for_ms).saturating_mul(1_000));
    }

    /// Returns the remaining segments.
    fn shorten(&self, tenant: &Name, bytes_max: u64, oldest_us: u64) -> Vec<Segment> {
        let mut segments = self.segments(tenant);
        let mut bytes = total_bytes(&segments);
        while let Some(oldest) = segments.pop_if(|oldest| bytes > bytes_max || oldest.end_us < oldest_us) {
            let _ = fs::remove_file(&oldest.path);
            bytes -= oldest.bytes;
        }
        segments
    }

    /// Applies the node's limits. Above the total, the top-level tenant with the most data loses its oldest segments.
    pub(super) fn trim(&self, tenant_bytes_max: u64, total_bytes_max: u64) {
        let mut groups = BTreeMap::<Name, (u64, Vec<Segment>)>::new();
        for tenant in self.tenants() {
            let remaining = self.shorten(&tenant, tenant_bytes_max, 0);
            let (bytes, segments) = groups.entry(self.owner(&tenant).map_or(tenant, |(_, root)| root)).or_default();
            *bytes += total_bytes(&remaining);
            segments.extend(remaining);
        }
        groups.values_mut().for_each(|(_, segments)| sort_newest_first(segments));
        let mut total: u64 = groups.values().map(|(bytes, _)| bytes).sum();
        while total > total_bytes_max
            && let Some((bytes, segments)) = groups.values_mut().max_by_key(|(bytes, _)| *bytes)
            && let Some(oldest) = segments.pop()
        {
            let _ = fs::remove_file(&oldest.path);
            *bytes -= oldest.bytes;
            total -= oldest.bytes;
        }
    }
}

/// The timestamp of the first line in `text`.
pub(super) fn timestamp_us(text: &[u8]) -> Option<u64> {
    str::from_utf8(text.split(|byte| *byte == b' ').next()?).ok()?.parse().ok()
}
