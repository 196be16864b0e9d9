//! The sync journal: the blocks that a copy has received since its last checkpoint.
//!
//! A journal starts with the copy's current checkpoint and ends with a seal, which holds the next checkpoint and a
//! checksum of all block runs. Flushing the seal commits the new checkpoint, because the journal can be replayed after
//! a power failure. A journal is valid only while the copy's metadata refers to its starting checkpoint, so it becomes
//! obsolete once applied.
//!
//! The next sync overwrites the same file from the start, so no new disk space is allocated unless the file grows. Data
//! after the seal is ignored.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;

use fabric::{Digest, wire};

use super::blocks::BLOCK;
use super::decision;
use super::dir::VolumeDir;
use super::image::CHUNK_BLOCKS;
use super::messages::{BlockRunV1, CommitAckV1, CommitV1, PrepareV1, Stamp};
use super::writeback::Writeback;
use crate::tree::write::{punch_hole, write_sparsely};

const JOURNAL_FILE: &str = "round";
/// Sentinel block number that marks the starting checkpoint.
const SINCE: u64 = u64::MAX - 1;
/// Sentinel block number that marks the seal.
const SEAL: u64 = u64::MAX;
/// Maximum payload of a `SINCE` or `SEAL` entry.
const MARKER_BYTES_MAX: u64 = 4096;
/// A journal file larger than this is truncated before the next sync reuses it.
const REUSE_BYTES_MAX: u64 = 64 << 20;
const BUFFER_BYTES: usize = 1 << 20;

/// Writes some blocks of a volume; without `bytes` they are zeros.
pub(crate) fn write_blocks(image: &File, first: u64, count: u32, bytes: Option<&[u8]>) -> io::Result<()> {
    match bytes {
        Some(bytes) => write_sparsely(image, first * BLOCK, bytes),
        None => punch_hole(image, first * BLOCK, count as usize * BLOCK as usize),
    }
}

/// A checksum of all block runs in the journal.
#[derive(Debug, Default)]
struct Checksum(blake3::Hasher);

impl Checksum {
    fn add(&mut self, first: u64, count: u32, digest: &Digest) {
        self.0.update(&first.to_le_bytes()).update(&count.to_le_bytes()).update(&digest.0);
    }

    fn get(&self) -> [u8; 32] {
        *self.0.finalize().as_bytes()
    }
}

/// A journal that is being written.
#[derive(Debug)]
pub(crate) struct Journal {
    file: BufWriter<File>,
    sum: Checksum,
    /// The starting checkpoint, until the first entry is written. Written alone, it would make the previous sync's runs
    /// and seal valid again.
    unwritten_since: Option<Stamp>,
    writeback: Writeback,
}

impl Journal {
    /// Creates the journal for a copy at checkpoint `since`.
    pub(crate) fn begin(dir: &VolumeDir, since: Stamp) -> io::Result<Self> {
        let path = dir.file(JOURNAL_FILE);
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Journal { file, sum: Checksum::default(), unwritten_since: Some(since), writeback: Writeback::default() })
    }

    fn write_since(&mut self) -> io::Result<()> {
        let Some(stamp) = self.unwritten_since.take() else { return Ok(()) };
        self.write_marker(SINCE, &wire::encode(&CommitAckV1 { stamp }))
    }

    fn write_marker(&mut self, tag: u64, payload: &[u8]) -> io::Result<()> {
        self.file.write_all(&tag.to_le_bytes())?;
        self.file.write_all(&(payload.len() as u64).to_le_bytes())?;
        self.file.write_all(payload)
    }

    /// Adds some blocks whose digest was verified; without `bytes` they are zeros.
    pub(crate) fn add(&mut self, run: &BlockRunV1, bytes: Option<&[u8]>) -> io::Result<()> {
        self.write_since()?;
        self.sum.add(run.first, run.count, &run.digest);
        let count_and_zero_flag = u64::from(run.count) | (u64::from(bytes.is_none()) << 32);
        self.file.write_all(&run.first.to_le_bytes())?;
        self.file.write_all(&count_and_zero_flag.to_le_bytes())?;
        self.file.write_all(bytes.unwrap_or_default())?;
        self.writeback.record(self.file.get_ref(), bytes)
    }

    /// Durably seals the journal, which commits the checkpoint of `commit`.
    pub(crate) fn seal(&mut self, commit: &CommitV1) -> io::Result<()> {
        self.seal_with(&wire::encode(commit))
    }

    /// Like [`Journal::seal`], but takes effect only once the volume set's decision is recorded.
    pub(crate) fn prepare(&mut self, commit: &CommitV1) -> io::Result<()> {
        self.seal_with(&wire::encode(&PrepareV1 { commit: *commit }))
    }

    fn seal_with(&mut self, record: &[u8]) -> io::Result<()> {
        self.write_since()?;
        self.write_marker(SEAL, &[&self.sum.get()[..], record].concat())?;
        self.file.flush()?;
        self.file.get_ref().sync_data()
    }

    /// Restarts the journal, after the copy's metadata has advanced to `since`.
    pub(crate) fn restart(&mut self, since: Stamp) -> io::Result<()> {
        self.sum = Checksum::default();
        if self.file.get_ref().metadata()?.len() > REUSE_BYTES_MAX {
            self.file.get_ref().set_len(0)?;
        }
        self.unwritten_since = Some(since);
        self.file.rewind()
    }
}

/// Removes the journal and the volume's link to the set commit record.
pub(crate) fn remove(dir: &VolumeDir) -> io::Result<()> {
    dir.remove(JOURNAL_FILE)?;
    decision::remove(dir)
}

enum Entry {
    Run { first: u64, count: u32, bytes: Option<Vec<u8>> },
    Since(Vec<u8>),
    Seal(Vec<u8>),
}

/// Reads the entries of a journal.
struct Entries(BufReader<File>);

impl Entries {
    fn open(dir: &VolumeDir) -> io::Result<Option<Self>> {
        let Some(opened) = fabric::if_found(File::open(dir.file(JOURNAL_FILE)))? else { return Ok(None) };
        Ok(Some(Entries(BufReader::with_capacity(BUFFER_BYTES, opened))))
    }

    /// The next entry; `None` at the end or at invalid data.
    fn next(&mut self) -> io::Result<Option<Entry>> {
        match self.read() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read,
        }
    }

    fn read(&mut self) -> io::Result<Option<Entry>> {
        let (mut first, mut rest) = ([0; 8], [0; 8]);
        self.0.read_exact(&mut first)?;
        self.0.read_exact(&mut rest)?;
        let [first, rest] = [first, rest].map(u64::from_le_bytes);
        if first >= SINCE {
            let mut payload = vec![0; rest.min(MARKER_BYTES_MAX) as usize];
            self.0.read_exact(&mut payload)?;
            return Ok(Some(if first == SINCE { Entry::Since(payload) } else { Entry::Seal(payload) }));
        }
        let (count, zeros) = (rest as u32, rest >> 32 != 0);
        if u64::from(count) > CHUNK_BLOCKS {
            return Ok(None);
        }
        let mut bytes = vec![0; if zeros { 0 } else { count as usize * BLOCK as usize }];
        self.0.read_exact(&mut bytes)?;
        Ok(Some(Entry::Run { first, count, bytes: (!zeros).then_some(bytes) }))
    }
}

/// The commit of a sealed journal that starts at checkpoint `since`, if there is one.
pub(crate) fn sealed_commit(dir: &VolumeDir, since: Option<Stamp>) -> io::Result<Option<CommitV1>> {
    let (Some(since), Some(mut entries)) = (since, Entries::open(dir)?) else { return Ok(None) };
    let Some(Entry::Since(before)) = entries.next()? else { return Ok(None) };
    if wire::decode(&before) != Ok(CommitAckV1 { stamp: since }) {
        return Ok(None);
    }
    let mut sum = Checksum::default();
    loop {
        match entries.next()? {
            Some(Entry::Run { first, count, bytes }) => {
                sum.add(first, count, &bytes.as_deref().map_or_else(Digest::default, Digest::of));
            }
            Some(Entry::Seal(payload)) => {
                let Some(record) = payload.strip_prefix(&sum.get()) else { return Ok(None) };
                return match wire::decode::<PrepareV1>(record) {
                    Ok(PrepareV1 { commit }) => Ok(decision::is_committed(dir, commit.stamp)?.then_some(commit)),
                    Err(_) => Ok(wire::decode(record).ok()),
                };
            }
            Some(Entry::Since(_)) | None => return Ok(None),
        }
    }
}

/// Applies a sealed journal to the image, without flushing it. Idempotent.
pub(crate) fn apply(
    dir: &VolumeDir,
    image: &File,
    commit: &CommitV1,
    on_write: impl Fn(u64, u32, Option<&[u8]>) -> io::Result<()>,
) -> io::Result<()> {
    if image.metadata()?.len() < commit.size_bytes {
        image.set_len(commit.size_bytes)?;
        // Flush the new length before a superblock with the new size is written. Otherwise the image might look
        // truncated after a crash.
        image.sync_all()?;
    }
    // A missing journal means that the sync had no changes.
    let Some(mut entries) = Entries::open(dir)? else { return Ok(()) };
    let mut writeback = Writeback::default();
    loop {
        match entries.next()? {
            Some(Entry::Run { first, count, bytes }) => {
                write_blocks(image, first, count, bytes.as_deref())?;
                writeback.record(image, bytes.as_deref())?;
                on_write(first, count, bytes.as_deref())?;
            }
            Some(Entry::Since(_)) => {}
            Some(Entry::Seal(_)) | None => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::messages::StampV1;

    fn stamp(nonce: u64) -> Stamp {
        StampV1 { epoch: 3, at_ms: 0, nonce }
    }

    fn add(journal: &mut Journal, first: u64, byte: u8) {
        let bytes = vec![byte; BLOCK as usize];
        journal.add(&BlockRunV1 { first, count: 1, digest: Digest::of(&bytes) }, Some(&bytes)).unwrap();
    }

    #[test]
    fn applied_journal_is_not_replayed() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir(directory.path().to_owned());
        let mut journal = Journal::begin(&dir, stamp(1)).unwrap();
        add(&mut journal, 0, 7);
        journal.seal(&CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
        journal.restart(stamp(2)).unwrap();
        drop(journal);
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None);
    }

    #[test]
    fn only_a_sealed_journal_from_the_current_checkpoint_counts() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir(directory.path().to_owned());
        assert_eq!(sealed_commit(&dir, Some(stamp(1))).unwrap(), None);
        let mut journal = Journal::begin(&dir, stamp(1)).unwrap();
        (0..4).for_each(|block| add(&mut journal, block, 7));
        let commit = CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 };
        journal.seal(&commit).unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(1))).unwrap(), Some(commit));
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None, "it is in the image already");
        assert_eq!(sealed_commit(&dir, None).unwrap(), None, "a machine has written there");

        // The next journal is shorter and unsealed, so the tail of the previous one follows it.
        journal.restart(stamp(2)).unwrap();
        add(&mut journal, 9, 8);
        journal.file.flush().unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None);
        journal.seal(&CommitV1 { stamp: stamp(3), ..commit }).unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap().unwrap().stamp, stamp(3));
        let image = File::options().read(true).write(true).create_new(true).open(dir.file("image")).unwrap();
        apply(&dir, &image, &commit, |_, _, _| Ok(())).unwrap();
        let content = std::fs::read(dir.file("image")).unwrap();
        assert_eq!((content.len(), content[9 * BLOCK as usize], content[0]), (1 << 20, 8, 0));

        // Simulate disk corruption inside a block run.
        let damaged = File::options().write(true).open(dir.file(JOURNAL_FILE)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&damaged, &[0; 8], 2000).unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None);
    }
}
