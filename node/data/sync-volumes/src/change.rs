//! Changes to a volume, as they are logged and replicated.

use std::ops::Range;

use bytes::Bytes;

use crate::block::{BLOCK_LEN, Checksum, WORD_BYTES, checksum, decode_words, encode_words};
use crate::frame::{Frame, InvalidFrame};

const WRITE: u32 = 1;
const ZERO: u32 = 2;
const GROW: u32 = 3;
const CORRUPT: u32 = 4;
/// The largest volume, 15 TiB. It fits in a file on ext4.
pub(crate) const VOLUME_BLOCKS_MAX: u64 = (15 << 40) / BLOCK_LEN as u64;

/// The checksums of consecutive blocks, followed by their data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocks(Bytes);

impl Blocks {
    pub const COUNT_MAX: u64 = 256;

    /// # Panics
    /// Unless `data` has 1 to [`Blocks::COUNT_MAX`] whole blocks.
    pub fn new(data: &[u8]) -> Self {
        Blocks::with_checksums(&data.chunks(BLOCK_LEN).map(checksum).collect::<Vec<_>>(), data)
    }

    pub(crate) fn with_checksums(checksums: &[Checksum], data: &[u8]) -> Self {
        assert_eq!(checksums.len() * BLOCK_LEN, data.len());
        Blocks::decode([&encode_words(checksums), data].concat().into()).expect("the block count is within the limit")
    }

    pub(crate) fn decode(bytes: Bytes) -> Option<Self> {
        let is_whole = bytes.len().is_multiple_of(WORD_BYTES + BLOCK_LEN);
        Some(Blocks(bytes)).filter(|blocks| is_whole && (1..=Blocks::COUNT_MAX).contains(&blocks.count()))
    }

    pub(crate) fn encoded(&self) -> Bytes {
        self.0.clone()
    }

    pub(crate) fn count(&self) -> u64 {
        (self.0.len() / (WORD_BYTES + BLOCK_LEN)) as u64
    }

    pub(crate) fn checksum_bytes(&self) -> &[u8] {
        &self.0[..self.count() as usize * WORD_BYTES]
    }

    pub(crate) fn checksums(&self) -> Vec<Checksum> {
        decode_words(self.checksum_bytes())
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.0[self.checksum_bytes().len()..].chunks(BLOCK_LEN).map(checksum).eq(self.checksums())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Write {
        first: u64,
        blocks: Blocks,
    },
    Zero(Range<u64>),
    /// Extends the volume to this many blocks, unless it is larger.
    Grow(u64),
    /// Replaces a block whose content is unavailable, so that reading it fails.
    Corrupt {
        block: u64,
        checksum: u64,
    },
}

impl Change {
    /// The existing blocks that the change replaces.
    pub fn blocks(&self) -> Range<u64> {
        match self {
            Change::Write { first, blocks } => *first..first.saturating_add(blocks.count()),
            Change::Zero(blocks) => blocks.clone(),
            Change::Grow(_) => 0..0,
            Change::Corrupt { block, .. } => *block..block.saturating_add(1),
        }
    }

    /// The size for flow control. Changes without data also take log space and memory.
    pub(crate) fn cost_bytes(&self) -> u64 {
        512 + if let Change::Write { blocks, .. } = self { blocks.0.len() as u64 } else { 0 }
    }

    pub(crate) fn to_frame(&self) -> Frame {
        match self {
            Change::Write { first, blocks } => Frame::new(WRITE, &[*first]).with_payload(blocks.encoded()),
            Change::Zero(blocks) => Frame::new(ZERO, &[blocks.start, blocks.end]),
            Change::Grow(blocks) => Frame::new(GROW, &[*blocks]),
            Change::Corrupt { block, checksum } => Frame::new(CORRUPT, &[*block, *checksum]),
        }
    }

    pub(crate) fn from_frame(frame: Frame) -> Result<Self, InvalidFrame> {
        let ([first, second, ..], invalid) = (frame.words, frame.invalid());
        match frame.kind {
            WRITE => Ok(Change::Write { first, blocks: Blocks::decode(frame.payload).ok_or(invalid)? }),
            ZERO if first <= second => Ok(Change::Zero(first..second)),
            GROW => Ok(Change::Grow(first)),
            CORRUPT => Ok(Change::Corrupt { block: first, checksum: second }),
            _ => Err(invalid),
        }
    }
}
