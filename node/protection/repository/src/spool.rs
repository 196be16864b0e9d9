//! Buffers the blocks that a backup has received until they are uploaded: first in memory, then in a file.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use smartnode_data_io::stream::blocking;
use smartnode_volume_store::{BLOCK, BlockFile, BlockSet, CHUNK_BLOCKS};

use super::patch::{ChunkBitmap, blocks_in};

const CHUNK_BYTES: usize = (CHUNK_BLOCKS * BLOCK) as usize;
/// Shared by the volumes of a backup. Changes up to this size are not read a second time.
const MEMORY_BYTES: u64 = 64 << 20;
const VOLUME_MEMORY_BYTES_MIN: u64 = 4 << 20;
const UPLOAD_BYTES: u64 = 1 << 30;
/// A capture fails once it has received each block this often on average, and `SLACK_BLOCKS` (2 GiB) more.
const REPEATS_MAX: u64 = 8;
const SLACK_BLOCKS: u64 = 524_288;

#[derive(Debug, Clone, Copy)]
pub struct SpoolLimits {
    /// Further blocks go to the file.
    pub memory_bytes: u64,
    /// A larger spool is uploaded before the capture continues.
    pub upload_bytes: u64,
}

impl SpoolLimits {
    /// The limits for each of `count` volumes that are captured together.
    pub fn for_volumes(count: usize) -> Self {
        let memory_bytes = (MEMORY_BYTES / count.max(1) as u64).max(VOLUME_MEMORY_BYTES_MIN);
        SpoolLimits { memory_bytes, upload_bytes: UPLOAD_BYTES }
    }
}

/// Decides when a capture uploads its spool. Pure.
pub(super) struct UploadPolicy {
    limit_blocks: u64,
    seen: BlockSet,
    distinct_blocks: u64,
    /// Counts blocks again that were sent again.
    received_blocks: u64,
    /// Blocks that have arrived for the first time since the last upload.
    fresh_blocks: u64,
}

impl UploadPolicy {
    pub(super) fn new(upload_bytes: u64) -> Self {
        let (limit_blocks, seen) = ((upload_bytes / BLOCK).max(1), BlockSet::default());
        UploadPolicy { limit_blocks, seen, distinct_blocks: 0, received_blocks: 0, fresh_blocks: 0 }
    }

    pub(super) fn record(&mut self, blocks: &Range<u64>) {
        let fresh = self.seen.insert(blocks.start, blocks.end - blocks.start);
        self.received_blocks += blocks.end - blocks.start;
        self.distinct_blocks += fresh;
        self.fresh_blocks += fresh;
    }

    /// Whether the volume changes so fast that the capture may never end.
    pub(super) fn is_outpaced(&self) -> bool {
        self.received_blocks > REPEATS_MAX * self.distinct_blocks + SLACK_BLOCKS
    }

    /// If most spooled blocks were uploaded before, the writer is faster than the target. Another upload would only let
    /// it change them again, so the spool grows instead.
    pub(super) fn should_upload(&mut self, spooled_blocks: u64) -> bool {
        if spooled_blocks < self.limit_blocks {
            return false;
        }
        let is_mostly_fresh = self.fresh_blocks * 2 >= spooled_blocks;
        if is_mostly_fresh {
            self.fresh_blocks = 0;
        } else {
            self.limit_blocks = self.limit_blocks.saturating_mul(2);
        }
        is_mostly_fresh
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct SpooledChunk {
    /// Those that are neither in memory nor in the file are zeros.
    received: ChunkBitmap,
    in_file: ChunkBitmap,
}

pub(super) struct Spool {
    /// Has the blocks at their positions in the volume.
    file: Arc<File>,
    memory: BTreeMap<u64, Vec<u8>>,
    memory_blocks_max: u64,
    chunks: BTreeMap<u64, SpooledChunk>,
    block_count: u64,
}

/// Opens an unlinked file, which disappears when it is closed, even after a crash.
fn open_unlinked(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// Returns a chunk with these blocks from the file, and zeros elsewhere.
fn read_blocks(file: &File, chunk: u64, bits: ChunkBitmap) -> io::Result<Vec<u8>> {
    let (mut bytes, indexes) = (vec![0; CHUNK_BYTES], Vec::from_iter(blocks_in(bits)));
    for run in indexes.chunk_by(|a, b| a + 1 == *b) {
        let part = &mut bytes[(run[0] * BLOCK) as usize..][..run.len() * BLOCK as usize];
        file.read_exact_at(part, (chunk * CHUNK_BLOCKS + run[0]) * BLOCK)?;
    }
    Ok(bytes)
}

impl Spool {
    pub(super) async fn open(path: &Path, memory_bytes: u64) -> io::Result<Self> {
        let path = path.to_owned();
        let file = Arc::new(blocking(move || open_unlinked(&path)).await??);
        let (memory, chunks) = (BTreeMap::new(), BTreeMap::new());
        Ok(Spool { file, memory, memory_blocks_max: memory_bytes / BLOCK, chunks, block_count: 0 })
    }

    pub(super) fn block_count(&self) -> u64 {
        self.block_count
    }

    pub(super) fn fits_in_memory(&self, blocks: u64) -> bool {
        self.memory.len() as u64 + blocks <= self.memory_blocks_max
    }

    pub(super) fn has_chunk(&self, chunk: u64) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// The chunks of a range that have received blocks, each with those blocks.
    pub(super) fn chunks(&self, range: Range<u64>) -> Vec<(u64, ChunkBitmap)> {
        self.chunks.range(range).map(|(chunk, spooled)| (*chunk, spooled.received)).collect()
    }

    /// Stores blocks of one chunk. Without `bytes` they are zeros.
    pub(super) async fn store(&mut self, blocks: Range<u64>, bytes: Option<&[u8]>) -> io::Result<()> {
        let for_file = bytes.filter(|_| !self.fits_in_memory(blocks.end - blocks.start));
        if let Some(bytes) = for_file {
            let (file, bytes, offset) = (self.file.clone(), bytes.to_vec(), blocks.start * BLOCK);
            blocking(move || file.write_all_at(&bytes, offset)).await??;
        }
        let spooled = self.chunks.entry(blocks.start / CHUNK_BLOCKS).or_default();
        let mut for_memory = bytes.filter(|_| for_file.is_none()).unwrap_or_default().chunks(BLOCK as usize);
        for block in blocks {
            let (word, bit) = ((block % CHUNK_BLOCKS / 64) as usize, 1u64 << (block % 64));
            self.block_count += u64::from(spooled.received[word] & bit == 0);
            spooled.received[word] |= bit;
            spooled.in_file[word] &= !bit;
            if let Some(bytes) = for_memory.next() {
                self.memory.insert(block, bytes.to_vec());
            } else {
                self.memory.remove(&block);
                spooled.in_file[word] |= if for_file.is_some() { bit } else { 0 };
            }
        }
        Ok(())
    }

    pub(super) fn discard(&mut self, chunk: u64) {
        let Some(spooled) = self.chunks.remove(&chunk) else { return };
        for index in blocks_in(spooled.received) {
            self.memory.remove(&(chunk * CHUNK_BLOCKS + index));
            self.block_count -= 1;
        }
    }

    /// Removes a chunk and returns its content, with zeros for the blocks that were not received. Freeing its disk
    /// space is optional, because it makes the kernel write the blocks out first.
    pub(super) async fn take(&mut self, chunk: u64, frees_space: bool) -> io::Result<Vec<u8>> {
        let in_file = self.chunks.get(&chunk).map(|spooled| spooled.in_file).filter(|bits| *bits != [0; 4]);
        let (file, first) = (self.file.clone(), chunk * CHUNK_BLOCKS);
        let mut bytes = match in_file {
            None => vec![0; CHUNK_BYTES],
            Some(bits) => {
                let read = blocking(move || -> io::Result<Vec<u8>> {
                    let bytes = read_blocks(&file, chunk, bits)?;
                    if frees_space {
                        file.punch_hole(first * BLOCK, CHUNK_BYTES as u64)?;
                    }
                    Ok(bytes)
                });
                read.await??
            }
        };
        for (block, content) in self.memory.range(first..first + CHUNK_BLOCKS) {
            bytes[((block - first) * BLOCK) as usize..][..content.len()].copy_from_slice(content);
        }
        self.discard(chunk);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spool_grows_if_the_writer_is_faster_than_the_target() {
        let mut policy = UploadPolicy::new(100 * BLOCK);
        policy.record(&(0..100));
        assert!(!policy.should_upload(99) && policy.should_upload(100));
        policy.record(&(0..100));
        assert!(!policy.should_upload(100));
        policy.record(&(100..200));
        assert!(!policy.should_upload(199) && policy.should_upload(200));
    }

    #[test]
    fn endlessly_repeated_blocks_end_a_capture() {
        let (mut policy, blocks) = (UploadPolicy::new(UPLOAD_BYTES), 0..SLACK_BLOCKS / 2);
        (0..REPEATS_MAX + 2).for_each(|_| policy.record(&blocks));
        assert!(!policy.is_outpaced());
        policy.record(&blocks);
        assert!(policy.is_outpaced());
    }
}
