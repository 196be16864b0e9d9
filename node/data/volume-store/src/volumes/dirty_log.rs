//! The dirty log: a volume's [`History`] in a file, so that it survives a daemon restart.
//!
//! Without the history, a primary has to compare the whole volume with each copy, and cannot tell a corrupted block from
//! a written one. Entries are not flushed, so the log is valid only until the host reboots. Its header counts the trace events
//! that it covers, so a log that missed any is rejected.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use super::blocks::{BLOCK, BlockSet};
use super::dir::{DIRTY, IMAGE, VolumeDir};
use super::history::{History, Pin, Reader};
use super::messages::Stamp;

const FORMAT: u64 = 1;
const HEADER_BYTES: u64 = 48;
/// A log is compacted when it reaches twice its size after the last compaction, plus this many bytes.
const SLACK_BYTES: u64 = 256 << 10;
/// Maximum log size. Replay loads the whole log into memory.
const BYTES_MAX: u64 = 256 << 20;
/// The cursor of a log whose volume has no device, and therefore gets no writes.
pub(crate) const DETACHED: u64 = u64::MAX;

// An entry is four words, of which the first is one of these tags.
const WRITTEN: u64 = 1;
const CHECKPOINT: u64 = 2;
const OVERFLOW: u64 = 3;
/// Versions before 0.6 read this as an overflow, so their first sync compares the volume.
const PIN: u64 = 4;

fn encode(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn read_words(file: &File, offset: u64, length: u64) -> io::Result<Vec<u64>> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

/// Extends a running checksum.
fn mix(sum: u64, word: u64) -> u64 {
    (sum ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
}

fn boot_id() -> io::Result<u64> {
    Ok(fs::read("/proc/sys/kernel/random/boot_id")?.into_iter().map(u64::from).fold(0, mix))
}

/// An open dirty log. Entries are buffered until [`DirtyLog::save`].
#[derive(Debug)]
pub(crate) struct DirtyLog {
    pub dir: VolumeDir,
    /// Minor number of the volume's loop device.
    pub device: u32,
    /// The number of trace events that had been read at the last save, or [`DETACHED`].
    pub cursor: u64,
    file: File,
    boot_id: u64,
    saved_bytes: u64,
    compacted_bytes: u64,
    checksum: u64,
    unsaved: Vec<u64>,
    /// Blocks that have an entry after the last checkpoint.
    logged: BlockSet,
}

impl DirtyLog {
    fn empty(dir: &VolumeDir, file: File) -> io::Result<Self> {
        Ok(DirtyLog {
            dir: dir.clone(),
            device: 0,
            cursor: DETACHED,
            file,
            boot_id: boot_id()?,
            saved_bytes: 0,
            compacted_bytes: 0,
            checksum: 0,
            unsaved: Vec::new(),
            logged: BlockSet::default(),
        })
    }

    /// Replaces the volume's log with an empty one.
    pub(crate) fn create(dir: &VolumeDir) -> io::Result<Self> {
        dir.remove(DIRTY)?;
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(dir.file(DIRTY))?;
        Self::empty(dir, file)
    }

    /// Opens the volume's log, if it has one from this boot.
    pub(crate) fn open(dir: &VolumeDir) -> Option<Self> {
        let file = OpenOptions::new().read(true).write(true).open(dir.file(DIRTY)).ok()?;
        let header = read_words(&file, 0, HEADER_BYTES).ok()?;
        let [FORMAT, boot_id, device, cursor, saved_bytes, checksum] = header[..] else { return None };
        let log = Self::empty(dir, file).ok().filter(|log| log.boot_id == boot_id && saved_bytes <= BYTES_MAX)?;
        Some(DirtyLog { device: device.try_into().ok()?, cursor, saved_bytes, checksum, ..log })
    }

    pub(crate) fn log_write(&mut self, first: u64, count: u64) {
        if self.logged.insert(first, count) > 0 {
            self.unsaved.extend([WRITTEN, first, count, 0]);
        }
    }

    /// Logs a write to each of these blocks.
    pub(crate) fn log_writes(&mut self, blocks: &BlockSet) {
        blocks.runs(u64::MAX).into_iter().for_each(|(first, count)| self.log_write(first, count));
    }

    /// Logs that trace events were lost.
    pub(crate) fn log_overflow(&mut self) {
        self.unsaved.extend([OVERFLOW, 0, 0, 0]);
    }

    pub(crate) fn log_checkpoint(&mut self, stamp: Stamp) {
        self.logged = BlockSet::default();
        self.unsaved.extend([CHECKPOINT, stamp.epoch, stamp.at_ms, stamp.nonce]);
    }

    pub(crate) fn log_pin(&mut self, (Reader(reader), [first, second]): Pin) {
        self.unsaved.extend([PIN, reader, first, second]);
    }

    /// Writes the buffered entries, then the header that makes them valid. The log must be dropped after an error.
    pub(crate) fn save(&mut self, cursor: u64) -> io::Result<()> {
        if self.unsaved.is_empty() && cursor == self.cursor {
            return Ok(());
        }
        let words = std::mem::take(&mut self.unsaved);
        self.file.write_all_at(&encode(&words), HEADER_BYTES + self.saved_bytes)?;
        self.saved_bytes += size_of_val(&words[..]) as u64;
        if self.saved_bytes > BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.checksum = words.into_iter().fold(self.checksum, mix);
        self.cursor = cursor;
        self.write_header()
    }

    fn write_header(&self) -> io::Result<()> {
        let header = [FORMAT, self.boot_id, self.device.into(), self.cursor, self.saved_bytes, self.checksum];
        self.file.write_all_at(&encode(&header), 0)
    }

    /// Rebuilds the history from the saved entries.
    pub(crate) fn replay(&self) -> io::Result<History> {
        let words = read_words(&self.file, HEADER_BYTES, self.saved_bytes)?;
        if words.iter().copied().fold(0, mix) != self.checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }
        let end = fs::metadata(self.dir.file(IMAGE))?.len() / BLOCK;
        let (mut history, mut written) = (History::default(), BlockSet::default());
        for entry in words.as_chunks().0 {
            match *entry {
                // Clamp to the image size: a larger file may have reused the loop device before this log was detached.
                [WRITTEN, first, count, _] => _ = written.insert(first, count.min(end.saturating_sub(first))),
                [CHECKPOINT, epoch, at_ms, nonce] => {
                    history.record_writes(Some(&std::mem::take(&mut written)));
                    history.add_checkpoint(Stamp { epoch, at_ms, nonce });
                }
                [PIN, reader, first, second] => history.pin((Reader(reader), [first, second])),
                _ => history.record_writes(None),
            }
        }
        history.record_writes(Some(&written));
        Ok(history)
    }

    /// Drops expired checkpoints from a log that has grown. A crash during compaction leaves a log that fails its
    /// checksum.
    pub(crate) fn compact(&mut self) -> io::Result<()> {
        if self.saved_bytes < 2 * self.compacted_bytes + SLACK_BYTES {
            return Ok(());
        }
        self.save(self.cursor)?;
        let history = self.replay()?;
        history.pins().iter().for_each(|pin| self.log_pin(*pin));
        for (stamp, blocks) in history.checkpoints() {
            self.log_checkpoint(*stamp);
            self.log_writes(blocks);
        }
        (self.saved_bytes, self.checksum) = (0, 0);
        self.write_header()?;
        self.save(self.cursor)?;
        self.compacted_bytes = self.saved_bytes;
        self.file.set_len(HEADER_BYTES + self.saved_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 1, at_ms: 0, nonce }
    }

    fn new_log() -> (tempfile::TempDir, DirtyLog) {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().to_owned());
        File::create(dir.file(IMAGE)).unwrap().set_len(1_000 * BLOCK).unwrap();
        (directory, DirtyLog::create(&dir).unwrap())
    }

    fn saved_since(log: &DirtyLog, nonce: u64) -> Option<Vec<(u64, u64)>> {
        Some(DirtyLog::open(&log.dir)?.replay().ok()?.since(stamp(nonce))?.runs(u64::MAX))
    }

    #[test]
    fn history_is_restored_unless_the_trace_overflowed() {
        let (_directory, mut log) = new_log();
        log.log_checkpoint(stamp(1));
        log.log_write(5, 2);
        log.log_checkpoint(stamp(2));
        log.log_write(5, 1);
        log.log_write(999, 50);
        log.save(7).unwrap();
        assert_eq!(saved_since(&log, 1).unwrap(), [(5, 2), (999, 1)]);
        assert_eq!(saved_since(&log, 2).unwrap(), [(5, 1), (999, 1)]);
        log.log_overflow();
        log.save(8).unwrap();
        assert_eq!(saved_since(&log, 2), None);
    }

    #[test]
    fn compaction_keeps_recent_checkpoints() {
        let (_directory, mut log) = new_log();
        for nonce in 0..5_000 {
            log.log_checkpoint(stamp(nonce));
            log.log_write(nonce % 1_000, 1);
        }
        log.save(1).unwrap();
        log.compact().unwrap();
        assert!(log.file.metadata().unwrap().len() < 1_000);
        assert_eq!(saved_since(&log, 4_997).unwrap(), [(997, 3)]);
    }

    #[test]
    fn damaged_logs_and_logs_of_another_boot_are_rejected() {
        for offset in [0, 8, 32, 40, HEADER_BYTES + 40] {
            let (_directory, mut log) = new_log();
            log.log_checkpoint(stamp(1));
            log.log_write(5, 2);
            log.save(1).unwrap();
            log.file.write_all_at(&[0x55; 8], offset).unwrap();
            assert_eq!(saved_since(&log, 1), None, "offset {offset}");
        }
    }
}
