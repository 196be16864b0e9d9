//! Decodes text that may not fit in memory.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use crate::decode::Cause;

const BUFFER_BYTES: usize = 8 << 10;

#[derive(Clone, Copy)]
enum State {
    Reading,
    Ended,
    Malformed,
}

/// Yields the text of a stream as UTF-8, by the rules of [`crate::decode_allowing_nul`]. After the last valid
/// character of an invalid stream, reads fail with [`io::ErrorKind::InvalidData`].
pub struct Reader<R> {
    source: R,
    decoder: Decoder,
    state: State,
    buffer: String,
    consumed: usize,
}

impl<R: BufRead> Reader<R> {
    pub fn new(source: R) -> Self {
        let buffer = String::with_capacity(BUFFER_BYTES);
        Reader { source, decoder: UTF_8.new_decoder(), state: State::Reading, buffer, consumed: 0 }
    }

    fn refill(&mut self) -> io::Result<()> {
        self.buffer.clear();
        self.consumed = 0;
        let bytes = self.source.fill_buf()?;
        let is_last = bytes.is_empty();
        let (result, read) = self.decoder.decode_to_string_without_replacement(bytes, &mut self.buffer, is_last);
        self.source.consume(read);
        self.state = match result {
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::InputEmpty if is_last => State::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Reading,
        };
        Ok(())
    }
}

impl<R: BufRead> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.buffer.len() {
            match self.state {
                State::Reading => self.refill()?,
                State::Ended => break,
                State::Malformed => {
                    let cause = Cause::Malformed { encoding: self.decoder.encoding().name() };
                    return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
                }
            }
        }
        let decoded = self.buffer.as_bytes();
        Ok(&decoded[self.consumed..])
    }

    fn consume(&mut self, amount: usize) {
        self.consumed = self.buffer.len().min(self.consumed + amount);
    }
}

impl<R: BufRead> Read for Reader<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut available = self.fill_buf()?;
        let length = available.read(output)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_may_span_reads() {
        let text = "aü語🦀\n".repeat(BUFFER_BYTES / 4);
        let marked = format!("\u{feff}{text}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), utf16.as_slice()] {
            for capacity in [1, 7, 1 << 16] {
                let reader = Reader::new(io::BufReader::with_capacity(capacity, bytes));
                assert_eq!(io::read_to_string(reader).unwrap(), text);
            }
        }
    }

    #[test]
    fn valid_lines_precede_the_error() {
        for bytes in [&b"a\nb\xff\n"[..], &b"a\nb\xc3"[..]] {
            let mut lines = Reader::new(bytes).lines();
            assert_eq!(lines.next().unwrap().unwrap(), "a");
            assert_eq!(lines.next().unwrap().unwrap_err().to_string(), "invalid UTF-8");
        }
    }
}
