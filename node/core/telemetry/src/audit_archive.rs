//! The audit archive: two files of JSON lines, ordered by ledger index. All functions block.
//!
//! Appends are not flushed: entries lost in a crash are still in the ledger. Entries from another node are staged, and
//! then merged into one file at a time, so that a crash leaves no duplicates.
#![expect(clippy::disallowed_methods, reason = "simulated hosts have no archive")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use fabric::{Digest, records};
use parking_lot::{Mutex, MutexGuard};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_backup_format::audit::{AuditLine, index_of};

/// Relative to the data directory.
pub const DIRECTORY: &str = "audit";
/// All files that the directory may contain.
pub const FILES: [&str; 4] = [OLDER, NEWER, STAGED, MERGED];
const OLDER: &str = "older.jsonl";
const NEWER: &str = "newer.jsonl";
const STAGED: &str = "staged.tmp";
const MERGED: &str = "merged.tmp";
/// The newer file is rotated at this size, about 350,000 entries.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 20;
/// A file's last complete line lies within this many bytes of its end.
const TAIL_BYTES: u64 = 64 << 10;
const PAGE_BYTES: u64 = 512 << 10;

/// Entries that form an unbroken hash chain, by ledger index.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanV1 {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// The entries that an archive contains.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CoverageV1 {
    pub(crate) spans: Vec<SpanV1>,
    /// No entry precedes the first span, or none that retention would keep.
    pub(crate) has_start: bool,
}
pub(crate) type Coverage = CoverageV1;

records!(CoverageV1 = (883, 1));

impl CoverageV1 {
    pub(crate) fn is_complete(&self) -> bool {
        self.has_start && self.spans.len() == 1
    }

    /// The parts of `offered` that this archive lacks and would retain.
    pub(crate) fn lacks(&self, offered: &[SpanV1]) -> Vec<SpanV1> {
        let start = self.spans.first().filter(|_| self.has_start).map_or(0, |span| span.first);
        let mut missing = Vec::new();
        for span in offered {
            let mut first = span.first.max(start);
            for own in self.spans.iter().filter(|own| own.first <= span.last) {
                missing.extend((first < own.first).then(|| SpanV1 { first, last: own.first - 1 }));
                first = first.max(own.last.saturating_add(1));
            }
            missing.extend((first <= span.last).then_some(SpanV1 { first, last: span.last }));
        }
        missing
    }
}

/// The location of an entry.
struct Mark {
    index: u64,
    file: &'static str,
    offset: u64,
}

/// The result of reading the files so far.
#[derive(Default)]
struct Scan {
    /// Bytes read of the older and the newer file.
    lengths: [u64; 2],
    coverage: Coverage,
    head: Digest,
    /// About one per page.
    marks: Vec<Mark>,
}

pub(crate) struct AuditArchive {
    directory: PathBuf,
    file_bytes_max: u64,
    /// Locked while the files are changed or opened.
    scan: Mutex<Scan>,
    /// Held from the first staged entry until the merge.
    pub staging: tokio::sync::Mutex<()>,
}

/// Returns the file's length up to its last complete line, and that line's ledger index.
fn scan_tail(file: &mut File) -> io::Result<(u64, u64)> {
    let begin = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(begin))?;
    file.read_to_end(&mut tail)?;
    let mut length = begin + tail.len() as u64;
    for text in tail.split_inclusive(|byte| *byte == b'\n').rev() {
        match index_of(text) {
            Some(last) if text.ends_with(b"\n") => return Ok((length, last)),
            _ => length -= text.len() as u64,
        }
    }
    Ok((length, 0))
}

/// An open file positioned at its start, and the length of its complete lines.
pub(crate) type AuditFile = (File, u64);

/// Opens the existing files. Also returns the index of their last entry.
fn open_files(directory: &Path) -> io::Result<(Vec<AuditFile>, u64)> {
    let (mut files, mut last) = (Vec::new(), 0);
    for mut file in [OLDER, NEWER].iter().filter_map(|name| File::open(directory.join(name)).ok()) {
        let (length, index) = scan_tail(&mut file)?;
        file.rewind()?;
        files.push((file, length));
        last = last.max(index);
    }
    Ok((files, last))
}

/// Reads the complete lines of a file, with their newlines. A missing file has none.
struct LineReader(Option<BufReader<File>>);

impl LineReader {
    fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        if let Some(file) = &mut self.0 {
            file.read_until(b'\n', &mut line)?;
        }
        Ok(line.ends_with(b"\n").then_some(line))
    }

    /// The next entry within `range`, and its index. Skips damaged lines.
    fn read_within(&mut self, range: &RangeInclusive<u64>) -> io::Result<Option<(u64, Vec<u8>)>> {
        while let Some(line) = self.read()? {
            if let Some(index) = index_of(&line).filter(|index| index >= range.start()) {
                return Ok(range.contains(&index).then_some((index, line)));
            }
        }
        Ok(None)
    }
}

impl AuditArchive {
    pub(crate) fn new(data: &Path) -> Self {
        let (scan, staging) = Default::default();
        AuditArchive { directory: data.join(DIRECTORY), file_bytes_max: FILE_BYTES_MAX, scan, staging }
    }

    fn open_for_append(&self, name: &str) -> io::Result<File> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(self.directory.join(name))
    }

    fn reader(&self, name: &str, offset: u64) -> io::Result<LineReader> {
        let Some(mut file) = fabric::if_found(File::open(self.directory.join(name)))? else {
            return Ok(LineReader(None));
        };
        file.seek(SeekFrom::Start(offset))?;
        Ok(LineReader(Some(BufReader::new(file))))
    }

    fn length(&self, name: &str) -> u64 {
        fs::metadata(self.directory.join(name)).map_or(0, |meta| meta.len())
    }

    /// Opens the files, oldest first. Also returns the index of their last entry.
    pub(crate) fn open(&self) -> io::Result<(Vec<AuditFile>, u64)> {
        let _guard = self.scan.lock();
        open_files(&self.directory)
    }

    /// Appends the lines that follow the last archived index.
    pub(crate) fn append(&self, lines_after: impl FnOnce(u64) -> String) -> io::Result<()> {
        let mut scan = self.scan.lock();
        let (mut file, last) = (self.open_for_append(NEWER)?, open_files(&self.directory)?.1);
        let length = scan_tail(&mut file)?.0;
        file.set_len(length)?;
        if length < scan.lengths[1] || self.length(OLDER) < scan.lengths[0] || length > self.file_bytes_max {
            *scan = Scan::default();
        }
        file.write_all(lines_after(last).as_bytes())?;
        if length > self.file_bytes_max {
            file.sync_all()?;
            fs::rename(self.directory.join(NEWER), self.directory.join(OLDER))?;
        }
        Ok(())
    }

    /// Reads the lines that were added since the last call.
    fn scan(&self) -> io::Result<MutexGuard<'_, Scan>> {
        let mut guard = self.scan.lock();
        let Scan { lengths, coverage, head, marks } = &mut *guard;
        for (file, length) in [OLDER, NEWER].into_iter().zip(lengths.iter_mut()) {
            let mut reader = self.reader(file, *length)?;
            while let Some(line) = reader.read()? {
                let offset = *length;
                *length += line.len() as u64;
                let Ok(AuditLine { index, prev, hash, .. }) = serde_json::from_slice(&line) else { continue };
                coverage.has_start |= coverage.spans.is_empty() && prev == Digest::default();
                match coverage.spans.last_mut() {
                    Some(span) if prev == *head => span.last = index,
                    _ => coverage.spans.push(SpanV1 { first: index, last: index }),
                }
                *head = hash;
                if marks.last().is_none_or(|mark| mark.file != file || mark.offset + PAGE_BYTES <= offset) {
                    marks.push(Mark { index, file, offset });
                }
            }
        }
        coverage.has_start |= lengths.iter().sum::<u64>() >= self.file_bytes_max;
        Ok(guard)
    }

    pub(crate) fn coverage(&self) -> io::Result<Coverage> {
        Ok(self.scan()?.coverage.clone())
    }

    /// The first entries of a span, up to about [`PAGE_BYTES`].
    pub(crate) fn read_page(&self, span: SpanV1) -> io::Result<Vec<u8>> {
        let (scan, mut page) = (self.scan()?, Vec::new());
        let mark = scan.marks.iter().rfind(|mark| mark.index <= span.first);
        let start = mark.map_or((OLDER, 0), |mark| (mark.file, mark.offset));
        for (file, offset) in [start].into_iter().chain((start.0 == OLDER).then_some((NEWER, 0))) {
            let mut reader = self.reader(file, offset)?;
            while (page.len() as u64) < PAGE_BYTES
                && let Some((_, line)) = reader.read_within(&(span.first..=span.last))?
            {
                page.extend_from_slice(&line);
            }
        }
        Ok(page)
    }

    /// Collects entries for [`Self::merge_staged`]. They must arrive in order.
    pub(crate) fn stage(&self, lines: &[u8]) -> io::Result<()> {
        self.open_for_append(STAGED)?.write_all(lines)
    }

    pub(crate) fn discard_staged(&self) -> io::Result<()> {
        let remove = |name| fabric::ignore_not_found(fs::remove_file(self.directory.join(name)));
        remove(STAGED)?;
        remove(MERGED)
    }

    /// Inserts the staged entries. Fails if one differs from the archived entry with the same index.
    pub(crate) fn merge_staged(&self) -> io::Result<()> {
        let mut scan = self.scan.lock();
        *scan = Scan::default();
        let boundary = self.reader(NEWER, 0)?.read_within(&(0..=u64::MAX))?.map_or(u64::MAX, |(index, _)| index);
        // The newer file first, since a conflict with its first entry must reject the older ones.
        self.merge_into(NEWER, boundary..=u64::MAX)?;
        self.merge_into(OLDER, 0..=boundary.saturating_sub(1))?;
        self.trim_older()
    }

    fn merge_into(&self, name: &str, range: RangeInclusive<u64>) -> io::Result<()> {
        let (mut staged, mut archived) = (self.reader(STAGED, 0)?, self.reader(name, 0)?);
        let mut next = staged.read_within(&range)?;
        if next.is_none() {
            return Ok(());
        }
        self.replace(name, &mut |merged| loop {
            let own = archived.read_within(&(0..=u64::MAX))?;
            while let Some((index, line)) = next.take_if(|new| own.as_ref().is_none_or(|own| new.0 <= own.0)) {
                match own.as_ref().filter(|own| own.0 == index) {
                    Some(own) if own.1 != line => {
                        return Err(io::Error::other(format!("entry {index} differs between the two nodes")));
                    }
                    Some(_) => {}
                    None => merged.write_all(&line)?,
                }
                next = staged.read_within(&range)?;
            }
            let Some((_, line)) = own else { return Ok(()) };
            merged.write_all(&line)?;
        })
    }

    /// Cuts the older file to the size at which rotation would have created it.
    fn trim_older(&self) -> io::Result<()> {
        let Some(excess) = self.length(OLDER).checked_sub(self.file_bytes_max + TAIL_BYTES) else { return Ok(()) };
        let mut reader = self.reader(OLDER, excess)?;
        reader.read()?;
        self.replace(OLDER, &mut |trimmed| {
            while let Some(line) = reader.read()? {
                trimmed.write_all(&line)?;
            }
            Ok(())
        })
    }

    fn replace(&self, name: &str, fill: &mut dyn FnMut(&mut BufWriter<File>) -> io::Result<()>) -> io::Result<()> {
        let mut file = BufWriter::new(self.open_for_append(MERGED)?);
        file.get_ref().set_len(0)?;
        fill(&mut file)?;
        file.flush()?;
        file.get_ref().sync_all()?;
        fs::rename(self.directory.join(MERGED), self.directory.join(name))?;
        File::open(&self.directory)?.sync_all()
    }

    /// Flushes the appended entries to disk.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.open()?.0.iter().try_for_each(|(file, _)| file.sync_all())?;
        File::open(&self.directory)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use raft_store::state::AuditEntry;
    use smartnode_backup_format::audit::to_line;
    use tempfile::TempDir;

    use super::*;

    /// Entries with the indexes 2, 4, 6 and so on.
    fn history(count: u64, caller: &str) -> Vec<String> {
        let mut prev = Digest::default();
        let entry = |number: u64| {
            let [subject, verb, target, result] = [caller, "stop-machine", "web", "ok"].map(str::to_owned);
            let (index, node) = (2 * number, NodeId([1; 32]));
            let entry = AuditEntry { index, at_ms: 7, node, subject, verb, tenant: None, target, result, prev };
            prev = entry.hash();
            to_line(&entry)
        };
        (1..=count).map(entry).collect()
    }

    fn archive_with(parts: &[&[String]]) -> (AuditArchive, TempDir) {
        let data = tempfile::tempdir().unwrap();
        let archive = AuditArchive::new(data.path());
        parts.iter().for_each(|lines| archive.append(|_| lines.concat()).unwrap());
        (archive, data)
    }

    fn content(archive: &AuditArchive) -> String {
        String::from_utf8(archive.read_page(SpanV1 { first: 0, last: u64::MAX }).unwrap()).unwrap()
    }

    #[test]
    fn missing_start_and_gaps_are_filled_from_another_archive() {
        let lines = history(20, "anna");
        let (source, _source_data) = archive_with(&[&lines[..]]);
        let (archive, _data) = archive_with(&[&lines[5..8], &lines[12..]]);
        let missing = archive.coverage().unwrap().lacks(&source.coverage().unwrap().spans);
        assert_eq!(missing, [SpanV1 { first: 2, last: 11 }, SpanV1 { first: 17, last: 25 }]);
        missing.iter().for_each(|span| archive.stage(&source.read_page(*span).unwrap()).unwrap());
        for _ in 0..2 {
            archive.merge_staged().unwrap();
            assert_eq!(content(&archive), lines.concat());
            assert!(archive.coverage().unwrap().is_complete());
        }
    }

    #[test]
    fn different_history_is_rejected() {
        let lines = history(9, "anna");
        let (archive, _data) = archive_with(&[&lines[5..]]);
        archive.stage(history(6, "bert").concat().as_bytes()).unwrap();
        assert!(archive.merge_staged().is_err());
        assert_eq!(content(&archive), lines[5..].concat());
    }

    #[test]
    fn copied_entries_beyond_the_retention_are_dropped_and_not_requested_again() {
        let lines = history(400, "anna");
        let (mut archive, _data) = archive_with(&[&lines[399..]]);
        archive.file_bytes_max = 10_000;
        archive.stage(lines.concat().as_bytes()).unwrap();
        archive.merge_staged().unwrap();
        assert!((10_000..=10_000 + TAIL_BYTES).contains(&archive.length(OLDER)));
        assert!(lines.concat().ends_with(&content(&archive)));
        assert_eq!(archive.coverage().unwrap().lacks(&[SpanV1 { first: 2, last: 800 }]), []);
    }
}
