//! The position and health of sinks. Each sending node writes its own row, and readers combine the rows, so that no
//! side of a partition undoes the progress of the other.

use fabric::{Digest, NodeId, records, wire};
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::StoreEntry;

use super::queue::QueueCursorV1;

pub(super) const PREFIX: &str = "sinks/status/";

/// The point in each source up to which all messages were delivered or dropped.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PositionV1 {
    /// Ledger index.
    pub index: u64,
    pub alerts: QueueCursorV1,
    pub usage: QueueCursorV1,
}
pub(crate) type Position = PositionV1;

impl PositionV1 {
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.index >= other.index && self.alerts.covers_all(&other.alerts) && self.usage.covers_all(&other.usage)
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.index = self.index.max(other.index);
        self.alerts.merge(&other.alerts);
        self.usage.merge(&other.usage);
    }
}

/// An error message, and when the failures began in Unix milliseconds.
pub(crate) type SinkError = Option<(String, u64)>;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkStatusV1 {
    pub position: PositionV1,
    /// The highest generation has the current `error`.
    pub generation: u64,
    pub error: SinkError,
    pub log_error: SinkError,
    /// Why the latest test message could not be delivered.
    pub test_error: Option<String>,
    /// Number of messages that missed at least one recipient and will not be retried.
    pub dropped: u64,
    /// The time of the last drop, in Unix milliseconds.
    pub dropped_ms: u64,
    pub drop_reason: String,
}
pub(crate) type SinkStatus = SinkStatusV1;

impl SinkStatusV1 {
    pub(crate) fn current_error(&self) -> SinkError {
        let from_logs = |(reason, since_ms): &(String, u64)| (format!("failed to send logs: {reason}"), *since_ms);
        self.error.clone().or_else(|| self.log_error.as_ref().map(from_logs))
    }
}

/// One node's part of a sink's status.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatusRowV1 {
    /// See [`sink_prefix`].
    pub prefix: String,
    pub node: NodeId,
    pub version: u64,
    /// The sink's revision, to which the errors apply.
    pub revision: u64,
    /// Identifies the encrypted address to which the drops apply. A test changes only the revision, a CA rotation only
    /// this digest, and a replacement both.
    pub address: Digest,
    pub status: SinkStatusV1,
}
pub(crate) type StatusRow = StatusRowV1;

records!(StatusRowV1 = (821, 1));

/// The prefix of a sink's rows. The start index tells it from a deleted sink with the same name.
pub(super) fn sink_prefix(record: &SinkRecord) -> String {
    let tenant = record.key.tenant.as_ref().map_or("", |tenant| tenant.as_str());
    format!("{PREFIX}{tenant}:{}:{:x}/", record.key.name, record.watermark)
}

fn address_digest(record: &SinkRecord) -> Digest {
    Digest::of(&record.sink().sealed)
}

impl StatusRowV1 {
    pub(crate) fn key(&self) -> String {
        format!("{}{}", self.prefix, self.node)
    }

    pub(crate) fn to_entry(&self) -> StoreEntry {
        StoreEntry::new(self.key(), self.version, wire::encode(self))
    }

    /// The row without the parts that a replacement or test of the sink has reset.
    fn valid_for(&self, record: &SinkRecord) -> Self {
        let mut row = StatusRow { revision: record.revision, address: address_digest(record), ..self.clone() };
        if self.revision != row.revision {
            (row.status.error, row.status.log_error, row.status.test_error) = (None, None, None);
            if self.address != row.address {
                row.status.dropped = 0;
            }
        }
        row
    }
}

/// The rows of all sinks, sorted by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusTable(pub Vec<StatusRow>);

impl StatusTable {
    pub(super) fn rows(&self, prefix: &str) -> &[StatusRow] {
        let rest = &self.0[self.0.partition_point(|row| row.prefix.as_str() < prefix)..];
        &rest[..rest.partition_point(|row| row.prefix == prefix)]
    }

    /// Updates the rows with drops after a sink has changed, so that a test and a CA rotation do not add up to a
    /// replacement. A concurrent write by a row's node has a higher version.
    pub(super) fn refreshed(&self, record: &SinkRecord) -> Vec<StoreEntry> {
        let mut entries = Vec::new();
        for row in self.rows(&sink_prefix(record)).iter().filter(|row| row.status.dropped > 0) {
            let current = row.valid_for(record);
            if row.revision <= record.revision && current != *row {
                entries.push(StatusRow { version: row.version.saturating_add(1), ..current }.to_entry());
            }
        }
        entries
    }

    /// A node's row, or an empty one.
    pub(crate) fn row_of(&self, record: &SinkRecord, node: NodeId) -> StatusRow {
        let (prefix, revision, address) = (sink_prefix(record), record.revision, address_digest(record));
        match self.rows(&prefix).iter().find(|row| row.node == node) {
            Some(row) => row.valid_for(record),
            None => StatusRow { prefix, node, version: 0, revision, address, status: SinkStatus::default() },
        }
    }

    /// Combines a sink's rows with its ledger record, which has its start, and its status from before version 0.5.
    pub(crate) fn status(&self, state: &State, record: &SinkRecord) -> SinkStatus {
        let mut all = SinkStatus { error: record.problem.clone(), ..SinkStatus::default() };
        all.position.index = record.watermark;
        for row in self.rows(&sink_prefix(record)) {
            let part = row.valid_for(record).status;
            all.position.merge(&part.position);
            if part.generation > all.generation {
                (all.generation, all.error) = (part.generation, part.error);
            }
            all.log_error = all.log_error.or(part.log_error.filter(|_| state.nodes.contains_key(&row.node)));
            all.test_error = all.test_error.or(part.test_error);
            all.dropped = all.dropped.saturating_add(part.dropped);
            if part.dropped > 0 && part.dropped_ms >= all.dropped_ms {
                (all.dropped_ms, all.drop_reason) = (part.dropped_ms, part.drop_reason);
            }
        }
        all
    }
}
