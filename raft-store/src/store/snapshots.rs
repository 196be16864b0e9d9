//! Snapshots on disk. The chunks are written under a new generation number, and a final transaction switches to that
//! generation.
//!
//! The old snapshot stays current until the switch, so a crash always leaves a complete snapshot. Chunks of an
//! unfinished generation are removed at the next start. Other tasks can run between chunks.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use fabric::wire::{self, HEADER_BYTES};
use redb::{ReadableDatabase, ReadableTable};

use super::Store;
use super::applied::AppliedState;
use super::error::{ErrorContext, StoreError, damaged};
use super::layout::{CHUNKS, KEY_SNAPSHOT, KEY_VOTE};
use super::log::run_blocking;
use super::records::{put_record, read_record_in};
use crate::codec::{SnapshotChunkV1, SnapshotHeadV1, SnapshotMetaV1, VoteV1};
use crate::snapshot::{self, CaKeys, SnapshotError};
use crate::state::State;
use crate::tuning::SNAPSHOT_CHUNK_BYTES;
use crate::types::{LogId, Snapshot, SnapshotData, SnapshotMeta};

/// Encodes the state as framed records, split into fixed-size chunks. A record may span chunks. Yields to other tasks
/// between chunks.
pub(crate) async fn encode_state(state: &State, keys: CaKeys) -> SnapshotData {
    let mut chunks = Vec::new();
    let mut chunk = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES);
    for record in snapshot::to_records(state, keys) {
        let mut rest = record.as_slice();
        while !rest.is_empty() {
            let (head, tail) = rest.split_at(rest.len().min(SNAPSHOT_CHUNK_BYTES - chunk.len()));
            chunk.extend_from_slice(head);
            rest = tail;
            if chunk.len() == SNAPSHOT_CHUNK_BYTES {
                chunks.push(Bytes::from(std::mem::replace(&mut chunk, Vec::with_capacity(SNAPSHOT_CHUNK_BYTES))));
                tokio::task::yield_now().await;
            }
        }
    }
    if !chunk.is_empty() {
        chunk.shrink_to_fit();
        chunks.push(Bytes::from(chunk));
    }
    SnapshotData { chunks }
}

pub(crate) fn decode_state(meta: &SnapshotMeta, snapshot: &SnapshotData) -> Result<AppliedState, StoreError> {
    let corrupt = |cause: &dyn std::fmt::Display| damaged("the snapshot", cause);
    let to_store_error = |cause: SnapshotError| match cause {
        // This is valid data from a newer version. Reporting it as corruption would make the operator discard this
        // node.
        SnapshotError::Unknown { .. } => {
            StoreError::Unknown { index: meta.last_log_id.map_or(0, |last| last.index), cause: cause.to_string() }
        }
        cause => corrupt(&cause),
    };
    let mut reader = snapshot::Reader::default();
    let mut pending: Vec<u8> = Vec::new();
    for chunk in &snapshot.chunks {
        pending.extend_from_slice(chunk);
        let mut at = 0;
        while let Some(head) = pending[at..].first_chunk::<HEADER_BYTES>() {
            let length = wire::frame_bytes(head).map_err(|cause| corrupt(&cause))?;
            let Some(record) = pending[at..].get(..length) else { break };
            reader.push(record).map_err(to_store_error)?;
            at += length;
        }
        pending.drain(..at);
    }
    if !pending.is_empty() {
        return Err(corrupt(&"the last record of the ledger snapshot is truncated"));
    }
    let state = reader.finish().map_err(|cause| corrupt(&cause))?;
    Ok(AppliedState {
        state,
        applied: meta.last_log_id,
        membership: meta.last_membership.clone(),
        former_memberships: Vec::new(),
        results: Default::default(),
    })
}

impl Store {
    fn snapshot_head(&self) -> Result<Option<SnapshotHeadV1>, StoreError> {
        self.read_meta(KEY_SNAPSHOT)
    }

    /// Removes the chunks of snapshots that were not completed.
    pub(super) fn discard_unfinished_snapshots(&self) -> Result<(), StoreError> {
        let head = self.snapshot_head()?;
        self.memory().record_snapshot(head.as_ref().and_then(|head| head.meta.last).map(LogId::from));
        let current = head.map_or(0, |head| head.generation);
        self.snapshot_generation.store(current, Ordering::Relaxed);
        let action = "discarding an unfinished snapshot";
        let read = self.database.begin_read().during(action)?;
        let chunks = read.open_table(CHUNKS).during(action)?;
        let stale = |range: std::ops::Range<(u64, u32)>| -> Result<bool, StoreError> {
            Ok(chunks.range(range).during(action)?.next().is_some())
        };
        if stale((0, 0)..(current, 0))? || stale((current + 1, 0)..(u64::MAX, u32::MAX))? {
            self.write(action, |transaction| {
                let mut chunks = transaction.open_table(CHUNKS).during(action)?;
                chunks.retain(|(generation, _), _| generation == current).during(action)
            })?;
        }
        Ok(())
    }

    /// Writes a snapshot and makes it the current one, unless a newer snapshot already exists.
    pub(super) async fn write_snapshot(&self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), StoreError> {
        let _guard = self.snapshot_lock.lock().await;
        let generation = self.next_generation();
        let digest = snapshot.digest();
        let count = snapshot.chunks.len() as u32;
        for (number, chunk) in (0..count).zip(&snapshot.chunks) {
            let record = SnapshotChunkV1 { generation, number, data: chunk.to_vec() };
            let write = || {
                let frame = wire::encode(&record);
                self.write("writing a snapshot", |transaction| {
                    let mut chunks = transaction.open_table(CHUNKS).during("writing a snapshot")?;
                    chunks.insert((generation, number), frame.as_slice()).during("writing a snapshot")?;
                    Ok(())
                })
            };
            run_blocking(write)?;
            tokio::task::yield_now().await;
        }
        let head = SnapshotHeadV1 { generation, chunks: count, digest, meta: SnapshotMetaV1::from(meta) };
        run_blocking(|| self.switch_snapshot(&head))
    }

    fn switch_snapshot(&self, head: &SnapshotHeadV1) -> Result<(), StoreError> {
        let action = "switching to a snapshot";
        let index = |head: &SnapshotHeadV1| head.meta.last.map(|id| id.index);
        self.write(action, |transaction| {
            let current = self.snapshot_head()?;
            let keep = match current {
                Some(current) if index(&current) >= index(head) => current.generation,
                _ => {
                    put_record(transaction, KEY_SNAPSHOT, head)?;
                    // Safe to update before the commit: if the transaction fails, the store stops writing.
                    let vote = self.memory().record_snapshot(head.meta.last.map(LogId::from));
                    vote.map_or(Ok(()), |vote| put_record(transaction, KEY_VOTE, &VoteV1::from(&vote)))?;
                    head.generation
                }
            };
            let mut chunks = transaction.open_table(CHUNKS).during(action)?;
            let newest = keep.max(head.generation);
            chunks.retain_in(..(newest + 1, 0), |(generation, _), _| generation == keep).during(action)
        })
    }

    pub(super) fn current_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        let action = "reading a snapshot";
        let read = self.database.begin_read().during(action)?;
        // Read everything in one transaction, because a concurrent new snapshot would delete these chunks.
        let Some(head) = read_record_in::<SnapshotHeadV1>(&read, KEY_SNAPSHOT)? else { return Ok(None) };
        let table = read.open_table(CHUNKS).during(action)?;
        let mut chunks = Vec::new();
        for number in 0..head.chunks {
            let name = || format!("chunk {number} of the snapshot");
            let value = table.get((head.generation, number)).during(action)?;
            let frame = value.ok_or_else(|| damaged(name(), "missing"))?;
            let chunk: SnapshotChunkV1 = wire::decode(frame.value()).map_err(|cause| damaged(name(), cause))?;
            if (chunk.generation, chunk.number) != (head.generation, number) {
                return Err(damaged(name(), "the chunk belongs to another snapshot or has the wrong number"));
            }
            chunks.push(Bytes::from(chunk.data));
        }
        let snapshot = SnapshotData { chunks };
        if snapshot.digest() != head.digest {
            return Err(damaged("the snapshot", "checksum mismatch"));
        }
        let meta = head.meta.try_into().map_err(|cause| damaged("the snapshot", cause))?;
        Ok(Some(Snapshot { meta, snapshot }))
    }

    pub(super) fn load_snapshot(&self) -> Result<Option<AppliedState>, StoreError> {
        match self.current_snapshot()? {
            Some(snapshot) => decode_state(&snapshot.meta, &snapshot.snapshot).map(Some),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::{Code, KernelEntropy, NodeId};

    use super::super::conformance::disk::MemoryDisk;
    use super::*;
    use crate::types::{StoredMembership, Vote, log_id, next_epoch_start};

    fn vote(term: u64) -> Vote {
        VoteV1 { term, node: NodeId::default(), committed: true }.into()
    }

    #[test]
    fn snapshot_from_a_newer_version_is_not_reported_as_damage() {
        let later = Bytes::from(wire::encode(&fabric::Refusal::new(Code::from("a"), "record of then")));
        let meta = SnapshotMeta { last_log_id: Some(log_id(3, 5)), last_membership: StoredMembership::default() };
        let error = decode_state(&meta, &SnapshotData { chunks: vec![later] }).unwrap_err();
        assert!(matches!(error, StoreError::Unknown { index: 5, .. }), "{error}");
    }

    #[tokio::test]
    async fn later_epoch_vote_is_persisted_with_its_snapshot() {
        let (term, empty) = (next_epoch_start(4), || SnapshotData { chunks: Vec::new() });
        let upto = |term, index| SnapshotMeta {
            last_log_id: Some(log_id(term, index)),
            last_membership: StoredMembership::default(),
        };
        let disk = MemoryDisk::new(31);
        let store = Store::open(&disk, &KernelEntropy, false).unwrap();
        store.write_snapshot(&upto(3, 5), empty()).await.unwrap();
        store.save_vote_synced(&vote(4)).unwrap();
        store.save_vote_synced(&vote(term)).unwrap();
        assert_eq!(store.vote_and_purged_for_test().0, Some(vote(term)));
        assert!(store.vote_deferred_flag().load(Ordering::Relaxed));
        drop(store);

        let disk = disk.reboot();
        let store = Store::open(&disk, &KernelEntropy, false).unwrap();
        assert_eq!(
            store.vote_and_purged_for_test().0,
            Some(vote(4)),
            "a crash before the snapshot leaves the old ledger"
        );
        store.save_vote_synced(&vote(term)).unwrap();
        store.write_snapshot(&upto(term, next_epoch_start(5)), empty()).await.unwrap();
        assert!(!store.vote_deferred_flag().load(Ordering::Relaxed));
        drop(store);

        let store = Store::open(&disk.reboot(), &KernelEntropy, false).unwrap();
        assert_eq!(store.vote_and_purged_for_test().0, Some(vote(term)));
    }
}
