//! The write-ahead log: a header sector, then a ring of records.
//!
//! A position counts all bytes ever logged. A record starts at a sector boundary with `{position}{synced}{seal}`,
//! followed by the frame of its change. `synced` is how much of the log was durable when the record was written. The
//! seal covers all but the data, which has its own checksums. It includes a salt that changes whenever the store is
//! opened, so neither records behind a torn one nor a volume's data can pass as new records.

use std::io;
use std::sync::Arc;

use fabric::model::StoreId;

use super::StoreError;
use crate::block::{BLOCK_BYTES, WORD_BYTES, decode_words, encode_words, first_word};
use crate::change::Change;
use crate::file::{BlockFile, read_padded};
use crate::frame::{self, Frame};

const SECTOR_BYTES: u64 = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"SNBLKLOG");
const FORMAT: u64 = 1;
const HEADER_WORDS: usize = 10;
const RING_OFFSET: u64 = BLOCK_BYTES;
const PREFIX_BYTES: usize = 3 * WORD_BYTES;
const RECORD_HEADER_BYTES: usize = PREFIX_BYTES + frame::HEADER_BYTES;
/// The size of one read or write of the whole ring.
const STEP_BYTES: u64 = 1 << 20;

/// The store's metadata. It fits in one sector, so it is replaced atomically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub id: StoreId,
    pub ring_bytes: u64,
    pub salt: u64,
    /// The image has all records before this position.
    pub start: u64,
    /// The size of the image at that position.
    pub blocks: u64,
    /// The highest version of the copy set that has written to the store.
    pub version: u64,
    /// The version of the fallback that is being kept.
    pub fallback: Option<u64>,
}

impl Header {
    /// Returns `None` if the log has not been formatted.
    pub(super) fn read(file: &dyn BlockFile) -> Result<Option<Header>, StoreError> {
        let mut bytes = [0; HEADER_WORDS * WORD_BYTES];
        read_padded(file, &mut bytes, 0)?;
        match decode_words(&bytes)[..] {
            _ if bytes.iter().all(|byte| *byte == 0) => Ok(None),
            [MAGIC, format, ..] if format > FORMAT => Err(StoreError::NewerFormat(format)),
            [_, _, id, ring_bytes, salt, start, blocks, version, fallback, _] => {
                let fallback = Some(fallback).filter(|version| *version > 0);
                let header = Header { id: StoreId(id), ring_bytes, salt, start, blocks, version, fallback };
                if header.encode() == bytes { Ok(Some(header)) } else { Err(StoreError::DamagedLog) }
            }
            _ => Err(StoreError::DamagedLog),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let Header { id, ring_bytes, salt, start, blocks, version, fallback } = *self;
        let mut bytes =
            encode_words(&[MAGIC, FORMAT, id.0, ring_bytes, salt, start, blocks, version, fallback.unwrap_or(0)]);
        bytes.extend(first_word(blake3::hash(&bytes)).to_le_bytes());
        bytes
    }
}

#[derive(Debug)]
pub(super) struct Record {
    pub position: u64,
    pub synced: u64,
    pub change: Change,
}

impl Record {
    /// The position of the first block's data.
    pub(super) fn data_position(&self) -> u64 {
        self.position + (RECORD_HEADER_BYTES + self.checksum_bytes().len()) as u64
    }

    /// The position of the next record.
    pub(super) fn end(&self) -> u64 {
        let data_bytes = if let Change::Write { blocks, .. } = &self.change { blocks.count() * BLOCK_BYTES } else { 0 };
        (self.data_position() + data_bytes).next_multiple_of(SECTOR_BYTES)
    }

    fn checksum_bytes(&self) -> &[u8] {
        if let Change::Write { blocks, .. } = &self.change { blocks.checksum_bytes() } else { &[] }
    }

    fn encode_header(&self, salt: u64) -> Vec<u8> {
        let frame = self.change.to_frame().header();
        let mut hasher = blake3::Hasher::new();
        hasher.update(&encode_words(&[salt, self.position, self.synced])).update(&frame).update(self.checksum_bytes());
        [&encode_words(&[self.position, self.synced, first_word(hasher.finalize())]), &frame[..]].concat()
    }
}

#[derive(Debug)]
pub(super) struct Log {
    pub file: Arc<dyn BlockFile>,
    pub ring_bytes: u64,
}

impl Log {
    /// Writes the whole ring, so that appending needs no disk space and a sync changes no file system metadata.
    pub(super) fn allocate(&self) -> io::Result<()> {
        let (zeros, end) = (vec![0; STEP_BYTES as usize], RING_OFFSET + self.ring_bytes);
        for offset in (0..end).step_by(zeros.len()) {
            self.file.write_from(&zeros[..STEP_BYTES.min(end - offset) as usize], offset)?;
        }
        self.file.sync_content()
    }

    pub(super) fn write_header(&self, header: &Header) -> io::Result<()> {
        self.file.write_from(&header.encode(), 0)
    }

    /// The file offset of a position, and how many of `len` bytes fit before the ring wraps.
    fn locate(&self, position: u64, len: usize) -> (u64, usize) {
        let offset = position % self.ring_bytes;
        (RING_OFFSET + offset, len.min((self.ring_bytes - offset) as usize))
    }

    pub(super) fn read(&self, position: u64, bytes: &mut [u8]) -> io::Result<()> {
        let (offset, len) = self.locate(position, bytes.len());
        let (first, wrapped) = bytes.split_at_mut(len);
        self.file.read_into(first, offset)?;
        if wrapped.is_empty() { Ok(()) } else { self.file.read_into(wrapped, RING_OFFSET) }
    }

    fn write(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let (offset, len) = self.locate(position, bytes.len());
        let parts = [(&bytes[..len], offset), (&bytes[len..], RING_OFFSET)];
        parts.into_iter().filter(|(part, _)| !part.is_empty()).try_for_each(|(part, at)| self.file.write_from(part, at))
    }

    pub(super) fn append(&self, record: &Record, salt: u64) -> io::Result<()> {
        self.write(record.position + RECORD_HEADER_BYTES as u64, &record.change.to_frame().payload)?;
        self.write(record.position, &record.encode_header(salt))
    }

    /// The record at `position`, if it is complete.
    fn read_record(&self, position: u64, salt: u64) -> io::Result<Option<Record>> {
        let mut header = [0; RECORD_HEADER_BYTES];
        self.read(position, &mut header)?;
        let (&[found, synced, ..], Some(frame)) = (&decode_words(&header)[..], header.last_chunk()) else {
            return Ok(None);
        };
        if found != position {
            return Ok(None);
        }
        let read_payload = |payload: &mut [u8]| {
            let len = payload.len().min(self.ring_bytes as usize);
            self.read(position + RECORD_HEADER_BYTES as u64, &mut payload[..len])
        };
        let Ok(change) = Frame::decode(frame, read_payload)?.and_then(Change::from_frame) else { return Ok(None) };
        let is_intact = !matches!(&change, Change::Write { blocks, .. } if !blocks.is_intact());
        Ok(Some(Record { position, synced, change }).filter(|record| is_intact && record.encode_header(salt) == header))
    }

    /// Passes on the records since the last checkpoint, and returns the position after them.
    ///
    /// # Errors
    /// [`StoreError::DamagedLog`] if they end at a record that had been synced.
    pub(super) fn replay(&self, header: &Header, mut apply: impl FnMut(&Record)) -> Result<u64, StoreError> {
        let mut end = header.start;
        while let Some(record) = self.read_record(end, header.salt)? {
            apply(&record);
            end = record.end();
        }
        let mut bytes = vec![0; STEP_BYTES.min(self.ring_bytes) as usize];
        for step in (end..header.start + self.ring_bytes).step_by(bytes.len()) {
            self.read(step, &mut bytes)?;
            let sectors = (step..).step_by(SECTOR_BYTES as usize).zip(bytes.chunks(SECTOR_BYTES as usize));
            for (position, _) in sectors.filter(|(position, sector)| sector.starts_with(&position.to_le_bytes())) {
                if self.read_record(position, header.salt)?.is_some_and(|record| record.synced > end) {
                    return Err(StoreError::DamagedLog);
                }
            }
        }
        Ok(end)
    }
}
