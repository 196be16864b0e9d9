//! openraft's log storage. Appended entries are queued in memory until the next journal sync or transaction writes
//! them.
//!
//! An append returns as soon as its entries are readable, so that a leader replicates them while its own disk syncs.
//! The append's callback runs once they are on disk. A single writer writes the whole queue with one sync. Every
//! transaction (vote, truncation, purge, snapshot) writes the journal's entries and the queue before its own change, so
//! everything reaches the disk in order.
//!
//! Quorum recovery starts a new cluster epoch. A vote from a later epoch than the log's is not saved immediately, but
//! in the same transaction as that epoch's first snapshot. A crash thus leaves either the old ledger with its vote, or
//! the new one. Deferring the vote is safe because this node rejects all vote requests in the meantime
//! (`network::Server::handle_vote`).

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use fabric::{Disk, wire};
use futures_util::{Stream, stream};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use redb::{ReadableDatabase, ReadableTable, WriteTransaction};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::Store;
use super::error::{ErrorContext, StoreError, damaged};
use super::halt::Halt;
use super::layout::{KEY_PURGED, KEY_VOTE, LOG};
use super::log_cache::{APPENDING, Destination, Queue, SyncBatch, entry_size};
use super::panic_guard::catch_db_panic;
use super::records::put_record;
use crate::codec::{EntryV1, LogIdV1, VoteV1};
use crate::tuning::{JOURNAL_IDLE_TIMEOUT, LOG_QUEUE_BYTES, LOG_READ_BYTES, SWEPT_PER_TRANSACTION};
use crate::types::{Entry, LogId, TC, Vote};

fn decode_entry(index: u64, frame: &[u8]) -> Result<Entry, StoreError> {
    let name = || format!("log entry {index}");
    let record: EntryV1 = wire::decode(frame).map_err(|cause| damaged(name(), cause))?;
    if record.id.index != index {
        return Err(damaged(name(), format!("the stored entry has the wrong index ({})", record.id.index)));
    }
    record.into_entry().map_err(|cause| damaged(name(), cause))
}

/// Finds the first corrupt log entry, to give a more specific error after redb has reported corruption.
pub(super) fn first_damaged_entry(database: &redb::Database) -> Option<StoreError> {
    let table = database.begin_read().ok()?.open_table(LOG).ok()?;
    table.iter().ok()?.map_while(Result::ok).find_map(|(index, frame)| decode_entry(index.value(), frame.value()).err())
}

impl Store {
    /// Reads every entry once, so that corruption is detected before the node takes part in Raft.
    pub(super) fn verify_log(&self) -> Result<(), StoreError> {
        let read = self.database.begin_read().during("reading the log")?;
        let table = read.open_table(LOG).during("reading the log")?;
        let mut memory = self.memory();
        let mut next = memory.purged.map(|id| id.index + 1);
        // Skip purged entries, which stay on disk until `sweep_purged` deletes them.
        for item in table.range(next.unwrap_or(0)..).during("reading the log")? {
            let (key, value) = item.during("reading the log")?;
            let index = key.value();
            if next.is_some_and(|next| next != index) {
                return Err(damaged(format!("log entry {}", next.unwrap_or(0)), "missing"));
            }
            memory.push(decode_entry(index, value.value())?);
            next = Some(index + 1);
        }
        Ok(())
    }

    /// The existing entries of `first..end`: as many as fit into `limit_bytes`, but at least one.
    pub(crate) fn read_entries(&self, first: u64, end: u64, limit_bytes: usize) -> Result<Vec<Entry>, StoreError> {
        let (oldest, last) = {
            let memory = self.memory();
            let Some(last) = memory.last else { return Ok(Vec::new()) };
            (memory.first_index(), last.index)
        };
        let first = first.max(oldest);
        let end = end.min(last + 1);
        if first >= end {
            return Ok(Vec::new());
        }
        let in_memory = self.entries_in_memory(first, end, limit_bytes);
        if in_memory.first().is_some_and(|entry| entry.log_id.index == first) {
            return Ok(in_memory);
        }
        let end = in_memory.first().map_or(end, |entry| entry.log_id.index);
        let read = self.database.begin_read().during("reading the log")?;
        let table = read.open_table(LOG).during("reading the log")?;
        let (mut out, mut bytes) = (Vec::new(), 0);
        for item in table.range(first..end).during("reading the log")? {
            let (key, value) = item.during("reading the log")?;
            let entry = decode_entry(key.value(), value.value())?;
            bytes += entry_size(&entry);
            if bytes > limit_bytes && !out.is_empty() {
                return Ok(out);
            }
            out.push(entry);
        }
        if out.is_empty() && self.memory().must_have(first) {
            return Err(damaged(format!("log entry {first}"), "missing"));
        }
        // With a size limit, return only the entries from disk. Without one, return all.
        if limit_bytes == usize::MAX {
            out.extend(in_memory);
        }
        Ok(out)
    }

    /// The cached entries in `first..end`. The cache holds only the newest entries, so the result may start after
    /// `first`.
    fn entries_in_memory(&self, first: u64, end: u64, limit_bytes: usize) -> Vec<Entry> {
        let memory = self.memory();
        let (mut out, mut bytes) = (Vec::new(), 0);
        for entry in memory.tail.range(first..end).map(|(_, entry)| entry) {
            bytes += entry_size(entry);
            if bytes > limit_bytes && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        out
    }

    /// Queues entries, which makes them readable at once. Returns true if the queue is full and the caller should flush
    /// it.
    fn enqueue(&self, entries: Vec<Entry>, callback: IOFlushed<TC>) -> Result<bool, StoreError> {
        let mut memory = self.memory();
        if let Some(reason) = &memory.failure_reason {
            let error = StoreError::Stopped { reason: reason.clone() };
            callback.io_completed(Err(io::Error::other(error.to_string())));
            return Err(error);
        }
        for entry in entries {
            memory.queue.bytes += entry_size(&entry);
            memory.queue.entries.push(entry.clone());
            memory.push(entry);
        }
        memory.queue.callbacks.push(callback);
        self.publish_growth(memory.grown_bytes);
        Ok(memory.queue.bytes > LOG_QUEUE_BYTES)
    }

    /// Writes the queued entries, if there are any.
    fn flush(&self) -> Result<(), StoreError> {
        if self.memory().queue.callbacks.is_empty() {
            return Ok(());
        }
        let mut journal = self.journal();
        let batch = self.take_queue()?;
        let appended = catch_db_panic(|| journal.append(&batch));
        if let Ok(false) = appended {
            return self.transact(&mut journal, batch, APPENDING, |_| Ok(()));
        }
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        self.complete_batch(batch, appended.as_ref().map(|_| Destination::InJournal));
        appended.map(drop)
    }

    /// Whether the journal has entries that are not in the database.
    fn needs_checkpoint(&self) -> bool {
        self.memory().queue.journal_start.is_some()
    }

    /// Moves the journal's entries into the database.
    fn checkpoint(&self) -> Result<(), StoreError> {
        if self.needs_checkpoint() { self.write(APPENDING, |_| Ok(())) } else { Ok(()) }
    }

    /// Takes the queued entries. The caller must write them next.
    pub(super) fn take_queue(&self) -> Result<SyncBatch, StoreError> {
        let mut memory = self.memory();
        if let Some(reason) = &memory.failure_reason {
            return Err(StoreError::Stopped { reason: reason.clone() });
        }
        let Queue { entries, callbacks, journal_start, .. } = std::mem::take(&mut memory.queue);
        memory.queue.journal_start = journal_start.or(entries.first().map(|entry| entry.log_id.index));
        let committed = memory.committed.filter(|_| !entries.is_empty());
        Ok(SyncBatch { entries, callbacks, committed })
    }

    /// Reports the result of a write to the batch's callbacks. A failure disables all further writes, because the batch
    /// is neither queued nor on disk and later entries would leave a gap.
    pub(super) fn complete_batch(&self, mut batch: SyncBatch, result: Result<Destination, &StoreError>) {
        let mut memory = self.memory();
        match result {
            Ok(Destination::InDatabase) => memory.queue.journal_start = None,
            Ok(Destination::InJournal) => {}
            Err(error) => {
                if memory.failure_reason.is_none() {
                    memory.failure_reason = Some(error.to_string());
                    memory.is_disk_full.store(error.is_disk_full(), Ordering::Relaxed);
                }
                batch.callbacks.extend(std::mem::take(&mut memory.queue.callbacks));
            }
        }
        drop(memory);
        for callback in batch.callbacks {
            callback.io_completed(match result {
                Ok(_) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            });
        }
    }

    /// A flag that is set while a vote waits for the first snapshot of its epoch before being saved.
    pub(crate) fn vote_deferred_flag(&self) -> Arc<AtomicBool> {
        self.memory().vote_deferred.clone()
    }

    /// Whether writing has stopped because the disk is full.
    pub(crate) fn disk_full_flag(&self) -> Arc<AtomicBool> {
        self.memory().is_disk_full.clone()
    }

    pub(super) fn save_vote_synced(&self, vote: &Vote) -> Result<(), StoreError> {
        {
            // The journal lock prevents a race with the snapshot writer, which holds it while it checks for a deferred
            // vote.
            let _writing = self.journal();
            let mut memory = self.memory();
            if memory.is_from_later_epoch(vote) {
                memory.vote = Some(*vote);
                memory.vote_deferred.store(true, Ordering::Relaxed);
                return Ok(());
            }
        }
        self.write("saving a vote", |transaction| put_record(transaction, KEY_VOTE, &VoteV1::from(vote)))?;
        let mut memory = self.memory();
        memory.vote = Some(*vote);
        memory.vote_deferred.store(false, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn truncate(&self, last: Option<LogId>) -> Result<(), StoreError> {
        let first = last.map_or(0, |id| id.index + 1);
        self.write("truncating the log", |transaction| {
            let mut log = transaction.open_table(LOG).during("truncating the log")?;
            log.retain_in(first.., |_, _| false).during("truncating the log")
        })?;
        let mut memory = self.memory();
        memory.retain_range(..first);
        if memory.last.is_some_and(|id| id.index >= first) {
            memory.last = last.or(memory.purged);
        }
        Ok(())
    }

    /// Deletes one batch of purged entries from disk. A snapshot purges many entries, so the work is spread over later
    /// transactions.
    pub(super) fn sweep_purged(&self, transaction: &WriteTransaction) -> Result<(), StoreError> {
        let (purged, swept) = {
            let memory = self.memory();
            let Some(purged) = memory.purged else { return Ok(()) };
            (purged.index + 1, memory.swept_below)
        };
        if swept >= purged {
            return Ok(());
        }
        let action = "removing purged entries";
        let mut log = transaction.open_table(LOG).during(action)?;
        let oldest = log.first().during(action)?.map(|(key, _)| key.value());
        let first = oldest.unwrap_or(purged).clamp(swept, purged);
        let end = purged.min(first + SWEPT_PER_TRANSACTION);
        log.retain_in(first..end, |_, _| false).during(action)?;
        // Safe to update before the commit: if the transaction fails, the store stops writing.
        self.memory().swept_below = end;
        Ok(())
    }

    pub(super) fn purge_up_to(&self, id: LogId) -> Result<(), StoreError> {
        self.write("purging the log", |transaction| put_record(transaction, KEY_PURGED, &LogIdV1::from(id)))?;
        let mut memory = self.memory();
        memory.retain_range(id.index + 1..);
        memory.purged = Some(id);
        if memory.last.is_none_or(|last| last.index < id.index) {
            memory.last = Some(id);
        }
        Ok(())
    }
}

#[cfg(test)]
impl Store {
    pub(super) fn enqueue_for_test(&self, entries: Vec<Entry>, callback: IOFlushed<TC>) -> Result<(), StoreError> {
        self.enqueue(entries, callback).map(drop)
    }

    pub(super) fn db_entry_count_for_test(&self) -> Result<u64, StoreError> {
        use redb::ReadableTableMetadata;
        let read = self.database.begin_read().during("counting the log")?;
        read.open_table(LOG).during("counting the log")?.len().during("counting the log")
    }

    pub(super) fn checkpoint_for_test(&self) -> Result<(), StoreError> {
        self.checkpoint()
    }

    pub(super) fn flush_for_test(&self) -> Result<(), StoreError> {
        self.flush()
    }

    pub(super) fn entries_for_test(&self) -> Result<Vec<Entry>, StoreError> {
        // Reads from disk, not from memory.
        self.memory().clear_tail();
        self.read_entries(0, u64::MAX, usize::MAX)
    }

    pub(super) fn vote_and_purged_for_test(&self) -> (Option<Vote>, Option<LogId>) {
        let memory = self.memory();
        (memory.vote, memory.purged)
    }
}

/// Converts `range` to a half-open `(first, end)`.
fn half_open_bounds(range: impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

/// openraft's handle to the log. The writer exits when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct LogStore {
    store: Store,
    halt: Halt,
    waker: WriterWaker,
    closed: watch::Receiver<()>,
}

/// Wakes the log writer. Wake-ups are coalesced while one is pending.
#[derive(Clone)]
enum WriterWaker {
    /// A task, when the runtime has a single thread, as in the simulator.
    Task(mpsc::Sender<()>),
    /// A separate thread, so that no append blocks a worker thread of the runtime while the disk syncs.
    Thread(std::sync::mpsc::SyncSender<()>),
}

impl WriterWaker {
    fn notify(&self) {
        match self {
            WriterWaker::Task(wake) => drop(wake.try_send(())),
            WriterWaker::Thread(wake) => drop(wake.try_send(())),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    Appended,
    /// Nothing was appended for a while.
    Idle,
    /// The last handle of the log was dropped.
    Closed,
}

/// Writes queued entries. Moves the journal's entries into the database when idle and on shutdown.
struct Writer {
    store: Store,
    disk: Arc<dyn Disk>,
    halt: Halt,
    /// Must be the last field, so that it is dropped after the files are closed. Dropping it notifies the waiters.
    _closed: watch::Sender<()>,
}

impl Writer {
    fn spawn(self) -> WriterWaker {
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread => {
                let (wake, woken) = std::sync::mpsc::sync_channel(1);
                let thread = std::thread::Builder::new().name("ledger-log".into());
                #[expect(
                    clippy::disallowed_methods,
                    reason = "single-threaded runtimes, such as the simulator's, use a task instead"
                )]
                thread.spawn(move || self.run_on_thread(&woken)).expect("failed to spawn the ledger writer thread");
                WriterWaker::Thread(wake)
            }
            _ => {
                let (wake, woken) = mpsc::channel(1);
                tokio::spawn(self.run_as_task(woken));
                WriterWaker::Task(wake)
            }
        }
    }

    fn run_on_thread(self, woken: &std::sync::mpsc::Receiver<()>) {
        loop {
            let received = match self.idle_timeout() {
                Some(idle) => woken.recv_timeout(idle),
                None => woken.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            let why = match received {
                Ok(()) => WakeReason::Appended,
                Err(RecvTimeoutError::Timeout) => WakeReason::Idle,
                Err(RecvTimeoutError::Disconnected) => WakeReason::Closed,
            };
            self.handle_wake(why);
            if why == WakeReason::Closed {
                return;
            }
        }
    }

    async fn run_as_task(self, mut woken: mpsc::Receiver<()>) {
        loop {
            let why = match timeout(self.idle_timeout().unwrap_or(Duration::MAX), woken.recv()).await {
                Ok(Some(())) => WakeReason::Appended,
                Ok(None) => WakeReason::Closed,
                Err(_) => WakeReason::Idle,
            };
            let sync_delay = if why == WakeReason::Appended { self.disk.sync_latency() } else { Duration::ZERO };
            if !sync_delay.is_zero() {
                sleep(sync_delay).await;
            }
            self.handle_wake(why);
            if why == WakeReason::Closed {
                return;
            }
            // Yield, so that the tasks just acknowledged can queue more entries for the next sync.
            tokio::task::yield_now().await;
        }
    }

    /// How long to wait for more entries before moving the journal into the database. `None` if the journal is empty.
    fn idle_timeout(&self) -> Option<Duration> {
        self.store.needs_checkpoint().then_some(JOURNAL_IDLE_TIMEOUT)
    }

    fn handle_wake(&self, why: WakeReason) {
        let done = match why {
            WakeReason::Appended => self.store.flush(),
            WakeReason::Idle => self.store.checkpoint(),
            WakeReason::Closed => self.store.flush().and_then(|()| self.store.checkpoint()),
        };
        if let Err(error) = done {
            self.halt.trigger(&error);
        }
    }
}

/// Runs blocking work without stalling other tasks on a multi-threaded runtime. The single-threaded simulator runs
/// it inline, which takes no simulated time.
pub(crate) fn run_blocking<T>(blocking: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(blocking),
        _ => blocking(),
    }
}

impl LogStore {
    pub(crate) fn new(store: Store, disk: Arc<dyn Disk>, halt: Halt) -> Self {
        let (sender, closed) = watch::channel(());
        let wake = Writer { store: store.clone(), disk, halt: halt.clone(), _closed: sender }.spawn();
        LogStore { store, halt, waker: wake, closed }
    }

    /// A channel that closes once the writer has exited and closed its files. That happens some time after the last
    /// handle is dropped.
    pub(crate) fn closed(&self) -> watch::Receiver<()> {
        self.closed.clone()
    }

    /// On error, records the halt reason for status reports and converts the error for openraft, which then stops.
    fn or_halt<T>(&self, result: Result<T, StoreError>) -> io::Result<T> {
        result.map_err(|error| {
            self.halt.trigger(&error);
            error.into()
        })
    }
}

impl RaftLogReader<TC> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (first, end) = half_open_bounds(range);
        self.or_halt(self.store.read_entries(first, end, usize::MAX))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.or_halt(self.store.read_entries(start, end, LOG_READ_BYTES))
    }

    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (first, end) = half_open_bounds(range);
        let batches = stream::unfold((self.clone(), first), move |(log, next)| async move {
            if next >= end {
                return None;
            }
            match log.or_halt(log.store.read_entries(next, end, LOG_READ_BYTES)) {
                Ok(entries) => {
                    let after = entries.last()?.log_id.index + 1;
                    let items: Vec<io::Result<Entry>> = entries.into_iter().map(Ok).collect();
                    Some((stream::iter(items), (log, after)))
                }
                Err(error) => Some((stream::iter(vec![Err(error)]), (log, end))),
            }
        });
        Box::pin(futures_util::StreamExt::flatten(batches))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.store.memory().vote)
    }
}

impl RaftLogStorage<TC> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TC>> {
        let memory = self.store.memory();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last.or(memory.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.or_halt(run_blocking(|| self.store.save_vote_synced(vote)))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.store.memory().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.store.memory().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TC>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        if self.or_halt(self.store.enqueue(entries.into_iter().collect(), callback))? {
            return self.or_halt(run_blocking(|| self.store.flush()));
        }
        self.waker.notify();
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.or_halt(run_blocking(|| self.store.truncate(last_log_id)))
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.or_halt(run_blocking(|| self.store.purge_up_to(log_id)))
    }
}
