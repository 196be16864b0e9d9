//! The messages of a connection from a primary to a copy.

use fabric::model::{Fallback, StoreId};

use crate::block::{BLOCK_LEN, Checksum, Digest, decode_words, encode_words};
use crate::change::{Blocks, Change};
use crate::frame::{Frame, InvalidFrame};

const HELLO: u32 = 16;
const FLUSH: u32 = 17;
const COMPARE: u32 = 18;
const FETCH: u32 = 19;
const ADMITTED: u32 = 20;
const WELCOME: u32 = 32;
const DIGESTS: u32 = 33;
const RECEIVED: u32 = 34;
const FLUSHED: u32 = 35;
const CHECKSUMS: u32 = 36;
const FETCHED: u32 = 37;
const FAILED: u32 = 38;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// The first message. Nothing follows before its reply, so a connection that arrives late changes no data.
    Hello {
        version: u64,
        fallback: Option<Fallback>,
    },
    Change(Change),
    /// Carries the primary's count of changes.
    Flush(u64),
    /// With `verify`, the copy reads the region, and reports wrong checksums for corrupt blocks.
    Compare {
        region: u64,
        verify: bool,
    },
    Fetch {
        id: u64,
        block: u64,
    },
    /// The copy is in sync, and no longer needs its fallback.
    Admitted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Followed by the digests of all regions.
    Welcome {
        store: StoreId,
        blocks: u64,
    },
    Digests(Vec<Digest>),
    /// The total size of the changes on this connection.
    Received(u64),
    Flushed(u64),
    Checksums {
        region: u64,
        checksums: Vec<Checksum>,
    },
    /// `None` if the block is corrupt on the copy too.
    Fetched {
        id: u64,
        content: Option<Blocks>,
    },
    /// The last message, with the reason.
    Failed(String),
}

impl Request {
    pub fn to_frame(&self) -> Frame {
        match self {
            Request::Hello { version, fallback: None } => Frame::new(HELLO, &[*version]),
            Request::Hello { version, fallback: Some(it) } => Frame::new(HELLO, &[*version, it.version, it.store.0]),
            Request::Change(change) => change.to_frame(),
            Request::Flush(changes) => Frame::new(FLUSH, &[*changes]),
            Request::Compare { region, verify } => Frame::new(COMPARE, &[*region, u64::from(*verify)]),
            Request::Fetch { id, block } => Frame::new(FETCH, &[*id, *block]),
            Request::Admitted => Frame::new(ADMITTED, &[]),
        }
    }

    pub fn from_frame(frame: Frame) -> Result<Self, InvalidFrame> {
        let [first, second, third, _] = frame.words;
        Ok(match frame.kind {
            HELLO => {
                let fallback = (second > 0).then_some(Fallback { version: second, store: StoreId(third) });
                Request::Hello { version: first, fallback }
            }
            FLUSH => Request::Flush(first),
            COMPARE => Request::Compare { region: first, verify: second > 0 },
            FETCH => Request::Fetch { id: first, block: second },
            ADMITTED => Request::Admitted,
            _ => Request::Change(Change::from_frame(frame)?),
        })
    }
}

impl Reply {
    pub fn to_frame(&self) -> Frame {
        match self {
            Reply::Welcome { store, blocks } => Frame::new(WELCOME, &[store.0, *blocks]),
            Reply::Digests(digests) => Frame::new(DIGESTS, &[]).with_payload(encode_words(digests)),
            Reply::Received(bytes) => Frame::new(RECEIVED, &[*bytes]),
            Reply::Flushed(changes) => Frame::new(FLUSHED, &[*changes]),
            Reply::Checksums { region, checksums } => {
                Frame::new(CHECKSUMS, &[*region]).with_payload(encode_words(checksums))
            }
            Reply::Fetched { id, content } => {
                Frame::new(FETCHED, &[*id]).with_payload(content.as_ref().map(Blocks::encoded).unwrap_or_default())
            }
            Reply::Failed(reason) => Frame::new(FAILED, &[]).with_payload(reason.clone()),
        }
    }

    pub fn from_frame(frame: Frame) -> Result<Self, InvalidFrame> {
        let [first, second, ..] = frame.words;
        Ok(match frame.kind {
            WELCOME => Reply::Welcome { store: StoreId(first), blocks: second },
            DIGESTS => Reply::Digests(decode_words(&frame.payload)),
            RECEIVED => Reply::Received(first),
            FLUSHED => Reply::Flushed(first),
            CHECKSUMS if frame.payload.len() == BLOCK_LEN => {
                Reply::Checksums { region: first, checksums: decode_words(&frame.payload) }
            }
            FETCHED => Reply::Fetched { id: first, content: Blocks::decode(frame.payload) },
            FAILED if frame.payload.len() <= BLOCK_LEN => Reply::Failed(String::from_utf8_lossy(&frame.payload).into()),
            _ => return Err(frame.invalid()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::HEADER_BYTES;

    #[test]
    fn oversized_frame_is_rejected_before_its_payload_is_read() {
        let error = Frame::read(&mut &[0xff; HEADER_BYTES][..]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    }

    #[test]
    fn write_with_a_partial_block_is_rejected() {
        let frame = Change::Write { first: 0, blocks: Blocks::new(&[7; BLOCK_LEN]) }.to_frame();
        let payload = frame.payload.slice(1..);
        assert_eq!(Request::from_frame(frame.with_payload(payload)), Err(InvalidFrame { kind: 1 }));
    }
}
