//! Frames data of unknown length, so that its receiver can tell whether it is whole.

use std::io::{self, Read, Write};

/// Adds the length to a chunk. An empty chunk ends the data.
pub fn encode_chunk(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// Decodes chunks. A lost connection also closes standard input, so only the empty chunk proves that the data is whole.
pub(super) struct Chunks<R> {
    input: R,
    remaining: u64,
    has_ended: bool,
}

impl<R> Chunks<R> {
    pub(super) fn new(input: R) -> Self {
        Chunks { input, remaining: 0, has_ended: false }
    }
}

impl<R: Read> Read for Chunks<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let interrupted = || io::Error::other("the transfer was interrupted");
        if self.remaining == 0 && !self.has_ended {
            let mut length = [0; 4];
            self.input.read_exact(&mut length).map_err(|_| interrupted())?;
            self.remaining = u32::from_be_bytes(length).into();
            self.has_ended = self.remaining == 0;
        }
        if self.has_ended || buffer.is_empty() {
            return Ok(0);
        }
        let bytes = self.input.by_ref().take(self.remaining).read(buffer)?;
        self.remaining -= bytes as u64;
        if bytes == 0 { Err(interrupted()) } else { Ok(bytes) }
    }
}

/// Writes each buffer as a chunk.
pub(super) struct ChunkWriter<W>(pub W);

impl<W: Write> ChunkWriter<W> {
    pub(super) fn end(&mut self) -> io::Result<()> {
        self.0.write_all(&encode_chunk(&[])).and_then(|()| self.0.flush())
    }
}

impl<W: Write> Write for ChunkWriter<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        if !buffer.is_empty() {
            self.0.write_all(&encode_chunk(buffer))?;
        }
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Removes the first chunk from `received`, if all of it is there.
pub fn take_chunk(received: &mut Vec<u8>) -> Option<Vec<u8>> {
    let (length, rest) = received.split_first_chunk()?;
    let chunk = rest.get(..u32::from_be_bytes(*length) as usize)?.to_vec();
    received.drain(..size_of::<u32>() + chunk.len());
    Some(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_without_its_last_chunk_is_an_error() {
        let encoded = [encode_chunk(b"ab"), encode_chunk(b"c"), encode_chunk(b"")].concat();
        let decode = |input: &[u8]| io::read_to_string(Chunks::new(input));
        assert_eq!(decode(&encoded).unwrap(), "abc");
        assert!((0..encoded.len()).all(|length| decode(&encoded[..length]).is_err()));
    }
}
