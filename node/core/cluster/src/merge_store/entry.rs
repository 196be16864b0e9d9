//! The store's entries, and the index that decides which of them win. Performs no I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use rkyv::{Archive, Deserialize, Serialize};

pub(super) const KEY_BYTES_MAX: usize = 1_024;
/// A value must fit in one frame together with a page of other entries.
pub const STORE_VALUE_BYTES_MAX: usize = 3 << 20;

/// A key and its value. Of two entries with the same key, the one with the higher version wins.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StoreEntryV1 {
    /// Ends with `/` only for a [floor](Self::floor).
    pub key: String,
    pub version: u64,
    /// The ledger timestamp after which every replica drops the entry.
    pub expires_ms: u64,
    pub value: Vec<u8>,
}
pub type StoreEntry = StoreEntryV1;

impl StoreEntryV1 {
    /// An entry that never expires.
    pub fn new(key: String, version: u64, value: Vec<u8>) -> Self {
        StoreEntry { key, version, expires_ms: u64::MAX, value }
    }

    /// A range tombstone: deletes the keys under `prefix` up to this version, including those that arrive later.
    pub fn floor(prefix: String, version: u64) -> Self {
        debug_assert!(is_floor(&prefix), "{prefix}");
        StoreEntry::new(prefix, version, Vec::new())
    }

    pub(super) fn rank(&self) -> RankV1 {
        let hash = blake3::hash(&self.value).as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes);
        RankV1 { version: self.version, expires_ms: self.expires_ms, hash }
    }
}

/// An entry without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreKey {
    pub key: String,
    pub version: u64,
    /// The entry's size on disk.
    pub bytes: usize,
}

/// Orders the entries of one key. The fields after the version break ties in the same way on every replica.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RankV1 {
    pub version: u64,
    pub expires_ms: u64,
    hash: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub rank: RankV1,
    /// Position in this replica's order of changes.
    pub sequence: u64,
    pub offset: u64,
    pub bytes: usize,
}

pub(super) fn is_floor(key: &str) -> bool {
    key.ends_with('/')
}

/// The winning entry of each key, and its place in the file.
#[derive(Default)]
pub(super) struct Index {
    pub slots: BTreeMap<String, Slot>,
    /// The sequence number of the last change.
    pub sequence: u64,
    pub live_bytes: u64,
    /// No entry expires before this time.
    next_expiry_ms: u64,
}

impl Index {
    pub(super) fn accepts(&self, key: &str, rank: RankV1) -> bool {
        let mut floors = key.match_indices('/').filter_map(|(at, _)| self.slots.get(&key[..=at]));
        self.slots.get(key).is_none_or(|slot| slot.rank < rank) && floors.all(|it| it.rank.version < rank.version)
    }

    /// Records that `entry` is stored at `offset`, unless it has been superseded.
    pub(super) fn merge(&mut self, entry: &StoreEntry, offset: u64, bytes: usize) {
        let rank = entry.rank();
        if !self.accepts(&entry.key, rank) {
            return;
        }
        if is_floor(&entry.key) {
            self.remove_where(&entry.key, &|slot| slot.rank.version <= rank.version);
        }
        self.remove(&entry.key);
        self.sequence += 1;
        self.live_bytes += bytes as u64;
        self.next_expiry_ms = self.next_expiry_ms.min(rank.expires_ms);
        self.slots.insert(entry.key.clone(), Slot { rank, sequence: self.sequence, offset, bytes });
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.live_bytes -= self.slots.remove(key).map_or(0, |slot| slot.bytes as u64);
    }

    fn remove_where(&mut self, prefix: &str, is_dead: &dyn Fn(&Slot) -> bool) {
        let dead: Vec<String> = self.range(prefix, "").filter(|it| is_dead(it.1)).map(|it| it.0.clone()).collect();
        dead.iter().for_each(|key| self.remove(key));
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        if self.next_expiry_ms <= now_ms {
            self.remove_where("", &|slot| slot.rank.expires_ms <= now_ms);
            self.next_expiry_ms = self.slots.values().map(|slot| slot.rank.expires_ms).min().unwrap_or(u64::MAX);
        }
    }

    /// The keys under `prefix` that are greater than `after`, including floors.
    pub(super) fn range<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = (&'a String, &'a Slot)> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        self.slots.range::<str, _>((start, Bound::Unbounded)).take_while(move |(key, _)| key.starts_with(prefix))
    }
}
