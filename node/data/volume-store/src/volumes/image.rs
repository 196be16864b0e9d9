//! A volume's image file: reads blocks, finds data between holes, and computes digests.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fabric::Digest;
use smartnode_data_io::zeros::is_zero;
use smartnode_sync_volumes::server::{ServedFile, store_of};

pub(crate) use super::blocks::CHUNK_BLOCKS;
use super::blocks::{BLOCK, BlockSet};
use super::files::{BlockFile, Files, HostFiles, OpenMode};

pub(crate) const CHUNK_BYTES: u64 = CHUNK_BLOCKS * BLOCK;

/// Identifies a block's content in a comparison.
pub(crate) type BlockHash = [u8; 16];

/// A volume's file, open for reading.
#[derive(Debug)]
pub struct Image {
    pub(super) file: Arc<dyn BlockFile>,
    pub(super) path: PathBuf,
}

impl Image {
    /// Opens the file, with `O_DIRECT` if supported. Reads then see the loop device's direct writes, and do not evict
    /// other data from the page cache.
    /// A synchronous volume is read through its block server.
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Some(dir) = store_of(path) {
            return Ok(Image { file: Arc::new(ServedFile::new(dir)), path: path.to_owned() });
        }
        Ok(Image { file: HostFiles.open(path, OpenMode::ReadDirect)?, path: path.to_owned() })
    }

    /// The number of whole blocks.
    pub(crate) fn block_count(&self) -> io::Result<u64> {
        Ok(self.file.length()? / BLOCK)
    }

    /// Reads `count` blocks starting at `first`. Fails if the range extends past the end of the file.
    pub(crate) fn read(&self, first: u64, count: u64) -> io::Result<Vec<u8>> {
        let length = (count * BLOCK) as usize;
        // Reads that bypass the page cache need page-aligned memory.
        let mut bytes = vec![0; length + BLOCK as usize];
        let start = bytes.as_ptr().align_offset(BLOCK as usize);
        self.file.read_into(&mut bytes[start..start + length], first * BLOCK)?;
        bytes.copy_within(start..start + length, 0);
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Like [`Image::read`], but returns `None` for a hole.
    pub(crate) fn read_data(&self, first: u64, count: u64) -> io::Result<Option<Vec<u8>>> {
        let end = first + count;
        let is_hole = self.is_hole(first * BLOCK, end * BLOCK) && end <= self.block_count()?;
        if is_hole { Ok(None) } else { self.read(first, count).map(Some) }
    }

    /// Reads a chunk, which is shorter at the end of the file. Returns `None` for a hole, or beyond the end.
    pub fn read_chunk(&self, chunk: u64) -> io::Result<Option<Vec<u8>>> {
        let first = chunk.saturating_mul(CHUNK_BLOCKS);
        match CHUNK_BLOCKS.min(self.block_count()?.saturating_sub(first)) {
            0 => Ok(None),
            count => self.read_data(first, count),
        }
    }

    /// Whether the range was never written to, according to the file system.
    pub(crate) fn is_hole(&self, from: u64, to: u64) -> bool {
        self.file.next_data(from).is_none_or(|next| next >= to)
    }

    /// Whether a part of the range has no disk space allocated yet, according to the file system.
    pub(crate) fn has_hole(&self, from: u64, to: u64) -> bool {
        self.file.next_hole(from) < to
    }

    /// The first chunk at or after `first` that may hold data.
    pub(crate) fn next_data_chunk(&self, first: u64) -> io::Result<Option<u64>> {
        let (from, length) = (first.saturating_mul(CHUNK_BYTES), self.file.length()?);
        let next = if from < length { self.file.next_data(from) } else { None };
        Ok(next.map(|offset| offset / CHUNK_BYTES))
    }

    /// Up to `count` chunks of a range that may hold data.
    pub fn data_chunks(&self, mut chunks: Range<u64>, count: usize) -> io::Result<Vec<u64>> {
        let mut found = Vec::new();
        while found.len() < count
            && let Some(chunk) = self.next_data_chunk(chunks.start)?.filter(|chunk| *chunk < chunks.end)
        {
            found.push(chunk);
            chunks.start = chunk + 1;
        }
        Ok(found)
    }

    /// Adds the blocks of a range of chunks that may hold data to `blocks`.
    pub(crate) fn add_data_blocks(&self, chunks: Range<u64>, blocks: &mut BlockSet) -> io::Result<()> {
        let end = chunks.end.saturating_mul(CHUNK_BLOCKS).min(self.block_count()?);
        let mut at = chunks.start.saturating_mul(CHUNK_BLOCKS);
        while at < end
            && let Some(offset) = self.file.next_data(at * BLOCK).filter(|offset| offset / BLOCK < end)
        {
            let first = offset / BLOCK;
            at = self.file.next_hole(offset).div_ceil(BLOCK).clamp(first + 1, end);
            blocks.insert(first, at - first);
        }
        Ok(())
    }

    /// Returns the digests of up to `count` chunks starting at `first`. An all-zero chunk has `Digest::default()`.
    pub(crate) fn digests(&self, first: u64, count: u64) -> io::Result<Vec<Digest>> {
        let end = first.saturating_add(count).min(self.block_count()?.div_ceil(CHUNK_BLOCKS));
        let mut digests = vec![Digest::default(); end.saturating_sub(first) as usize];
        for chunk in self.data_chunks(first..end, usize::MAX)? {
            digests[(chunk - first) as usize] = self.chunk_digest(chunk)?;
        }
        Ok(digests)
    }

    /// Returns the digests of `chunks`. Chunks that are all zeros or past the end have `Digest::default()`.
    pub(crate) fn chunk_digests(&self, chunks: &[u64]) -> io::Result<Vec<Digest>> {
        chunks.iter().map(|chunk| self.chunk_digest(*chunk)).collect()
    }

    /// The number of chunks from `first` up to `end` to compare in one request. Holes need no reading, so a sparse range
    /// takes fewer round trips.
    pub(crate) fn batch_length(&self, first: u64, end: u64) -> io::Result<u64> {
        const CHUNKS_MAX: u64 = 1_024;
        const DATA_CHUNKS_MAX: usize = 64;
        let end = end.min(first + CHUNKS_MAX);
        Ok(self.data_chunks(first..end, DATA_CHUNKS_MAX + 1)?.get(DATA_CHUNKS_MAX).unwrap_or(&end) - first)
    }

    fn chunk_digest(&self, chunk: u64) -> io::Result<Digest> {
        Ok(self.read_chunk(chunk)?.map_or_else(Digest::default, |bytes| digest(&bytes)))
    }
}

/// Hashes `bytes`, or returns `Digest::default()` if they are all zeros.
pub fn digest(bytes: &[u8]) -> Digest {
    if is_zero(bytes) { Digest::default() } else { Digest::of(bytes) }
}

/// Hashes each block of `bytes`. A block of zeros has the default hash. Trailing ones are left out, except a first block,
/// since most chunks with file system metadata have only a few blocks.
pub(crate) fn block_hashes(bytes: &[u8]) -> Vec<BlockHash> {
    let hash = |block: &[u8]| digest(block).0.first_chunk().copied().unwrap_or_default();
    let mut hashes: Vec<BlockHash> = bytes.chunks(BLOCK as usize).map(hash).collect();
    hashes.truncate(hashes.iter().rposition(|hash| *hash != BlockHash::default()).unwrap_or(0) + 1);
    hashes
}

/// Writes some blocks of a volume; without `bytes` they are zeros. Blocks of zeros become holes.
pub(crate) fn write_blocks(image: &dyn BlockFile, first: u64, count: u32, bytes: Option<&[u8]>) -> io::Result<()> {
    let Some(mut rest) = bytes else { return image.punch_hole(first * BLOCK, u64::from(count) * BLOCK) };
    let mut offset = first * BLOCK;
    while let Some(is_hole) = rest.chunks(BLOCK as usize).next().map(is_zero) {
        let same = rest.chunks(BLOCK as usize).take_while(|block| is_zero(block) == is_hole);
        let (run, after) = rest.split_at(same.map(<[u8]>::len).sum());
        if is_hole { image.punch_hole(offset, run.len() as u64) } else { image.write_from(run, offset) }?;
        (offset, rest) = (offset + run.len() as u64, after);
    }
    Ok(())
}
