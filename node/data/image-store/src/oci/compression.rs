//! Decompresses streams in any supported format, and refuses decompression bombs.

use std::cell::Cell;
use std::io::{self, Cursor, Read};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use fabric::human;
use tokio::sync::Semaphore;

use super::gzip::GzipReader;
use super::limits::*;
use super::xz::XzReader;
use crate::images::FILE_OVERHEAD_BYTES;

/// Tracks resource use while unpacking one image. Its layers share the limits.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    bytes: AtomicU64,
    members: AtomicUsize,
    text_bytes: AtomicUsize,
    blocks: AtomicU64,
    /// Disk space that is shared with other budgets, and the part that this one has taken.
    space: Option<(Arc<Semaphore>, AtomicUsize)>,
}

impl Drop for Budget {
    fn drop(&mut self) {
        if let Some((space, taken)) = &mut self.space {
            space.add_permits(*taken.get_mut());
        }
    }
}

impl Budget {
    /// A budget that also takes a permit for each block of disk space, until it is dropped.
    pub(crate) fn within(space: Arc<Semaphore>) -> Self {
        let mut budget = Budget::default();
        budget.space = Some((space, AtomicUsize::new(0)));
        budget
    }

    /// Charges a file that is written to the store.
    pub(crate) fn charge_space(&self, bytes: usize) -> io::Result<()> {
        let Some((space, taken)) = &self.space else { return Ok(()) };
        let blocks = bytes.div_ceil(FILE_OVERHEAD_BYTES);
        let permits = space.try_acquire_many(u32::try_from(blocks).unwrap_or(u32::MAX));
        permits.map_err(|_| io::ErrorKind::QuotaExceeded)?.forget();
        taken.fetch_add(blocks, Ordering::Relaxed);
        Ok(())
    }

    /// Charges one tar member to the budget: `text_bytes` for its names and attributes, and `blocks` for its content.
    /// Fails if a limit is exceeded.
    pub(crate) fn charge_member(&self, text_bytes: usize, blocks: u64) -> io::Result<()> {
        if self.members.fetch_add(1, Ordering::Relaxed) >= MEMBERS_MAX {
            return Err(io::Error::other(format!("the image layers exceed the limit of {MEMBERS_MAX} files")));
        }
        let text_bytes = self.text_bytes.fetch_add(text_bytes, Ordering::Relaxed).saturating_add(text_bytes);
        let blocks = self.blocks.fetch_add(blocks, Ordering::Relaxed).saturating_add(blocks);
        let message = if text_bytes > MEMBERS_TEXT_BYTES_MAX {
            format!(
                "file names and attributes are too large: at least {text_bytes} bytes; the limit is {MEMBERS_TEXT_BYTES_MAX}"
            )
        } else if blocks > MEMBERS_BLOCKS_MAX {
            format!(
                "total file size, including sparse regions, is at least {blocks} blocks; the limit is \
                 {MEMBERS_BLOCKS_MAX}"
            )
        } else {
            return Ok(());
        };
        Err(io::Error::other(message))
    }

    fn charge_bytes(&self, count: usize) -> io::Result<()> {
        match self.bytes.fetch_add(count as u64, Ordering::Relaxed) < UNPACKED_BYTES_MAX {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "uncompressed size exceeds the limit of {}",
                human::bytes(UNPACKED_BYTES_MAX)
            ))),
        }
    }
}

/// A reader that counts its bytes in a shared counter.
struct CountingReader<R> {
    inner: R,
    count: Rc<Cell<u64>>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(into)?;
        self.count.set(self.count.get() + read as u64);
        Ok(read)
    }
}

/// A decompressed stream that fails once it exceeds the budget or the maximum compression ratio.
struct LimitedReader<'a> {
    inner: Box<dyn Read + 'a>,
    compressed: Rc<Cell<u64>>,
    decompressed: u64,
    budget: &'a Budget,
}

impl Read for LimitedReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(into)?;
        self.budget.charge_bytes(read)?;
        self.decompressed += read as u64;
        if self.decompressed > RATIO_BYTES_MIN && self.decompressed / RATIO_MAX > self.compressed.get() {
            return Err(io::Error::other(format!("compression ratio exceeds the limit of {RATIO_MAX}:1")));
        }
        Ok(read)
    }
}

/// The compression of a stream, recognised by its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Zstd,
    Xz,
    Other(&'static str),
}

fn detect_compression(head: &[u8]) -> Compression {
    match head {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        // The second pattern is a skippable frame, which some tools put first.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
        [0xfd, b'7', b'z', b'X', b'Z', ..] => Compression::Xz,
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => Compression::Other("bzip2"),
        _ => Compression::None,
    }
}

/// Whether a stream with this beginning is compressed.
pub(crate) fn is_compressed(head: &[u8]) -> bool {
    detect_compression(head) != Compression::None
}

/// Reads until the buffer is full or the stream ends; returns the number of bytes read.
pub(crate) fn fill_buffer(from: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match from.read(&mut buffer[done..]) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// Decompresses gzip (including multi-member files), zstd or xz. Returns the stream and whether it was compressed.
///
/// # Errors
/// On a read error or an unsupported compression.
pub(crate) fn decompress<'a>(mut from: impl Read + 'a, budget: &'a Budget) -> io::Result<(impl Read + 'a, bool)> {
    let mut head = [0; 6];
    let length = fill_buffer(&mut from, &mut head)?;
    let compression = detect_compression(&head[..length]);
    let count = Rc::new(Cell::new(0));
    let input = CountingReader { inner: Cursor::new(head).take(length as u64).chain(from), count: count.clone() };
    let inner: Box<dyn Read + 'a> = match compression {
        Compression::None => Box::new(input),
        Compression::Gzip => Box::new(GzipReader::new(input)),
        Compression::Zstd => Box::new(zstd::Decoder::new(input)?),
        Compression::Xz => Box::new(XzReader::new(input)),
        Compression::Other(name) => {
            let message = format!("unsupported compression {name}: expected gzip, zstd or xz");
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
    };
    Ok((LimitedReader { inner, compressed: count, decompressed: 0, budget }, compression != Compression::None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::fixtures::gzip;

    fn read(packed: &[u8]) -> io::Result<Vec<u8>> {
        let (budget, mut all) = (Budget::default(), Vec::new());
        decompress(packed, &budget)?.0.read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn all_compressions_decode_to_the_same_bytes() {
        let two_members = [gzip(b"one "), gzip(b"two")].concat();
        let zstd = zstd::encode_all(&b"one two"[..], 1).unwrap();
        for packed in [two_members, zstd, b"one two".to_vec()] {
            assert_eq!(read(&packed).unwrap(), b"one two");
        }
        assert_eq!(read(b"").unwrap(), b"");
        assert!(read(b"\xfd7zXZ\0").unwrap_err().to_string().contains("xz"));
        assert!(read(&gzip(b"cut")[..12]).is_err());
    }

    #[test]
    fn xz_streams_are_concatenated_and_truncation_is_refused() {
        let stream: &[u8] = b"\
            \xfd\x37\x7a\x58\x5a\x00\x00\x04\xe6\xd6\xb4\x46\x02\x00\x21\x01\x0c\x00\x00\x00\x8f\x98\x41\x9c\
            \x01\x00\x03\x6f\x6e\x65\x20\x00\x5a\x8c\x83\xa3\x31\x35\xef\x7e\x00\x01\x1c\x04\x6f\x2c\x9c\xc1\
            \x1f\xb6\xf3\x7d\x01\x00\x00\x00\x00\x04\x59\x5a";
        assert_eq!(read(&[stream, &[0; 4], stream].concat()).unwrap(), b"one one ");
        for length in 6..stream.len() {
            assert_eq!(read(&stream[..length]).unwrap_err().to_string(), "the xz file is truncated");
        }
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        let budget = Budget::default();
        let read_with = |packed, unpacked, budget| {
            let packed = Rc::new(Cell::new(packed));
            let mut stream =
                LimitedReader { inner: Box::new(io::repeat(0)), compressed: packed, decompressed: unpacked, budget };
            stream.read(&mut [0; 9])
        };
        assert!(read_with(1, RATIO_BYTES_MIN - 9, &budget).is_ok(), "a small stream may have any ratio");
        assert!(read_with(RATIO_BYTES_MIN / RATIO_MAX + 1, RATIO_BYTES_MIN, &budget).is_ok());
        assert!(read_with(1, RATIO_BYTES_MIN, &budget).unwrap_err().to_string().contains("compression ratio exceeds"));
        let spent = Budget::default();
        spent.bytes.store(UNPACKED_BYTES_MAX, Ordering::Relaxed);
        spent.members.store(MEMBERS_MAX, Ordering::Relaxed);
        assert!(read_with(1, 0, &spent).unwrap_err().to_string().contains("128 GiB"));
        assert!(spent.charge_member(0, 0).is_err());
        assert!(budget.charge_member(MEMBERS_TEXT_BYTES_MAX, MEMBERS_BLOCKS_MAX).is_ok());
        assert!(
            budget.charge_member(1, 0).is_err() && Budget::default().charge_member(0, MEMBERS_BLOCKS_MAX + 1).is_err()
        );
    }
}
