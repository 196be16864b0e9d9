//! The sync journal: the blocks that a copy has received since its last checkpoint.
//!
//! A journal starts with the copy's current checkpoint and ends with a seal, which holds the next checkpoint and a
//! checksum of all block runs. Flushing the seal commits the new checkpoint, because the journal can be replayed after
//! a power failure. A journal is valid only while the copy's metadata refers to its starting checkpoint, so it becomes
//! obsolete once applied.
//!
//! The next sync overwrites the same file from the start, so no new disk space is allocated unless the file grows. Data
//! after the seal is ignored.
//!
//! A large journal is freed while it is applied, so that new data does not need its space twice. The file `applying`
//! then replaces the seal, and records where to resume.

use std::io;
use std::sync::Arc;

use fabric::{Digest, records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use super::blocks::BLOCK;
use super::decision;
use super::dir::VolumeDir;
use super::files::{BlockFile, OpenMode};
use super::image::{CHUNK_BLOCKS, write_blocks};
use super::messages::{BlockRunV1, CommitAckV1, CommitV1, PrepareV1, Stamp, StampV1};
use super::writeback::{Writeback, start_writeback};

const JOURNAL_FILE: &str = "round";
const PROGRESS_FILE: &str = "applying";
/// Sentinel block number that marks the starting checkpoint.
const SINCE: u64 = u64::MAX - 1;
/// Sentinel block number that marks the seal.
const SEAL: u64 = u64::MAX;
/// Maximum payload of a `SINCE` or `SEAL` entry.
const MARKER_BYTES_MAX: u64 = 4096;
/// A journal file larger than this is truncated before the next sync reuses it.
const REUSE_BYTES_MAX: u64 = 64 << 20;
const BUFFER_BYTES: usize = 1 << 20;
/// The default for the bytes of a journal that are applied, and then freed, in one step.
pub(crate) const STEP_BYTES: u64 = 16 << 20;

/// Permits freeing the journal that starts at `since`, and records the progress of that.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
struct ApplyProgressV1 {
    since: StampV1,
    step_bytes: u64,
    /// Set once a part of the journal may be gone.
    commit: Option<CommitV1>,
    /// The entries before this offset are durable in the image.
    offset: u64,
}

records!(ApplyProgressV1 = (1051, 1));

fn read_progress(dir: &VolumeDir, since: Option<Stamp>) -> io::Result<Option<ApplyProgressV1>> {
    match dir.read::<ApplyProgressV1>(PROGRESS_FILE) {
        // A partly applied image is newer than its metadata, so its next sync compares it in full.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => Ok(read?.filter(|progress| Some(progress.since) == since)),
    }
}

/// Makes [`apply`] free the journal that starts at `since`, in steps of this size.
pub(crate) fn free_while_applying(dir: &VolumeDir, since: Stamp, step_bytes: u64) -> io::Result<()> {
    dir.write(PROGRESS_FILE, &ApplyProgressV1 { since, step_bytes, commit: None, offset: 0 })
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
    file: Arc<dyn BlockFile>,
    /// Entries that are not written yet, and their offset.
    buffer: Vec<u8>,
    offset: u64,
    sum: Checksum,
    /// The starting checkpoint, until the first entry is written. Written alone, it would make the previous sync's runs
    /// and seal valid again.
    unwritten_since: Option<Stamp>,
    writeback: Writeback,
}

impl Journal {
    /// Creates the journal for a copy at checkpoint `since`.
    pub(crate) fn begin(dir: &VolumeDir, since: Stamp) -> io::Result<Self> {
        let file = dir.open(JOURNAL_FILE, OpenMode::Create)?;
        file.resize(0)?;
        let (sum, writeback) = Default::default();
        Ok(Journal { file, buffer: Vec::new(), offset: 0, sum, unwritten_since: Some(since), writeback })
    }

    fn write_since(&mut self) {
        if let Some(stamp) = self.unwritten_since.take() {
            let payload = wire::encode(&CommitAckV1 { stamp });
            self.append([SINCE, payload.len() as u64], &payload);
        }
    }

    fn append(&mut self, header: [u64; 2], payload: &[u8]) {
        self.buffer.extend_from_slice(header.map(u64::to_le_bytes).as_flattened());
        self.buffer.extend_from_slice(payload);
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        self.file.write_from(&self.buffer, self.offset)?;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Adds some blocks whose digest was verified; without `bytes` they are zeros.
    pub(crate) fn add(&mut self, run: &BlockRunV1, bytes: Option<&[u8]>) -> io::Result<()> {
        self.write_since();
        self.sum.add(run.first, run.count, &run.digest);
        let count_and_zero_flag = u64::from(run.count) | (u64::from(bytes.is_none()) << 32);
        self.append([run.first, count_and_zero_flag], bytes.unwrap_or_default());
        if self.buffer.len() >= BUFFER_BYTES {
            self.write_buffer()?;
        }
        if self.writeback.is_due(bytes) { start_writeback(&*self.file) } else { Ok(()) }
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
        self.write_since();
        let payload = [&self.sum.get()[..], record].concat();
        self.append([SEAL, payload.len() as u64], &payload);
        self.write_buffer()?;
        self.file.sync_content()
    }

    /// Restarts the journal, after the copy's metadata has advanced to `since`.
    pub(crate) fn restart(&mut self, since: Stamp) -> io::Result<()> {
        (self.sum, self.unwritten_since, self.offset) = (Checksum::default(), Some(since), 0);
        if self.file.length()? > REUSE_BYTES_MAX { self.file.resize(0) } else { Ok(()) }
    }
}

/// Removes the journal and the volume's link to the set commit record.
pub(crate) fn remove(dir: &VolumeDir) -> io::Result<()> {
    dir.remove(JOURNAL_FILE)?;
    dir.remove(PROGRESS_FILE)?;
    decision::remove(dir)
}

/// Consecutive blocks; without `bytes` they are zeros.
pub(crate) struct Run {
    pub first: u64,
    pub count: u32,
    pub bytes: Option<Vec<u8>>,
}

enum Entry {
    Run(Run),
    Since(Vec<u8>),
    Seal(Vec<u8>),
}

/// Reads the entries of a journal.
struct Entries {
    file: Arc<dyn BlockFile>,
    offset: u64,
}

impl Entries {
    fn open(dir: &VolumeDir) -> io::Result<Option<Self>> {
        Ok(fabric::if_found(dir.open(JOURNAL_FILE, OpenMode::Write))?.map(|file| Entries { file, offset: 0 }))
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.file.read_into(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    /// The next runs, of about `bytes` in total. Empty after the last. Zeros count too, since the blocks that they replace
    /// may have to be saved.
    fn next_step(&mut self, bytes: u64) -> io::Result<Vec<Run>> {
        let (mut runs, mut total) = (Vec::new(), 0);
        while total < bytes || runs.is_empty() {
            let offset = self.offset;
            match self.next()? {
                Some(Entry::Run(run)) => {
                    total += u64::from(run.count) * BLOCK;
                    runs.push(run);
                }
                Some(Entry::Since(_)) => {}
                Some(Entry::Seal(_)) | None => {
                    self.offset = offset;
                    break;
                }
            }
        }
        Ok(runs)
    }

    /// The next entry; `None` at the end or at invalid data.
    fn next(&mut self) -> io::Result<Option<Entry>> {
        match self.read() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read,
        }
    }

    fn read(&mut self) -> io::Result<Option<Entry>> {
        let mut header = [[0; 8]; 2];
        self.read_exact(header.as_flattened_mut())?;
        let [first, rest] = header.map(u64::from_le_bytes);
        if first >= SINCE {
            let mut payload = vec![0; rest.min(MARKER_BYTES_MAX) as usize];
            self.read_exact(&mut payload)?;
            return Ok(Some(if first == SINCE { Entry::Since(payload) } else { Entry::Seal(payload) }));
        }
        let (count, zeros) = (rest as u32, rest >> 32 != 0);
        if !(1..=CHUNK_BLOCKS).contains(&u64::from(count)) {
            return Ok(None);
        }
        let mut bytes = vec![0; if zeros { 0 } else { count as usize * BLOCK as usize }];
        self.read_exact(&mut bytes)?;
        Ok(Some(Entry::Run(Run { first, count, bytes: (!zeros).then_some(bytes) })))
    }
}

/// The commit of a sealed journal that starts at checkpoint `since`, if there is one.
pub(crate) fn sealed_commit(dir: &VolumeDir, since: Option<Stamp>) -> io::Result<Option<CommitV1>> {
    if let Some(commit) = read_progress(dir, since)?.and_then(|progress| progress.commit) {
        return Ok(Some(commit));
    }
    let (Some(since), Some(mut entries)) = (since, Entries::open(dir)?) else { return Ok(None) };
    let Some(Entry::Since(before)) = entries.next()? else { return Ok(None) };
    if wire::decode(&before) != Ok(CommitAckV1 { stamp: since }) {
        return Ok(None);
    }
    let mut sum = Checksum::default();
    loop {
        match entries.next()? {
            Some(Entry::Run(Run { first, count, bytes })) => {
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

/// Applies the sealed journal that starts at `since` to the image, without a final flush. Idempotent.
///
/// `before_step` is called with the runs that are written next. It may write to `checksums`.
pub(crate) fn apply(
    dir: &VolumeDir,
    (image, checksums): (&dyn BlockFile, &dyn BlockFile),
    (since, commit): (Option<Stamp>, &CommitV1),
    mut before_step: impl FnMut(&[Run]) -> io::Result<()>,
) -> io::Result<()> {
    let entries = Entries::open(dir)?;
    // The daemon that sealed the journal may have been killed before it flushed it.
    entries.iter().try_for_each(|entries| entries.file.sync_content())?;
    if image.length()? < commit.size_bytes {
        image.resize(commit.size_bytes)?;
        // Flush the new length before a superblock with the new size is written. Otherwise the image might look
        // truncated after a crash.
        image.sync_content()?;
    }
    // A missing journal means that the sync had no changes.
    let Some(mut entries) = entries else { return Ok(()) };
    let (progress, mut writeback) = (read_progress(dir, since)?, Writeback::default());
    entries.offset = progress.map_or(0, |progress| progress.offset);
    loop {
        let (start, runs) = (entries.offset, entries.next_step(progress.map_or(STEP_BYTES, |it| it.step_bytes))?);
        if runs.is_empty() {
            return Ok(());
        }
        before_step(&runs)?;
        for Run { first, count, bytes } in runs {
            write_blocks(image, first, count, bytes.as_deref())?;
            if writeback.is_due(bytes.as_deref()) {
                start_writeback(image)?;
            }
        }
        if let Some(progress) = progress {
            let progress = ApplyProgressV1 { commit: Some(*commit), offset: entries.offset, ..progress };
            dir.write_with(PROGRESS_FILE, &progress, &[image, checksums])?;
            let from = start - start % BLOCK;
            entries.file.punch_hole(from, entries.offset - from)?;
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "inspects a volume's files")]
mod tests {
    use std::fs::File;

    use super::*;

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
        let dir = VolumeDir::new(directory.path().to_owned());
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
        let dir = VolumeDir::new(directory.path().to_owned());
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
        journal.write_buffer().unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None);
        journal.seal(&CommitV1 { stamp: stamp(3), ..commit }).unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap().unwrap().stamp, stamp(3));
        let image = File::options().read(true).write(true).create_new(true).open(dir.file("image")).unwrap();
        apply(&dir, (&image, &image), (Some(stamp(2)), &commit), |_| Ok(())).unwrap();
        let content = std::fs::read(dir.file("image")).unwrap();
        assert_eq!((content.len(), content[9 * BLOCK as usize], content[0]), (1 << 20, 8, 0));

        // Simulate disk corruption inside a block run.
        let damaged = File::options().write(true).open(dir.file(JOURNAL_FILE)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&damaged, &[0; 8], 2000).unwrap();
        assert_eq!(sealed_commit(&dir, Some(stamp(2))).unwrap(), None);
    }
}
