//! Receives a copy of a volume from the volume's home.
//!
//! A complete copy stays complete when the home, the stream or this node fails: received blocks are first stored in a
//! separate file, and become a part of the copy all at once (`round`). As long as there is no complete copy, blocks are
//! written directly to the image.
//!
//! The home gets the confirmation of a moment as soon as a power failure cannot undo it. The blocks are put into the image
//! after that, since a machine that moves is down until its destination has confirmed.
#![expect(clippy::disallowed_methods, reason = "volumes are files of the host, below the seam of volumes")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use fabric::ids::Digest;

use super::blocks::{BLOCK, Blocks};
use super::checksums::{CheckChunksV1, CheckedChunksV1, Checksums};
use super::damage::prepare_for_copy;
use super::decision;
use super::image::{Image, PIECE};
use super::messages::{CommitV1, CompareV1, PartV1, Stamp, VolumeNote};
use super::place::{COMMIT, IMAGE, VolumeDir};
use super::round::{self, Round, write};

/// Received blocks that may have become useless, in addition to as many useful ones: 1 GiB. A volume that is written to
/// constantly sends the same blocks repeatedly before there is a new moment.
const VAIN_MAX: u64 = 262_144;

/// A copy that is being received.
#[derive(Debug)]
pub struct Incoming {
    place: VolumeDir,
    note: VolumeNote,
    image: File,
    /// The same file, opened for reading.
    reading: Image,
    checksums: Checksums,
    /// The blocks received since the last moment of a complete copy.
    round: Option<Round>,
    /// The moment whose blocks are complete, but not in the image yet.
    sealed: Option<CommitV1>,
    /// The set of blocks in `round`.
    staged: Blocks,
    /// Number of received blocks, counting those that were sent again.
    came: u64,
    /// The limit of `came`, after which it is compared with the number of useful blocks.
    allowed: u64,
    /// Further disk space that the image needs once it gets the received blocks, in bytes.
    owed: u64,
}

/// As [`finish`], and removes the file of received blocks.
///
/// # Errors
/// As those of [`finish`].
pub fn recover(place: &VolumeDir) -> io::Result<()> {
    finish(place)?;
    round::forget(place)
}

/// Completes an interrupted update of a complete copy. Afterwards the remains of the round have no meaning. A damaged copy
/// is left as it is.
///
/// # Errors
/// When the disk fails: then the content must not be used.
pub fn finish(place: &VolumeDir) -> io::Result<()> {
    if place.damage()?.is_some() {
        return Ok(());
    }
    let commit = match place.read::<CommitV1>(COMMIT)? {
        Some(commit) => Some(commit),
        None => round::sealed(place, place.note()?.stamp)?,
    };
    if let Some(commit) = commit {
        let image = OpenOptions::new().write(true).open(place.file(IMAGE))?;
        take(place, image, &mut Checksums::open(place, place.note()?.stamp)?, &commit)?;
        forget_commit(place)?;
    }
    Ok(())
}

fn forget_commit(place: &VolumeDir) -> io::Result<()> {
    match fs::remove_file(place.file(COMMIT)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Applies a complete round to an image.
fn take(place: &VolumeDir, image: File, checksums: &mut Checksums, commit: &CommitV1) -> io::Result<()> {
    round::apply(place, &image, commit, |first, count, bytes| checksums.record(first, count, bytes))?;
    checksums.advance(commit.stamp)?;
    place.set_note_of(VolumeNote { epoch: commit.stamp.epoch, stamp: Some(commit.stamp) }, image)
}

impl Incoming {
    /// Opens the copy in a volume's directory; creates an empty one if there is none. A damaged copy counts as incomplete,
    /// and is compared completely.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn open(place: VolumeDir) -> io::Result<Self> {
        place.make_dir()?;
        let damage = place.damage()?;
        if let Some(damage) = &damage {
            tracing::warn!(volume = %place.0.display(), damage, "the copy of a volume is damaged, and is made anew");
        }
        if damage.is_some() || !place.file(IMAGE).try_exists()? {
            // An old note would describe the new content wrongly.
            place.set_note(VolumeNote::default())?;
            forget_commit(&place)?;
            round::forget(&place)?;
        }
        recover(&place)?;
        prepare_for_copy(&place)?;
        let path = place.file(IMAGE);
        let image = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let (note, reading) = (VolumeNote { stamp: place.is_at()?, ..place.note()? }, Image::open(&path)?);
        let (round, sealed, staged) = (None, None, Blocks::default());
        let checksums = Checksums::open(&place, note.stamp)?;
        Ok(Incoming {
            place,
            note,
            image,
            reading,
            checksums,
            round,
            sealed,
            staged,
            came: 0,
            allowed: VAIN_MAX,
            owed: 0,
        })
    }

    /// The moment of which this is a complete copy.
    pub fn stamp(&self) -> Option<Stamp> {
        self.note.stamp
    }

    /// Disk space that must be free before further blocks are accepted, in bytes: a complete round that does not fit into
    /// the image would fill the disk permanently.
    pub fn owed(&self) -> u64 {
        self.owed
    }

    /// Whether a block of this piece was received since the last moment.
    fn is_staged(&self, piece: u64) -> bool {
        self.staged.bits(piece * PIECE) != [0; 4]
    }

    /// Returns those of the compared pieces that differ here.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn differing(&self, compared: &CompareV1) -> io::Result<Vec<u64>> {
        let own = self.reading.digests(compared.first, compared.digests.len() as u64)?;
        for (chunk, (own, expected)) in (compared.first..).zip(own.iter().zip(&compared.digests)) {
            if own == expected {
                self.checksums.backfill(&self.reading, chunk, *expected)?;
            }
        }
        let zeros = Digest::default();
        let numbered = compared.digests.iter().enumerate().map(|(at, digest)| (compared.first + at as u64, at, digest));
        let differ =
            numbered.filter(|(piece, at, digest)| own.get(*at).unwrap_or(&zeros) != *digest || self.is_staged(*piece));
        Ok(differ.map(|(piece, ..)| piece).collect())
    }

    /// The digests of some pieces; empty if the copy is incomplete, or blocks were received since its last moment.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn look(&self, pieces: &[u64]) -> io::Result<Vec<Digest>> {
        if self.note.stamp.is_none() || !self.staged.is_empty() {
            return Ok(Vec::new());
        }
        self.reading.pieces(pieces)
    }

    /// Checks chunks against their checksums.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn check(&self, request: &CheckChunksV1) -> io::Result<CheckedChunksV1> {
        self.checksums.check(&self.reading, request)
    }

    /// Stores some blocks; without `bytes` they are zeros.
    ///
    /// # Errors
    /// When the disk fails, or when the blocks received since the last moment take too much space: then the copy has to
    /// start again from that moment.
    pub fn put(&mut self, part: &PartV1, bytes: Option<&[u8]>) -> io::Result<()> {
        let Some(since) = self.note.stamp else {
            self.mark_incomplete()?;
            self.checksums.record(part.first, part.count, bytes)?;
            return write(&self.image, part.first, part.count, bytes);
        };
        self.round(since)?.add(part, bytes)?;
        let (first, end) = (part.first, part.first + u64::from(part.count));
        let new = self.staged.insert(first, end - first);
        if bytes.is_some() && self.reading.has_hole(first * BLOCK, end * BLOCK) {
            self.owed += new * BLOCK;
        }
        self.came += u64::from(part.count);
        if self.came > self.allowed {
            self.allowed = VAIN_MAX + 2 * self.staged.count();
        }
        if self.came > self.allowed {
            return Err(io::Error::other("a volume changes faster than it can be copied"));
        }
        Ok(())
    }

    /// Ensures that no failover uses content that is not of a known checkpoint.
    fn mark_incomplete(&mut self) -> io::Result<()> {
        if self.note.epoch != 0 {
            self.note = VolumeNote::default();
            self.place.set_note(self.note)?;
        }
        Ok(())
    }

    /// Stores the received blocks durably, so that the decision of the volume set can commit them. A first copy stays
    /// incomplete until [`Incoming::commit_prepared`].
    ///
    /// # Errors
    /// When the disk fails.
    pub fn prepare(&mut self, commit: &CommitV1) -> io::Result<()> {
        let Some(since) = self.note.stamp else { return self.mark_incomplete() };
        if let Some(damage) = self.place.damage()? {
            return Err(io::Error::other(format!("the copy is damaged: {damage}")));
        }
        self.round(since)?.prepare(commit)
    }

    /// As [`Incoming::commit`], for a prepared checkpoint.
    ///
    /// # Errors
    /// When the set was not committed, or the disk fails.
    pub fn commit_prepared(&mut self, commit: &CommitV1) -> io::Result<()> {
        if !decision::commits(&self.place, commit.stamp)? {
            return Err(io::Error::other("the update of another volume of the placement group was aborted"));
        }
        if self.note.stamp.is_none() {
            return self.commit(commit);
        }
        self.sealed = Some(*commit);
        Ok(())
    }

    fn round(&mut self, since: Stamp) -> io::Result<&mut Round> {
        match &mut self.round {
            Some(round) => Ok(round),
            none => Ok(none.insert(Round::begin(&self.place, since)?)),
        }
    }

    /// Completes a moment with the blocks received since the last one. It is on disk when this returns.
    /// [`Incoming::settle`] has to follow.
    ///
    /// # Errors
    /// When the disk fails: then the copy has either the old moment or the new one.
    pub fn commit(&mut self, commit: &CommitV1) -> io::Result<()> {
        if let Some(since) = self.note.stamp {
            if self.place.damage()?.is_some() {
                return Err(io::Error::other("the copy was damaged meanwhile"));
            }
            self.round(since)?.seal(commit)?;
            self.sealed = Some(*commit);
            return Ok(());
        }
        if self.image.metadata()?.len() < commit.size_bytes {
            self.image.set_len(commit.size_bytes)?;
        }
        self.note = VolumeNote { epoch: commit.stamp.epoch, stamp: Some(commit.stamp) };
        self.checksums.advance(commit.stamp)?;
        self.place.set_note_of(self.note, self.image.try_clone()?)
    }

    /// Puts the blocks of a complete moment into the image.
    ///
    /// # Errors
    /// When the disk fails: then this is done when the copy is needed.
    pub fn settle(&mut self) -> io::Result<()> {
        let Some(commit) = self.sealed.take() else { return Ok(()) };
        take(&self.place, self.image.try_clone()?, &mut self.checksums, &commit)?;
        (self.staged, self.came, self.allowed, self.owed) = (Blocks::default(), 0, VAIN_MAX, 0);
        self.note = self.place.note()?;
        self.round.as_mut().map_or(Ok(()), |round| round.next(commit.stamp))
    }
}

#[cfg(test)]
mod tests {
    use super::super::superblock;
    use super::*;

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 3, at_ms: nonce * 1_000, nonce }
    }

    fn part(first: u64, bytes: Option<&[u8]>) -> PartV1 {
        PartV1 { first, count: 1, digest: bytes.map_or_else(Digest::default, Digest::of) }
    }

    /// A complete copy of a volume with a file system of 1 MiB.
    fn complete(place: &VolumeDir) -> Incoming {
        let mut copy = Incoming::open(place.clone()).unwrap();
        let head = superblock::fake(1 << 20);
        copy.put(&part(0, Some(&head)), Some(&head)).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(1), size_bytes: 1 << 20 }).unwrap();
        copy
    }

    fn byte(place: &VolumeDir, block: u64) -> u8 {
        Image::open(&place.file(IMAGE)).unwrap().read(block, 1).unwrap()[0]
    }

    #[test]
    fn a_complete_copy_changes_from_one_moment_to_the_next() {
        let directory = tempfile::tempdir().unwrap();
        let place = VolumeDir(directory.path().join("v"));
        let mut copy = Incoming::open(place.clone()).unwrap();
        assert_eq!(copy.stamp(), None);
        let block = |byte: u8| vec![byte; BLOCK as usize];
        let head = superblock::fake(2 << 20);
        copy.put(&part(0, Some(&head)), Some(&head)).unwrap();
        copy.put(&part(1, Some(&block(1))), Some(&block(1))).unwrap();
        copy.put(&part(300, Some(&block(2))), Some(&block(2))).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(1), size_bytes: 2 << 20 }).unwrap();
        assert_eq!((copy.stamp(), byte(&place, 1)), (Some(stamp(1)), 1));

        // Later blocks are kept in a separate file, and discarded if no moment completes them.
        copy.put(&part(1, Some(&block(9))), Some(&block(9))).unwrap();
        let same = CompareV1 { first: 0, digests: copy.reading.digests(0, 2).unwrap() };
        assert_eq!(copy.differing(&same).unwrap(), [0], "its present content is not told by what is in its place");
        drop(copy);
        let mut copy = Incoming::open(place.clone()).unwrap();
        assert_eq!((copy.stamp(), byte(&place, 1)), (Some(stamp(1)), 1));
        assert_eq!(copy.differing(&same).unwrap(), Vec::<u64>::new());

        copy.put(&part(1, None), None).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 2 << 20 }).unwrap();
        copy.settle().unwrap();
        assert_eq!((copy.stamp(), byte(&place, 1), byte(&place, 300)), (Some(stamp(2)), 0, 2));

        // The next round may contain no changes.
        copy.commit(&CommitV1 { stamp: stamp(3), size_bytes: 2 << 20 }).unwrap();
        drop(copy);
        assert_eq!((Incoming::open(place.clone()).unwrap().stamp(), byte(&place, 300)), (Some(stamp(3)), 2));
    }

    #[test]
    fn what_comes_again_and_again_does_not_fill_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = complete(&VolumeDir(directory.path().join("v")));
        let again = PartV1 { first: 0, count: PIECE as u32, digest: Digest::default() };
        let times = VAIN_MAX / PIECE + 2;
        assert!((0..times).all(|_| copy.put(&again, None).is_ok()) && copy.put(&again, None).is_err());
    }

    #[test]
    fn room_is_kept_for_what_waits_beside_a_copy() {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = complete(&VolumeDir(directory.path().join("v")));
        let bytes = vec![7; BLOCK as usize];
        // The volume has grown, and its machine writes to the new part repeatedly.
        (0..2).for_each(|_| copy.put(&part(300, Some(&bytes)), Some(&bytes)).unwrap());
        assert_eq!(copy.owed(), BLOCK);
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 2 << 20 }).unwrap();
        copy.settle().unwrap();
        assert_eq!(copy.owed(), 0);
    }

    #[test]
    fn a_round_that_was_complete_is_finished_after_a_power_cut() {
        let directory = tempfile::tempdir().unwrap();
        let place = VolumeDir(directory.path().join("v"));
        let mut copy = complete(&place);
        let (head, bytes) = (superblock::fake(1 << 20), vec![7; BLOCK as usize]);
        copy.put(&part(0, Some(&head)), Some(&head)).unwrap();
        copy.put(&part(3, Some(&bytes)), Some(&bytes)).unwrap();
        copy.commit(&CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
        drop(copy);
        assert_eq!(byte(&place, 3), 0, "the image is as it was");
        // The power failed while the superblock was being written.
        let image = OpenOptions::new().write(true).open(place.file(IMAGE)).unwrap();
        write(&image, 0, 1, Some(&bytes)).unwrap();
        assert_eq!(Incoming::open(place.clone()).unwrap().stamp(), Some(stamp(2)));
        assert_eq!(byte(&place, 3), 7);

        // The same with the files of version 0.3.
        let round = [&5u64.to_le_bytes()[..], &1u64.to_le_bytes(), &bytes].concat();
        fs::write(place.file("round"), round).unwrap();
        place.write(COMMIT, &CommitV1 { stamp: stamp(3), size_bytes: 1 << 20 }).unwrap();
        assert_eq!(Incoming::open(place.clone()).unwrap().stamp(), Some(stamp(3)));
        assert_eq!((byte(&place, 5), place.file(COMMIT).exists()), (7, false));
    }

    #[test]
    fn a_copy_that_was_cut_off_is_no_copy_and_is_compared_anew() {
        let directory = tempfile::tempdir().unwrap();
        let place = VolumeDir(directory.path().join("v"));
        for damage in ["cut off", "without its note", "cut off while a round was put into it"] {
            drop(complete(&place));
            if damage.contains("note") {
                fs::write(place.file("note"), b"SMRT").unwrap();
            } else {
                OpenOptions::new().write(true).open(place.file(IMAGE)).unwrap().set_len(16 << 10).unwrap();
            }
            if damage.contains("round") {
                place.write(COMMIT, &CommitV1 { stamp: stamp(2), size_bytes: 1 << 20 }).unwrap();
            }
            recover(&place).unwrap();
            assert_eq!(place.note().unwrap(), VolumeNote::default(), "{damage}");
            let copy = Incoming::open(place.clone()).unwrap();
            assert_eq!(copy.stamp(), None, "{damage}");
            let length = fs::metadata(place.file(IMAGE)).unwrap().len();
            assert_eq!(length == 16 << 10, !damage.contains("note"), "{damage}: nothing is filled with zeros");
        }
    }

    #[test]
    fn a_content_that_is_being_replaced_is_of_no_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let place = VolumeDir(directory.path().join("v"));
        place.make_dir().unwrap();
        place.set_note(VolumeNote { epoch: 5, stamp: None }).unwrap();
        let mut copy = Incoming::open(place.clone()).unwrap();
        copy.put(&part(0, None), None).unwrap();
        assert_eq!(place.note().unwrap(), VolumeNote::default());
    }
}
