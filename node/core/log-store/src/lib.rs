//! Retained tenant logs. Each tenant has a directory of segment files, which grow by whole frames and are deleted
//! oldest first.
//!
//! Only one node, the *origin*, appends to a segment. Other nodes hold copies with the same bytes, so a position in a
//! segment is valid on every node.
//!
//! Appends are not fsynced, since another node stores the same lines. After a restart the daemon always starts a new
//! segment, so a partly written frame can only be at the end of a file.
#![expect(clippy::disallowed_methods, reason = "log files are not simulated and affect no decisions")]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fabric::model::Name;
use fabric::{MachineId, NodeId, records, wire};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};

/// Relative to the data directory.
pub const DIRECTORY: &str = "logs";
/// A segment is closed at this size, or after [`SEGMENT_MS`].
const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENT_MS: u64 = 3_600_000;
/// The last append to a segment adds at most one request, which framing can enlarge.
const COPY_BYTES_MAX: u64 = 32 << 20;
/// The kernel has written a file to disk this long after its last change.
const WRITEBACK_MS: u64 = 120_000;
/// Maximum clock difference between two nodes.
const SKEW_MS: u64 = 60_000;
/// Time limit of a search, and size limit of its result in bytes.
const SEARCH_MAX: (Duration, usize) = (Duration::from_secs(8), 2 << 20);

/// One line of machine output.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RetainedLineV1 {
    /// When it was printed, Unix milliseconds.
    pub at_ms: u64,
    /// Index among the machine's lines in the same millisecond. Identifies the line together with `at_ms`.
    pub ordinal: u32,
    /// From standard error.
    pub stderr: bool,
    pub text: String,
}

/// Lines of one machine.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LogChunkV1 {
    pub machine: MachineId,
    pub name: Name,
    pub service: Option<Name>,
    /// False in the second of two [legacy](SegmentIdV1::is_legacy) segments, so that sinks receive each line once.
    pub forward_to_sinks: bool,
    pub lines: Vec<RetainedLineV1>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LogQueryV1 {
    /// The tenant's directory name; see [`tenant_dir_name`].
    pub tenant_dir: String,
    /// Substring to match, ignoring case.
    pub text: String,
    /// Restricts the search to this machine or service.
    pub name: Option<Name>,
    /// Inclusive start and exclusive end.
    pub span_ms: (u64, u64),
    /// Maximum number of lines; the newest are returned.
    pub limit: u32,
    #[rkyv(with = rkyv::with::Skip)]
    pub page: LogPage,
}

/// The sort key of a line: timestamp, machine and ordinal.
pub type LineKey = (u64, MachineId, u32);

/// The extension fields of a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct LogPage {
    /// Only lines that sort before this one.
    pub before: Option<LineKey>,
}

fabric::extensible!(LogQueryV1, page: LogPage);

/// Matching lines, in chronological order.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LogMatchesV1 {
    /// Each line with its machine's id and name.
    pub lines: Vec<(MachineId, Name, RetainedLineV1)>,
    /// More matches may exist before this time.
    pub more_before_ms: Option<u64>,
}

impl LogMatchesV1 {
    /// The cursor for the next page of older matches, or `None` if there are no more.
    pub fn next_page(&self) -> Option<LineKey> {
        let before_ms = self.more_before_ms?;
        let oldest = self.lines.first().map(|(machine, _, line)| (line.at_ms, *machine, line.ordinal));
        // Resume from the oldest match, unless the search timed out. In that case it may have skipped newer lines, so
        // resume from `more_before_ms`.
        Some(oldest.filter(|key| key.0.saturating_add(1) >= before_ms).unwrap_or((before_ms, MachineId::default(), 0)))
    }
}

records!(LogChunkV1 = (581, 1), LogQueryV1 = (582, 1), LogMatchesV1 = (583, 1));

/// Collects the newest lines, without duplicates.
#[derive(Debug, Default)]
pub struct NewestLines {
    lines: BTreeMap<(u64, MachineId, u32), (Name, RetainedLineV1)>,
    bytes: usize,
    /// Lines before this time may have been left out.
    pub more_before_ms: Option<u64>,
}

impl NewestLines {
    /// Adds a line, and keeps at most `limit`.
    pub fn add(&mut self, (machine, name, line): (MachineId, Name, RetainedLineV1), limit: u32) {
        let bytes = line.text.len();
        if self.lines.insert((line.at_ms, machine, line.ordinal), (name, line)).is_none() {
            self.bytes += bytes;
        }
        while self.lines.len() > limit as usize || self.bytes > SEARCH_MAX.1 {
            let Some((_, (_, oldest))) = self.lines.pop_first() else { return };
            self.bytes = self.bytes.saturating_sub(oldest.text.len());
            self.more_before_ms = self.more_before_ms.max(Some(oldest.at_ms.saturating_add(1)));
        }
    }

    pub fn into_matches(self) -> LogMatchesV1 {
        let lines = self.lines.into_iter().map(|((_, machine, _), (name, line))| (machine, name, line));
        LogMatchesV1 { lines: lines.collect(), more_before_ms: self.more_before_ms }
    }
}

/// The value of a cursor in a cursor file.
pub type LogPosition = (u64, u64);

/// Retention limits for a tenant's logs.
#[derive(Debug, Clone)]
pub struct Retention {
    /// Maximum total size.
    pub bytes: u64,
    /// Segments last written before this time are deleted.
    pub oldest_ms: u64,
    /// The top-level tenant. When the total size limit is exceeded, the logs of all its subtenants are counted
    /// together.
    pub root_tenant: Option<Name>,
}

/// Identifies a segment of a tenant on all nodes.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, derive_more::Display,
)]
#[display("{}-{:016x}", self.number, self.origin)]
pub struct SegmentIdV1 {
    /// Creation time in Unix milliseconds, raised where necessary to be unique at the origin.
    pub number: u64,
    /// A prefix of the origin's node id. The lowest bit marks a legacy segment.
    origin: u64,
}
pub type SegmentId = SegmentIdV1;

impl SegmentIdV1 {
    pub fn new(number: u64, origin: NodeId) -> Self {
        SegmentId { number, origin: origin.0.first_chunk().copied().map_or(0, u64::from_be_bytes) << 1 }
    }

    pub fn legacy(number: u64, origin: NodeId) -> Self {
        SegmentId { number, origin: Self::new(number, origin).origin | 1 }
    }

    /// Whether it was written below feature level 6, where two nodes each appended a line to a segment of their own.
    pub fn is_legacy(self) -> bool {
        self.origin & 1 == 1
    }

    pub fn is_from(self, node: NodeId) -> bool {
        self.origin & !1 == Self::new(0, node).origin
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (number, origin) = text.split_once('-')?;
        Some(SegmentId { number: number.parse().ok()?, origin: u64::from_str_radix(origin, 16).ok()? })
    }
}

/// The size of a prefix of a segment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExtentV1 {
    pub bytes: u64,
    /// Only lines that are forwarded to sinks count.
    pub lines: u64,
}
pub type Extent = ExtentV1;

/// The readable part of one copy of a segment.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentSummaryV1 {
    pub id: SegmentIdV1,
    pub extent: ExtentV1,
    /// The timestamps of the earliest and the latest line.
    pub first_ms: u64,
    pub last_ms: u64,
}
pub type SegmentSummary = SegmentSummaryV1;

/// Bytes of a segment, in transit to another node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SegmentPartV1 {
    pub id: SegmentIdV1,
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// A copy gets the modification time of its source, so that both expire together.
    modified_seconds: u32,
}

/// One log file.
#[derive(Debug, Clone, Copy)]
pub struct Segment {
    pub id: SegmentId,
    pub bytes: u64,
    /// When the origin last appended to it.
    modified_ms: u64,
    /// When this node last wrote to it.
    changed_ms: u64,
}

/// Size and earliest timestamp of segments.
type SegmentCache = BTreeMap<(String, SegmentId), (u64, u64)>;

/// The logs of all tenants. Its methods block.
#[derive(Debug)]
pub struct LogStore {
    root: PathBuf,
    node: NodeId,
    /// The active segment of each tenant directory, and its size.
    active_segments: Mutex<BTreeMap<String, (SegmentId, u64)>>,
    /// The segments searched so far, so that a search for older lines can skip them.
    segment_cache: Mutex<SegmentCache>,
    /// The highest segment number that this process has pruned in each tenant directory.
    pruned: Mutex<BTreeMap<String, u64>>,
}

/// A tenant's directory name. A tenant recreated under the same name gets a new directory.
pub fn tenant_dir_name(tenant: &Name, created_ms: u64) -> String {
    format!("{tenant}.{created_ms}")
}

/// Parses a directory name into the tenant and its creation time.
pub fn parse_tenant_dir(tenant_dir: &str) -> Option<(Name, u64)> {
    tenant_dir.split_once('.').and_then(|(tenant, created)| Some((tenant.parse().ok()?, created.parse().ok()?)))
}

impl LogStore {
    pub fn new(data: &std::path::Path, node: NodeId) -> Self {
        let (active_segments, segment_cache, pruned) = Default::default();
        LogStore { root: data.join(DIRECTORY), node, active_segments, segment_cache, pruned }
    }

    /// The highest segment number that retention has deleted since startup, or 0.
    pub fn pruned_to(&self, tenant_dir: &str) -> u64 {
        self.pruned.lock().get(tenant_dir).copied().unwrap_or(0)
    }

    /// A missing directory is empty.
    fn dir_entries(&self, subdir: &str) -> io::Result<Vec<(String, fs::DirEntry)>> {
        let mut named = Vec::new();
        for entry in fabric::if_found(fs::read_dir(self.root.join(subdir)))?.into_iter().flatten() {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string() {
                named.push((name, entry));
            }
        }
        Ok(named)
    }

    pub fn tenant_dirs(&self) -> io::Result<Vec<String>> {
        let names = self.dir_entries("")?.into_iter().map(|(name, _)| name);
        Ok(names.filter(|name| parse_tenant_dir(name).is_some()).collect())
    }

    /// Sorted by id.
    pub fn segments(&self, tenant_dir: &str) -> io::Result<Vec<Segment>> {
        let mut all = Vec::new();
        if parse_tenant_dir(tenant_dir).is_none() {
            return Ok(all);
        }
        for (name, entry) in self.dir_entries(tenant_dir)? {
            let id = SegmentId::parse(&name).or_else(|| Some(SegmentId::legacy(name.parse().ok()?, self.node)));
            let Some(id) = id else { continue };
            // Retention may have deleted the segment since the listing.
            let Some(meta) = fabric::if_found(entry.metadata())? else { continue };
            all.push(Segment {
                id,
                changed_ms: meta.ctime().max(0) as u64 * 1_000,
                bytes: meta.len(),
                modified_ms: (meta.mtime().max(0) as u64 + 1) * 1_000,
            });
        }
        all.sort_unstable_by_key(|segment| segment.id);
        Ok(all)
    }

    fn segment_path(&self, tenant_dir: &str, id: SegmentId) -> PathBuf {
        let is_own_legacy = id == SegmentId::legacy(id.number, self.node);
        self.root.join(tenant_dir).join(if is_own_legacy { id.number.to_string() } else { id.to_string() })
    }

    fn segment_bytes(&self, tenant_dir: &str, id: SegmentId) -> u64 {
        fs::metadata(self.segment_path(tenant_dir, id)).map_or(0, |meta| meta.len())
    }

    /// Adds chunks to the logs of a tenant, and returns their location. If that takes a new segment, it gets the id
    /// `next`, or a higher number.
    pub fn append(
        &self,
        tenant_dir: &str,
        chunks: &[LogChunkV1],
        next: SegmentId,
    ) -> io::Result<(SegmentId, Range<u64>)> {
        let mut open = self.active_segments.lock();
        let is_appendable = |(id, bytes): &(SegmentId, u64)| {
            id.origin == next.origin
                && *bytes < SEGMENT_BYTES
                && next.number < id.number.saturating_add(SEGMENT_MS)
                && self.segment_bytes(tenant_dir, *id) == *bytes
        };
        let (id, start) = match open.remove(tenant_dir).filter(is_appendable) {
            Some(active) => active,
            None => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(tenant_dir))?;
                let last = self.segments(tenant_dir)?.last().map_or(0, |last| last.id.number);
                let unused = last.max(self.pruned_to(tenant_dir)).saturating_add(1);
                (SegmentId { number: next.number.max(unused), ..next }, 0)
            }
        };
        let frames: Vec<u8> = chunks.iter().flat_map(wire::encode).collect();
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(self.segment_path(tenant_dir, id))?
            .write_all(&frames)?;
        let end = start + frames.len() as u64;
        open.insert(tenant_dir.to_owned(), (id, end));
        Ok((id, start..end))
    }

    /// Reads a segment's complete chunks after a prefix. Also returns the prefix that includes them.
    pub fn read_chunks(&self, tenant_dir: &str, id: SegmentId, mut read: Extent) -> (Vec<LogChunkV1>, Extent) {
        let (bytes, mut chunks) = (fs::read(self.segment_path(tenant_dir, id)).unwrap_or_default(), Vec::new());
        let frame_at = |offset: u64| {
            let rest = bytes.get(offset as usize..)?;
            rest.get(..wire::frame_bytes(rest.first_chunk()?).ok()?)
        };
        while let Some((frame, Ok(chunk))) = frame_at(read.bytes).map(|it| (it, wire::decode::<LogChunkV1>(it))) {
            read.bytes += frame.len() as u64;
            read.lines += if chunk.forward_to_sinks { chunk.lines.len() as u64 } else { 0 };
            chunks.push(chunk);
        }
        (chunks, read)
    }

    /// Summarizes a tenant's readable segments, sorted by id. Reads only the bytes that `earlier` does not cover, or
    /// that a power cut at `verified_ms` could have damaged.
    pub fn summarize(
        &self,
        tenant_dir: &str,
        earlier: &[SegmentSummary],
        verified_ms: u64,
    ) -> io::Result<Vec<SegmentSummary>> {
        let summarize = |Segment { id, bytes, changed_ms, .. }: Segment| {
            let cached = earlier.binary_search_by_key(&id, |it| it.id).ok().map(|at| earlier[at]);
            let cached = cached.filter(|it| it.extent.bytes <= bytes && changed_ms + WRITEBACK_MS < verified_ms);
            let mut summary = cached.unwrap_or(SegmentSummary { id, first_ms: u64::MAX, ..SegmentSummary::default() });
            if summary.extent.bytes < bytes {
                let (chunks, extent) = self.read_chunks(tenant_dir, id, summary.extent);
                summary.extent = extent;
                for line in chunks.iter().flat_map(|chunk| &chunk.lines) {
                    summary.first_ms = summary.first_ms.min(line.at_ms);
                    summary.last_ms = summary.last_ms.max(line.at_ms);
                }
            }
            summary
        };
        Ok(self.segments(tenant_dir)?.into_iter().map(summarize).filter(|it| it.extent.bytes > 0).collect())
    }

    pub fn read_part(&self, tenant_dir: &str, id: SegmentId, range: Range<u64>) -> io::Result<SegmentPartV1> {
        let file = File::open(self.segment_path(tenant_dir, id))?;
        let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(SegmentPartV1 { id, offset: range.start, bytes, modified_seconds: file.metadata()?.mtime().max(0) as u32 })
    }

    /// Writes to this node's copy of a segment, unless that would leave a hole. Returns the offset to continue from.
    pub fn write_part(&self, tenant_dir: &str, part: &SegmentPartV1) -> io::Result<u64> {
        let end = part.offset.saturating_add(part.bytes.len() as u64);
        if parse_tenant_dir(tenant_dir).is_none() || end > COPY_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid part of a log segment"));
        }
        let _open = self.active_segments.lock();
        let length = self.segment_bytes(tenant_dir, part.id);
        if length < part.offset {
            return Ok(length);
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(tenant_dir))?;
        let path = self.segment_path(tenant_dir, part.id);
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.write_all_at(&part.bytes, part.offset)?;
        file.set_modified(UNIX_EPOCH + Duration::from_secs(part.modified_seconds.into()))?;
        Ok(end)
    }

    /// Flushes a tenant's recently written segments to disk.
    pub fn sync(&self, tenant_dir: &str) -> io::Result<()> {
        let segments = self.segments(tenant_dir)?;
        let Some(newest_ms) = segments.iter().map(|it| it.changed_ms).max() else { return Ok(()) };
        let recent = segments.iter().filter(|it| it.changed_ms + WRITEBACK_MS >= newest_ms);
        let directories = [self.root.join(tenant_dir), self.root.clone()];
        for path in recent.map(|it| self.segment_path(tenant_dir, it.id)).chain(directories) {
            match File::open(path) {
                // Pruned meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.sync_all()?,
            }
        }
        Ok(())
    }

    /// Returns the newest matching lines.
    pub fn search(&self, query: &LogQueryV1) -> io::Result<LogMatchesV1> {
        let (started, text, mut newest) = (Instant::now(), query.text.to_lowercase(), NewestLines::default());
        let (since_ms, until_ms) = query.span_ms;
        let is_match = |line: &RetainedLineV1| {
            (since_ms..until_ms).contains(&line.at_ms) && line.text.to_lowercase().contains(&text)
        };
        let mut segments = self.segments(&query.tenant_dir)?;
        // Segments of different origins overlap in time.
        segments.sort_by_key(|segment| segment.modified_ms);
        for segment in segments.into_iter().rev() {
            let key = (query.tenant_dir.clone(), segment.id);
            if segment.modified_ms + SKEW_MS < newest.more_before_ms.unwrap_or(since_ms) {
                break;
            }
            if self
                .segment_cache
                .lock()
                .get(&key)
                .is_some_and(|(bytes, oldest_ms)| *bytes == segment.bytes && *oldest_ms >= until_ms)
            {
                continue;
            }
            if started.elapsed() > SEARCH_MAX.0 {
                newest.more_before_ms = newest.more_before_ms.max(Some(segment.modified_ms.min(until_ms)));
                break;
            }
            let chunks = self.read_chunks(&query.tenant_dir, segment.id, Extent::default()).0;
            let oldest_ms = chunks.iter().flat_map(|chunk| &chunk.lines).map(|line| line.at_ms).min();
            self.segment_cache.lock().insert(key, (segment.bytes, oldest_ms.unwrap_or(u64::MAX)));
            for chunk in chunks {
                if query.name.as_ref().is_none_or(|name| *name == chunk.name || Some(name) == chunk.service.as_ref()) {
                    let is_on_page = |line: &RetainedLineV1| {
                        query.page.before.is_none_or(|before| (line.at_ms, chunk.machine, line.ordinal) < before)
                    };
                    let lines = chunk.lines.into_iter().filter(is_on_page).filter(is_match);
                    lines.for_each(|line| newest.add((chunk.machine, chunk.name.clone(), line), query.limit));
                }
            }
        }
        Ok(newest.into_matches())
    }

    /// Deletes the oldest segments. First enforces each tenant's size and age limits, then deletes from the top-level
    /// tenants with the most logs until the total is at most `total_bytes_max`.
    pub fn prune(&self, limits: &BTreeMap<String, Retention>, total_bytes_max: u64) {
        let remove = |tenant_dir: &String, segment: &Segment| {
            let number = self.pruned_to(tenant_dir).max(segment.id.number);
            self.pruned.lock().insert(tenant_dir.clone(), number);
            let _ = fs::remove_file(self.segment_path(tenant_dir, segment.id));
            self.segment_cache.lock().remove(&(tenant_dir.clone(), segment.id));
            segment.bytes
        };
        let mut remaining = BTreeMap::<_, (u64, Vec<(&String, Segment)>)>::new();
        for (tenant_dir, limits) in limits {
            let Ok(mut segments) = self.segments(tenant_dir) else { continue };
            // Once legacy segments are copied, a node has their lines twice. That must not shorten the retention.
            let has_both = segments.iter().any(|it| it.id.is_legacy() && !it.id.is_from(self.node));
            let charged = |it: &Segment| if has_both && it.id.is_legacy() { it.bytes.div_ceil(2) } else { it.bytes };
            let mut bytes: u64 = segments.iter().map(charged).sum();
            segments.reverse();
            while let Some(oldest) =
                segments.pop_if(|oldest| bytes > limits.bytes || oldest.modified_ms < limits.oldest_ms)
            {
                remove(tenant_dir, &oldest);
                bytes -= charged(&oldest);
            }
            if segments.is_empty() {
                let _open = self.active_segments.lock();
                let _ = fs::remove_dir(self.root.join(tenant_dir));
            }
            let group = remaining.entry(&limits.root_tenant).or_default();
            group.0 += segments.iter().map(|segment| segment.bytes).sum::<u64>();
            group.1.extend(segments.into_iter().map(|segment| (tenant_dir, segment)));
        }
        remaining.values_mut().for_each(|(_, segments)| segments.sort_by_key(|(_, it)| std::cmp::Reverse(it.id)));
        let mut sum: u64 = remaining.values().map(|(bytes, _)| bytes).sum();
        while let Some((bytes, segments)) =
            remaining.values_mut().max_by_key(|(bytes, _)| *bytes).filter(|_| sum > total_bytes_max)
        {
            let Some(freed) = segments.pop().map(|(tenant_dir, oldest)| remove(tenant_dir, &oldest)) else { return };
            (*bytes, sum) = (*bytes - freed, sum - freed);
        }
    }

    /// Removes the cursor files for which `keep` returns false.
    pub fn retain_cursors(&self, keep: impl Fn(&str) -> bool) {
        let Ok(entries) = self.dir_entries("") else { return };
        let stale = entries.into_iter().filter(|(name, _)| name.strip_suffix(".json").is_some_and(|name| !keep(name)));
        stale.for_each(|(_, entry)| drop(fs::remove_file(entry.path())));
    }

    /// Loads the saved read positions with this name. A missing or corrupt file yields an empty map, which only causes
    /// lines to be delivered again.
    pub fn load_cursors(&self, name: &str) -> BTreeMap<String, LogPosition> {
        let bytes = fs::read(self.root.join(format!("{name}.json"))).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn save_cursors(&self, name: &str, positions: &BTreeMap<String, LogPosition>) {
        let _ = fs::DirBuilder::new().mode(0o700).create(&self.root);
        let _ = fs::write(self.root.join(format!("{name}.json")), serde_json::to_vec(positions).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 32]);

    fn id(number: u64) -> SegmentId {
        SegmentId::new(number, NODE)
    }

    fn chunk(machine: u8, times: std::ops::Range<u64>, text: &str) -> LogChunkV1 {
        let lines =
            times.map(|at_ms| RetainedLineV1 { at_ms, ordinal: 0, stderr: false, text: format!("{text} {at_ms}") });
        let (name, service) = (format!("web-{machine}").parse().unwrap(), "web".parse().ok().filter(|_| machine < 3));
        LogChunkV1 { machine: MachineId([machine; 16]), name, service, forward_to_sinks: true, lines: lines.collect() }
    }

    fn search_times(store: &LogStore, text: &str, name: &str, limit: u32) -> (Vec<u64>, bool) {
        let query = LogQueryV1 {
            tenant_dir: "acme.1".into(),
            text: text.into(),
            name: name.parse().ok(),
            span_ms: (2, 9),
            page: LogPage::default(),
            limit,
        };
        let found = store.search(&query).unwrap();
        (found.lines.iter().map(|(_, _, line)| line.at_ms).collect(), found.more_before_ms.is_some())
    }

    #[test]
    fn search_deduplicates_and_survives_a_torn_file() {
        let data = tempfile::tempdir().unwrap();
        let store = LogStore::new(data.path(), NODE);
        store.append("acme.1", &[chunk(1, 0..4, "Größe"), chunk(2, 4..6, "other")], id(100)).unwrap();
        let torn = &wire::encode(&chunk(1, 0..9, "torn"))[..70];
        OpenOptions::new().append(true).open(store.segment_path("acme.1", id(100))).unwrap().write_all(torn).unwrap();
        let store = LogStore::new(data.path(), NODE);
        store.append("acme.1", &[chunk(1, 3..4, "Größe"), chunk(3, 7..12, "GRÖßE")], id(50)).unwrap();
        store.append("acme.2", &[chunk(1, 5..6, "Größe")], id(50)).unwrap();
        assert_eq!(search_times(&store, "größe", "", 9), (vec![2, 3, 7, 8], false));
        assert_eq!(search_times(&store, "", "web", 3), (vec![3, 4, 5], true));
        assert_eq!(search_times(&store, "", "web-3", 9), (vec![7, 8], false));
        assert_eq!(
            store.summarize("acme.1", &[], 0).unwrap().iter().map(|it| it.extent.lines).collect::<Vec<_>>(),
            [6, 6]
        );
        assert_eq!(
            store
                .search(&LogQueryV1 {
                    tenant_dir: "../logs/acme.1".into(),
                    span_ms: (0, 9),
                    limit: 9,
                    ..Default::default()
                })
                .unwrap()
                .lines,
            []
        );
    }

    #[test]
    fn copy_has_no_holes_and_is_repaired_by_overwriting() {
        let data = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (origin, other) = (LogStore::new(data[0].path(), NODE), LogStore::new(data[1].path(), NodeId([2; 32])));
        let [first, second] = [2..4, 4..6].map(|times| {
            let (id, range) = origin.append("acme.1", &[chunk(1, times, "x")], SegmentId::legacy(7, NODE)).unwrap();
            origin.read_part("acme.1", id, range).unwrap()
        });
        assert!(data[0].path().join("logs/acme.1/7").exists(), "release 0.5 wrote this name");
        assert!(other.write_part("../acme.1", &first).is_err());
        assert_eq!(other.write_part("acme.1", &second).unwrap(), 0);
        other.write_part("acme.1", &SegmentPartV1 { bytes: vec![0; first.bytes.len()], ..first.clone() }).unwrap();
        other.write_part("acme.1", &second).unwrap();
        let complete = origin.summarize("acme.1", &[], 0).unwrap();
        assert_eq!(other.summarize("acme.1", &complete, 0).unwrap(), []);
        other.write_part("acme.1", &first).unwrap();
        assert_eq!(other.summarize("acme.1", &[], 0).unwrap(), complete);
        assert_eq!(search_times(&other, "", "", 9), (vec![2, 3, 4, 5], false));
    }

    #[test]
    fn prune_deletes_oldest_logs_of_the_largest_tenant() {
        let data = tempfile::tempdir().unwrap();
        let (store, mebibyte) = (LogStore::new(data.path(), NODE), [chunk(1, 0..1, &"x".repeat(1 << 20))]);
        for (tenant_dir, files) in [("loud.1", 6), ("quiet.1", 1), ("gone.1", 1), ("old.1", 1)] {
            (0..files).for_each(|_| _ = store.append(tenant_dir, &mebibyte, id(10)).unwrap());
        }
        let retention = |tenant_dir: &str| Retention {
            bytes: if tenant_dir == "gone.1" { 0 } else { 5 << 20 },
            oldest_ms: if tenant_dir == "old.1" { u64::MAX } else { 0 },
            root_tenant: parse_tenant_dir(tenant_dir).map(|(tenant, _)| tenant),
        };
        let limits = store
            .tenant_dirs()
            .unwrap()
            .into_iter()
            .map(|tenant_dir| (tenant_dir.clone(), retention(&tenant_dir)))
            .collect();
        let numbers = |tenant_dir| {
            store.segments(tenant_dir).unwrap().iter().map(|segment| segment.id.number).collect::<Vec<_>>()
        };
        store.prune(&limits, u64::MAX);
        assert_eq!((numbers("loud.1"), store.tenant_dirs().unwrap().len()), (vec![12, 13, 14, 15], 2));
        store.prune(&limits, 3 << 20);
        assert_eq!((numbers("loud.1"), numbers("quiet.1")), (vec![15], vec![10]));
    }

    #[test]
    fn only_a_missing_directory_is_listed_as_empty() {
        let data = tempfile::tempdir().unwrap();
        let store = LogStore::new(data.path(), NODE);
        assert!(store.tenant_dirs().unwrap().is_empty() && store.segments("acme.1").unwrap().is_empty());
        fs::write(data.path().join(DIRECTORY), "").unwrap();
        assert!(store.tenant_dirs().is_err() && store.summarize("acme.1", &[], 0).is_err());
        assert!(store.sync("acme.1").is_err());
        assert!(store.search(&LogQueryV1 { tenant_dir: "acme.1".into(), ..LogQueryV1::default() }).is_err());
    }
}
