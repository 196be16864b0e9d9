//! Decompresses xz files, including concatenated streams, with bounded memory.

use std::io::{self, BufRead, BufReader, Read};

use xz4rust::{XzDecoder, XzError};

/// The largest dictionary: twice that of `xz -9`.
const DICTIONARY_BYTES_MAX: usize = 128 << 20;

pub(super) struct XzReader<R> {
    input: BufReader<R>,
    decoder: Box<XzDecoder<'static>>,
    between_streams: bool,
}

impl<R: Read> XzReader<R> {
    pub(super) fn new(input: R) -> Self {
        let decoder = XzDecoder::in_heap_with_alloc_dict_size(4_096, DICTIONARY_BYTES_MAX);
        XzReader { input: BufReader::new(input), decoder, between_streams: false }
    }
}

impl<R: Read> Read for XzReader<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut produced = 0;
        while produced == 0 && !output.is_empty() {
            let consumed = match self.input.fill_buf()? {
                [] if self.between_streams => break,
                [] => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the xz file is truncated")),
                // Zeros may pad a stream.
                [0, ..] if self.between_streams => 1,
                input => {
                    let step = self.decoder.decode(input, output).map_err(|error| match error {
                        XzError::DictionaryTooLarge(_) => {
                            io::Error::other("the xz dictionary exceeds 128 MiB; decompress the file with unxz first")
                        }
                        error => io::Error::other(format!("invalid xz data: {error}")),
                    })?;
                    (produced, self.between_streams) = (step.output_produced(), step.is_end_of_stream());
                    if self.between_streams {
                        self.decoder.reset();
                    }
                    step.input_consumed()
                }
            };
            self.input.consume(consumed);
        }
        Ok(produced)
    }
}
