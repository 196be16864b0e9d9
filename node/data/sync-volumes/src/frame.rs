//! The encoding of log records and protocol messages: `{kind u32}{length u32}{4 × u64}{payload}`, little endian.
//!
//! Unlike a `fabric::wire` record, a frame has no checksum and shares its payload, so data is hashed and copied only
//! once on its way to the log and all copies.

use std::io::{self, BufRead, Write};

use bytes::{Buf, BufMut, Bytes};
use thiserror::Error;

use crate::block::{BLOCK_LEN, WORD_BYTES};
use crate::change::Blocks;

pub(crate) const HEADER_BYTES: usize = 8 + 4 * WORD_BYTES;
const PAYLOAD_BYTES_MAX: usize = Blocks::COUNT_MAX as usize * (WORD_BYTES + BLOCK_LEN);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid block frame of kind {kind}")]
pub struct InvalidFrame {
    pub kind: u32,
}

impl From<InvalidFrame> for io::Error {
    fn from(error: InvalidFrame) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub(crate) kind: u32,
    pub(crate) words: [u64; 4],
    pub(crate) payload: Bytes,
}

impl Frame {
    pub(crate) fn new(kind: u32, words: &[u64]) -> Self {
        let words = std::array::from_fn(|at| words.get(at).copied().unwrap_or_default());
        Frame { kind, words, payload: Bytes::new() }
    }

    pub(crate) fn with_payload(self, payload: impl Into<Bytes>) -> Self {
        Frame { payload: payload.into(), ..self }
    }

    pub(crate) fn invalid(&self) -> InvalidFrame {
        InvalidFrame { kind: self.kind }
    }

    pub(crate) fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        let mut rest = &mut header[..];
        rest.put_u32_le(self.kind);
        rest.put_u32_le(self.payload.len() as u32);
        self.words.iter().for_each(|word| rest.put_u64_le(*word));
        header
    }

    /// Decodes a header. `fill` reads the payload, after its length has been checked.
    pub(crate) fn decode(
        header: &[u8; HEADER_BYTES],
        fill: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<Result<Frame, InvalidFrame>> {
        let mut rest = &header[..];
        let (kind, len) = (rest.get_u32_le(), rest.get_u32_le() as usize);
        if len > PAYLOAD_BYTES_MAX {
            return Ok(Err(InvalidFrame { kind }));
        }
        let mut payload = vec![0; len];
        fill(&mut payload)?;
        Ok(Ok(Frame { kind, words: std::array::from_fn(|_| rest.get_u64_le()), payload: payload.into() }))
    }

    /// Returns `None` at the end of the stream.
    pub fn read(from: &mut impl BufRead) -> io::Result<Option<Frame>> {
        if from.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header)?;
        Ok(Some(Frame::decode(&header, |payload| from.read_exact(payload))??))
    }

    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(&self.header())?;
        to.write_all(&self.payload)
    }
}
