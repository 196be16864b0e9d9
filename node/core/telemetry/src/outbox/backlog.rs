//! Copies of the audit entries that a slow sink still needs. The ledger discards old entries regardless of sinks.

use fabric::{Refusal, records, wire};
use raft_store::state::{AUDIT_FOR_SINKS_MAX, AuditEntry, State};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, StoreEntry};

/// Followed by the index of a chunk's last entry, which is also the chunk's version.
const PREFIX: &str = "sinks/audit/";
pub(crate) const CHUNK_ENTRIES: usize = 512;
const CHUNKS_MAX: usize = AUDIT_FOR_SINKS_MAX.div_ceil(CHUNK_ENTRIES);
/// The newest entries are not copied, since a healthy sink is about to receive them. The ledger retains five times as
/// many, which leaves time for a new leader to take over.
const UNCOPIED_ENTRIES: usize = 2_000;

/// Consecutive audit entries.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuditChunkV1 {
    /// No entry is missing between this ledger index and the first entry.
    pub after: u64,
    pub entries: Vec<AuditEntry>,
}

records!(AuditChunkV1 = (822, 1));

/// The ledger's next entries after `index`.
pub(crate) fn from_ledger(state: &State, index: u64) -> AuditChunkV1 {
    let after = index.max(state.audit_oldest());
    AuditChunkV1 {
        after,
        entries: state.audit_since(after).into_iter().flatten().take(CHUNK_ENTRIES).cloned().collect(),
    }
}

/// The stored entries after `index`, if the ledger has discarded them.
pub(super) fn read(store: &MergeStore, state: &State, index: u64) -> Option<AuditChunkV1> {
    if index >= state.audit_oldest() {
        return None;
    }
    let keys = store.list(PREFIX);
    let mut later = keys.iter().filter(|it| it.version > index);
    let mut chunk = later.find_map(|it| wire::decode::<AuditChunkV1>(&store.get(&it.key)?.value).ok())?;
    chunk.entries.retain(|entry| entry.index > index);
    (chunk.after <= state.audit_oldest()).then_some(chunk)
}

/// Copies older entries after the slowest sink's position, and deletes chunks that are delivered or exceed the limit.
pub(super) fn update(store: &MergeStore, state: &State, slowest: u64) -> Result<(), Refusal> {
    let mut ends: Vec<u64> = store.list(PREFIX).iter().map(|it| it.version).collect();
    let start_max = state.audit.iter().rev().nth(UNCOPIED_ENTRIES + CHUNK_ENTRIES).map_or(0, |entry| entry.index);
    let (mut start, mut entries) = (slowest.max(ends.last().copied().unwrap_or(0)), Vec::new());
    while start < start_max {
        let chunk = from_ledger(state, start);
        let Some(last) = chunk.entries.last() else { break };
        start = last.index;
        entries.push(StoreEntry::new(format!("{PREFIX}{start:016x}"), start, wire::encode(&chunk)));
        ends.push(start);
    }
    let obsolete = ends.partition_point(|end| *end <= slowest).max(ends.len().saturating_sub(CHUNKS_MAX));
    entries.extend(ends[..obsolete].last().map(|end| StoreEntry::floor(PREFIX.to_owned(), *end)));
    if entries.is_empty() { Ok(()) } else { store.put(&entries) }
}
