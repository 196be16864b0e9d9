//! A patch: the changed blocks of a chunk that is already in the repository.

use crate::volumes::{BLOCK, CHUNK_BLOCKS};

/// Encodes a chunk's new blocks as a patch: a bitmap of the new blocks, then their content.
pub(super) fn encode_patch(bits: [u64; 4], chunk: &[u8]) -> Vec<u8> {
    let mut patch: Vec<u8> = bits.iter().flat_map(|word| word.to_le_bytes()).collect();
    let is_new = |block: &usize| (bits[block / 64] >> (block % 64)) & 1 == 1;
    let blocks: Vec<&[u8]> = chunk.chunks(BLOCK as usize).collect();
    (0..blocks.len()).filter(is_new).for_each(|block| patch.extend_from_slice(blocks[block]));
    patch
}

/// Decodes the output of [`encode_patch`] into blocks, each with its index in the chunk. `None` if it is invalid.
pub(super) fn decode_patch(patch: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let (head, blocks) = patch.split_at_checked(32)?;
    let is_new = |block: &u64| (head[*block as usize / 8] >> (block % 8)) & 1 == 1;
    let numbers: Vec<u64> = (0..CHUNK_BLOCKS).filter(is_new).collect();
    let is_complete = blocks.len() as u64 == numbers.len() as u64 * BLOCK;
    is_complete.then(|| numbers.into_iter().zip(blocks.chunks(BLOCK as usize)).collect())
}
