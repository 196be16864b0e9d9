//! The raw image, a checksum for each of its blocks, and a digest for each region of checksums.
//!
//! A region's checksums are computed when it is first written, compared or scrubbed, so an existing image needs no
//! conversion. They are valid once the region has a digest. A crash may tear any change here, since replaying the log
//! repeats it. Only reads may run concurrently.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::block::{
    BLOCK_BYTES, BLOCK_LEN, BlockBuffer, Checksum, Digest, EMPTY, REGION_BLOCKS, UNKNOWN, WORD_BYTES, ZEROS, by_region,
    bytes_of, checksum, decode_words, digest, encode_words, region_blocks,
};
use crate::file::{BlockFile, read_padded};

const DIGESTS_PER_PAGE: usize = BLOCK_LEN / WORD_BYTES;
/// Matches no block.
const UNREADABLE: Checksum = Checksum::MAX;

fn or_if_unreadable<T>(read: io::Result<T>, instead: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    read.or_else(|error| if error.raw_os_error() == Some(libc::EIO) { instead() } else { Err(error) })
}

#[derive(Debug)]
struct Digests {
    by_region: Vec<Digest>,
    unsaved_pages: BTreeSet<usize>,
}

impl Digests {
    fn set(&mut self, region: u64, digest: Digest) {
        self.by_region[region as usize] = digest;
        self.unsaved_pages.insert(region as usize / DIGESTS_PER_PAGE);
    }
}

#[derive(Debug)]
pub(super) struct Image {
    data: Arc<dyn BlockFile>,
    checksum_file: Arc<dyn BlockFile>,
    digest_file: Arc<dyn BlockFile>,
    digests: Mutex<Digests>,
}

impl Image {
    pub(super) fn open(
        data: Arc<dyn BlockFile>,
        checksum_file: Arc<dyn BlockFile>,
        digest_file: Arc<dyn BlockFile>,
    ) -> io::Result<Self> {
        let regions = (data.length()? / BLOCK_BYTES).div_ceil(REGION_BLOCKS);
        let (mut by_region, mut page) = (Vec::with_capacity(regions as usize), [0; BLOCK_LEN]);
        while by_region.len() < regions as usize {
            read_padded(&*digest_file, &mut page, (by_region.len() * WORD_BYTES) as u64)?;
            by_region.extend(decode_words(&page).into_iter().take(regions as usize - by_region.len()));
        }
        let mut digests = Digests { by_region, unsaved_pages: BTreeSet::new() };
        let mut next_data = Some(0);
        for region in 0..regions {
            let Range { start, end } = region_blocks(region);
            if digests.by_region[region as usize] == UNKNOWN {
                if next_data.is_some_and(|offset| offset <= start * BLOCK_BYTES) {
                    next_data = data.next_data(start * BLOCK_BYTES);
                }
                if next_data.is_none_or(|offset| offset >= end * BLOCK_BYTES) {
                    digests.set(region, EMPTY);
                }
            }
        }
        Ok(Image { data, checksum_file, digest_file, digests: Mutex::new(digests) })
    }

    pub(super) fn blocks(&self) -> io::Result<u64> {
        Ok(self.data.length()? / BLOCK_BYTES)
    }

    pub(super) fn digest(&self, region: u64) -> Digest {
        self.digests.lock().by_region.get(region as usize).copied().unwrap_or(EMPTY)
    }

    /// The checksums of blocks within one region, if they are known.
    fn stored_checksums(&self, blocks: &Range<u64>) -> io::Result<Option<Vec<Checksum>>> {
        let mut bytes = vec![0; (blocks.end - blocks.start) as usize * WORD_BYTES];
        match self.digest(blocks.start / REGION_BLOCKS) {
            UNKNOWN => return Ok(None),
            EMPTY => {}
            _ => read_padded(&*self.checksum_file, &mut bytes, blocks.start * WORD_BYTES as u64)?,
        }
        Ok(Some(decode_words(&bytes)))
    }

    /// Reads blocks without verifying them, and returns the checksums that they should have.
    pub(super) fn read(&self, blocks: Range<u64>, buffer: &mut [u8]) -> io::Result<Vec<Checksum>> {
        let mut checksums = Vec::new();
        for (region, part) in by_region(blocks.clone()) {
            let bytes = &mut buffer[bytes_of(&part, blocks.start)];
            match self.digest(region) {
                EMPTY => bytes.fill(0),
                _ => self.data.read_into(bytes, part.start * BLOCK_BYTES)?,
            }
            let stored = self.stored_checksums(&part)?;
            checksums.extend(stored.unwrap_or_else(|| bytes.chunks(BLOCK_LEN).map(checksum).collect()));
        }
        Ok(checksums)
    }

    /// A region's checksums. Computes them if they are unknown. If the disk cannot read a block or its checksum, the
    /// block counts as corrupt, so that a repair can still be written.
    pub(super) fn checksums(&self, region: u64) -> io::Result<Vec<Checksum>> {
        let whole = region_blocks(region);
        let unreadable = || Some(vec![UNREADABLE; REGION_BLOCKS as usize]);
        if let Some(checksums) = or_if_unreadable(self.stored_checksums(&whole), || Ok(unreadable()))? {
            return Ok(checksums);
        }
        let (blocks, mut buffer) = (whole.start..whole.end.min(self.blocks()?), BlockBuffer::new(REGION_BLOCKS));
        let mut checksums = or_if_unreadable(self.read(blocks.clone(), &mut buffer), || {
            let read = |block| or_if_unreadable(self.read(block..block + 1, &mut buffer), || Ok(vec![UNREADABLE]));
            Ok(blocks.map(read).collect::<io::Result<Vec<_>>>()?.concat())
        })?;
        checksums.resize(REGION_BLOCKS as usize, ZEROS);
        self.save_checksums(region, &checksums)?;
        Ok(checksums)
    }

    fn save_checksums(&self, region: u64, checksums: &[Checksum]) -> io::Result<()> {
        let page = encode_words(checksums);
        self.checksum_file.write_from(&page, region * BLOCK_BYTES)?;
        self.digests.lock().set(region, digest(&page));
        Ok(())
    }

    /// Replaces the checksums of some blocks within one region.
    fn replace_checksums(&self, first: u64, new: &[Checksum]) -> io::Result<()> {
        let (region, start) = (first / REGION_BLOCKS, (first % REGION_BLOCKS) as usize);
        let mut checksums = if new.len() as u64 == REGION_BLOCKS { new.to_vec() } else { self.checksums(region)? };
        checksums[start..start + new.len()].copy_from_slice(new);
        self.save_checksums(region, &checksums)
    }

    pub(super) fn write(&self, first: u64, checksums: &[Checksum], data: &[u8]) -> io::Result<()> {
        for (_, part) in by_region(first..first + checksums.len() as u64) {
            self.replace_checksums(part.start, &checksums[(part.start - first) as usize..(part.end - first) as usize])?;
        }
        self.data.write_from(data, first * BLOCK_BYTES)
    }

    pub(super) fn zero(&self, blocks: Range<u64>) -> io::Result<()> {
        for (_, part) in by_region(blocks.clone()).filter(|(region, _)| self.digest(*region) != EMPTY) {
            self.replace_checksums(part.start, &vec![ZEROS; (part.end - part.start) as usize])?;
        }
        // This includes empty regions, where an interrupted checkpoint may have left data.
        self.data.punch_hole(blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES)
    }

    pub(super) fn grow(&self, blocks: u64) -> io::Result<()> {
        if self.blocks()? < blocks {
            self.data.resize(blocks * BLOCK_BYTES)?;
            let mut digests = self.digests.lock();
            let (old, new) = (digests.by_region.len() as u64, blocks.div_ceil(REGION_BLOCKS));
            digests.by_region.resize(new as usize, UNKNOWN);
            (old..new).for_each(|region| digests.set(region, EMPTY));
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.data.sync_content()?;
        // A digest makes its checksums valid, so they must be durable first.
        self.checksum_file.sync_content()?;
        let pages = std::mem::take(&mut self.digests.lock().unsaved_pages);
        for page in pages {
            let bytes = self.digests.lock().by_region.chunks(DIGESTS_PER_PAGE).nth(page).map(encode_words);
            self.digest_file.write_from(&bytes.unwrap_or_default(), (page * BLOCK_LEN) as u64)?;
        }
        self.digest_file.sync_content()
    }
}
