//! Power-cut tests for all store operations: nothing acknowledged is lost, and nothing is half done.
//!
//! Each round opens the store, works until the planned power cut, reopens the store and compares it with a model of the
//! acknowledged operations: entries whose callback ran, and other operations that returned. Operations in flight at the
//! cut may or may not have happened, but must be atomic. The same test must detect a disk that ignores syncs.

use std::collections::BTreeMap;

use bytes::Bytes;
use fabric::{Disk, KernelEntropy};
use futures_util::FutureExt;
use openraft::EntryPayload;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::OneshotReceiverOf;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::conformance::disk::{LOSSES, Loss, MemoryDisk};
use super::{FILE, Store};
use crate::codec::VoteV1;
use crate::types::{Entry, LogId, Proposal, SnapshotData, SnapshotMeta, StoredMembership, TC, Vote, log_id};

/// Everything that the store has acknowledged.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    /// Index to (term, content).
    log: BTreeMap<u64, (u64, Vec<u8>)>,
    purged: Option<(u64, u64)>,
    vote: Option<u64>,
    snapshot: Option<u64>,
}

impl Model {
    fn last(&self) -> Option<(u64, u64)> {
        self.log.last_key_value().map(|(index, (term, _))| (*term, *index)).or(self.purged)
    }

    fn read(store: &Store) -> Result<Self, String> {
        let text = |error: super::StoreError| error.to_string();
        let entries = store.entries_for_test().map_err(text)?;
        let content = |entry: Entry| match entry.payload {
            EntryPayload::Normal(proposal) => (crate::types::term_of(&entry.log_id), proposal.0.to_vec()),
            _ => (crate::types::term_of(&entry.log_id), Vec::new()),
        };
        let pair = |id: LogId| (crate::types::term_of(&id), id.index);
        let (vote, purged) = store.vote_and_purged_for_test();
        Ok(Model {
            log: entries.into_iter().map(|entry| (entry.log_id.index, content(entry))).collect(),
            purged: purged.map(pair),
            vote: vote.map(|vote| vote.leader_id.term),
            snapshot: store.current_snapshot().map_err(text)?.and_then(|s| s.meta.last_log_id).map(|id| id.index),
        })
    }
}

enum Operation {
    /// Adds entries to the queue.
    Append(Vec<Entry>),
    /// Writes the queue to disk. All variants below also do this.
    Flush,
    /// Moves the journal into the database. All variants below also do this.
    Checkpoint,
    Vote(u64),
    Truncate(Option<(u64, u64)>),
    Purge((u64, u64)),
    Snapshot(u64, SnapshotData),
}

fn random_operation(model: &Model, rng: &mut SmallRng) -> Operation {
    let (term, last) = model.last().map_or((1, None), |(term, index)| (term, Some(index)));
    let first = model.log.first_key_value().map(|(index, _)| *index);
    match rng.random_range(0..20) {
        0 | 1 => Operation::Vote(model.vote.unwrap_or(0) + 1),
        2 if first.is_some() => {
            let keep = model.log.range(..rng.random_range(first.unwrap_or(0)..=last.unwrap_or(0))).next_back();
            Operation::Truncate(keep.map(|(index, (term, _))| (*term, *index)).or(model.purged))
        }
        3 if model.log.len() > 8 => {
            let upto =
                model.log.iter().nth(rng.random_range(0..model.log.len())).map(|(index, (term, _))| (*term, *index));
            Operation::Purge(upto.unwrap_or((term, 0)))
        }
        4 => {
            let chunk = || Bytes::from(vec![7; 3_000]);
            let chunks = (0..rng.random_range(0..3)).map(|_| chunk()).collect();
            Operation::Snapshot(model.snapshot.unwrap_or(0) + 1, SnapshotData { chunks })
        }
        5 => Operation::Checkpoint,
        6..=8 => Operation::Flush,
        _ => {
            let begin = last.map_or(0, |index| index + 1);
            let count = rng.random_range(1..6);
            let entries = (begin..begin + count).map(|index| {
                let content = vec![rng.random::<u8>(); rng.random_range(1..400)];
                Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(Proposal(Bytes::from(content))) }
            });
            Operation::Append(entries.collect())
        }
    }
}

fn model_after(model: &Model, work: &Operation) -> Model {
    let mut next = model.clone();
    match work {
        Operation::Append(entries) => {
            for entry in entries {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    let content = (crate::types::term_of(&entry.log_id), proposal.0.to_vec());
                    next.log.insert(entry.log_id.index, content);
                }
            }
        }
        Operation::Flush | Operation::Checkpoint => {}
        Operation::Vote(term) => next.vote = Some(*term),
        Operation::Truncate(last) => {
            drop(next.log.split_off(&last.map_or(0, |(_, index)| index + 1)));
        }
        Operation::Purge((term, index)) => {
            next.purged = Some((*term, *index));
            next.log = next.log.split_off(&(index + 1));
        }
        Operation::Snapshot(index, _) => next.snapshot = Some(*index),
    }
    next
}

/// Callbacks that have not been called yet.
type PendingAcks = Vec<OneshotReceiverOf<TC, std::io::Result<()>>>;

/// Whether all callbacks have reported that their entries are on disk. Fails if only some of them have.
fn is_acked(waiting: &mut PendingAcks) -> Result<bool, String> {
    let all: Vec<bool> = waiting.iter_mut().map(|one| matches!(one.now_or_never(), Some(Ok(Ok(()))))).collect();
    if all.iter().any(|acked| *acked) && !all.iter().all(|acked| *acked) {
        return Err(format!("callbacks were called apart: {all:?}"));
    }
    waiting.clear();
    Ok(all.first().is_some_and(|acked| *acked))
}

fn perform(store: &Store, work: Operation, waiting: &mut PendingAcks) -> Result<(), super::StoreError> {
    let id = |(term, index): (u64, u64)| log_id(term, index);
    match work {
        Operation::Append(entries) => {
            let (ack_tx, ack_rx) = TC::oneshot();
            waiting.push(ack_rx);
            store.enqueue_for_test(entries, IOFlushed::signal(ack_tx))
        }
        Operation::Flush => store.flush_for_test(),
        Operation::Checkpoint => store.flush_for_test().and_then(|()| store.checkpoint_for_test()),
        Operation::Vote(term) => {
            let record = VoteV1 { term, node: fabric::NodeId::default(), committed: false };
            store.save_vote_synced(&Vote::from(record))
        }
        Operation::Truncate(last) => store.truncate(last.map(id)),
        Operation::Purge(upto) => store.purge_up_to(id(upto)),
        Operation::Snapshot(index, data) => {
            let meta =
                SnapshotMeta { last_log_id: Some(log_id(1, index)), last_membership: StoredMembership::default() };
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            runtime.block_on(store.write_snapshot(&meta, data))
        }
    }
}

fn append(store: &Store, entries: Vec<Entry>) -> Result<(), super::StoreError> {
    perform(store, Operation::Append(entries), &mut PendingAcks::new())?;
    store.flush_for_test()
}

/// Runs random operations until the power cut, or up to a limit. Updates `model` to the acknowledged state. Returns the
/// states that are also valid after a restart, because unacknowledged operations may have completed.
fn work_until_cut(store: &Store, model: &mut Model, rng: &mut SmallRng) -> Result<Vec<Model>, String> {
    let (mut with_queued, mut waiting) = (model.clone(), PendingAcks::new());
    for _ in 0..100 {
        let work = random_operation(&with_queued, rng);
        let done = model_after(&with_queued, &work);
        let queues = matches!(work, Operation::Append(_));
        let result = perform(store, work, &mut waiting);
        if queues && result.is_ok() {
            with_queued = done;
            continue;
        }
        let had_waiting = !waiting.is_empty();
        let acked = is_acked(&mut waiting)?;
        if acked {
            *model = with_queued.clone();
        }
        match result {
            Err(_) => return Ok(vec![with_queued, done]),
            Ok(()) if had_waiting && !acked => return Err("a callback was not called".into()),
            Ok(()) => *model = done.clone(),
        }
        with_queued = done;
    }
    Ok(vec![with_queued])
}

/// Cuts the power `cuts` times. The error describes what was lost.
fn run_power_cuts(seed: u64, cuts: u32, ignore_syncs: bool) -> Result<(), String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut done = 0;
    while done < cuts {
        let mut disk = MemoryDisk::new(rng.random());
        let mut model = Model::default();
        for round in 0..100 {
            disk = disk.reboot();
            if ignore_syncs && round > 0 {
                disk.ignore_syncs();
            }
            let loss = if ignore_syncs { Loss::DropAll } else { LOSSES[rng.random_range(0..LOSSES.len())] };
            disk.cut_power_after(rng.random_range(0..60), loss);
            let mut possible = vec![model.clone()];
            // Opening fails if the power is cut while the file is being created or recovered. That is expected.
            if let Ok(store) = Store::open(&disk, &KernelEntropy, false) {
                possible =
                    work_until_cut(&store, &mut model, &mut rng).map_err(|error| format!("seed {seed}: {error}"))?;
            }
            if !disk.is_off() {
                disk.cut_power(loss);
            }
            done += 1;
            disk = disk.reboot();
            // Cuts the power again during the recovery, perhaps several times.
            while rng.random_bool(0.3) {
                disk.cut_power_after(rng.random_range(0..20), loss);
                drop(Store::open(&disk, &KernelEntropy, false));
                if !disk.is_off() {
                    disk.cut_power(loss);
                }
                disk = disk.reboot();
            }
            let store = Store::open(&disk, &KernelEntropy, false)
                .map_err(|error| format!("seed {seed} cut {done} {loss:?}: {error}"))?;
            let found = Model::read(&store)?;
            if found != model && !possible.contains(&found) {
                return Err(format!("seed {seed} cut {done} {loss:?}: {found:?}, promised {model:?} or {possible:?}"));
            }
            model = found;
        }
    }
    Ok(())
}

fn cut_count() -> u32 {
    if std::env::var_os(fabric::limits::TEST_ALL_ENV).is_some() { 3_500 } else { 700 }
}

#[test]
fn nothing_acknowledged_is_lost_by_a_power_cut_1() {
    run_power_cuts(1, cut_count(), false).unwrap();
}

#[test]
fn nothing_acknowledged_is_lost_by_a_power_cut_2() {
    run_power_cuts(2, cut_count(), false).unwrap();
}

#[test]
fn nothing_acknowledged_is_lost_by_a_power_cut_3() {
    run_power_cuts(3, cut_count(), false).unwrap();
}

#[test]
fn a_disk_that_lies_about_syncs_is_caught() {
    assert!(run_power_cuts(4, 200, true).is_err());
}

#[test]
fn damaged_log_entry_fails_open_with_its_index() {
    let disk = MemoryDisk::new(5);
    let entry = |index: u64| Entry {
        log_id: log_id(1, index),
        payload: EntryPayload::Normal(Proposal(Bytes::from(format!("the content of entry {index}")))),
    };
    let store = Store::open(&disk, &KernelEntropy, false).unwrap();
    append(&store, (0..10).map(entry).collect()).unwrap();
    store.checkpoint_for_test().unwrap();
    drop(store);
    let disk = disk.reboot();
    assert!(disk.corrupt(FILE, b"content of entry 7", b"cONTENT"));
    let error = Store::open(&disk, &KernelEntropy, false).err().expect("the damage is noticed").to_string();
    assert!(error.contains("log entry 7") && error.contains(FILE), "{error}");
}

#[test]
fn full_disk_fails_the_write_and_keeps_existing_data() {
    let disk = MemoryDisk::new(6);
    let entry = |index: u64| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
    {
        let store = Store::open(&disk, &KernelEntropy, false).unwrap();
        append(&store, vec![entry(0)]).unwrap();
        disk.set_full(true);
        assert!(append(&store, vec![entry(1)]).is_err());
        // Writes keep failing after space is freed, because the failed write left the file in an unknown state.
        disk.set_full(false);
        let error = append(&store, vec![entry(2)]).unwrap_err().to_string();
        assert!(error.contains("an earlier write failed"), "{error}");
    }
    let disk = disk.reboot();
    assert!(Model::read(&Store::open(&disk, &KernelEntropy, false).unwrap()).unwrap().log.contains_key(&0));
}

#[test]
fn other_database_formats_are_rejected() {
    let formats = [(super::FORMAT + 1, "upgrade this node"), (super::FORMAT - 1, "pre-release format")];
    for (version, expected) in formats {
        let disk = MemoryDisk::new(7);
        {
            let store = Store::open(&disk, &KernelEntropy, false).unwrap();
            let other = crate::codec::FormatV1 { version };
            store
                .write("testing", |transaction| super::records::put_record(transaction, super::KEY_FORMAT, &other))
                .unwrap();
        }
        let error = Store::open(&disk.reboot(), &KernelEntropy, false).err().expect("it is refused").to_string();
        assert!(error.contains(expected), "{error}");
        assert!(disk.reboot().exists(FILE).unwrap());
    }
}
