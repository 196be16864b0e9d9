//! Compression of streams, chunk by chunk.

use std::io::{self, Write};
use std::mem;

use flate2::Compression;
use flate2::write::{DeflateDecoder, DeflateEncoder, GzDecoder, GzEncoder, ZlibDecoder, ZlibEncoder};

/// Maximum output per input chunk, since a small compressed chunk can expand enormously.
const CHUNK_BYTES_MAX: usize = 32 << 20;

/// Output that the caller has not taken yet.
#[derive(Default)]
struct OutputBuffer(Vec<u8>);

impl Write for OutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > CHUNK_BYTES_MAX {
            let message =
                format!("output of one chunk exceeds the limit of {} MiB; write smaller chunks", CHUNK_BYTES_MAX >> 20);
            return Err(io::Error::other(message));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Compresses or decompresses a stream.
pub(crate) trait Coder {
    /// Processes the next input chunk, or `None` at EOF, and returns the output so far.
    ///
    /// # Errors
    /// If the stream is invalid, or one chunk expands too much.
    fn step(&mut self, chunk: Option<&[u8]>) -> io::Result<Vec<u8>>;
}

macro_rules! coders {
    ($($coder:ident)*) => {
        $(impl Coder for $coder<OutputBuffer> {
            fn step(&mut self, piece: Option<&[u8]>) -> io::Result<Vec<u8>> {
                match piece {
                    Some(piece) => self.write_all(piece)?,
                    None => self.try_finish()?,
                }
                Ok(mem::take(&mut self.get_mut().0))
            }
        })*
    };
}
coders!(DeflateDecoder DeflateEncoder GzDecoder GzEncoder ZlibDecoder ZlibEncoder);

/// The coder for a Web API format (`gzip`, `deflate`, `deflate-raw`), or `None` for other formats.
pub(crate) fn new_coder(format: &str, decompress: bool) -> Option<Box<dyn Coder>> {
    let (out, level) = (OutputBuffer::default(), Compression::default());
    let coder: Box<dyn Coder> = match (format, decompress) {
        ("gzip", false) => Box::new(GzEncoder::new(out, level)),
        ("gzip", true) => Box::new(GzDecoder::new(out)),
        ("deflate", false) => Box::new(ZlibEncoder::new(out, level)),
        ("deflate", true) => Box::new(ZlibDecoder::new(out)),
        ("deflate-raw", false) => Box::new(DeflateEncoder::new(out, level)),
        ("deflate-raw", true) => Box::new(DeflateDecoder::new(out)),
        _ => return None,
    };
    Some(coder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_round_trip_and_corrupt_input_is_rejected() {
        for format in ["gzip", "deflate", "deflate-raw"] {
            let (mut encoder, mut decoder) = (new_coder(format, false).unwrap(), new_coder(format, true).unwrap());
            let mut packed = encoder.step(Some(&[7; 100_000])).unwrap();
            packed.extend(encoder.step(None).unwrap());
            assert!(packed.len() < 1_000, "{format}");
            let (first, second) = packed.split_at(20);
            let chunks = [Some(first), Some(second), None].map(|chunk| decoder.step(chunk).unwrap());
            assert_eq!(chunks.concat(), [7; 100_000]);
            let mut broken = new_coder(format, true).unwrap();
            assert!(broken.step(Some(&[0xff; 50])).is_err() || broken.step(None).is_err(), "{format}");
        }
        assert!(new_coder("zstd", false).is_none());
        let mut bomb = new_coder("deflate", false).unwrap();
        let mut packed = bomb.step(Some(&vec![0; CHUNK_BYTES_MAX + (1 << 20)])).unwrap();
        packed.extend(bomb.step(None).unwrap());
        assert!(new_coder("deflate", true).unwrap().step(Some(&packed)).is_err());
    }
}
