//! Receives a volume copy from its primary.
//!
//! A complete copy stays complete if the primary, the stream or this node fails: received blocks go to a journal file
//! first, and are committed atomically (see `journal`). Until there is a complete copy, blocks are written directly to
//! the image.
//!
//! A checkpoint is acknowledged as soon as it is durable. The blocks are applied to the image afterwards, since a
//! moving machine is down until its destination has acknowledged.

use std::io;
use std::sync::Arc;

use fabric::Digest;

use super::blocks::{BLOCK, BlockSet};
use super::checksums::{CheckChunksV1, CheckedChunksV1, Checksums};
use super::damage::prepare_for_copy;
use super::dir::{COMMIT, EARLIER_WANTED, IMAGE, VolumeDir};
use super::earlier::Earlier;
use super::files::{BlockFile, OpenMode};
use super::image::{CHUNK_BLOCKS, Image, block_hashes, write_blocks};
use super::journal::{self, Journal, Run};
use super::messages::{
    BlockRunV1, CommitV1, CompareRequestV1, DescribeRequestV1, DescribeResponseV1, Stamp, VolumeMeta,
};
use super::past::Past;
use super::writeback::{Writeback, start_writeback};
use super::{decision, recent};

/// Maximum chunks in a description.
pub(crate) const DESCRIBED_CHUNKS_MAX: usize = 32;
/// Maximum chunks in a description without hashes, which needs no reading.
const LISTED_CHUNKS_MAX: usize = 128;
/// The journal may hold twice its number of distinct blocks, plus this many (1 GiB). Duplicates arise because a busy
/// volume sends the same blocks repeatedly before the next checkpoint.
const WASTED_BLOCKS_MAX: u64 = 262_144;

#[derive(Debug)]
pub(crate) struct IncomingCopy {
    dir: VolumeDir,
    meta: VolumeMeta,
    image: Arc<dyn BlockFile>,
    writeback: Writeback,
    /// The image, opened for reading.
    reader: Image,
    checksums: Checksums,
    /// Blocks received since a complete copy's last checkpoint.
    journal: Option<Journal>,
    /// The checkpoint that is complete in the journal, but not yet applied to the image.
    sealed: Option<CommitV1>,
    /// The blocks in `journal`.
    staged: BlockSet,
    /// Number of received blocks, counting those that were sent again.
    received_blocks: u64,
    /// Cached limit for `received_blocks`. Once exceeded, it is recomputed from the number of distinct blocks.
    received_max: u64,
    /// Additional disk space that the image needs for the received blocks.
    reserved_bytes: u64,
    /// The step in which a larger journal is freed while it is applied; `None` frees it at the end.
    step_bytes: Option<u64>,
    keeps_earlier: bool,
    /// Older content of the volume, from which an incomplete copy fills its holes before they are compared.
    seed: Option<Image>,
}

/// Like [`replay`], and also removes the journal.
pub(crate) fn recover(dir: &VolumeDir) -> io::Result<()> {
    replay(dir)?;
    journal::remove(dir)
}

/// Completes an interrupted update of a complete copy; the journal is obsolete afterwards. A damaged copy is left
/// unchanged. After an error the content must not be used.
pub(crate) fn replay(dir: &VolumeDir) -> io::Result<()> {
    if dir.structural_damage()?.is_some() {
        return Ok(());
    }
    let commit = match dir.read::<CommitV1>(COMMIT)? {
        Some(commit) => Some(commit),
        None => journal::sealed_commit(dir, dir.meta()?.stamp)?,
    };
    if let Some(commit) = commit {
        let (image, since) = (dir.open(IMAGE, OpenMode::Write)?, dir.meta()?.stamp);
        // A killed daemon may have extended the image without flushing its length.
        image.sync_content()?;
        apply_journal(dir, &*image, &mut Checksums::open(dir, since)?, (since, &commit))?;
        dir.remove(COMMIT)?;
    }
    Ok(())
}

/// Applies a sealed journal to an image.
fn apply_journal(
    dir: &VolumeDir,
    image: &dyn BlockFile,
    checksums: &mut Checksums,
    (since, commit): (Option<Stamp>, &CommitV1),
) -> io::Result<()> {
    let (earlier, reader, mut written) = (Earlier::find(dir)?, dir.image()?, recent::Runs::default());
    let mut past = Past::before_sync(dir, since, commit.stamp)?;
    journal::apply(dir, (image, &*checksums.file), (since, commit), |runs: &[Run]| {
        let ranges = || runs.iter().map(|run| (run.first, u64::from(run.count)));
        earlier.iter().try_for_each(|earlier| earlier.save(&reader, ranges()))?;
        past.iter_mut().try_for_each(|past| past.save(&reader, &Vec::from_iter(ranges())))?;
        written.extend(ranges());
        runs.iter().try_for_each(|run| checksums.record(run.first, run.count, run.bytes.as_deref()))
    })?;
    checksums.advance(commit.stamp)?;
    dir.flush_with_meta(VolumeMeta { epoch: commit.stamp.epoch, stamp: Some(commit.stamp) }, image)?;
    written.save(dir);
    Ok(())
}

impl IncomingCopy {
    /// Opens the copy in a volume's directory; creates an empty one if there is none. A damaged copy counts as incomplete,
    /// and is compared completely.
    pub(crate) fn open(dir: VolumeDir) -> io::Result<Self> {
        dir.create_dir()?;
        // A killed daemon may have replaced the metadata without flushing the directory.
        dir.sync()?;
        let damage = dir.structural_damage()?;
        if let Some(damage) = &damage {
            tracing::warn!(volume = %dir.0.display(), damage, "rebuilding a corrupt volume copy");
        }
        if damage.is_some() || !dir.has(IMAGE)? {
            // Stale metadata would misdescribe the new content.
            dir.set_meta(VolumeMeta::default())?;
            dir.remove(COMMIT)?;
            journal::remove(&dir)?;
        }
        recover(&dir)?;
        prepare_for_copy(&dir)?;
        let image = dir.open(IMAGE, OpenMode::Create)?;
        image.host_file().into_iter().for_each(super::btrfs::disable_checksums);
        let (meta, reader) = (VolumeMeta { stamp: dir.checkpoint()?, ..dir.meta()? }, dir.image()?);
        if meta.stamp.is_none() {
            dir.remove_earlier()?;
            // The rest of a truncated block would escape the comparison.
            let length = image.length()?;
            if length % BLOCK != 0 {
                image.resize(length - length % BLOCK)?;
            }
        }
        let earlier = Earlier::find(&dir)?;
        // A killed daemon may have written the header without flushing it.
        earlier.iter().try_for_each(Earlier::sync)?;
        let keeps_earlier = earlier.is_some();
        let (journal, sealed, staged) = (None, None, BlockSet::default());
        let checksums = Checksums::open(&dir, meta.stamp)?;
        Ok(IncomingCopy {
            dir,
            meta,
            image,
            writeback: Writeback::default(),
            reader,
            checksums,
            journal,
            sealed,
            staged,
            received_blocks: 0,
            received_max: WASTED_BLOCKS_MAX,
            reserved_bytes: 0,
            step_bytes: None,
            keeps_earlier,
            seed: None,
        })
    }

    /// The checkpoint of this copy, if it is complete.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        self.meta.stamp
    }

    /// Disk space needed to apply the journal to the image. It must be free before more blocks are accepted; otherwise
    /// a committed journal could never be applied, and would leave the disk full.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        // A step may exceed its size by one run, and is freed only after it is written.
        self.reserved_bytes.min(self.step_bytes.map_or(u64::MAX, |step| 2 * step))
    }

    /// Lets a journal with more than `step_bytes` of new data be freed while it is applied.
    pub(crate) fn free_journal_in_steps(&mut self, step_bytes: u64) {
        if self.reserved_bytes == 0 {
            self.step_bytes = Some(step_bytes);
        }
    }

    /// Starts or stops keeping the present checkpoint recoverable. One that is kept already stays.
    pub(crate) fn keep_earlier(&mut self, keeps: bool) -> io::Result<()> {
        match self.meta.stamp.filter(|_| keeps) {
            Some(_) if self.keeps_earlier => {}
            Some(stamp) => Earlier::begin(&self.dir, stamp, self.image.length()?)?,
            None => self.dir.remove_earlier()?,
        }
        self.keeps_earlier = keeps && self.meta.stamp.is_some();
        Ok(())
    }

    /// Marks the earlier checkpoint for retention. Returns whether there is one.
    pub(crate) fn request_retention(&mut self) -> io::Result<bool> {
        if self.keeps_earlier {
            self.dir.open(EARLIER_WANTED, OpenMode::Create)?;
        }
        Ok(self.keeps_earlier)
    }

    /// Gives up the checkpoint, so that the following blocks need no journal. Does nothing once blocks have arrived.
    pub(crate) fn update_in_place(&mut self) -> io::Result<()> {
        if self.meta.stamp.is_some() && self.staged.is_empty() && !self.keeps_earlier {
            tracing::warn!(volume = %self.dir.0.display(), "updating a volume copy in place, because its disk has no space for a journal");
            self.mark_incomplete()?;
            self.journal = None;
            journal::remove(&self.dir)?;
        }
        Ok(())
    }

    pub(crate) fn set_seed(&mut self, seed: Option<Image>) {
        self.seed = seed.filter(|_| self.meta.stamp.is_none());
    }

    pub(crate) fn disk_usage(&self) -> u64 {
        self.dir.disk_usage()
    }

    /// Whether a description may use disk space.
    pub(crate) fn has_seed(&self) -> bool {
        self.seed.is_some()
    }

    /// Describes the next chunks that are not zeros.
    pub(crate) fn describe(&mut self, request: &DescribeRequestV1) -> io::Result<DescribeResponseV1> {
        let (mut chunks, mut next) = (Vec::new(), request.first);
        while chunks.len() < if request.with_hashes { DESCRIBED_CHUNKS_MAX } else { LISTED_CHUNKS_MAX } {
            // A seed that cannot be read only costs a transfer.
            let seeded = self.seed.as_ref().and_then(|seed| seed.next_data_chunk(next).ok()?);
            let found = [self.reader.next_data_chunk(next)?, self.staged.next_chunk(next), seeded];
            let Some(chunk) = found.into_iter().flatten().min().filter(|chunk| *chunk < request.end) else {
                return Ok(DescribeResponseV1 { end: request.end, chunks });
            };
            let is_hashed = request.with_hashes && !self.is_staged(chunk);
            chunks.push((chunk, if is_hashed { block_hashes(&self.read_or_seed(chunk)?) } else { Vec::new() }));
            next = chunk + 1;
        }
        Ok(DescribeResponseV1 { end: next, chunks })
    }

    /// The content of a chunk; empty if unknown.
    fn read_or_seed(&mut self, chunk: u64) -> io::Result<Vec<u8>> {
        let first = chunk * CHUNK_BLOCKS;
        let own = match self.reader.read_chunk(chunk) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => return Ok(Vec::new()),
            read => read?,
        };
        let is_seeded = own.is_none();
        let bytes = own.or_else(|| self.seed.as_ref()?.read_chunk(chunk).ok()?).unwrap_or_default();
        if self.meta.stamp.is_none() && !bytes.is_empty() {
            let run = BlockRunV1 { first, count: (bytes.len() as u64 / BLOCK) as u32, digest: Digest::default() };
            match is_seeded {
                true => self.store_run(&run, Some(&bytes))?,
                // The primary either confirms each block, or sends it.
                false => self.checksums.record(first, run.count, Some(&bytes))?,
            }
        }
        Ok(bytes)
    }

    /// Whether a block of this chunk was received since the last checkpoint.
    fn is_staged(&self, chunk: u64) -> bool {
        self.staged.chunk_bitmap(chunk * CHUNK_BLOCKS) != [0; 4]
    }

    /// Returns the compared chunks that differ locally.
    pub(crate) fn differing_chunks(&self, request: &CompareRequestV1) -> io::Result<Vec<u64>> {
        let local = self.reader.digests(request.first, request.digests.len() as u64)?;
        for (chunk, (local, expected)) in (request.first..).zip(local.iter().zip(&request.digests)) {
            if local == expected {
                self.checksums.backfill(&self.reader, chunk, *expected)?;
            }
        }
        let zeros = Digest::default();
        let numbered = request.digests.iter().enumerate().map(|(at, digest)| (request.first + at as u64, at, digest));
        let differ = numbered.filter(|(chunk_index, at, digest)| {
            local.get(*at).unwrap_or(&zeros) != *digest || self.is_staged(*chunk_index)
        });
        Ok(differ.map(|(chunk_index, ..)| chunk_index).collect())
    }

    /// The digests of `chunks`; empty if the copy is incomplete or has received blocks since its last checkpoint.
    pub(crate) fn digests(&self, chunks: &[u64]) -> io::Result<Vec<Digest>> {
        if self.meta.stamp.is_none() || !self.staged.is_empty() {
            return Ok(Vec::new());
        }
        self.reader.chunk_digests(chunks)
    }

    /// Checks chunks against their checksums.
    pub(crate) fn check(&self, request: &CheckChunksV1) -> io::Result<CheckedChunksV1> {
        self.checksums.check(&self.reader, request)
    }

    /// Stores blocks; without `bytes` they are zeros.
    ///
    /// # Errors
    /// On a disk error, or when the journal grows too large: the copy must then restart from its last checkpoint.
    pub(crate) fn store_run(&mut self, run: &BlockRunV1, bytes: Option<&[u8]>) -> io::Result<()> {
        let Some(since) = self.meta.stamp else {
            self.mark_incomplete()?;
            self.checksums.record(run.first, run.count, bytes)?;
            let end_bytes = (run.first + u64::from(run.count)) * BLOCK;
            // XFS preallocates space after a write that extends a file, and the next hole would keep that.
            if bytes.is_some() && self.image.length()? < end_bytes {
                self.image.resize(end_bytes)?;
            }
            write_blocks(&*self.image, run.first, run.count, bytes)?;
            return if self.writeback.is_due(bytes) { start_writeback(&*self.image) } else { Ok(()) };
        };
        self.ensure_journal(since)?.add(run, bytes)?;
        let (first, end) = (run.first, run.first + u64::from(run.count));
        let new = self.staged.insert(first, end - first);
        if bytes.is_some() && (self.keeps_earlier || self.reader.has_hole(first * BLOCK, end * BLOCK)) {
            let reserved = self.reserved_bytes..self.reserved_bytes + new * BLOCK;
            self.reserved_bytes = reserved.end;
            if let Some(step_bytes) = self.step_bytes.filter(|step| reserved.contains(&(2 * step))) {
                journal::free_while_applying(&self.dir, since, step_bytes)?;
            }
        }
        self.received_blocks += u64::from(run.count);
        if self.received_blocks > self.received_max {
            self.received_max = WASTED_BLOCKS_MAX + 2 * self.staged.count();
        }
        if self.received_blocks > self.received_max {
            return Err(io::Error::other("the volume is changing faster than it can be copied"));
        }
        Ok(())
    }

    /// Resets the epoch to 0, so that no failover uses the image while it matches no checkpoint.
    fn mark_incomplete(&mut self) -> io::Result<()> {
        if self.meta.epoch != 0 {
            self.meta = VolumeMeta::default();
            self.dir.set_meta(self.meta)?;
        }
        Ok(())
    }

    /// Stores the received blocks durably, as the first phase of a volume set's two-phase commit. A copy without an
    /// earlier checkpoint stays incomplete until [`Self::commit_prepared`].
    pub(crate) fn prepare(&mut self, commit: &CommitV1) -> io::Result<()> {
        let Some(since) = self.meta.stamp else { return self.mark_incomplete() };
        if let Some(damage) = self.dir.structural_damage()? {
            return Err(io::Error::other(format!("the copy is corrupt: {damage}")));
        }
        self.ensure_journal(since)?.prepare(commit)
    }

    /// Like [`Self::commit`], for a prepared checkpoint. Fails if the set was not committed.
    pub(crate) fn commit_prepared(&mut self, commit: &CommitV1) -> io::Result<()> {
        if !decision::is_committed(&self.dir, commit.stamp)? {
            return Err(io::Error::other(
                "sync stopped because another volume in the same placement group did not finish syncing",
            ));
        }
        if self.meta.stamp.is_none() {
            return self.commit(commit);
        }
        self.sealed = Some(*commit);
        Ok(())
    }

    fn ensure_journal(&mut self, since: Stamp) -> io::Result<&mut Journal> {
        match &mut self.journal {
            Some(journal) => Ok(journal),
            none => Ok(none.insert(Journal::begin(&self.dir, since)?)),
        }
    }

    /// Durably commits a checkpoint with the blocks received since the last one. [`Self::apply`] must follow. After an
    /// error the copy is at either the old or the new checkpoint.
    pub(crate) fn commit(&mut self, commit: &CommitV1) -> io::Result<()> {
        if let Some(since) = self.meta.stamp {
            if self.dir.structural_damage()?.is_some() {
                return Err(io::Error::other("this node's copy of the volume was corrupted while it was being synced"));
            }
            self.ensure_journal(since)?.seal(commit)?;
            self.sealed = Some(*commit);
            return Ok(());
        }
        if self.image.length()? < commit.size_bytes {
            self.image.resize(commit.size_bytes)?;
        }
        self.seed = None;
        self.meta = VolumeMeta { epoch: commit.stamp.epoch, stamp: Some(commit.stamp) };
        self.checksums.advance(commit.stamp)?;
        self.dir.flush_with_meta(self.meta, &*self.image)
    }

    /// Applies the committed journal to the image. If this fails, the journal is replayed when the copy is next used.
    pub(crate) fn apply(&mut self) -> io::Result<()> {
        let Some(commit) = self.sealed.take() else { return Ok(()) };
        apply_journal(&self.dir, &*self.image, &mut self.checksums, (self.meta.stamp, &commit))?;
        (self.staged, self.received_blocks, self.received_max, self.reserved_bytes) =
            (BlockSet::default(), 0, WASTED_BLOCKS_MAX, 0);
        self.meta = self.dir.meta()?;
        self.journal.as_mut().map_or(Ok(()), |journal| journal.restart(commit.stamp))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "damages a volume's files")]
mod tests {
    use std::fs::OpenOptions;

    use super::super::superblock;
    use super::*;

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 3, at_ms: nonce * 1_000, nonce }
    }

    fn block_run(first: u64, bytes: Option<&[u8]>) -> BlockRunV1 {
        BlockRunV1 { first, count: 1, digest: bytes.map_or_else(Digest::default, Digest::of) }
    }

    /// A complete copy of a volume with a file system of 1 MiB.
    fn complete_copy(dir: &VolumeDir) -> IncomingCopy {
        let mut copy = IncomingCopy::open(dir.clone()).unwrap();
        let head = superblock::fake(1 << 20);
        copy.store_run(&block_run(0, Some(&head)), Some(&head)).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(1), size_bytes: 1 << 20 }).unwrap();
        copy
    }

    fn first_byte_of(dir: &VolumeDir, block: u64) -> u8 {
        Image::open(&dir.file(IMAGE)).unwrap().read(block, 1).unwrap()[0]
    }

    #[test]
    fn complete_copy_advances_between_checkpoints() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        let mut copy = IncomingCopy::open(dir.clone()).unwrap();
        assert_eq!(copy.stamp(), None);
        let block = |byte: u8| vec![byte; BLOCK as usize];
        let head = superblock::fake(2 << 20);
        copy.store_run(&block_run(0, Some(&head)), Some(&head)).unwrap();
        copy.store_run(&block_run(1, Some(&block(1))), Some(&block(1))).unwrap();
        copy.store_run(&block_run(300, Some(&block(2))), Some(&block(2))).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(1), size_bytes: 2 << 20 }).unwrap();
        assert_eq!((copy.stamp(), first_byte_of(&dir, 1)), (Some(stamp(1)), 1));

        // Later blocks go to the journal, and are discarded unless a checkpoint commits them.
        copy.store_run(&block_run(1, Some(&block(9))), Some(&block(9))).unwrap();
        let same = CompareRequestV1 { first: 0, digests: copy.reader.digests(0, 2).unwrap() };
        assert_eq!(
            copy.differing_chunks(&same).unwrap(),
            [0],
            "its present content is not told by what is in its place"
        );
        drop(copy);
        let mut copy = IncomingCopy::open(dir.clone()).unwrap();
        assert_eq!((copy.stamp(), first_byte_of(&dir, 1)), (Some(stamp(1)), 1));
        assert_eq!(copy.differing_chunks(&same).unwrap(), Vec::<u64>::new());

        copy.store_run(&block_run(1, None), None).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 2 << 20 }).unwrap();
        copy.apply().unwrap();
        assert_eq!((copy.stamp(), first_byte_of(&dir, 1), first_byte_of(&dir, 300)), (Some(stamp(2)), 0, 2));

        // The next sync may contain no changes.
        copy.commit(&CommitV1 { stamp: stamp(3), size_bytes: 2 << 20 }).unwrap();
        drop(copy);
        assert_eq!((IncomingCopy::open(dir.clone()).unwrap().stamp(), first_byte_of(&dir, 300)), (Some(stamp(3)), 2));
    }

    #[test]
    fn repeated_blocks_do_not_fill_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = complete_copy(&VolumeDir::new(directory.path().join("v")));
        let repeated = BlockRunV1 { first: 0, count: CHUNK_BLOCKS as u32, digest: Digest::default() };
        let times = WASTED_BLOCKS_MAX / CHUNK_BLOCKS + 2;
        assert!(
            (0..times).all(|_| copy.store_run(&repeated, None).is_ok()) && copy.store_run(&repeated, None).is_err()
        );
    }

    #[test]
    fn space_is_reserved_for_journaled_blocks() {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = complete_copy(&VolumeDir::new(directory.path().join("v")));
        let bytes = vec![7; BLOCK as usize];
        // The volume has grown, and its machine writes to the new part repeatedly.
        (0..2).for_each(|_| copy.store_run(&block_run(300, Some(&bytes)), Some(&bytes)).unwrap());
        assert_eq!(copy.reserved_bytes(), BLOCK);
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 2 << 20 }).unwrap();
        copy.apply().unwrap();
        assert_eq!(copy.reserved_bytes(), 0);
    }

    #[test]
    fn sealed_journal_is_replayed_after_a_power_cut() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        let mut copy = complete_copy(&dir);
        let (head, bytes) = (superblock::fake(1 << 20), vec![7; BLOCK as usize]);
        copy.store_run(&block_run(0, Some(&head)), Some(&head)).unwrap();
        copy.store_run(&block_run(3, Some(&bytes)), Some(&bytes)).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
        drop(copy);
        assert_eq!(first_byte_of(&dir, 3), 0, "the image is as it was");
        // The power failed while the superblock was being written.
        let image = OpenOptions::new().write(true).open(dir.file(IMAGE)).unwrap();
        write_blocks(&image, 0, 1, Some(&bytes)).unwrap();
        assert_eq!(IncomingCopy::open(dir.clone()).unwrap().stamp(), Some(stamp(2)));
        assert_eq!(first_byte_of(&dir, 3), 7);

        // Recovery also works with the files of version 0.3.
        let journal = [&5u64.to_le_bytes()[..], &1u64.to_le_bytes(), &bytes].concat();
        std::fs::write(dir.file("round"), journal).unwrap();
        dir.write(COMMIT, &CommitV1 { stamp: stamp(3), size_bytes: 1 << 20 }).unwrap();
        assert_eq!(IncomingCopy::open(dir.clone()).unwrap().stamp(), Some(stamp(3)));
        assert_eq!((first_byte_of(&dir, 5), dir.file(COMMIT).exists()), (7, false));
    }

    #[test]
    fn damaged_copy_counts_as_incomplete() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        for damage in ["cut off", "without its note", "cut off while a round was put into it"] {
            drop(complete_copy(&dir));
            if damage.contains("note") {
                std::fs::write(dir.file("note"), b"SMRT").unwrap();
            } else {
                OpenOptions::new().write(true).open(dir.file(IMAGE)).unwrap().set_len(16 << 10).unwrap();
            }
            if damage.contains("round") {
                dir.write(COMMIT, &CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
            }
            recover(&dir).unwrap();
            assert_eq!(dir.meta().unwrap(), VolumeMeta::default(), "{damage}");
            let copy = IncomingCopy::open(dir.clone()).unwrap();
            assert_eq!(copy.stamp(), None, "{damage}");
            let length = std::fs::metadata(dir.file(IMAGE)).unwrap().len();
            assert_eq!(length == 16 << 10, !damage.contains("note"), "{damage}: nothing is filled with zeros");
        }
    }

    #[test]
    fn copy_that_was_cut_within_a_block_keeps_none_of_that_block() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        drop(complete_copy(&dir));
        let image = OpenOptions::new().write(true).open(dir.file(IMAGE)).unwrap();
        write_blocks(&image, 4, 1, Some(&[7; BLOCK as usize])).unwrap();
        image.set_len(4 * BLOCK + 100).unwrap();
        IncomingCopy::open(dir.clone()).unwrap().commit(&CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
        assert_eq!(first_byte_of(&dir, 4), 0);
    }

    #[test]
    fn content_being_replaced_has_no_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        dir.create_dir().unwrap();
        dir.set_meta(VolumeMeta { epoch: 5, stamp: None }).unwrap();
        let mut copy = IncomingCopy::open(dir.clone()).unwrap();
        copy.store_run(&block_run(0, None), None).unwrap();
        assert_eq!(dir.meta().unwrap(), VolumeMeta::default());
    }
}
