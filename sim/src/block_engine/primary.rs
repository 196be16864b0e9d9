//! The primary's side of a sync: seeded volume contents, and the block runs that bring a copy up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use fabric::Digest;
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_volume_store::{CommitV1, CopyStore, Stamp};

pub(super) const BLOCK_BYTES: usize = 4096;
/// Also the longest run.
pub(super) const CHUNK_BLOCKS: usize = 256;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The writes to each volume between two checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writes {
    Nothing,
    /// A run of data and a run of zeros.
    Few,
    /// Like `Few`, and extends the file system by three blocks of data and a hole.
    Growth,
    /// Every block.
    All,
}

/// The primary of a volume set.
#[derive(Debug)]
pub(super) struct Primary {
    rng: StdRng,
    /// The images of all members at each checkpoint. A checkpoint's number is its index, and 0 is never committed.
    checkpoints: Vec<Vec<Vec<u8>>>,
    last_tag: u64,
}

/// The number of the checkpoint that a stamp identifies.
pub(super) fn number_of(stamp: Stamp) -> usize {
    stamp.at_ms as usize
}

fn byte_range(blocks: Range<usize>) -> Range<usize> {
    blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES
}

/// A block beyond the end reads as zeros.
fn block(image: &[u8], index: usize) -> &[u8] {
    image.get(byte_range(index..index + 1)).unwrap_or(&ZEROS[..])
}

/// As in a copy's description.
fn block_hash(bytes: &[u8]) -> [u8; 16] {
    if bytes == &ZEROS[..] { [0; 16] } else { *Digest::of(bytes).0.first_chunk().unwrap() }
}

/// Writes a minimal ext4 superblock with the image's size.
fn write_superblock(image: &mut [u8]) {
    let block_count = (image.len() / BLOCK_BYTES) as u32;
    let superblock = &mut image[1024..2048];
    superblock.copy_from_slice(&ZEROS[..1024]);
    superblock[0x4..0x8].copy_from_slice(&block_count.to_le_bytes());
    superblock[0x18] = 2;
    superblock[0x38..0x3A].copy_from_slice(&0xEF53_u16.to_le_bytes());
}

impl Primary {
    pub(super) fn new(rng: StdRng, members: usize, block_count: usize) -> Self {
        let mut primary = Primary { rng, checkpoints: Vec::new(), last_tag: 0 };
        let mut images = vec![vec![0; block_count * BLOCK_BYTES]; members];
        for image in &mut images {
            primary.fill(image, 0..block_count / 2);
            write_superblock(image);
        }
        primary.checkpoints.push(images);
        primary
    }

    /// A block whose sectors all differ from those of every other block, so that no torn write goes unnoticed.
    fn unique_block(&mut self) -> Vec<u8> {
        self.last_tag += 1;
        self.last_tag.to_be_bytes().repeat(BLOCK_BYTES / 8)
    }

    fn fill(&mut self, image: &mut [u8], blocks: Range<usize>) {
        for bytes in image[byte_range(blocks)].chunks_mut(BLOCK_BYTES) {
            bytes.copy_from_slice(&self.unique_block());
        }
    }

    /// Up to `length_max` blocks after the superblock.
    fn random_run(&mut self, block_count: usize, length_max: usize) -> Range<usize> {
        let first: usize = self.rng.random_range(1..block_count);
        let length: usize = self.rng.random_range(1..=length_max);
        first..block_count.min(first + length)
    }

    fn write(&mut self, image: &mut Vec<u8>, writes: Writes) {
        let block_count = image.len() / BLOCK_BYTES;
        match writes {
            Writes::Nothing => return,
            Writes::All => self.fill(image, 0..block_count),
            Writes::Few | Writes::Growth => {
                let (zeros, data) = (self.random_run(block_count, 3), self.random_run(block_count, 2));
                image[byte_range(zeros)].chunks_mut(BLOCK_BYTES).for_each(|bytes| bytes.copy_from_slice(&ZEROS));
                self.fill(image, data);
            }
        }
        if writes == Writes::Growth {
            image.append(&mut ZEROS.repeat(4));
            self.fill(image, block_count..block_count + 3);
        }
        write_superblock(image);
    }

    /// Writes to all members, and returns the number of the new checkpoint.
    pub(super) fn advance(&mut self, writes: Writes) -> usize {
        let mut images = self.checkpoints.last().unwrap().clone();
        images.iter_mut().for_each(|image| self.write(image, writes));
        self.checkpoints.push(images);
        self.checkpoints.len() - 1
    }

    pub(super) fn image(&self, checkpoint: usize, member: usize) -> &[u8] {
        &self.checkpoints[checkpoint][member]
    }

    pub(super) fn commit(&self, checkpoint: usize, member: usize) -> CommitV1 {
        let stamp = Stamp { epoch: 1, at_ms: checkpoint as u64, nonce: ((checkpoint << 8) + member) as u64 };
        CommitV1 { stamp, size_bytes: self.image(checkpoint, member).len() as u64 }
    }

    /// Sends a member's latest checkpoint to a copy that had the checkpoint `base`, or else describes its blocks.
    /// Returns whether the description saved any data from being sent.
    pub(super) fn send(&mut self, member: usize, base: Option<usize>, copy: &mut CopyStore) -> io::Result<bool> {
        let image = self.image(self.checkpoints.len() - 1, member).to_vec();
        let blocks = 0..image.len() / BLOCK_BYTES;
        let mut changed: BTreeSet<usize> = match base.map(|base| self.image(base, member)) {
            Some(old) => blocks.clone().filter(|index| block(old, *index) != block(&image, *index)).collect(),
            None => differing_blocks(&image, copy)?,
        };
        let is_reused = |index: usize| !changed.contains(&index) && block(&image, index) != &ZEROS[..];
        let is_resumed = base.is_none() && blocks.clone().any(is_reused);
        if !changed.is_empty() {
            // A busy volume sends blocks more than once. An outdated block 0 has no valid superblock.
            let repeated: usize = if self.rng.random_bool(0.5) { 0 } else { self.rng.random_range(blocks) };
            copy.store(repeated as u64, 1, Some(self.unique_block().as_slice()))?;
            changed.insert(repeated);
        }
        let changed: Vec<usize> = changed.into_iter().collect();
        for run in changed.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(CHUNK_BLOCKS)) {
            let has_data = run.iter().any(|index| block(&image, *index) != &ZEROS[..]);
            let bytes = &image[byte_range(run[0]..run[0] + run.len())];
            copy.store(run[0] as u64, run.len() as u32, has_data.then_some(bytes))?;
        }
        Ok(is_resumed)
    }
}

/// Compares an image with an incomplete copy's description.
fn differing_blocks(image: &[u8], copy: &mut CopyStore) -> io::Result<BTreeSet<usize>> {
    let block_count = image.len() / BLOCK_BYTES;
    let mut described: BTreeMap<u64, Vec<[u8; 16]>> = BTreeMap::new();
    let (mut next, end) = (0, block_count.div_ceil(CHUNK_BLOCKS) as u64);
    while next < end {
        let response = copy.describe(next, end)?;
        next = response.end;
        described.extend(response.chunks);
    }
    let differs = |index: &usize| match described.get(&((index / CHUNK_BLOCKS) as u64)) {
        Some(hashes) if hashes.is_empty() => true,
        Some(hashes) => {
            hashes.get(index % CHUNK_BLOCKS).copied().unwrap_or_default() != block_hash(block(image, *index))
        }
        None => block(image, *index) != &ZEROS[..],
    };
    Ok((0..block_count).filter(differs).collect())
}
