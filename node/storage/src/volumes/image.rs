//! A volume's image file: reads blocks and computes chunk digests.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use fabric::Digest;
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::blocks::BLOCK;
pub(crate) use super::blocks::CHUNK_BLOCKS;

const CHUNK_BYTES: u64 = CHUNK_BLOCKS * BLOCK;

/// A volume's file, open for reading.
#[derive(Debug)]
pub(crate) struct Image {
    file: File,
}

impl Image {
    /// Opens the file, with `O_DIRECT` if supported. Reads then see the loop device's direct writes, and do not evict
    /// other data from the page cache.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path);
        let file = match direct {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => File::open(path)?,
            opened => opened?,
        };
        Ok(Image { file })
    }

    /// The number of whole blocks.
    pub(crate) fn block_count(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len() / BLOCK)
    }

    /// Reads `count` blocks starting at `first`. Fails if the range extends past the end of the file.
    pub(crate) fn read(&self, first: u64, count: u64) -> io::Result<Vec<u8>> {
        let length = (count * BLOCK) as usize;
        // Reads that bypass the page cache need page-aligned memory.
        let mut bytes = vec![0; length + BLOCK as usize];
        let start = bytes.as_ptr().align_offset(BLOCK as usize);
        self.file.read_exact_at(&mut bytes[start..start + length], first * BLOCK)?;
        bytes.copy_within(start..start + length, 0);
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Whether the range was never written to, according to the file system.
    pub(crate) fn is_hole(&self, from: u64, to: u64) -> bool {
        match rustix::fs::seek(&self.file, SeekFrom::Data(from)) {
            Ok(next) => next >= to,
            Err(error) => error == Errno::NXIO,
        }
    }

    /// Whether a part of the range has no disk space allocated yet, according to the file system.
    pub(crate) fn has_hole(&self, from: u64, to: u64) -> bool {
        match rustix::fs::seek(&self.file, SeekFrom::Hole(from)) {
            Ok(next) => next < to,
            // The range begins after the end of the file.
            Err(error) => error == Errno::NXIO,
        }
    }

    /// Returns the digests of up to `count` chunks starting at `first`. An all-zero chunk has `Digest::default()`.
    pub(crate) fn digests(&self, first: u64, count: u64) -> io::Result<Vec<Digest>> {
        let blocks = self.block_count()?;
        (first..(first + count).min(blocks.div_ceil(CHUNK_BLOCKS)))
            .map(|chunk| self.chunk_digest(chunk, blocks))
            .collect()
    }

    /// Returns the digests of `chunks`. Chunks that are all zeros or past the end have `Digest::default()`.
    pub(crate) fn chunk_digests(&self, chunks: &[u64]) -> io::Result<Vec<Digest>> {
        let blocks = self.block_count()?;
        chunks.iter().map(|chunk| self.chunk_digest(*chunk, blocks)).collect()
    }

    /// The number of chunks from `first` up to `end` to compare in one request. Holes need no reading, so a sparse range
    /// takes fewer round trips.
    pub(crate) fn batch_length(&self, first: u64, end: u64) -> u64 {
        const CHUNKS_MAX: u64 = 1_024;
        const DATA_CHUNKS_MAX: usize = 64;
        let end = end.min(first + CHUNKS_MAX);
        let mut with_data = (first..end).filter(|chunk| !self.is_hole(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES));
        with_data.nth(DATA_CHUNKS_MAX).unwrap_or(end) - first
    }

    fn chunk_digest(&self, chunk: u64, blocks: u64) -> io::Result<Digest> {
        let start = chunk.saturating_mul(CHUNK_BYTES);
        if start >= blocks * BLOCK || self.is_hole(start, start + CHUNK_BYTES) {
            return Ok(Digest::default());
        }
        Ok(digest(&self.read(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS.min(blocks - chunk * CHUNK_BLOCKS))?))
    }
}

/// Hashes `bytes`, or returns `Digest::default()` if they are all zeros.
pub(crate) fn digest(bytes: &[u8]) -> Digest {
    let is_zero = crate::zeros::is_zero(bytes);
    if is_zero { Digest::default() } else { Digest::of(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_digests_depend_only_on_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let file = File::create(&path).unwrap();
        file.set_len(3 * CHUNK_BYTES + BLOCK).unwrap();
        file.write_all_at(b"data", CHUNK_BYTES + 5).unwrap();
        file.write_all_at(&[0; 4096], 2 * CHUNK_BYTES).unwrap();
        let image = Image::open(&path).unwrap();
        assert_eq!(image.block_count().unwrap(), 3 * CHUNK_BLOCKS + 1);
        let digests = image.digests(0, 100).unwrap();
        let zeros = Digest::default();
        assert_eq!((digests.len(), digests[0], digests[2], digests[3]), (4, zeros, zeros, zeros));
        assert_eq!(digests[1], Digest::of(&image.read(CHUNK_BLOCKS, CHUNK_BLOCKS).unwrap()));
        assert_eq!(&image.read(CHUNK_BLOCKS, 1).unwrap()[..10], b"\0\0\0\0\0data\0");
        assert!(image.read(3 * CHUNK_BLOCKS, 2).is_err(), "beyond its end");
        assert_eq!(image.chunk_digests(&[1, u64::MAX, 0]).unwrap(), [digests[1], zeros, zeros]);
    }

    #[test]
    fn holes_extend_a_comparison_batch() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(2_000 * CHUNK_BYTES).unwrap();
        (0..70).for_each(|chunk| file.as_file().write_all_at(b"data", chunk * CHUNK_BYTES).unwrap());
        let image = Image::open(file.path()).unwrap();
        assert_eq!([0, 64, 1_088].map(|first| image.batch_length(first, 2_000)), [64, 1_024, 912]);
    }
}
