//! The periods in which a voter had no leader, and how far each sink has received them.
//!
//! They are not in the alert queue, because it has no sender while no node is on duty. Each voter writes only its own
//! list. A *mark* orders the messages of one voter: it is the version of the list and of each sink's receipt.

use std::collections::BTreeMap;

use fabric::{NodeId, Refusal, records, wire};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, StoreEntry};

/// Followed by a node id.
const LISTS_PREFIX: &str = "sinks/outages/";
/// Followed by a node id and a sink's name.
const RECEIPTS_PREFIX: &str = "sinks/outage-receipts/";
/// Maximum outages that are retained for each voter.
pub(crate) const OUTAGES_MAX: usize = 256;
const RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// A receipt must outlive the outages that it covers.
const RECEIPT_TTL_MS: u64 = 3 * RETENTION_MS;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct OutageV1 {
    /// Cluster time. Higher than that of the voter's previous outage.
    pub since_ms: u64,
    pub until_ms: Option<u64>,
    /// Whether the outage ended because the node was removed or became a worker.
    pub has_left: bool,
    /// The cluster sinks that subscribed to alerts at the start.
    pub sinks: Vec<String>,
}

impl OutageV1 {
    pub(crate) fn mark(&self, has_ended: bool) -> u64 {
        self.since_ms.saturating_mul(2) | u64::from(has_ended)
    }

    /// Whether only the end is known. See [`OutageListV1::end_unreported`].
    pub(crate) fn is_unreported(&self) -> bool {
        self.has_left && self.until_ms == Some(self.since_ms)
    }
}

/// One voter's outages, oldest first.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutageListV1 {
    pub node_name: String,
    pub outages: Vec<OutageV1>,
    /// The mark of the last message that exceeded [`OUTAGES_MAX`], or 0.
    pub discarded: u64,
}
pub(crate) type OutageList = OutageListV1;

records!(OutageListV1 = (1380, 1));

impl OutageListV1 {
    pub(crate) fn begin(&mut self, now_ms: u64, sinks: Vec<String>) {
        let since_ms = self.outages.last().map_or(now_ms, |last| now_ms.max(last.since_ms.saturating_add(1)));
        let count = self.outages.len();
        self.outages.retain(|it| it.until_ms.unwrap_or(now_ms).saturating_add(RETENTION_MS) > now_ms);
        if self.outages.len() < count {
            self.discarded = 0;
        } else if count >= OUTAGES_MAX {
            self.discarded = self.outages.remove(0).mark(true);
        }
        self.outages.push(OutageV1 { since_ms, until_ms: None, has_left: false, sinks });
    }

    pub(crate) fn end(&mut self, now_ms: u64, has_left: bool) {
        if let Some(last) = self.outages.last_mut().filter(|last| last.until_ms.is_none()) {
            (last.until_ms, last.has_left) = (Some(now_ms.max(last.since_ms)), has_left);
        }
    }

    /// Ends the outage that a removed voter may have sent to the sinks without reaching another replica.
    pub(crate) fn end_unreported(&mut self, now_ms: u64, sinks: Vec<String>) {
        if is_open(self.last_mark()) {
            self.end(now_ms, true);
        } else if !self.outages.last().is_some_and(|last| last.has_left) {
            self.begin(now_ms, sinks);
            self.end(now_ms, true);
        }
    }

    pub(crate) fn last_mark(&self) -> u64 {
        self.outages.last().map_or(0, |last| last.mark(last.until_ms.is_some()))
    }
}

/// Whether the message with this mark begins an outage.
pub(crate) fn is_open(mark: u64) -> bool {
    mark > 0 && mark.is_multiple_of(2)
}

fn list_key(node: &str) -> String {
    format!("{LISTS_PREFIX}{node}")
}

fn receipt_key(node: &str, sink: &str) -> String {
    format!("{RECEIPTS_PREFIX}{node}/{sink}")
}

/// Reads and writes lists and receipts. Changes take effect in memory, so that a full disk stops no message. Nodes are
/// identified by the text of their ids.
pub(crate) struct OutageLog {
    store: MergeStore,
    unsaved: Mutex<BTreeMap<String, StoreEntry>>,
}

impl OutageLog {
    pub(crate) fn new(store: MergeStore) -> Self {
        OutageLog { store, unsaved: Mutex::default() }
    }

    fn version(&self, key: &str) -> u64 {
        let unsaved = self.unsaved.lock().get(key).map(|entry| entry.version);
        unsaved.max(self.store.version(key)).unwrap_or(0)
    }

    fn set(&self, entry: StoreEntry) {
        if entry.version > self.version(&entry.key) {
            self.unsaved.lock().insert(entry.key.clone(), entry);
        }
    }

    /// The nodes that have a list.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let mut keys: Vec<String> = self.store.list(LISTS_PREFIX).into_iter().map(|it| it.key).collect();
        keys.extend(self.unsaved.lock().keys().cloned());
        keys.sort();
        keys.dedup();
        keys.iter().filter_map(|key| key.strip_prefix(LISTS_PREFIX)).map(str::to_owned).collect()
    }

    /// The mark of a node's last message. Needs no I/O.
    pub(crate) fn last_mark(&self, node: &str) -> u64 {
        self.version(&list_key(node))
    }

    pub(crate) fn list(&self, node: &str) -> Option<OutageList> {
        let key = list_key(node);
        let unsaved = self.unsaved.lock().get(&key).cloned();
        wire::decode::<OutageList>(&unsaved.or_else(|| self.store.get(&key))?.value).ok()
    }

    pub(crate) fn set_list(&self, node: &str, list: &OutageList, stamp_ms: u64) {
        // An open outage must not expire, however long it lasts.
        let expires_ms = if is_open(list.last_mark()) { u64::MAX } else { stamp_ms.saturating_add(RETENTION_MS) };
        self.set(StoreEntry { expires_ms, ..StoreEntry::new(list_key(node), list.last_mark(), wire::encode(list)) });
    }

    /// The mark of the last message of `node` that a sink no longer needs.
    pub(crate) fn receipt(&self, node: &str, sink: &str) -> u64 {
        self.version(&receipt_key(node, sink))
    }

    pub(crate) fn set_receipt(&self, node: &str, sink: &str, mark: u64, stamp_ms: u64) {
        let expires_ms = stamp_ms.saturating_add(RECEIPT_TTL_MS);
        self.set(StoreEntry { expires_ms, ..StoreEntry::new(receipt_key(node, sink), mark, Vec::new()) });
    }

    /// Writes the changes to the local replica. After a failure, the next call retries.
    pub(crate) fn save(&self) -> Result<(), Refusal> {
        let mut unsaved = self.unsaved.lock();
        if !unsaved.is_empty() {
            self.store.put(&unsaved.values().cloned().collect::<Vec<_>>())?;
            unsaved.clear();
        }
        Ok(())
    }

    /// Sends a node's stored receipts and list to a replica, for a node that is no longer one.
    pub(crate) async fn forward(&self, node: NodeId) -> Result<(), Refusal> {
        let node = node.to_string();
        let mut entries = self.store.scan(&receipt_key(&node, ""));
        entries.extend(self.store.get(&list_key(&node)));
        self.store.write(entries).await
    }
}
