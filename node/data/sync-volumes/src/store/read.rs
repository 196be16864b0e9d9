//! Verified reads, and the checksums by which two stores are compared.

use std::io;
use std::ops::Range;

use super::layer::Source;
use super::{Store, StoreError};
use crate::block::{
    BLOCK_BYTES, BLOCK_LEN, BlockBuffer, Checksum, Digest, EMPTY, REGION_BLOCKS, UNKNOWN, ZEROS, bytes_of, checksum,
    region_blocks,
};

/// The size of one read of a scrub.
const SCRUB_BLOCKS: u64 = 64;

impl Store {
    fn sources(&self, blocks: Range<u64>) -> Result<Vec<Source>, StoreError> {
        let state = self.state.lock();
        if blocks.end > state.active.blocks {
            return Err(StoreError::OutOfRange);
        }
        let source = |block| state.active.source(block).or_else(|| state.frozen.source(block));
        Ok(blocks.map(|block| source(block).unwrap_or(Source::Image)).collect())
    }

    /// Reads blocks without verifying them, and returns the checksums that they should have.
    pub(super) fn read_sources(&self, first: u64, sources: &[Source], buffer: &mut [u8]) -> io::Result<Vec<Checksum>> {
        let mut checksums = Vec::with_capacity(sources.len());
        for run in sources.chunk_by(Source::continues_with) {
            let start = first + checksums.len() as u64;
            let blocks = start..start + run.len() as u64;
            let bytes = &mut buffer[bytes_of(&blocks, first)];
            match run[0] {
                Source::Image => checksums.extend(self.image.read(blocks, bytes)?),
                Source::Zeros | Source::Corrupt { .. } => bytes.fill(0),
                Source::Log { position, .. } => self.log.read(position, bytes)?,
            }
            checksums.extend(run.iter().filter_map(Source::checksum));
        }
        Ok(checksums)
    }

    fn read_once(&self, first: u64, buffer: &mut [u8]) -> Result<Vec<Checksum>, StoreError> {
        let sources = self.sources(first..first.saturating_add((buffer.len() / BLOCK_LEN) as u64))?;
        let checksums = self.read_sources(first, &sources, buffer)?;
        let mut blocks = (first..).zip(buffer.chunks(BLOCK_LEN).zip(&checksums));
        match blocks.find(|(_, (data, expected))| checksum(data) != **expected) {
            Some((block, _)) => Err(StoreError::Corrupt { block }),
            None => Ok(checksums),
        }
    }

    /// Fills a buffer of whole blocks, which must be aligned like a [`BlockBuffer`]. Returns their checksums.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] for the first block that does not match its checksum, or that the disk cannot read.
    pub fn read(&self, first: u64, buffer: &mut [u8]) -> Result<Vec<Checksum>, StoreError> {
        if let Ok(checksums) = self.read_once(first, buffer) {
            return Ok(checksums);
        }
        // A checkpoint may have moved the data during the first attempt.
        let (_header, mut checksums) = (self.header.lock(), Vec::new());
        for (block, bytes) in (first..).zip(buffer.chunks_mut(BLOCK_LEN)) {
            match self.read_once(block, bytes) {
                Err(StoreError::Io(error)) if error.raw_os_error() == Some(libc::EIO) => {
                    return Err(StoreError::Corrupt { block });
                }
                read => checksums.extend(read?),
            }
        }
        Ok(checksums)
    }

    /// Reads a region, and returns its corrupt blocks.
    pub(crate) fn find_corrupt(&self, region: u64) -> Result<Vec<u64>, StoreError> {
        let whole = region_blocks(region);
        let (mut rest, mut corrupt) = (whole.start..whole.end.min(self.blocks()), Vec::new());
        let mut buffer = BlockBuffer::new(SCRUB_BLOCKS);
        while !rest.is_empty() {
            let part = rest.start..rest.end.min(rest.start + SCRUB_BLOCKS);
            match self.read(part.start, &mut buffer[bytes_of(&part, part.start)]) {
                Err(StoreError::Corrupt { block }) => {
                    corrupt.push(block);
                    rest.start = block + 1;
                }
                read => rest.start += read?.len() as u64,
            }
        }
        Ok(corrupt)
    }

    /// Reads all blocks, and fails at the first corrupt one.
    pub fn verify(&self) -> Result<(), StoreError> {
        for region in (0..self.blocks().div_ceil(REGION_BLOCKS)).filter(|region| self.digest(*region) != EMPTY) {
            if let Some(&block) = self.find_corrupt(region)?.first() {
                return Err(StoreError::Corrupt { block });
            }
        }
        Ok(())
    }

    /// A region's digest, or [`UNKNOWN`] if it has logged changes.
    pub(crate) fn digest(&self, region: u64) -> Digest {
        let (state, blocks) = (self.state.lock(), region_blocks(region));
        if state.active.touches(&blocks) || state.frozen.touches(&blocks) { UNKNOWN } else { self.image.digest(region) }
    }

    /// The first offset at or after `from` in a region that may hold data, or else in one that holds none.
    pub(crate) fn seek(&self, from: u64, finds_data: bool) -> Option<u64> {
        const REGION_BYTES: u64 = REGION_BLOCKS * BLOCK_BYTES;
        let size_bytes = self.blocks() * BLOCK_BYTES;
        let mut regions = from / REGION_BYTES..size_bytes.div_ceil(REGION_BYTES);
        let region = regions.find(|region| (self.digest(*region) != EMPTY) == finds_data)?;
        Some(from.max(region * REGION_BYTES)).filter(|offset| *offset < size_bytes)
    }

    /// The current checksums of a region, with zeros beyond the end of the volume.
    pub(crate) fn checksums(&self, region: u64) -> Result<Vec<Checksum>, StoreError> {
        let _header = self.header.lock();
        if region >= self.blocks().div_ceil(REGION_BLOCKS) {
            return Err(StoreError::OutOfRange);
        }
        let (stored, whole) = (self.image.checksums(region)?, region_blocks(region));
        let sources = self.sources(whole.start..whole.end.min(self.blocks()))?;
        let current = |(at, stored)| sources.get(at).map_or(ZEROS, |it: &Source| it.checksum().unwrap_or(stored));
        Ok(stored.into_iter().enumerate().map(current).collect())
    }
}
