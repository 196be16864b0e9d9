//! Finds the data and the end of a response body (RFC 9112, sections 6 and 7.1). Pure.
//!
//! The caller encodes chunks again, so a machine's chunk extensions and trailers never reach the client. Responses that
//! announce trailers are left to hyper.

use crate::limits::{CHUNK_EXTENSION_BYTES_MAX, HEAD_BYTES_MAX};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// The number of bytes that remain.
    Length(u64),
    Chunked(Chunks),
}

/// The result of decoding part of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Decoded {
    /// Input bytes that belong to the body.
    pub consumed: usize,
    /// Bytes of data, now at the start of the input.
    pub data: usize,
    pub is_last: bool,
}

impl Framing {
    pub(super) fn chunked() -> Self {
        Framing::Chunked(Chunks { next: Next::FirstDigit, size: 0, extension_bytes: 0, trailer_bytes: 0 })
    }

    /// Decodes in place. Returns `None` if the body is invalid.
    pub(super) fn decode(&mut self, input: &mut [u8]) -> Option<Decoded> {
        match self {
            Framing::Length(remaining) => {
                let data = subtract_up_to(remaining, input.len());
                Some(Decoded { consumed: data, data, is_last: *remaining == 0 })
            }
            Framing::Chunked(chunks) => chunks.decode(input),
        }
    }
}

fn subtract_up_to(remaining: &mut u64, available: usize) -> usize {
    let count = (available as u64).min(*remaining);
    *remaining -= count;
    count as usize
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Chunks {
    next: Next,
    size: u64,
    extension_bytes: usize,
    trailer_bytes: usize,
}

/// The element that the next byte belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    FirstDigit,
    Digit,
    Padding,
    Extension,
    SizeLineFeed,
    Data,
    DataReturn,
    DataLineFeed,
    TrailerOrEnd,
    TrailerName,
    TrailerValue,
    TrailerLineFeed,
    LastLineFeed,
    Nothing,
}

impl Chunks {
    fn decode(&mut self, input: &mut [u8]) -> Option<Decoded> {
        let (mut consumed, mut data) = (0, 0);
        while consumed < input.len() && self.next != Next::Nothing {
            if self.next == Next::Data {
                let count = subtract_up_to(&mut self.size, input.len() - consumed);
                input.copy_within(consumed..consumed + count, data);
                (consumed, data) = (consumed + count, data + count);
                if self.size == 0 {
                    self.next = Next::DataReturn;
                }
            } else {
                self.next = self.advance(input[consumed])?;
                consumed += 1;
            }
        }
        Some(Decoded { consumed, data, is_last: self.next == Next::Nothing })
    }

    fn advance(&mut self, byte: u8) -> Option<Next> {
        use Next::*;
        self.extension_bytes += usize::from(self.next == Extension && byte != b'\r');
        self.trailer_bytes += usize::from(matches!(self.next, TrailerOrEnd | TrailerName | TrailerValue));
        if self.extension_bytes >= CHUNK_EXTENSION_BYTES_MAX || self.trailer_bytes >= HEAD_BYTES_MAX {
            return None;
        }
        let is_token = || byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        Some(match (self.next, byte) {
            (Digit | Padding, b' ' | b'\t') => Padding,
            (Digit | Padding, b';') => Extension,
            (Digit | Padding | Extension, b'\r') => SizeLineFeed,
            (FirstDigit | Digit, _) => {
                self.size = self.size.checked_mul(16)? + u64::from(char::from(byte).to_digit(16)?);
                Digit
            }
            (Extension, _) if byte != b'\n' => Extension,
            (SizeLineFeed, b'\n') if self.size > 0 => Data,
            (SizeLineFeed | TrailerLineFeed, b'\n') => TrailerOrEnd,
            (DataReturn, b'\r') => DataLineFeed,
            (DataLineFeed, b'\n') => FirstDigit,
            (TrailerOrEnd, b'\r') => LastLineFeed,
            (TrailerOrEnd | TrailerName, _) if is_token() => TrailerName,
            (TrailerName, b':') | (TrailerValue, b'\t' | b' '..=b'~' | 0x80..) => TrailerValue,
            (TrailerValue, b'\r') => TrailerLineFeed,
            (LastLineFeed, b'\n') => Nothing,
            _ => return None,
        })
    }
}
