//! Reads and appends to this node's replica of the outbox.

use std::sync::Arc;

use fabric::model::UsageRecord;
use fabric::{NodeId, Refusal, wire};
use parking_lot::Mutex;
use raft_store::state::State;
use smartnode_cluster::{MergeStore, StoreEntry};
use tokio::sync::watch;

use super::alerts::{AlertEvent, ReportedAlerts};
use super::backlog::{self, AuditChunkV1};
use super::queue::{Item, ItemId, Queue};
use super::status::{self, StatusRow, StatusTable};
use crate::state::usage::UsageBatchV1;

const ALERTS_PREFIX: &str = "sinks/alerts/";
const USAGE_PREFIX: &str = "sinks/usage/";
/// Followed by a node id. The value and the version are the first and last of the node's consecutive queued batches.
const QUEUED_PREFIX: &str = "sinks/queued/";
const QUEUED_TTL_MS: u64 = 30 * 24 * 3_600_000;
/// Alert events that are retained for event streams and slow sinks.
pub(super) const ALERT_EVENTS_MAX: usize = 10_000;
/// The writer of the usage records that were queued in the ledger.
const LEDGER_WRITER: u64 = 0;

/// The outbox at one time, without the content of its queues.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub alerts: Queue,
    pub usage: Queue,
    pub reported: ReportedAlerts,
    pub statuses: StatusTable,
}

impl View {
    /// The oldest alert event, if events after `number` have been discarded.
    pub(crate) fn alert_gap(&self, number: u64) -> Option<&Item> {
        let items = &self.alerts.items;
        items.first().filter(|oldest| items.len() >= ALERT_EVENTS_MAX && number.saturating_add(1) < oldest.id.number)
    }
}

pub(crate) struct Outbox {
    pub(super) store: MergeStore,
    writer: u64,
    /// The last number that this writer used in each queue. Locked during an append, to keep its items in order.
    last_alert: Mutex<u64>,
    last_usage: Mutex<u64>,
    cache: Mutex<(watch::Receiver<u64>, Arc<View>)>,
    /// Locked from reading to writing this node's status rows, which several tasks change.
    pub(crate) status_writer: tokio::sync::Mutex<()>,
}

impl Outbox {
    /// `writer` must be random, so that a daemon whose disk was lost or restored reuses no id.
    pub(crate) fn new(store: MergeStore, writer: u64) -> Self {
        let mut changed = store.changed();
        changed.mark_changed();
        let cache = Mutex::new((changed, Arc::default()));
        let status_writer = tokio::sync::Mutex::new(());
        Outbox { store, writer, last_alert: Mutex::new(0), last_usage: Mutex::new(0), cache, status_writer }
    }

    /// Returns the same allocation until the store changes.
    pub(crate) fn view(&self) -> Arc<View> {
        let mut cache = self.cache.lock();
        if cache.0.has_changed().unwrap_or(false) {
            cache.0.mark_unchanged();
            cache.1 = Arc::new(self.load(&cache.1));
        }
        cache.1.clone()
    }

    /// Reads only the values that `old` lacks.
    fn load(&self, old: &View) -> View {
        let mut statuses = StatusTable::default();
        for stored in self.store.list(status::PREFIX) {
            let cached = old.statuses.rows(stored.key.trim_end_matches(|letter| letter != '/'));
            let cached = cached.iter().find(|row| row.version == stored.version && row.key() == stored.key);
            let read = || wire::decode::<StatusRow>(&self.store.get(&stored.key)?.value).ok();
            statuses.0.extend(cached.cloned().or_else(read));
        }
        let alerts = Queue::load(&self.store, ALERTS_PREFIX);
        let last = old.alerts.items.last().map_or_else(ItemId::default, |item| item.id);
        let (earlier, later) = alerts.items.split_at(alerts.items.partition_point(|item| item.id <= last));
        // Events must be added in order, so start over if an earlier one has arrived late.
        let (mut reported, unread) = match earlier.iter().all(|item| old.alerts.contains(item.id)) {
            true => (old.reported.clone(), later),
            false => (ReportedAlerts::default(), &alerts.items[..]),
        };
        for event in unread.iter().filter_map(|item| self.read_alert(&alerts, item)) {
            reported.add(event);
        }
        reported.retain_queued(&alerts);
        View { alerts, usage: Queue::load(&self.store, USAGE_PREFIX), reported, statuses }
    }

    pub(crate) fn is_readable(&self, queue: &Queue, item: &Item) -> bool {
        queue.read(&self.store, item).is_some()
    }

    pub(crate) fn read_alert(&self, queue: &Queue, item: &Item) -> Option<AlertEvent> {
        wire::decode::<AlertEvent>(&queue.read(&self.store, item)?).ok()
    }

    pub(crate) fn read_usage(&self, queue: &Queue, item: &Item) -> Vec<UsageRecord> {
        let batch = queue.read(&self.store, item).and_then(|bytes| wire::decode::<UsageBatchV1>(&bytes).ok());
        batch.unwrap_or_default().1
    }

    pub(crate) fn read_backlog(&self, state: &State, index: u64) -> Option<AuditChunkV1> {
        backlog::read(&self.store, state, index)
    }

    /// Stores the events that `select` returns, at most one per alert. No other local append can come in between.
    pub(crate) fn append_alerts(
        &self,
        state: &State,
        stamp_ms: u64,
        select: &dyn Fn(&View) -> Vec<AlertEvent>,
    ) -> Result<(), Refusal> {
        let mut last = self.last_alert.lock();
        let (view, index, mut entries) = (self.view(), state.settings.index, Vec::new());
        for event in select(&view) {
            *last = view.alerts.end.highest_number().max(*last).saturating_add(1);
            let id = ItemId { number: *last, writer: self.writer };
            let replaces = view.reported.latest_ids(&event.update.key);
            let value = wire::encode(&AlertEvent { id, index, stamp_ms, replaces, ..event });
            entries.push(view.alerts.entry(Item { id, index, message_count: 1 }, value));
        }
        self.put(&entries)
    }

    /// Queues a node's batch, unless it is a retry. `previous` is the number of the node's preceding batch.
    pub(crate) fn append_usage(
        &self,
        state: &State,
        node: NodeId,
        previous: u64,
        batch: &UsageBatchV1,
    ) -> Result<(), Refusal> {
        let mut last = self.last_usage.lock();
        let key = format!("{QUEUED_PREFIX}{node}");
        let queued =
            self.store.get(&key).and_then(|it| Some(u64::from_le_bytes(*it.value.first_chunk()?)..=it.version));
        if batch.1.is_empty() || queued.as_ref().is_some_and(|queued| queued.contains(&batch.0)) {
            return Ok(());
        }
        let first = queued.filter(|queued| *queued.end() == previous).map_or(batch.0, |queued| *queued.start());
        let marker = StoreEntry {
            expires_ms: state.settings.at_ms.saturating_add(QUEUED_TTL_MS),
            ..StoreEntry::new(key, batch.0, first.to_le_bytes().to_vec())
        };
        let (view, index) = (self.view(), state.settings.index);
        // Records that were queued in the ledger are numbered by their index, and must come first.
        *last = view.usage.end.highest_number().max(*last).max(index).saturating_add(1);
        let item =
            Item { id: ItemId { number: *last, writer: self.writer }, index, message_count: batch.1.len() as u64 };
        self.put(&[view.usage.entry(item, wire::encode(batch)), marker])
    }

    /// Copies the open alerts and queued usage records that the ledger held below feature level 5. Idempotent.
    pub(crate) fn import(&self, state: &State) -> Result<(), Refusal> {
        self.append_alerts(state, state.settings.at_ms, &|view| {
            let missing = state.alerts.values().filter(|record| view.reported.latest_ids(&record.key).is_empty());
            missing.map(AlertEvent::from_ledger).collect()
        })?;
        let (view, mut entries) = (self.view(), Vec::new());
        for closed in &state.metering.undelivered {
            let id = ItemId { number: closed.index, writer: LEDGER_WRITER };
            // A sink whose cursor is at the entry itself has received these records.
            let item = Item { id, index: closed.index.saturating_sub(1), message_count: closed.records.len() as u64 };
            entries.push(view.usage.entry(item, wire::encode(&UsageBatchV1(0, closed.records.clone()))));
        }
        self.put(&entries)
    }

    pub(super) fn put(&self, entries: &[StoreEntry]) -> Result<(), Refusal> {
        if entries.is_empty() { Ok(()) } else { self.store.put(entries) }
    }
}
