//! Blocks, regions and their checksums.

use std::ops::{Deref, DerefMut, Range};

pub const BLOCK_BYTES: u64 = 4096;
/// The checksums of a region's blocks fill one page.
pub const REGION_BLOCKS: u64 = BLOCK_BYTES / WORD_BYTES as u64;
pub(crate) const BLOCK_LEN: usize = BLOCK_BYTES as usize;
pub(crate) const WORD_BYTES: usize = size_of::<u64>();

/// The first eight bytes of a block's BLAKE3 hash, or [`ZEROS`].
pub(crate) type Checksum = u64;
/// The checksum of a block of zeros. It keeps checksum files as sparse as their images.
pub(crate) const ZEROS: Checksum = 0;

/// Summarizes the checksums of a region.
pub(crate) type Digest = u64;
/// The region's checksums have not been computed yet.
pub(crate) const UNKNOWN: Digest = 0;
/// All blocks of the region are zeros.
pub(crate) const EMPTY: Digest = 1;

pub(crate) fn first_word(hash: blake3::Hash) -> u64 {
    u64::from_le_bytes(hash.as_bytes().as_chunks().0[0])
}

pub(crate) fn checksum(block: &[u8]) -> Checksum {
    if block == [0; BLOCK_LEN] { ZEROS } else { first_word(blake3::hash(block)).max(ZEROS + 1) }
}

pub(crate) fn digest(page: &[u8]) -> Digest {
    if page == [0; BLOCK_LEN] { EMPTY } else { first_word(blake3::hash(page)).max(EMPTY + 1) }
}

pub(crate) fn encode_words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub(crate) fn decode_words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

pub(crate) fn region_blocks(region: u64) -> Range<u64> {
    region * REGION_BLOCKS..(region + 1) * REGION_BLOCKS
}

/// Splits a range of blocks at region boundaries. Returns each region with its part.
pub(crate) fn by_region(blocks: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let regions = blocks.start / REGION_BLOCKS..blocks.end.div_ceil(REGION_BLOCKS);
    let part = move |whole: Range<u64>| blocks.start.max(whole.start)..blocks.end.min(whole.end);
    regions.map(move |region| (region, part(region_blocks(region)))).filter(|(_, part)| !part.is_empty())
}

/// The position of `blocks` in a buffer that starts at block `first`.
pub(crate) fn bytes_of(blocks: &Range<u64>, first: u64) -> Range<usize> {
    (blocks.start - first) as usize * BLOCK_LEN..(blocks.end - first) as usize * BLOCK_LEN
}

/// Groups ascending numbers into ranges of at most `len_max`.
pub(crate) fn runs(numbers: impl IntoIterator<Item = u64>, len_max: u64) -> Vec<Range<u64>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for number in numbers {
        match runs.last_mut().filter(|run| run.end == number && run.end - run.start < len_max) {
            Some(run) => run.end += 1,
            None => runs.push(number..number + 1),
        }
    }
    runs
}

/// Zeroed memory that is aligned for direct I/O.
#[derive(Debug)]
pub struct BlockBuffer {
    bytes: Vec<u8>,
    aligned: Range<usize>,
}

impl BlockBuffer {
    pub fn new(blocks: u64) -> Self {
        let len = blocks as usize * BLOCK_LEN;
        let bytes = vec![0; len + BLOCK_LEN];
        let start = bytes.as_ptr().align_offset(BLOCK_LEN);
        BlockBuffer { bytes, aligned: start..start + len }
    }
}

impl Deref for BlockBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.aligned.clone()]
    }
}

impl DerefMut for BlockBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.aligned.clone()]
    }
}
