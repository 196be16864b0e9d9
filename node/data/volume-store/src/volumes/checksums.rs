//! Block checksums of a volume copy, computed from the data as it is received. They let a node verify its copy without
//! the primary, and show which side is corrupt when the two differ.
//!
//! The file is sparse: a header, then eight bytes per block. The header identifies the checkpoint that the checksums
//! describe, so they become invalid when a machine or an older smartnode version changes the image.

use std::io;
use std::sync::Arc;

use fabric::{Digest, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::zeros::is_zero;

use super::blocks::{BLOCK, BlockSet};
use super::dir::{CHECKSUMS, IMAGE, VolumeDir};
use super::files::{BlockFile, OpenMode};
use super::image::{CHUNK_BLOCKS, Image, digest};
use super::messages::{Stamp, StampV1};

type Checksum = [u8; 8];
const UNKNOWN: Checksum = [0; 8];
const ZEROS: Checksum = [1; 8];

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ChecksumHeaderV1 {
    current: Option<StampV1>,
    /// The previous checkpoint, also accepted as valid. After a crash, the volume's metadata may still refer to it, in
    /// which case the last sync is applied again.
    previous: Option<StampV1>,
    /// The image started empty, so a block without a checksum must be zeros.
    is_complete: bool,
}

/// Requests that a copy check chunks against its checksums.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckChunksV1 {
    /// Chunks that match the primary, with their digests. The copy adds any missing checksums.
    pub matching: Vec<(u64, Digest)>,
    /// Chunks that differ from the primary.
    pub differing: Vec<u64>,
}

/// The response to [`CheckChunksV1`]. Chunks without checksums are in neither list.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckedChunksV1 {
    /// Differing chunks that are unchanged since they were received.
    pub intact: Vec<u64>,
    /// Differing chunks that fail their checksums.
    pub corrupt: Vec<u64>,
}

records!(ChecksumHeaderV1 = (604, 1), CheckChunksV1 = (605, 1), CheckedChunksV1 = (606, 1));

/// The result of checking a part of an image.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub corrupt: BlockSet,
    pub read_bytes: u64,
    /// Where to continue; `None` at the end of the image.
    pub next_chunk: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Integrity {
    Intact,
    Unknown,
    Corrupt,
}

fn checksum(block: &[u8]) -> Checksum {
    if is_zero(block) { ZEROS } else { Digest::of(block).0.first_chunk().copied().unwrap_or(UNKNOWN) }
}

fn checksum_offset(block: u64) -> u64 {
    BLOCK + block * size_of::<Checksum>() as u64
}

/// The number of blocks in a chunk; 0 beyond the end of the image.
fn blocks_in(image: &Image, chunk: u64) -> io::Result<u64> {
    Ok(CHUNK_BLOCKS.min(image.block_count()?.saturating_sub(chunk.saturating_mul(CHUNK_BLOCKS))))
}

/// The checksum file of one copy.
#[derive(Debug)]
pub(crate) struct Checksums {
    pub(super) file: Arc<dyn BlockFile>,
    header: ChecksumHeaderV1,
}

impl Checksums {
    /// Opens the checksums of the copy at `stamp`, if there are any.
    pub(crate) fn find(dir: &VolumeDir, stamp: Stamp) -> Option<Self> {
        let file = dir.open(CHECKSUMS, OpenMode::Write).ok()?;
        let mut frame = wire::encode(&ChecksumHeaderV1::default());
        file.read_into(&mut frame, 0).ok()?;
        let header: ChecksumHeaderV1 = wire::decode(&frame).ok()?;
        let is_valid = [header.current, header.previous].contains(&Some(stamp));
        is_valid.then_some(Checksums { file, header: ChecksumHeaderV1 { current: Some(stamp), ..header } })
    }

    /// Like [`Checksums::find`], but falls back to a new file. `stamp` is `None` for an incomplete copy.
    pub(crate) fn open(dir: &VolumeDir, stamp: Option<Stamp>) -> io::Result<Self> {
        if let Some(found) = stamp.and_then(|stamp| Self::find(dir, stamp)) {
            return Ok(found);
        }
        dir.remove(CHECKSUMS)?;
        let file = dir.open(CHECKSUMS, OpenMode::Create)?;
        let is_complete = dir.open(IMAGE, OpenMode::Read)?.length()? == 0;
        let header = ChecksumHeaderV1 { current: stamp, previous: None, is_complete };
        file.write_from(&wire::encode(&header), 0)?;
        Ok(Checksums { file, header })
    }

    /// Records blocks that are written to the image; without `bytes` they are zeros.
    pub(crate) fn record(&self, first: u64, count: u32, bytes: Option<&[u8]>) -> io::Result<()> {
        let (start, end) = (checksum_offset(first), checksum_offset(first + u64::from(count)));
        if bytes.is_none() && self.header.is_complete && self.file.next_data(start).is_none_or(|next| next >= end) {
            return Ok(());
        }
        let sums = match bytes {
            Some(bytes) => bytes.chunks(BLOCK as usize).map(checksum).collect(),
            None => vec![ZEROS; count as usize],
        };
        self.file.write_from(sums.as_flattened(), start)
    }

    /// Assigns the checksums to the next checkpoint. [`VolumeDir::flush_with_meta`] flushes them with the image.
    pub(crate) fn advance(&mut self, stamp: Stamp) -> io::Result<()> {
        self.header.previous = self.header.current.replace(stamp);
        self.file.write_from(&wire::encode(&self.header), 0)
    }

    /// Assigns the checksums to a later checkpoint, without those of the blocks that were `written` in between.
    pub(crate) fn carry_over(mut self, written: &BlockSet, stamp: Stamp) -> io::Result<()> {
        for (first, count) in written.runs(CHUNK_BLOCKS) {
            self.file.write_from(vec![UNKNOWN; count as usize].as_flattened(), checksum_offset(first))?;
        }
        self.file.sync_content()?;
        self.header.is_complete = false;
        self.advance(stamp)
    }

    fn read_stored(&self, first: u64, count: u64) -> io::Result<Vec<Checksum>> {
        let (mut sums, start) = (vec![UNKNOWN; count as usize], checksum_offset(first));
        let bytes = sums.as_flattened_mut();
        let length = self.file.length()?.saturating_sub(start).min(bytes.len() as u64);
        self.file.read_into(&mut bytes[..length as usize], start)?;
        Ok(sums)
    }

    /// Adds the missing checksums of a chunk, but only if the chunk matches `expected`, its digest on the primary.
    pub(crate) fn backfill(&self, image: &Image, chunk: u64, expected: Digest) -> io::Result<()> {
        if self.header.is_complete || expected == Digest::default() {
            return Ok(());
        }
        let count = blocks_in(image, chunk)?;
        if count == 0 || !self.read_stored(chunk * CHUNK_BLOCKS, count)?.contains(&UNKNOWN) {
            return Ok(());
        }
        let bytes = image.read(chunk * CHUNK_BLOCKS, count)?;
        if digest(&bytes) == expected { self.record(chunk * CHUNK_BLOCKS, count as u32, Some(&bytes)) } else { Ok(()) }
    }

    /// Checks some blocks of the image, and adds the corrupt ones to `found`.
    fn verify_run(&self, image: &Image, (first, count): (u64, u64), found: &mut Findings) -> io::Result<Integrity> {
        let stored = self.read_stored(first, count)?;
        if count == 0 || (!self.header.is_complete && is_zero(stored.as_flattened())) {
            return Ok(Integrity::Unknown);
        }
        let bytes = match image.read_data(first, count) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                found.corrupt.insert(first, count);
                return Ok(Integrity::Corrupt);
            }
            read => read?.unwrap_or_default(),
        };
        found.read_bytes += bytes.len() as u64;
        let actual = bytes.chunks(BLOCK as usize).map(checksum).chain(std::iter::repeat(ZEROS));
        let mut integrity = Integrity::Intact;
        for ((block, stored), actual) in (first..).zip(stored).zip(actual) {
            match stored {
                UNKNOWN if !self.header.is_complete => integrity = integrity.max(Integrity::Unknown),
                UNKNOWN if actual == ZEROS => {}
                stored if stored == actual => {}
                _ => {
                    found.corrupt.insert(block, 1);
                    integrity = Integrity::Corrupt;
                }
            }
        }
        Ok(integrity)
    }

    fn verify_chunk(&self, image: &Image, chunk: u64, found: &mut Findings) -> io::Result<Integrity> {
        match blocks_in(image, chunk)? {
            0 => Ok(Integrity::Unknown),
            count => self.verify_run(image, (chunk * CHUNK_BLOCKS, count), found),
        }
    }

    /// Serves a request of the primary.
    pub(crate) fn check(&self, image: &Image, request: &CheckChunksV1) -> io::Result<CheckedChunksV1> {
        request.matching.iter().try_for_each(|(chunk, digest)| self.backfill(image, *chunk, *digest))?;
        let mut checked = CheckedChunksV1::default();
        for chunk in &request.differing {
            match self.verify_chunk(image, *chunk, &mut Findings::default())? {
                Integrity::Intact => checked.intact.push(*chunk),
                Integrity::Corrupt => checked.corrupt.push(*chunk),
                Integrity::Unknown => {}
            }
        }
        Ok(checked)
    }

    /// Checks these runs, as far as they are within the image.
    pub(crate) fn verify_runs(&self, image: &Image, runs: &[(u64, u64)]) -> io::Result<Findings> {
        let (mut found, end) = (Findings::default(), image.block_count()?);
        for &(first, count) in runs.iter().filter(|(first, _)| *first < end) {
            self.verify_run(image, (first, count.min(CHUNK_BLOCKS).min(end - first)), &mut found)?;
        }
        Ok(found)
    }

    /// Checks the next chunks that have data or checksums, starting at `first`.
    pub(crate) fn verify_batch(&self, image: &Image, first: u64) -> io::Result<Findings> {
        const READ_BYTES_MAX: u64 = 8 << 20;
        const CHUNKS_MAX: usize = 1_024;
        let end = image.block_count()?.div_ceil(CHUNK_BLOCKS);
        let next = |chunk: u64| -> io::Result<Option<u64>> {
            let offset = self.file.next_data(checksum_offset(chunk * CHUNK_BLOCKS));
            let with_sums = offset.map(|offset| (offset - BLOCK) / size_of::<Checksum>() as u64 / CHUNK_BLOCKS);
            Ok(image.next_data_chunk(chunk)?.into_iter().chain(with_sums).min().filter(|chunk| *chunk < end))
        };
        let mut found = Findings { next_chunk: next(first)?, ..Findings::default() };
        for _ in 0..CHUNKS_MAX {
            let Some(chunk) = found.next_chunk.filter(|_| found.read_bytes < READ_BYTES_MAX) else { break };
            self.verify_chunk(image, chunk, &mut found)?;
            found.next_chunk = next(chunk + 1)?;
        }
        Ok(found)
    }

    /// Reads the whole copy, and returns the byte offset of its first corrupt chunk. Reports the bytes of each batch.
    pub(crate) fn first_corrupt(&self, image: &Image, on_read: &dyn Fn(u64)) -> io::Result<Option<u64>> {
        let mut next = Some(0);
        while let Some(first) = next {
            let found = self.verify_batch(image, first)?;
            if let Some(offset) = found.first_corrupt() {
                return Ok(Some(offset));
            }
            on_read(found.read_bytes);
            next = found.next_chunk;
        }
        Ok(None)
    }
}

impl Findings {
    /// The byte offset of the first corrupt chunk.
    pub(crate) fn first_corrupt(&self) -> Option<u64> {
        self.corrupt.next_chunk(0).map(|chunk| chunk * CHUNK_BLOCKS * BLOCK)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "makes a volume's files")]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    const DATA: [u8; BLOCK as usize] = [7; BLOCK as usize];

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 1, at_ms: 0, nonce }
    }

    fn empty_copy() -> (tempfile::TempDir, VolumeDir, File, Image) {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().to_owned());
        let (file, image) = (File::create(dir.file(IMAGE)).unwrap(), Image::open(&dir.file(IMAGE)).unwrap());
        (directory, dir, file, image)
    }

    #[test]
    fn lost_and_stray_blocks_are_detected() {
        let (_directory, dir, file, image) = empty_copy();
        let sums = Checksums::open(&dir, None).unwrap();
        file.set_len(4 << 20).unwrap();
        file.write_all_at(&DATA, 1 << 20).unwrap();
        sums.record(CHUNK_BLOCKS, 1, Some(&DATA)).unwrap();
        assert_eq!(sums.first_corrupt(&image, &drop).unwrap(), None);
        file.write_all_at(b"x", 3 << 20).unwrap();
        assert_eq!(sums.first_corrupt(&image, &drop).unwrap(), Some(3 << 20));
        file.set_len(0).unwrap();
        file.set_len(4 << 20).unwrap();
        assert_eq!(sums.first_corrupt(&image, &drop).unwrap(), Some(1 << 20));
    }

    #[test]
    fn checksums_expire_with_their_checkpoint() {
        let (_directory, dir, ..) = empty_copy();
        let mut sums = Checksums::open(&dir, None).unwrap();
        (1..=3).for_each(|nonce| sums.advance(stamp(nonce)).unwrap());
        let found = [1, 2, 3, 4].map(|nonce| Checksums::find(&dir, stamp(nonce)).is_some());
        assert_eq!(found, [false, true, true, false]);
    }

    #[test]
    fn old_copy_backfills_only_matching_checksums() {
        let (_directory, dir, file, image) = empty_copy();
        file.write_all_at(&DATA, 0).unwrap();
        let sums = Checksums::open(&dir, Some(stamp(1))).unwrap();
        let check = |digest| {
            let request =
                CheckChunksV1 { matching: vec![(0, digest), (u64::MAX, digest)], differing: vec![0, u64::MAX] };
            sums.check(&image, &request).unwrap()
        };
        assert_eq!(check(Digest::of(b"other")), CheckedChunksV1::default());
        assert_eq!(check(Digest::of(&DATA)).intact, [0]);
        file.write_all_at(b"x", 9).unwrap();
        assert_eq!(check(Digest::of(&DATA)).corrupt, [0]);
    }
}
