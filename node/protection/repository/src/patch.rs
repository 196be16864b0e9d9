//! Stored blocks that replace parts of chunks.
//!
//! A *patch* (format 2) has 4 KiB blocks of any chunks, each after its number in the volume. An *overlay* (format 1)
//! belongs to one chunk, and has a bitmap of its blocks and then their content.

use smartnode_volume_store::{BLOCK, CHUNK_BLOCKS};

/// Blocks per patch: 256 KiB. Larger patches would shorten the content list, but reading a file would fetch more.
pub(super) const PATCH_BLOCKS: u64 = 64;
const NUMBER_BYTES: usize = size_of::<u64>();

/// One bit for each block of a chunk.
pub(super) type ChunkBitmap = [u64; 4];

/// The indexes of the blocks in a bitmap, ascending.
pub(super) fn blocks_in(bits: ChunkBitmap) -> impl Iterator<Item = u64> {
    (0..CHUNK_BLOCKS).filter(move |block| (bits[*block as usize / 64] >> (block % 64)) & 1 == 1)
}

/// The block at an index of a chunk's content.
pub(super) fn block_at(chunk: &[u8], index: u64) -> &[u8] {
    &chunk[(index * BLOCK) as usize..][..BLOCK as usize]
}

/// A patch that is being filled.
#[derive(Debug, Default)]
pub(super) struct Patch {
    pub blocks: Vec<u64>,
    pub encoded: Vec<u8>,
}

impl Patch {
    pub(super) fn add(&mut self, block: u64, bytes: &[u8]) {
        self.blocks.push(block);
        self.encoded.extend_from_slice(&block.to_le_bytes());
        self.encoded.extend_from_slice(bytes);
    }

    pub(super) fn is_full(&self) -> bool {
        self.blocks.len() as u64 >= PATCH_BLOCKS
    }
}

/// The blocks of a patch, each with its number in the volume. `None` if it is invalid.
pub(super) fn decode_patch(patch: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut blocks = Vec::new();
    for entry in patch.chunks(NUMBER_BYTES + BLOCK as usize) {
        let (number, bytes) = entry.split_first_chunk::<NUMBER_BYTES>().filter(|it| it.1.len() as u64 == BLOCK)?;
        blocks.push((u64::from_le_bytes(*number), bytes));
    }
    Some(blocks)
}

pub(super) fn encode_overlay(bits: ChunkBitmap, chunk: &[u8]) -> Vec<u8> {
    let mut overlay: Vec<u8> = bits.iter().flat_map(|word| word.to_le_bytes()).collect();
    blocks_in(bits).for_each(|index| overlay.extend_from_slice(block_at(chunk, index)));
    overlay
}

/// The blocks of an overlay, each with its index in the chunk. `None` if it is invalid.
pub(super) fn decode_overlay(overlay: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let (head, blocks) = overlay.split_at_checked(32)?;
    let is_new = |block: &u64| (head[*block as usize / 8] >> (block % 8)) & 1 == 1;
    let numbers: Vec<u64> = (0..CHUNK_BLOCKS).filter(is_new).collect();
    let is_complete = blocks.len() as u64 == numbers.len() as u64 * BLOCK;
    is_complete.then(|| numbers.into_iter().zip(blocks.chunks(BLOCK as usize)).collect())
}
