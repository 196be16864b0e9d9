//! Alert events, and the open alerts that follow from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::Name;
use fabric::records;
use raft_store::command::{AlertCommand, AlertKey, AlertUpdate, Command};
use raft_store::state::{AlertRecord, State};
use rkyv::{Archive, Deserialize, Serialize};

use super::queue::{ItemId, ItemIdV1, Queue};

/// An alert fired or resolved.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct AlertEventV1 {
    pub update: AlertUpdate,
    pub is_firing: bool,
    /// Whether the alert fired again soon after it was resolved.
    pub is_flapping: bool,
    /// Set on a copy that only keeps an alert open. It produces no message.
    pub is_silent: bool,
    /// Skips the sinks of this tenant and its descendants.
    pub muted_for: Option<Name>,
    /// Addresses only the sinks of this tenant and its descendants, after their mute has ended.
    pub only_for: Option<Name>,
    /// This and the following fields are set when the event is stored.
    pub id: ItemIdV1,
    /// The writer's ledger index.
    pub index: u64,
    pub stamp_ms: u64,
    /// The alert's latest events that the writer had.
    pub replaces: Vec<ItemIdV1>,
}
pub(crate) type AlertEvent = AlertEventV1;

records!(AlertEventV1 = (820, 1));

impl AlertEventV1 {
    pub(crate) fn firing(update: AlertUpdate) -> Self {
        AlertEvent {
            update,
            is_firing: true,
            is_flapping: false,
            is_silent: false,
            muted_for: None,
            only_for: None,
            id: ItemId::default(),
            index: 0,
            stamp_ms: 0,
            replaces: Vec::new(),
        }
    }

    pub(crate) fn to_command(&self) -> Command {
        let updates = vec![self.update.clone()];
        Command::Alert(Box::new(if self.is_firing {
            AlertCommand::Raise(updates)
        } else {
            AlertCommand::Resolve(updates)
        }))
    }

    pub(super) fn from_ledger(record: &AlertRecord) -> Self {
        let AlertRecord { key, reason, since_ms, .. } = record.clone();
        AlertEvent { is_silent: true, ..AlertEvent::firing(AlertUpdate { key, reason, since_ms }) }
    }
}

/// The events that no other event replaces, sorted by alert. An alert has several if both sides of a partition
/// reported it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReportedAlerts(Vec<Arc<AlertEvent>>);

impl ReportedAlerts {
    fn range(&self, key: &AlertKey) -> std::ops::Range<usize> {
        self.0.partition_point(|it| it.update.key < *key)..self.0.partition_point(|it| it.update.key <= *key)
    }

    pub(crate) fn latest_ids(&self, key: &AlertKey) -> Vec<ItemId> {
        self.0[self.range(key)].iter().map(|event| event.id).collect()
    }

    pub(crate) fn add(&mut self, event: AlertEvent) {
        for at in self.range(&event.update.key).rev() {
            if event.replaces.contains(&self.0[at].id) {
                self.0.remove(at);
            }
        }
        self.0.insert(self.range(&event.update.key).end, Arc::new(event));
    }

    /// Adds the open alerts that are still in the ledger.
    pub(crate) fn with_ledger(mut self, state: &State) -> Self {
        for record in state.alerts.values() {
            if self.range(&record.key).is_empty() {
                self.add(AlertEvent::from_ledger(record));
            }
        }
        self
    }

    pub(super) fn retain_queued(&mut self, queue: &Queue) {
        self.0.retain(|event| queue.contains(event.id));
    }

    /// The event that opened an alert, unless the alert has resolved.
    pub(crate) fn get(&self, key: &AlertKey) -> Option<&AlertEvent> {
        opening_event(&self.0[self.range(key)])
    }

    /// Whether the last message that a sink received about an alert may have been its resolution.
    pub(crate) fn has_resolution(&self, key: &AlertKey) -> bool {
        self.0[self.range(key)].iter().any(|event| !event.is_firing)
    }

    /// The ledger timestamp at which an alert last resolved, if it has not fired since.
    pub(crate) fn resolved_stamp_ms(&self, key: &AlertKey) -> Option<u64> {
        self.0[self.range(key)].iter().filter(|event| !event.is_firing).map(|event| event.stamp_ms).max()
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &AlertEvent> {
        self.0.chunk_by(|a, b| a.update.key == b.update.key).filter_map(opening_event)
    }
}

fn opening_event(events: &[Arc<AlertEvent>]) -> Option<&AlertEvent> {
    events.iter().map(|event| &**event).filter(|event| event.is_firing).max_by_key(|event| event.id)
}

/// The number of the first event whose writer lacked an earlier event of another writer. `events` are sorted by id.
///
/// Both writers then usually use the same number, but a failed append skips numbers.
pub(crate) fn first_fork(events: &[AlertEvent]) -> Option<u64> {
    let (mut latest, mut last_number) = (BTreeMap::new(), None);
    let fork = events.iter().find(|event| {
        let previous = latest.insert(&event.update.key, event.id);
        last_number.replace(event.id.number) == Some(event.id.number)
            || previous.is_some_and(|id| id.writer != event.id.writer && !event.replaces.contains(&id))
    });
    fork.map(|event| event.id.number)
}
