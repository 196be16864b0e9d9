//! Decodes text that is in memory.

use std::io;

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use thiserror::Error;

/// Free space in the output beyond the length of the input, so that the decoder always makes progress.
const SPARE_BYTES: usize = 16;

/// Why bytes are not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Cause {
    #[error("invalid {encoding}")]
    Malformed { encoding: &'static str },
    #[error("NUL character (binary data, or UTF-16 without a byte order mark)")]
    Nul,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{cause} on line {line}; save the file as UTF-8")]
pub struct DecodeError {
    pub cause: Cause,
    /// Starts at 1.
    pub line: usize,
    /// In characters. Starts at 1.
    pub column: usize,
}

impl DecodeError {
    fn after(valid: &str, cause: Cause) -> Self {
        let last_line = valid.rsplit('\n').next().unwrap_or_default();
        DecodeError { cause, line: valid.matches('\n').count() + 1, column: last_line.chars().count() + 1 }
    }
}

impl From<DecodeError> for io::Error {
    fn from(error: DecodeError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes a text file, and removes its byte order mark.
///
/// # Errors
/// Fails on invalid bytes and on NUL characters.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    reject_nul(decode_allowing_nul(bytes)?)
}

/// Like [`decode`], for source code and data, which may contain NUL characters.
pub fn decode_allowing_nul(bytes: &[u8]) -> Result<String, DecodeError> {
    decode_with(UTF_8.new_decoder(), bytes)
}

/// Like [`decode`], but rejects UTF-16. For secret values, which a conversion would change.
pub fn decode_utf8(bytes: &[u8]) -> Result<String, DecodeError> {
    reject_nul(decode_with(UTF_8.new_decoder_with_bom_removal(), bytes)?)
}

fn decode_with(mut decoder: Decoder, mut bytes: &[u8]) -> Result<String, DecodeError> {
    let mut text = String::new();
    loop {
        text.reserve(bytes.len() + SPARE_BYTES);
        let (result, read) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);
        match result {
            DecoderResult::InputEmpty => return Ok(text),
            DecoderResult::OutputFull => bytes = &bytes[read..],
            DecoderResult::Malformed(..) => {
                return Err(DecodeError::after(&text, Cause::Malformed { encoding: decoder.encoding().name() }));
            }
        }
    }
}

fn reject_nul(text: String) -> Result<String, DecodeError> {
    match text.find('\0') {
        Some(at) => Err(DecodeError::after(&text[..at], Cause::Nul)),
        None => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        // The last text is longer in UTF-8 than in UTF-16.
        for text in [String::new(), "a: ü🦀\r\n".to_owned(), "語".repeat(1_000)] {
            let marked = format!("\u{feff}{text}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), little.as_slice(), big.as_slice()] {
                assert_eq!(decode(bytes).unwrap(), text);
            }
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_cause_and_position() {
        let malformed = |encoding| Cause::Malformed { encoding };
        for (bytes, cause, line, column) in [
            (&b"a\n\xc3\xbc: \xfc!"[..], malformed("UTF-8"), 2, 4),
            (&b"a\xc3"[..], malformed("UTF-8"), 1, 2),
            (&b"\xff\xfea\0b"[..], malformed("UTF-16LE"), 1, 2),
            (&b"\xfe\xff\0\n\xdc\0\0a"[..], malformed("UTF-16BE"), 2, 1),
            (&b"a\0b\0"[..], Cause::Nul, 1, 2),
        ] {
            assert_eq!(decode(bytes), Err(DecodeError { cause, line, column }), "{bytes:?}");
        }
    }

    #[test]
    fn source_code_may_contain_nul() {
        assert_eq!(decode_allowing_nul(b"a\0b\0").unwrap(), "a\0b\0");
    }

    #[test]
    fn secret_values_are_not_converted() {
        assert_eq!(decode_utf8(b"\xef\xbb\xbfa\r\n").unwrap(), "a\r\n");
        let error = decode_utf8(b"\xff\xfeab").unwrap_err();
        assert_eq!(error.to_string(), "invalid UTF-8 on line 1; save the file as UTF-8");
    }
}
