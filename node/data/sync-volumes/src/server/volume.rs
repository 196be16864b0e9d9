//! Blocking I/O by byte offset, on top of the primary.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::model::CopySet;
use parking_lot::{Condvar, MappedMutexGuard, Mutex, MutexGuard, RwLock};

use super::checkpointer::Checkpointer;
use crate::block::{BLOCK_BYTES, BLOCK_LEN, BlockBuffer};
use crate::change::{Blocks, Change};
use crate::replication::{Primary, Report};
use crate::store::{Store, StoreError};

/// Smaller changes are sent with the next flush or tick, which saves a wakeup in each process on their way.
const SEND_BYTES_MIN: u64 = 128 << 10;
/// Longer writes are split, since each waiting thread holds a copy of its part.
const WRITE_BLOCKS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Volume {
    pub store: Arc<Store>,
    /// `None` until the daemon has sent the copy set.
    pub primary: Mutex<Option<Primary>>,
    /// Wakes the machine's requests.
    pub progressed: Condvar,
    /// Wakes the threads that send to copies.
    pub has_requests: Condvar,
    /// Wakes the threads that close connections.
    pub has_disconnected: Condvar,
    unsent_bytes: AtomicU64,
    /// The number of requests that wait for the primary.
    waiting: AtomicU64,
    blocked_ms: AtomicU64,
    /// Held exclusively while part of a block is merged with its old content.
    merging: RwLock<()>,
    checkpointer: Checkpointer,
}

impl Volume {
    pub(super) fn new(store: Store) -> io::Result<Self> {
        let store = Arc::new(store);
        let checkpointer = Checkpointer::start(store.clone())?;
        Ok(Volume {
            store,
            primary: Mutex::default(),
            progressed: Condvar::new(),
            has_requests: Condvar::new(),
            has_disconnected: Condvar::new(),
            unsent_bytes: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            blocked_ms: AtomicU64::new(0),
            merging: RwLock::default(),
            checkpointer,
        })
    }

    /// Counts time that has passed.
    pub(super) fn tick(&self, elapsed: Duration) {
        self.update(|primary| primary.tick(elapsed));
        let _primary = self.primary.lock();
        if self.waiting.load(Ordering::Relaxed) > 0 {
            self.blocked_ms.fetch_add(elapsed.as_millis() as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn report(&self) -> Report {
        let report = self.primary.lock().as_ref().map(Primary::report).unwrap_or_default();
        Report { blocked_ms: self.blocked_ms.load(Ordering::Relaxed), ..report }
    }

    /// See [`Store::seek`].
    pub(super) fn seek(&self, from: u64, finds_data: bool) -> Option<u64> {
        drop(self.wait_until(Primary::is_serving));
        self.store.seek(from, finds_data)
    }

    /// Passes an event to the primary, and wakes all threads. Returns `None` before the first copy set.
    pub(super) fn update<T>(&self, event: impl FnOnce(&mut Primary) -> T) -> Option<T> {
        let result = self.primary.lock().as_mut().map(event);
        self.progressed.notify_all();
        self.has_requests.notify_all();
        self.has_disconnected.notify_all();
        result
    }

    pub(super) fn configure(&self, set: &CopySet) -> Result<(), StoreError> {
        let mut primary = self.primary.lock();
        if primary.is_none() {
            *primary = Some(Primary::new(self.store.clone(), set)?);
        }
        drop(primary);
        self.update(|primary| primary.configure(set)).unwrap_or(Ok(()))
    }

    fn wait_until(&self, is_done: impl Fn(&Primary) -> bool) -> MappedMutexGuard<'_, Primary> {
        let mut primary = self.primary.lock();
        if !primary.as_ref().is_some_and(&is_done) {
            self.waiting.fetch_add(1, Ordering::Relaxed);
            self.progressed.wait_while(&mut primary, |primary| !primary.as_ref().is_some_and(&is_done));
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            self.blocked_ms.store(0, Ordering::Relaxed);
        }
        MutexGuard::map(primary, |primary| primary.as_mut().expect("the condition holds"))
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.store.blocks() * BLOCK_BYTES
    }

    /// Reads whole blocks. Fetches corrupt ones from a copy.
    fn read_blocks(&self, first: u64, buffer: &mut [u8]) -> Result<(), StoreError> {
        drop(self.wait_until(Primary::is_serving));
        let mut repaired = None;
        loop {
            match self.store.read(first, buffer) {
                Err(StoreError::Corrupt { block }) if repaired < Some(block) => {
                    tracing::warn!(block, "found a corrupt block; fetching it from a copy");
                    self.update(|primary| primary.repair(block));
                    drop(self.wait_until(|primary| !primary.is_repairing(block)));
                    repaired = Some(block);
                }
                read => return read.map(drop),
            }
        }
    }

    /// Returns a part of `buffer`, which needs one block more than `len`. It is shorter at the end of the volume.
    pub(super) fn read<'a>(&self, offset: u64, len: u64, buffer: &'a mut BlockBuffer) -> Result<&'a [u8], StoreError> {
        let len = len.min(self.size_bytes().saturating_sub(offset)) as usize;
        if len == 0 {
            return Ok(&[]);
        }
        let skipped = (offset % BLOCK_BYTES) as usize;
        let blocks = buffer.get_mut(..(skipped + len).next_multiple_of(BLOCK_LEN)).ok_or(StoreError::OutOfRange)?;
        self.read_blocks(offset / BLOCK_BYTES, blocks)?;
        Ok(&blocks[skipped..skipped + len])
    }

    fn change(&self, change: &Change) -> Result<(), StoreError> {
        self.wait_until(Primary::accepts_writes).write(change)?;
        if self.unsent_bytes.fetch_add(change.cost_bytes(), Ordering::Relaxed) + change.cost_bytes() >= SEND_BYTES_MIN {
            self.send_now();
        }
        self.checkpointer.wake_if_due();
        Ok(())
    }

    fn send_now(&self) {
        self.unsent_bytes.store(0, Ordering::Relaxed);
        self.has_requests.notify_all();
    }

    /// Writes a part of one block.
    fn merge(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        if data.is_empty() {
            return Ok(());
        }
        let (_merging, mut block, first) = (self.merging.write(), BlockBuffer::new(1), offset / BLOCK_BYTES);
        self.read_blocks(first, &mut block)?;
        block[(offset % BLOCK_BYTES) as usize..][..data.len()].copy_from_slice(data);
        self.change(&Change::Write { first, blocks: Blocks::new(&block) })
    }

    /// Splits a byte range into a partial block, whole blocks and another partial block.
    fn split(&self, offset: u64, len: u64) -> Result<[Range<u64>; 3], StoreError> {
        let end = offset.checked_add(len).filter(|end| *end <= self.size_bytes()).ok_or(StoreError::OutOfRange)?;
        let start = offset.next_multiple_of(BLOCK_BYTES).min(end);
        let whole = start..(end - end % BLOCK_BYTES).max(start);
        Ok([offset..whole.start, whole.clone(), whole.end..end])
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        let [head, whole, tail] = self.split(offset, data.len() as u64)?;
        let part = |range: &Range<u64>| &data[(range.start - offset) as usize..(range.end - offset) as usize];
        [head, tail].iter().try_for_each(|partial| self.merge(partial.start, part(partial)))?;
        let firsts = (whole.start / BLOCK_BYTES..).step_by(WRITE_BLOCKS_MAX);
        let mut chunks = firsts.zip(part(&whole).chunks(WRITE_BLOCKS_MAX * BLOCK_LEN));
        let _merging = self.merging.read();
        chunks.try_for_each(|(first, data)| self.change(&Change::Write { first, blocks: Blocks::new(data) }))
    }

    pub(super) fn zero(&self, offset: u64, len: u64) -> Result<(), StoreError> {
        let [head, whole, tail] = self.split(offset, len)?;
        let zeros = |range: &Range<u64>| &[0; BLOCK_LEN][..(range.end - range.start) as usize];
        [head, tail].iter().try_for_each(|partial| self.merge(partial.start, zeros(partial)))?;
        let _merging = self.merging.read();
        self.change(&Change::Zero(whole.start / BLOCK_BYTES..whole.end / BLOCK_BYTES))
    }

    pub(super) fn grow(&self, size_bytes: u64) -> Result<(), StoreError> {
        if size_bytes < self.size_bytes() || !size_bytes.is_multiple_of(BLOCK_BYTES) {
            return Err(StoreError::OutOfRange);
        }
        self.change(&Change::Grow(size_bytes / BLOCK_BYTES))?;
        self.flush()
    }

    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let ticket = self.wait_until(Primary::is_serving).flush();
        self.send_now();
        self.store.sync()?;
        drop(self.wait_until(|primary| primary.is_flushed(ticket)));
        Ok(())
    }
}
