//! Tests of the log's write queue. Entries are readable immediately and acknowledged after the sync, one sync writes
//! many entries in order, and nothing is written after a failure.

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::OneshotReceiverOf;

use super::conformance::disk::MemoryDisk;
use super::halt::Halt;
use super::{LogStore, Store};
use crate::codec::VoteV1;
use crate::types::{Entry, Proposal, SnapshotData, SnapshotMeta, TC, Vote, log_id};

type Flushed = OneshotReceiverOf<TC, std::io::Result<()>>;

fn entry(index: u64, bytes: usize) -> Entry {
    Entry { log_id: log_id(1, index), payload: openraft::EntryPayload::Normal(Proposal(Bytes::from(vec![7; bytes]))) }
}

async fn append(log: &mut LogStore, entries: Vec<Entry>) -> (std::io::Result<()>, Flushed) {
    let (ack_tx, ack) = TC::oneshot();
    (log.append(entries, IOFlushed::signal(ack_tx)).await, ack)
}

fn sync_count(store: &Store) -> u64 {
    store.syncs_counter().load(std::sync::atomic::Ordering::Relaxed)
}

fn open(disk: &MemoryDisk) -> (Store, LogStore, Halt) {
    let (store, halt) = (Store::open(disk, &fabric::KernelEntropy, false).unwrap(), Halt::default());
    (store.clone(), LogStore::new(store, std::sync::Arc::new(disk.clone()), halt.clone()), halt)
}

#[tokio::test(start_paused = true)]
async fn appends_are_readable_at_once_and_share_one_sync() {
    let (store, mut log, _) = open(&MemoryDisk::new(1));
    let before = sync_count(&store);
    let mut ack = Vec::new();
    for index in 0..10 {
        ack.push(append(&mut log, vec![entry(index, 50)]).await);
    }
    assert_eq!(log.try_get_log_entries(0..10).await.unwrap().len(), 10);
    assert_eq!(sync_count(&store), before, "nothing was written yet");
    for (result, ack) in ack {
        result.unwrap();
        ack.await.unwrap().unwrap();
    }
    assert_eq!(sync_count(&store), before + 1, "one sync for all");
}

#[tokio::test(start_paused = true)]
async fn vote_and_earlier_entries_share_one_sync() {
    let disk = MemoryDisk::new(2);
    let (store, mut log, _) = open(&disk);
    let before = sync_count(&store);
    let (_, ack) = append(&mut log, vec![entry(0, 50)]).await;
    let vote = Vote::from(VoteV1 { term: 3, node: Default::default(), committed: false });
    log.save_vote(&vote).await.unwrap();
    assert!(matches!(ack.now_or_never(), Some(Ok(Ok(())))));
    assert_eq!(sync_count(&store), before + 1);
    drop((store, log));
    let (_, mut log, _) = open(&disk.reboot());
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.try_get_log_entries(0..1).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn entries_evicted_from_the_tail_stay_readable() {
    let (store, mut log, _) = open(&MemoryDisk::new(3));
    let big = crate::tuning::LOG_TAIL_BYTES / 4;
    for index in 0..7 {
        append(&mut log, vec![entry(index, big)]).await.0.unwrap();
    }
    let indexes = |found: Vec<Entry>| found.into_iter().map(|entry| entry.log_id.index).collect::<Vec<_>>();
    assert_eq!(indexes(log.try_get_log_entries(0..7).await.unwrap()), Vec::from_iter(0..7));
    store.flush_for_test().unwrap();
    // This entry evicts the oldest ones from memory, so the next read combines disk and memory.
    append(&mut log, vec![entry(7, big)]).await.0.unwrap();
    assert_eq!(indexes(log.try_get_log_entries(0..8).await.unwrap()), Vec::from_iter(0..8));
    assert_eq!(indexes(log.limited_get_log_entries(0, 8).await.unwrap()), [0]);
}

#[tokio::test(start_paused = true)]
async fn journal_only_entries_are_never_evicted() {
    let (store, mut log, _) = open(&MemoryDisk::new(9));
    for index in 0..2 {
        append(&mut log, vec![entry(index, 50)]).await.0.unwrap();
        store.flush_for_test().unwrap();
    }
    let big = crate::tuning::LOG_TAIL_BYTES / 4;
    for index in 2..8 {
        append(&mut log, vec![entry(index, big)]).await.0.unwrap();
    }
    assert_eq!(log.limited_get_log_entries(0, 1).await.unwrap().len(), 1, "it was acknowledged");
}

#[tokio::test(start_paused = true)]
async fn missing_committed_entry_is_an_error() {
    let disk = MemoryDisk::new(10);
    let (store, mut log, _) = open(&disk);
    append(&mut log, vec![entry(0, 50), entry(1, 50)]).await.1.await.unwrap().unwrap();
    log.save_committed(Some(log_id(1, 0))).await.unwrap();
    let action = |transaction: &redb::WriteTransaction| {
        transaction.open_table(super::LOG).unwrap().retain(|_, _| false).unwrap();
        Ok(())
    };
    store.write("losing entries", action).unwrap();
    assert!(store.entries_for_test().unwrap_err().to_string().contains("log entry 0"));
    let read = log.limited_get_log_entries(1, 2).await.unwrap();
    assert!(read.is_empty(), "uncommitted entries could be truncated during the read");
}

#[tokio::test(start_paused = true)]
async fn appender_flushes_an_oversized_queue() {
    let (store, mut log, _) = open(&MemoryDisk::new(4));
    let before = sync_count(&store);
    let (_, ack) =
        append(&mut log, (0..3).map(|index| entry(index, crate::tuning::LOG_QUEUE_BYTES / 3)).collect()).await;
    assert_eq!(sync_count(&store), before + 1);
    assert!(matches!(ack.now_or_never(), Some(Ok(Ok(())))));
}

#[tokio::test(start_paused = true)]
async fn a_failed_sync_fails_every_callback_and_halts() {
    let disk = MemoryDisk::new(5);
    let (_, mut log, halt) = open(&disk);
    disk.set_full(true);
    let (first, second) = (append(&mut log, vec![entry(0, 50)]).await, append(&mut log, vec![entry(1, 50)]).await);
    for (result, ack) in [first, second] {
        result.unwrap();
        assert!(ack.await.unwrap().is_err());
    }
    assert!(halt.reason().is_some());
    disk.set_full(false);
    let (result, ack) = append(&mut log, vec![entry(2, 50)]).await;
    assert!(result.is_err() && ack.await.unwrap().is_err(), "there would be a hole");
}

#[tokio::test(start_paused = true)]
async fn database_panic_fails_pending_and_later_writes() {
    let disk = MemoryDisk::new(7);
    let (store, mut log, _) = open(&disk);
    append(&mut log, vec![entry(0, 50)]).await.1.await.unwrap().unwrap();
    let (_, ack) = append(&mut log, vec![entry(1, 50)]).await;
    let error = store.write("testing", |_| -> Result<(), _> { panic!("a page has rotted") }).unwrap_err();
    assert!(error.to_string().contains("a page has rotted"), "{error}");
    assert!(ack.await.unwrap().is_err(), "its entry went with the panic");
    assert!(append(&mut log, vec![entry(2, 50)]).await.0.is_err() && store.checkpoint_for_test().is_err());
    drop((store, log));
    let (_, mut log, _) = open(&disk.reboot());
    assert_eq!(log.try_get_log_entries(0..3).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn purged_entries_vanish_at_once_and_are_swept_in_batches() {
    let disk = MemoryDisk::new(6);
    let (store, mut log, _) = open(&disk);
    let batches = 3;
    let last = batches * crate::tuning::SWEPT_PER_TRANSACTION;
    append(&mut log, (0..=last).map(|index| entry(index, 1)).collect()).await.1.await.unwrap().unwrap();
    log.purge(log_id(1, last - 1)).await.unwrap();
    let on_disk = |store: &Store| store.db_entry_count_for_test().unwrap();
    assert_eq!(on_disk(&store), last + 1, "later transactions remove them");
    assert_eq!(log.try_get_log_entries(0..last + 1).await.unwrap().len(), 1);
    drop((store, log));
    let (store, mut log, _) = open(&disk.reboot());
    assert_eq!(log.try_get_log_entries(0..last + 1).await.unwrap().len(), 1);
    for index in 1..=batches {
        append(&mut log, vec![entry(last + index, 1)]).await.1.await.unwrap().unwrap();
        store.checkpoint_for_test().unwrap();
    }
    assert_eq!(on_disk(&store), 1 + batches);
}

/// A named write to the log or snapshot.
type Write = (&'static str, futures_util::future::BoxFuture<'static, ()>);

fn blocking_writes(store: &Store, log: &LogStore) -> Vec<Write> {
    let handle = |log: &LogStore| log.clone();
    let (mut voting, mut truncating, mut purging, mut appending) = (handle(log), handle(log), handle(log), handle(log));
    let store = store.clone();
    let vote = Vote::from(VoteV1 { term: 3, node: Default::default(), committed: false });
    let meta = SnapshotMeta { last_log_id: Some(log_id(1, 0)), ..SnapshotMeta::default() };
    let too_much = (1..4).map(|index| entry(index, crate::tuning::LOG_QUEUE_BYTES / 3)).collect();
    vec![
        ("a vote", async move { voting.save_vote(&vote).await.unwrap() }.boxed()),
        ("a truncation", async move { truncating.truncate_after(Some(log_id(1, 0))).await.unwrap() }.boxed()),
        ("a purge", async move { purging.purge(log_id(1, 0)).await.unwrap() }.boxed()),
        ("a queue that is too long", async move { append(&mut appending, too_much).await.0.unwrap() }.boxed()),
        ("a snapshot", async move { store.write_snapshot(&meta, SnapshotData::default()).await.unwrap() }.boxed()),
    ]
}

#[test]
fn disk_waits_do_not_block_other_tasks() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    let _runtime = runtime.enter();
    let (store, mut log, _) = open(&MemoryDisk::new(8));
    runtime.block_on(async { append(&mut log, vec![entry(0, 50)]).await.1.await.unwrap().unwrap() });
    for (what, write) in blocking_writes(&store, &log) {
        // Another writer holds the lock, so the write has to wait.
        let writing = store.journal();
        let waiting = runtime.spawn(write);
        // The runtime has one worker thread, so this task runs only if the write does not block that thread.
        let (ack_tx, ack) = std::sync::mpsc::channel();
        runtime.spawn(async move { ack_tx.send(()).unwrap() });
        ack.recv_timeout(fabric::testing::deadline()).unwrap_or_else(|_| panic!("{what} holds the worker"));
        assert!(!waiting.is_finished(), "{what} did not wait");
        drop(writing);
        runtime.block_on(waiting).unwrap();
    }
}
