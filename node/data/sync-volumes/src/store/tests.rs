//! Tests on real files. The simulator covers crashes.
#![expect(clippy::disallowed_methods, reason = "tests use real files")]

use std::fs::{File, OpenOptions};
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use rustix::io::Errno;

use super::*;
use crate::block::{BLOCK_BYTES, BLOCK_LEN, BlockBuffer, EMPTY, REGION_BLOCKS, UNKNOWN};
use crate::change::Blocks;

fn file(dir: &Path, name: &str) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(name)).unwrap()
}

fn open(dir: &Path, nonce: u64) -> Result<Store, StoreError> {
    Store::open(&|name| Ok(Arc::new(file(dir, name))), StoreOptions { log_bytes: 64 << 10, nonce })
}

fn new_store(dir: &Path) -> (Store, Claim) {
    file(dir, Store::IMAGE).set_len(3 * REGION_BLOCKS * BLOCK_BYTES).unwrap();
    let store = open(dir, 1).unwrap();
    let claim = store.claim(1).unwrap();
    (store, claim)
}

fn write(first: u64, byte: u8) -> Change {
    Change::Write { first, blocks: Blocks::new(&[byte; BLOCK_LEN]) }
}

fn read(store: &Store, block: u64) -> Result<u8, StoreError> {
    let mut buffer = BlockBuffer::new(1);
    store.read(block, &mut buffer).map(|_| buffer[0])
}

#[test]
fn existing_image_opens_without_being_read() {
    let dir = tempfile::tempdir().unwrap();
    file(dir.path(), Store::IMAGE).write_from(&[7; BLOCK_LEN], 0).unwrap();
    let (store, _) = new_store(dir.path());
    assert_eq!((store.digest(0), store.digest(2), read(&store, 0).unwrap()), (UNKNOWN, EMPTY, 7));
    store.checksums(0).unwrap();
    file(dir.path(), Store::IMAGE).write_from(&[8], 100).unwrap();
    assert!(matches!(read(&store, 0), Err(StoreError::Corrupt { block: 0 })));
}

#[test]
fn lost_checksums_are_not_read_as_zeros() {
    let dir = tempfile::tempdir().unwrap();
    let (store, claim) = new_store(dir.path());
    store.append(claim, &write(5, 7)).unwrap();
    store.checkpoint().unwrap();
    file(dir.path(), "block-checksums").set_len(0).unwrap();
    assert_eq!(store.find_corrupt(0).unwrap(), [5]);
}

#[test]
fn corrupt_flushed_record_is_not_mistaken_for_the_end_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (store, claim) = new_store(dir.path());
    for block in 0..2 {
        store.append(claim, &write(block, 7)).unwrap();
        store.sync().unwrap();
    }
    file(dir.path(), Store::LOG).write_from(&[8], BLOCK_BYTES + 1_000).unwrap();
    assert!(matches!(read(&store, 0), Err(StoreError::Corrupt { block: 0 })));
    assert!(matches!(open(dir.path(), 2), Err(StoreError::DamagedLog)));
}

#[test]
fn corrupt_block_of_a_fallback_stays_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let (store, claim) = new_store(dir.path());
    (0..3).for_each(|block| store.append(claim, &write(block, 7)).unwrap());
    store.keep_fallback(claim, Some(1)).unwrap();
    (0..3).for_each(|block| store.append(claim, &write(block, 8)).unwrap());
    store.checkpoint().unwrap();
    file(dir.path(), FALLBACK).write_from(&[9], BLOCK_BYTES).unwrap();
    store.fallback.changes(0).unwrap().iter().for_each(|change| store.append(claim, change).unwrap());
    store.sync().unwrap();
    let recovered = open(dir.path(), 2).unwrap();
    assert_eq!([0, 1, 2].map(|block| read(&recovered, block).ok()), [Some(7), None, Some(7)]);
}

#[test]
fn newer_or_corrupt_header_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    new_store(dir.path());
    file(dir.path(), Store::LOG).write_from(&[9], 40).unwrap();
    assert!(matches!(open(dir.path(), 2), Err(StoreError::DamagedLog)));
    file(dir.path(), Store::LOG).write_from(&[2], 8).unwrap();
    assert!(matches!(open(dir.path(), 2), Err(StoreError::NewerFormat(2))));
}

#[test]
fn changes_beyond_the_volume_or_the_log_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, claim) = new_store(dir.path());
    let too_long = Change::Write { first: 0, blocks: Blocks::new(&[7; 16 * BLOCK_LEN]) };
    for change in [write(store.blocks(), 7), write(u64::MAX, 7), Change::Grow(u64::MAX), too_long] {
        assert!(matches!(store.append(claim, &change), Err(StoreError::OutOfRange)));
    }
    store.append(claim, &write(0, 7)).unwrap();
}

#[test]
fn truncated_image_does_not_keep_its_identity() {
    let dir = tempfile::tempdir().unwrap();
    new_store(dir.path());
    file(dir.path(), Store::IMAGE).set_len(BLOCK_BYTES).unwrap();
    assert!(matches!(open(dir.path(), 2), Err(StoreError::Replaced)));
}

/// Fails syncs once `syncs_left` is used up, and reads of one block until it is overwritten.
#[derive(Debug)]
struct FailingFile {
    file: File,
    syncs_left: AtomicU64,
    bad_block: AtomicU64,
}

impl FailingFile {
    fn covers_bad_block(&self, offset: u64, len: usize) -> bool {
        (offset / BLOCK_BYTES..(offset + len as u64).div_ceil(BLOCK_BYTES)).contains(&self.bad_block.load(SeqCst))
    }
}

impl BlockFile for FailingFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn resize(&self, length: u64) -> io::Result<()> {
        self.file.resize(length)
    }

    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if self.covers_bad_block(offset, bytes.len()) {
            Err(Errno::IO.into())
        } else {
            self.file.read_into(bytes, offset)
        }
    }

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.covers_bad_block(offset, bytes.len()) {
            self.bad_block.store(u64::MAX, SeqCst);
        }
        self.file.write_from(bytes, offset)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.file.punch_hole(offset, length)
    }

    /// The counter wraps, so a retry would succeed, as on Linux.
    fn sync_content(&self) -> io::Result<()> {
        if self.syncs_left.fetch_sub(1, SeqCst) == 0 { Err(Errno::IO.into()) } else { self.file.sync_content() }
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        self.file.next_data(from)
    }

    fn next_hole(&self, from: u64) -> u64 {
        self.file.next_hole(from)
    }
}

/// A store whose image has two blocks of data, and whose file `name` can fail.
fn failing_store(dir: &Path, name: &str) -> (Store, Claim, Arc<FailingFile>) {
    file(dir, Store::IMAGE).write_from(&[7; 2 * BLOCK_LEN], 0).unwrap();
    let failing =
        Arc::new(FailingFile { file: file(dir, name), syncs_left: u64::MAX.into(), bad_block: u64::MAX.into() });
    let open = |it: &str| Ok(if it == name { failing.clone() } else { Arc::new(file(dir, it)) as Arc<dyn BlockFile> });
    let store = Store::open(&open, StoreOptions { log_bytes: 64 << 10, nonce: 1 }).unwrap();
    let claim = store.claim(1).unwrap();
    (store, claim, failing)
}

#[test]
fn failed_sync_is_never_retried() {
    // A checkpoint syncs the log for its records, and then for its header.
    for syncs_left in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let (store, claim, log) = failing_store(dir.path(), Store::LOG);
        log.syncs_left.store(syncs_left, SeqCst);
        assert!(matches!((0..100).try_for_each(|_| store.append(claim, &write(0, 1))), Err(StoreError::Io(_))));
        assert!(matches!(store.append(claim, &write(0, 1)), Err(StoreError::Failed)));
        assert!(matches!(store.checkpoint(), Err(StoreError::Failed)));
    }
}

#[test]
fn unreadable_block_without_a_checksum_can_be_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (store, claim, image) = failing_store(dir.path(), Store::IMAGE);
    image.bad_block.store(1, SeqCst);
    assert!(matches!(read(&store, 1), Err(StoreError::Corrupt { block: 1 })));
    store.append(claim, &write(1, 8)).unwrap();
    store.checkpoint().unwrap();
    assert_eq!([0, 1].map(|block| read(&store, block).unwrap()), [7, 8]);
}
