//! The ledger's data on disk: log, vote and snapshot in one redb database, and a journal with the latest appended
//! entries.
//!
//! Data is synced before it is acknowledged to a peer or client. Appended entries go to the journal. Votes,
//! truncations, purges and snapshots use transactions with `Durability::Immediate`. Each transaction includes the
//! journal's entries, so everything reaches the disk in order. The current state is not stored: a restart loads the
//! snapshot and replays the committed entries with the same code that applies new ones.
//!
//! A record with a wrong checksum is never skipped; it causes an error that names the record. On a single-threaded
//! runtime, as in the simulator, commits run in tasks, because a separate thread would make runs non-deterministic.

mod applied;
#[cfg(test)]
mod conformance;
mod error;
mod halt;
mod identity;
mod journal;
mod layout;
mod log;
mod log_cache;
mod panic_guard;
#[cfg(test)]
mod power_cut_tests;
#[cfg(test)]
mod queue_tests;
mod records;
mod result_cache;
mod revisions;
mod snapshots;
mod state_machine;
mod vote_floor;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fabric::wire::{self, WireError};
use fabric::{Disk, Entropy, open_database, random_bytes};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, WriteTransaction};
use tokio::sync::watch;

use crate::codec::{CommitV1, FormatV1, JournalEpochV1, LogIdV1, VoteV1};
use crate::tuning::{DATABASE_CACHE_BYTES, LOG_GROWTH_STEP};
use crate::types::{LogId, SnapshotData, SnapshotMeta, Vote};

pub(crate) use applied::AppliedState;
pub(crate) use error::StoreError;
use error::{ErrorContext, damaged, disk_failed};
pub use halt::{HaltKind, HaltReason};
use identity::IdentityV1;
pub(crate) use identity::MARKER_FILE;
pub(crate) use journal::JOURNAL;
use journal::Journal;
pub(crate) use layout::FILE;
use layout::{
    CHUNKS, FORMAT, KEY_COMMITTED, KEY_DB_COMMIT, KEY_FORMAT, KEY_IDENTITY, KEY_JOURNAL, KEY_PURGED, KEY_VOTE, LOG,
    META,
};
pub(crate) use log::{LogStore, run_blocking};
use log_cache::{Destination, LogCache, SyncBatch};
use records::read_record;
pub use result_cache::Versioned;
pub use revisions::Watcher;
pub(crate) use revisions::{Origin, Revisions};
pub(crate) use snapshots::encode_state;
pub(crate) use state_machine::AppliedEntry;
pub(crate) use state_machine::{Raft, Shared, StateMachine};
pub(crate) use vote_floor::{FLOOR_FILE, VoteFloorV1};

/// The open database, its journal, and their in-memory cache. Clones share all of them.
#[derive(Clone)]
pub(crate) struct Store {
    database: Arc<Database>,
    /// Every disk write holds this lock. Take it before `memory`.
    journal: Arc<Mutex<Journal>>,
    memory: Arc<Mutex<LogCache>>,
    snapshot_generation: Arc<AtomicU64>,
    /// Serializes snapshot writers. openraft may build one snapshot while it installs another, and activating either
    /// deletes the chunks of earlier ones.
    snapshot_lock: Arc<tokio::sync::Mutex<()>>,
    /// See [`Store::growth`].
    growth: Arc<watch::Sender<u64>>,
    sync_count: Arc<AtomicU64>,
}

impl Store {
    /// Opens the database and verifies every log record. Creates the database if there never was one, unless
    /// `must_exist` is set.
    pub(crate) fn open(disk: &dyn Disk, entropy: &dyn Entropy, must_exist: bool) -> Result<Self, StoreError> {
        panic_guard::catch_db_panic(|| Store::open_unguarded(disk, entropy, must_exist))
    }

    fn open_unguarded(disk: &dyn Disk, entropy: &dyn Entropy, must_exist: bool) -> Result<Self, StoreError> {
        let marker = identity::read_marker(disk)?;
        identity::check_exists(disk, marker.as_ref(), must_exist)?;
        let fresh = IdentityV1::generate(entropy);
        let database = if disk.exists(FILE).map_err(disk_failed(FILE, "checking that it exists"))? {
            open_verified(disk, fresh)?
        } else {
            journal::create(disk, fresh)?;
            open_database(disk, FILE, DATABASE_CACHE_BYTES, |database| init_database(database, fresh))
                .map_err(open_failed)?
        };
        check_format(&database)?;
        let id = identity::verify_or_write_marker(&database, disk, marker)?;
        let missing = |what| move || damaged(what, "missing");
        let head = read_record(&database, KEY_JOURNAL)?.ok_or_else(missing("the journal header"))?;
        let commit = read_record(&database, KEY_DB_COMMIT)?.ok_or_else(missing("the commit number"))?;
        let fresh = JournalEpochV1 { nonce: random_bytes(entropy), generation: 0 };
        let journal = Journal::open(disk, id, (head, commit), fresh)?;
        let vote = read_record::<VoteV1>(&database, KEY_VOTE)?.map(Vote::from);
        let committed = read_record::<LogIdV1>(&database, KEY_COMMITTED)?.map(LogId::from).max(journal.committed());
        let purged = read_record::<LogIdV1>(&database, KEY_PURGED)?.map(LogId::from);
        let store = Store {
            database: Arc::new(database),
            journal: Arc::new(Mutex::new(journal)),
            memory: Arc::new(Mutex::new(LogCache::new(vote, committed, purged))),
            snapshot_generation: Arc::default(),
            snapshot_lock: Arc::default(),
            growth: Arc::default(),
            sync_count: Arc::default(),
        };
        // Move the previous run's journal entries into the database.
        store.write("replaying the journal", |_| Ok(()))?;
        store.verify_log()?;
        store.publish_growth(store.memory().grown_bytes);
        store.discard_unfinished_snapshots()?;
        Ok(store)
    }

    /// Creates a ledger from a snapshot. Deletes any earlier ledger in the directory, so no node may still rely on it.
    pub(crate) async fn create_from_snapshot(
        disk: &dyn Disk,
        entropy: &dyn Entropy,
        vote: &Vote,
        (meta, snapshot): (&SnapshotMeta, SnapshotData),
    ) -> Result<(), StoreError> {
        for file in [FILE, JOURNAL, MARKER_FILE] {
            disk.remove(file).map_err(disk_failed(file, "removing the previous ledger"))?;
        }
        let store = Store::open(disk, entropy, false)?;
        store.save_vote_synced(vote)?;
        store.write_snapshot(meta, snapshot).await
    }

    fn memory(&self) -> MutexGuard<'_, LogCache> {
        // Poisoning is harmless: each field is replaced whole, so a panic cannot leave one half updated.
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        // The lock is never poisoned: calls that could panic run inside `catch_db_panic`.
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `change` in a transaction with a single sync. The transaction also writes the journal's entries and the
    /// queued ones.
    fn write<T>(
        &self,
        action: &'static str,
        change: impl FnOnce(&WriteTransaction) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut journal = self.journal();
        let batch = self.take_queue()?;
        self.transact(&mut journal, batch, action, change)
    }

    fn transact<T>(
        &self,
        journal: &mut Journal,
        batch: SyncBatch,
        action: &'static str,
        change: impl FnOnce(&WriteTransaction) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let done = panic_guard::catch_db_panic(|| {
            let mut transaction = self.database.begin_write().during(action)?;
            transaction.set_durability(Durability::Immediate).during(action)?;
            let next = journal.write_to_database(&transaction)?;
            batch.write_to_database(&transaction)?;
            let out = change(&transaction)?;
            self.sweep_purged(&transaction)?;
            transaction.commit().during(action)?;
            journal.advance(next)?;
            Ok(out)
        });
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        self.complete_batch(batch, done.as_ref().map(|_| Destination::InDatabase));
        done
    }

    fn read_meta<T>(&self, key: &'static str) -> Result<Option<T>, StoreError>
    where
        T: wire::Record,
        T::Archived: wire::Readable<T>,
    {
        read_record(&self.database, key)
    }

    /// The number of synced transactions since the start.
    pub(crate) fn syncs_counter(&self) -> Arc<AtomicU64> {
        self.sync_count.clone()
    }

    /// Watches the total size of the entries loaded at startup or appended since, in units of [`LOG_GROWTH_STEP`]
    /// bytes.
    pub(crate) fn growth(&self) -> watch::Receiver<u64> {
        self.growth.subscribe()
    }

    fn publish_growth(&self, bytes: u64) {
        let steps = bytes / LOG_GROWTH_STEP;
        self.growth.send_if_modified(|published| std::mem::replace(published, steps) != steps);
    }

    fn next_generation(&self) -> u64 {
        self.snapshot_generation.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Opens an existing database, and verifies its checksums before the first write, because a commit on damaged pages can
/// cause a double panic and abort the process. If redb discards a damaged last commit, the journal detects that.
fn open_verified(disk: &dyn Disk, fresh: IdentityV1) -> Result<Database, StoreError> {
    let mut database = open_database(disk, FILE, DATABASE_CACHE_BYTES, |_| Ok(())).map_err(open_failed)?;
    if let Err(error) = database.check_integrity() {
        return Err(log::first_damaged_entry(&database).unwrap_or_else(|| open_failed(error.into())));
    }
    init_database(&database, fresh).map_err(open_failed)?;
    Ok(database)
}

fn open_failed(source: redb::Error) -> StoreError {
    StoreError::Open { file: FILE, source: Box::new(source) }
}

fn check_format(database: &Database) -> Result<(), StoreError> {
    let read = database.begin_read().during("reading its format")?;
    let table = read.open_table(META).during("reading its format")?;
    let value = table.get(KEY_FORMAT).during("reading its format")?;
    let frame = value.ok_or_else(|| damaged("the format record", "missing"))?;
    match wire::decode::<FormatV1>(frame.value()) {
        Ok(format) if format.version == FORMAT => Ok(()),
        Ok(format) if format.version < FORMAT => Err(StoreError::Older { file: FILE, found: format.version }),
        Ok(format) => Err(StoreError::Newer { file: FILE, found: format.version }),
        Err(WireError::Type { found_version, .. }) => {
            Err(StoreError::Newer { file: FILE, found: found_version.into() })
        }
        Err(cause) => Err(damaged("the format record", cause)),
    }
}

/// Creates the tables, the format record and the id of a new database.
fn init_database(database: &Database, fresh: IdentityV1) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    // Open only one table at a time. If redb panics on a damaged table, dropping another open table during unwinding
    // aborts the process.
    transaction.open_table(LOG)?;
    transaction.open_table(CHUNKS)?;
    {
        let mut meta = transaction.open_table(META)?;
        if meta.get(KEY_FORMAT)?.is_none() {
            meta.insert(KEY_FORMAT, wire::encode(&FormatV1 { version: FORMAT }).as_slice())?;
            meta.insert(KEY_IDENTITY, wire::encode(&fresh).as_slice())?;
            let head = JournalEpochV1 { nonce: [0; 16], generation: 0 };
            meta.insert(KEY_JOURNAL, wire::encode(&head).as_slice())?;
            meta.insert(KEY_DB_COMMIT, wire::encode(&CommitV1 { number: 0 }).as_slice())?;
        }
    }
    Ok(transaction.commit()?)
}
