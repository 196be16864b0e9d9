//! Keeps the outbox within its limits.

use std::collections::BTreeSet;

use fabric::Refusal;
use raft_store::command::{PolicyKey, Topic};
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use smartnode_cluster::StoreEntry;

use super::alerts::AlertEvent;
use super::backlog;
use super::status::{Position, sink_prefix};
use super::store::{ALERT_EVENTS_MAX, Outbox, View};

/// Maximum usage records queued for sinks.
const USAGE_RECORDS_MAX: u64 = 50_000;
/// How long the deletion of a sink's rows is remembered. Rows that return later are deleted again.
const DELETED_SINK_TTL_MS: u64 = 600_000;

/// The sinks that subscribe to any of `topics`, with their positions.
fn subscribers(state: &State, view: &View, topics: &[Topic]) -> Vec<(SinkRecord, Position)> {
    let sinks = state.sinks().filter(|record| record.subscribes(topics));
    sinks.map(|record| (record.clone(), view.statuses.status(state, &record).position)).collect()
}

impl Outbox {
    /// Saves the audit entries that sinks still need before the ledger discards them.
    pub(crate) fn update_backlog(&self, state: &State) -> Result<(), Refusal> {
        let sinks = subscribers(state, &self.view(), &Topic::FROM_AUDIT);
        let slowest = sinks.iter().map(|(_, position)| position.index).min();
        backlog::update(&self.store, state, slowest.unwrap_or(state.settings.index))
    }

    /// Deletes delivered and excess items, and the rows of deleted sinks. Returns how many usage records each sink
    /// has missed as a result.
    pub(crate) fn prune(&self, state: &State, stamp_ms: u64) -> Result<Vec<(PolicyKey, u64)>, Refusal> {
        let view = self.view();
        let excess = view.alerts.items.len().saturating_sub(ALERT_EVENTS_MAX);
        if let Some(last) = view.alerts.items[..excess].last() {
            self.append_alerts(state, stamp_ms, &|view| {
                let still_open = view.reported.open().filter(|event| event.id <= last.id);
                still_open.map(|event| AlertEvent { is_silent: true, ..event.clone() }).collect()
            })?;
        }
        let (obsolete, missed) = self.obsolete_usage(state, &view);
        let mut floors = view.alerts.floors(excess, stamp_ms);
        floors.extend(view.usage.floors(obsolete, stamp_ms));
        let sinks: BTreeSet<String> = state.sinks().map(|it| sink_prefix(&it)).collect();
        // A row with a later revision may belong to a sink that this ledger replica lacks.
        let orphans =
            view.statuses.0.iter().filter(|row| row.revision <= state.settings.index && !sinks.contains(&row.prefix));
        floors.extend(orphans.map(|row| StoreEntry {
            expires_ms: stamp_ms.saturating_add(DELETED_SINK_TTL_MS),
            ..StoreEntry::floor(row.prefix.clone(), u64::MAX)
        }));
        self.put(&floors)?;
        for sink in state.sinks() {
            self.put(&view.statuses.refreshed(&sink))?;
        }
        Ok(missed)
    }

    /// The number of items to delete, and the records in them that each sink has not received.
    fn obsolete_usage(&self, state: &State, view: &View) -> (usize, Vec<(PolicyKey, u64)>) {
        let sinks = subscribers(state, view, &[Topic::Usage]);
        let mut missed: Vec<_> = sinks.iter().map(|(sink, _)| (sink.key.clone(), 0)).collect();
        let (mut count, mut queued) = (0, view.usage.items.iter().map(|item| item.message_count).sum::<u64>());
        for item in &view.usage.items {
            let is_waiting = |at: &usize| item.index >= sinks[*at].0.watermark && !sinks[*at].1.usage.covers(item.id);
            let waiting: Vec<usize> = (0..sinks.len()).filter(is_waiting).collect();
            if queued <= USAGE_RECORDS_MAX && (!waiting.is_empty() || item.index > state.settings.index) {
                break;
            }
            let records = if waiting.is_empty() { Vec::new() } else { self.read_usage(&view.usage, item) };
            for at in waiting {
                missed[at].1 += records.iter().filter(|it| state.is_usage_for_sink(&sinks[at].0, it)).count() as u64;
            }
            (count, queued) = (count + 1, queued - item.message_count);
        }
        missed.retain(|(_, count)| *count > 0);
        (count, missed)
    }
}
