//! A queue that several nodes can append to without a quorum.
//!
//! Each daemon appends under its own random writer id, and numbers an item higher than all that it has seen. Items are
//! therefore in order, except that both sides of a partition may use the same numbers. The store replicates a writer's
//! items in order, so one number per writer describes how far a reader has come.

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, StoreEntry};

/// How long a deletion is remembered. A replica that returns later may cause duplicate deliveries.
const FLOOR_TTL_MS: u64 = 90 * 24 * 3_600_000;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ItemIdV1 {
    pub number: u64,
    pub writer: u64,
}
pub(crate) type ItemId = ItemIdV1;

impl ItemIdV1 {
    /// The id of an alert event's message.
    pub(crate) fn alert_id(self) -> String {
        format!("{:x}-{:x}-alert", self.writer, self.number)
    }
}

/// The last item of each writer that a reader has finished, sorted by writer.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueCursorV1(Vec<ItemIdV1>);
pub(crate) type QueueCursor = QueueCursorV1;

records!(QueueCursorV1 = (846, 1));

impl QueueCursorV1 {
    fn find(&self, writer: u64) -> Result<usize, usize> {
        self.0.binary_search_by_key(&writer, |last| last.writer)
    }

    pub(crate) fn covers(&self, id: ItemId) -> bool {
        self.find(id.writer).is_ok_and(|at| self.0[at].number >= id.number)
    }

    pub(crate) fn covers_all(&self, other: &Self) -> bool {
        other.0.iter().all(|id| self.covers(*id))
    }

    pub(crate) fn advance(&mut self, id: ItemId) {
        match self.find(id.writer) {
            Ok(at) => self.0[at] = self.0[at].max(id),
            Err(at) => self.0.insert(at, id),
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|id| self.advance(*id));
    }

    /// Drops the writers that have no item left, so that the cursor does not grow with each restart.
    pub(crate) fn trim(&mut self, queue: &Queue) {
        self.0.retain(|last| queue.end.find(last.writer).is_ok());
    }

    pub(crate) fn highest_number(&self) -> u64 {
        self.0.iter().map(|last| last.number).max().unwrap_or(0)
    }
}

/// The part of an item that is in its key, and can be read without I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub id: ItemId,
    /// The writer's ledger index. The item is delivered after that entry, to the sinks that existed then.
    pub index: u64,
    pub message_count: u64,
}

impl Item {
    fn key(&self, prefix: &str) -> String {
        format!("{prefix}{:x}/{:016x}-{:x}-{:x}", self.id.writer, self.id.number, self.index, self.message_count)
    }

    fn parse(key: &str) -> Option<Item> {
        let mut numbers = key.split(['/', '-']);
        let mut next = || u64::from_str_radix(numbers.next()?, 16).ok();
        Some(Item { id: ItemId { writer: next()?, number: next()? }, index: next()?, message_count: next()? })
    }
}

/// The items that a replica had at one time.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    prefix: &'static str,
    /// Sorted by id.
    pub items: Vec<Item>,
    /// The cursor of a reader that has finished all items.
    pub end: QueueCursor,
}

impl Queue {
    pub(super) fn load(store: &MergeStore, prefix: &'static str) -> Queue {
        let mut queue = Queue { prefix, ..Queue::default() };
        for item in store.list(prefix).iter().filter_map(|it| Item::parse(it.key.strip_prefix(prefix)?)) {
            queue.end.advance(item.id);
            queue.items.push(item);
        }
        queue.items.sort_by_key(|item| item.id);
        queue
    }

    pub(super) fn contains(&self, id: ItemId) -> bool {
        self.items.binary_search_by_key(&id, |item| item.id).is_ok()
    }

    pub(crate) fn after<'a>(&'a self, cursor: &'a QueueCursor) -> impl Iterator<Item = &'a Item> {
        let candidates = if cursor.covers_all(&self.end) { &[] } else { &self.items[..] };
        candidates.iter().filter(move |item| !cursor.covers(item.id))
    }

    /// `None` if the item has been deleted meanwhile, or cannot be read.
    pub(super) fn read(&self, store: &MergeStore, item: &Item) -> Option<Vec<u8>> {
        Some(store.get(&item.key(self.prefix))?.value)
    }

    pub(super) fn entry(&self, item: Item, value: Vec<u8>) -> StoreEntry {
        StoreEntry::new(item.key(self.prefix), item.id.number, value)
    }

    /// The entries that delete the oldest `count` items. Each writer has its own floor, so that items from the other
    /// side of a partition survive.
    pub(super) fn floors(&self, count: usize, stamp_ms: u64) -> Vec<StoreEntry> {
        let mut deleted = QueueCursor::default();
        self.items[..count].iter().for_each(|item| deleted.advance(item.id));
        let floor = |last: &ItemId| StoreEntry {
            expires_ms: stamp_ms.saturating_add(FLOOR_TTL_MS),
            ..StoreEntry::floor(format!("{}{:x}/", self.prefix, last.writer), last.number)
        };
        deleted.0.iter().map(floor).collect()
    }
}
