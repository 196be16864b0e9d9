//! A volume's content on one node. The primary and its copies use the same files:
//!
//! - `image`: the raw file system, without the changes that are still in the log
//! - `log`: the store's header and its write-ahead log
//! - `block-checksums`, `region-digests`: they verify reads, and find the blocks in which two nodes differ
//! - `fallback`, `fallback-checksums`: the old blocks of a copy that is catching up
//!
//! A change is appended to the log, and a checkpoint later moves it to the image. Data is therefore written twice. In
//! return, recovery reads only the log, and repairs torn blocks together with their checksums.

mod checkpoint;
mod fallback;
mod image;
mod layer;
mod log;
mod read;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fabric::model::StoreId;
use parking_lot::Mutex;
use thiserror::Error;

use self::fallback::FallbackFiles;
use self::image::Image;
use self::layer::Layer;
use self::log::{Header, Log, Record};
use crate::change::{Change, VOLUME_BLOCKS_MAX};
use crate::file::BlockFile;

const CHECKSUMS: &str = "block-checksums";
const DIGESTS: &str = "region-digests";
const FALLBACK: &str = "fallback";
const FALLBACK_CHECKSUMS: &str = "fallback-checksums";

#[derive(Debug, Error)]
pub enum StoreError {
    #[error("volume I/O error")]
    Io(#[from] io::Error),
    #[error("block {block} is corrupt")]
    Corrupt { block: u64 },
    #[error("the volume's log is corrupt, so flushed writes are missing")]
    DamagedLog,
    #[error("the volume's log has format {0}, which needs a newer version of smartnode")]
    NewerFormat(u64),
    #[error("the request exceeds the size of the volume or its log")]
    OutOfRange,
    #[error("the volume has a newer primary or connection")]
    Superseded,
    #[error("the volume's files on this node have been lost or replaced")]
    Replaced,
    /// A failed sync may have discarded data, so a later one would prove nothing.
    #[error("the volume is unavailable after a failed write")]
    Failed,
}

#[derive(Debug, Clone, Copy)]
pub struct StoreOptions {
    /// For a new store: a multiple of the block size, and larger than any change.
    pub log_bytes: u64,
    /// A new random number.
    pub nonce: u64,
}

/// The right to change a store. It ends with the next [`Store::claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim(u64);

#[derive(Debug)]
struct State {
    claim: Claim,
    salt: u64,
    /// The log positions in use.
    start: u64,
    end: u64,
    active: Layer,
    /// The older changes, which a checkpoint is moving to the image.
    frozen: Arc<Layer>,
}

/// All methods block, and may be called from several threads.
#[derive(Debug)]
pub struct Store {
    id: StoreId,
    log: Log,
    image: Image,
    fallback: FallbackFiles,
    /// Held while the image changes. The locks are taken in this order.
    header: Mutex<Header>,
    /// Held while the log is synced, since only one of two concurrent syncs would report an error.
    syncing: Mutex<()>,
    state: Mutex<State>,
    synced: AtomicU64,
    has_failed: AtomicBool,
}

impl Store {
    pub const IMAGE: &str = "image";
    pub const LOG: &str = "log";

    /// All files but the image. The log comes last, since the others mean nothing without it.
    pub const FILES: [&str; 5] = [DIGESTS, CHECKSUMS, FALLBACK, FALLBACK_CHECKSUMS, Store::LOG];

    /// Reads a store's id, and the highest version that has written to it. `None` if the log has not been formatted.
    pub fn identify(log: &dyn BlockFile) -> Result<Option<(StoreId, u64)>, StoreError> {
        Ok(Header::read(log)?.map(|header| (header.id, header.version)))
    }

    /// Leaves consistent content in the image, after which the other files may be removed.
    pub fn drain(&self) -> Result<(), StoreError> {
        let Header { version, fallback, .. } = *self.header.lock();
        let claim = self.claim(version)?;
        fallback.into_iter().try_for_each(|version| self.restore_fallback(claim, version))?;
        self.keep_fallback(claim, None)?;
        self.checkpoint()
    }

    /// Opens a store and recovers it, or creates one around the existing image. `open` creates missing files.
    pub fn open(
        open: &dyn Fn(&str) -> io::Result<Arc<dyn BlockFile>>,
        options: StoreOptions,
    ) -> Result<Store, StoreError> {
        let (file, digests) = (open(Store::LOG)?, open(DIGESTS)?);
        let found = Header::read(&*file)?;
        let StoreOptions { log_bytes: ring_bytes, nonce } = options;
        // Positions start above zero, so that an unused sector never matches one.
        let new = Header {
            id: StoreId(nonce),
            ring_bytes,
            salt: nonce,
            start: ring_bytes,
            blocks: 0,
            version: 0,
            fallback: None,
        };
        let header = found.unwrap_or(new);
        let log = Log { file, ring_bytes: header.ring_bytes };
        if found.is_none() {
            digests.resize(0)?;
            log.allocate()?;
        }
        let image = Image::open(open(Store::IMAGE)?, open(CHECKSUMS)?, digests)?;
        let mut active = Layer::new(image.blocks()?);
        if active.blocks < header.blocks {
            return Err(StoreError::Replaced);
        }
        let end = if found.is_some() { log.replay(&header, |record| active.add(record))? } else { header.start };
        let state = State { claim: Claim(0), salt: nonce, start: header.start, end, active, frozen: Arc::default() };
        let store = Store {
            id: header.id,
            log,
            image,
            fallback: FallbackFiles { data: open(FALLBACK)?, checksums: open(FALLBACK_CHECKSUMS)? },
            header: Mutex::new(Header { salt: nonce, ..header }),
            syncing: Mutex::new(()),
            state: Mutex::new(state),
            // A process that has crashed may have left the header and records in the page cache.
            synced: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        };
        store.checkpoint_locked(&mut store.header.lock())?;
        Ok(store)
    }

    pub fn id(&self) -> StoreId {
        self.id
    }

    /// The volume's size.
    pub fn blocks(&self) -> u64 {
        self.state.lock().active.blocks
    }

    /// The fraction of the log that is in use.
    pub fn log_usage(&self) -> f64 {
        let state = self.state.lock();
        (state.end - state.start) as f64 / self.log.ring_bytes as f64
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::SeqCst)
    }

    fn check_intact(&self) -> Result<(), StoreError> {
        if self.has_failed() { Err(StoreError::Failed) } else { Ok(()) }
    }

    /// Runs a write or sync. After one has failed, all others fail too.
    fn guard<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T, StoreError> {
        self.check_intact()?;
        Ok(work().inspect_err(|_| self.has_failed.store(true, Ordering::SeqCst))?)
    }

    /// Ends all earlier claims, and durably refuses those for older versions of the copy set.
    pub(crate) fn claim(&self, version: u64) -> Result<Claim, StoreError> {
        let mut header = self.header.lock();
        if version < header.version {
            return Err(StoreError::Superseded);
        }
        if version > header.version {
            header.version = version;
            self.save_header(&header)?;
        }
        let mut state = self.state.lock();
        state.claim.0 += 1;
        Ok(state.claim)
    }

    pub(crate) fn check_claim(&self, claim: Claim) -> Result<(), StoreError> {
        if self.state.lock().claim == claim { Ok(()) } else { Err(StoreError::Superseded) }
    }

    fn save_header(&self, header: &Header) -> Result<(), StoreError> {
        let _syncing = self.syncing.lock();
        self.guard(|| self.log.write_header(header).and_then(|()| self.log.file.sync_content()))
    }

    /// Logs a change, which then survives a crash of this process. Runs a checkpoint if the log is full.
    pub(crate) fn append(&self, claim: Claim, change: &Change) -> Result<(), StoreError> {
        loop {
            self.check_intact()?;
            let mut state = self.state.lock();
            if state.claim != claim {
                return Err(StoreError::Superseded);
            }
            let (position, synced) = (state.end, self.synced.load(Ordering::SeqCst));
            let record = Record { position, synced, change: change.clone() };
            let is_too_large = record.end() - position > self.log.ring_bytes
                || matches!(change, Change::Grow(blocks) if *blocks > VOLUME_BLOCKS_MAX);
            if is_too_large || change.blocks().end > state.active.blocks {
                return Err(StoreError::OutOfRange);
            }
            if record.end() - state.start <= self.log.ring_bytes {
                self.guard(|| self.log.append(&record, state.salt))?;
                state.active.add(&record);
                state.end = record.end();
                return Ok(());
            }
            let start = state.start;
            drop(state);
            let mut header = self.header.lock();
            if header.start == start {
                self.checkpoint_locked(&mut header)?;
            }
        }
    }

    /// The position after all changes so far.
    pub(crate) fn end(&self) -> u64 {
        self.state.lock().end
    }

    pub(crate) fn is_synced(&self, position: u64) -> bool {
        self.synced.load(Ordering::SeqCst) >= position
    }

    /// Makes all changes so far durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        let (wanted, _syncing) = (self.end(), self.syncing.lock());
        if !self.is_synced(wanted) {
            let end = self.end();
            self.guard(|| self.log.file.sync_content())?;
            self.synced.store(end, Ordering::SeqCst);
        }
        Ok(())
    }
}
