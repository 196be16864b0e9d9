//! The old blocks of a copy that is catching up, so that it can return to its last consistent content.
//!
//! Both files are sparse and indexed by block number. A block is saved once its checksum is.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::image::Image;
use crate::block::{
    BLOCK_BYTES, BLOCK_LEN, BlockBuffer, Checksum, EMPTY, REGION_BLOCKS, WORD_BYTES, ZEROS, by_region, bytes_of,
    checksum, decode_words, encode_words, region_blocks, runs,
};
use crate::change::{Blocks, Change};
use crate::file::{BlockFile, read_padded};

#[derive(Debug)]
pub(super) struct FallbackFiles {
    pub data: Arc<dyn BlockFile>,
    /// The complement of each saved block's checksum, so that a hole means that it is not saved.
    pub checksums: Arc<dyn BlockFile>,
}

impl FallbackFiles {
    pub(super) fn clear(&self) -> io::Result<()> {
        for file in [&self.checksums, &self.data] {
            file.resize(0)?;
            file.sync_content()?;
        }
        Ok(())
    }

    fn saved(&self, blocks: &Range<u64>) -> io::Result<Vec<Option<Checksum>>> {
        let mut bytes = vec![0; (blocks.end - blocks.start) as usize * WORD_BYTES];
        read_padded(&*self.checksums, &mut bytes, blocks.start * WORD_BYTES as u64)?;
        Ok(decode_words(&bytes).into_iter().map(|word| (word != 0).then_some(!word)).collect())
    }

    /// Durably saves the blocks of the image that are about to be replaced for the first time.
    pub(super) fn save(
        &self,
        image: &Image,
        zeroed: impl Iterator<Item = Range<u64>>,
        written: impl Iterator<Item = Range<u64>>,
    ) -> io::Result<()> {
        /// Bounds the memory for unsaved checksums when a large range is zeroed.
        const BATCH_RUNS: usize = 256;
        let zeroed = zeroed.flat_map(by_region).filter(|(region, _)| image.digest(*region) != EMPTY);
        let (mut buffer, mut batch) = (BlockBuffer::new(REGION_BLOCKS), Vec::new());
        for (_, part) in zeroed.chain(written.flat_map(by_region)) {
            let unsaved = part.clone().zip(self.saved(&part)?).filter(|(_, saved)| saved.is_none());
            for run in runs(unsaved.map(|(block, _)| block), REGION_BLOCKS) {
                let checksums = image.read(run.clone(), &mut buffer)?;
                let used = run.clone().zip(&checksums).filter(|(_, checksum)| **checksum != ZEROS);
                for used in runs(used.map(|(block, _)| block), REGION_BLOCKS) {
                    self.data.write_from(&buffer[bytes_of(&used, run.start)], used.start * BLOCK_BYTES)?;
                }
                batch.push((run.start, checksums));
            }
            if batch.len() >= BATCH_RUNS {
                self.commit(std::mem::take(&mut batch))?;
            }
        }
        self.commit(batch)
    }

    fn commit(&self, batch: Vec<(u64, Vec<Checksum>)>) -> io::Result<()> {
        self.data.sync_content()?;
        for (first, checksums) in batch {
            let words: Vec<u64> = checksums.iter().map(|checksum| !checksum).collect();
            self.checksums.write_from(&encode_words(&words), first * WORD_BYTES as u64)?;
        }
        self.checksums.sync_content()
    }

    /// The first region at or after `from` that may have saved blocks.
    pub(super) fn next_region(&self, from: u64) -> Option<u64> {
        self.checksums.next_data(from * BLOCK_BYTES).map(|offset| offset / BLOCK_BYTES)
    }

    /// The changes that restore a region's saved blocks.
    pub(super) fn changes(&self, region: u64) -> io::Result<Vec<Change>> {
        let blocks = region_blocks(region);
        let saved: Vec<(u64, Option<Checksum>)> = blocks.clone().zip(self.saved(&blocks)?).collect();
        let zeros = saved.iter().filter(|(_, checksum)| *checksum == Some(ZEROS)).map(|(block, _)| *block);
        let mut changes: Vec<Change> = runs(zeros, REGION_BLOCKS).into_iter().map(Change::Zero).collect();
        let used = saved.iter().filter(|(_, checksum)| checksum.is_some_and(|it| it != ZEROS));
        for run in runs(used.map(|(block, _)| *block), Blocks::COUNT_MAX) {
            let checksums: Vec<Checksum> =
                run.clone().flat_map(|block| saved[(block - blocks.start) as usize].1).collect();
            let mut data = BlockBuffer::new(run.end - run.start);
            self.data.read_into(&mut data, run.start * BLOCK_BYTES)?;
            // Recovery would take a record with a wrong checksum for the end of the log.
            let mut intact = Vec::new();
            for ((block, saved), bytes) in run.clone().zip(checksums).zip(data.chunks(BLOCK_LEN)) {
                match checksum(bytes) == saved {
                    true => intact.push(block),
                    false => changes.push(Change::Corrupt { block, checksum: saved }),
                }
            }
            for part in runs(intact, Blocks::COUNT_MAX) {
                changes
                    .push(Change::Write { first: part.start, blocks: Blocks::new(&data[bytes_of(&part, run.start)]) });
            }
        }
        Ok(changes)
    }
}
