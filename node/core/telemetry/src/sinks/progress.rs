//! Saves the progress of sink tasks in the outbox: positions, errors and dropped messages.

use fabric::NodeId;
use raft_store::command::PolicyKey;
use raft_store::limits::REASON_BYTES_MAX;
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use smartnode_cluster::StoreEntry;
use tokio::sync::watch;

use crate::handle::Telemetry;
use crate::outbox::View;
use crate::outbox::status::{Position, SinkError, StatusRow};
use crate::outbox_reads;
use crate::transport::Delivery;

/// The origin of a task's messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The ledger and the outbox.
    Cluster,
    Logs,
    /// `no-leader` alerts. Only their drops are saved.
    Outages,
}

/// The state of one sink task.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// The sink's revision when the task started.
    pub revision: u64,
    pub position: Position,
    pub error: SinkError,
    pub test_error: Option<String>,
    /// Dropped messages that have not been saved yet.
    pub dropped: u64,
    pub drop_reason: String,
    /// The error that this task last saved. `None` before its first save.
    pub saved_error: Option<SinkError>,
}

fn shorten(reason: &str) -> String {
    reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned()
}

impl Progress {
    pub(crate) fn record(&mut self, delivery: &Delivery, now_ms: u64) {
        let since_ms = self.error.as_ref().map_or(now_ms, |(_, since_ms)| now_ms.min(*since_ms));
        self.error = delivery.error.as_deref().map(|reason| (shorten(reason), since_ms));
        if delivery.dropped > 0 {
            self.add_drops(delivery.dropped as u64, &delivery.drop_reason);
        }
    }

    pub(crate) fn add_drops(&mut self, count: u64, reason: &str) {
        self.dropped += count;
        self.drop_reason = shorten(reason);
    }
}

/// Turns the progress of a node's tasks into its rows of the outbox.
pub(super) struct RowWriter<'a> {
    pub state: &'a State,
    pub view: &'a View,
    pub node: NodeId,
    pub now_ms: u64,
}

impl RowWriter<'_> {
    /// `None` if the outbox already reflects `progress`.
    pub(super) fn entry(&self, record: &SinkRecord, source: Source, progress: &Progress) -> Option<StoreEntry> {
        let saved = self.view.statuses.row_of(record, self.node);
        let mut own = saved.status.clone();
        if source == Source::Logs {
            own.log_error.clone_from(&progress.error);
        } else if source == Source::Cluster {
            let (all, mut position) = (self.view.statuses.status(self.state, record), progress.position.clone());
            position.merge(&all.position);
            position.alerts.trim(&self.view.alerts);
            position.usage.trim(&self.view.usage);
            // An error that is only in the ledger would be lost in the handover.
            if all.error != progress.error || (all.generation == 0 && all.error.is_some()) {
                (own.generation, own.error) = (all.generation.saturating_add(1), progress.error.clone());
            }
            if !all.position.covers(&position) {
                own.position = position;
            }
            own.test_error = progress.test_error.clone().or(own.test_error);
        }
        if progress.dropped > 0 {
            own.dropped = own.dropped.saturating_add(progress.dropped);
            (own.dropped_ms, own.drop_reason) = (self.now_ms, progress.drop_reason.clone());
        }
        if own == saved.status {
            return None;
        }
        // The next version is reserved for `StatusTable::refreshed`.
        Some(StatusRow { version: saved.version.saturating_add(2).max(self.now_ms), status: own, ..saved }.to_entry())
    }
}

pub(crate) fn log_drop(key: &PolicyKey, count: u64, reason: &str) {
    let tenant = key.tenant.as_ref().map(|tenant| tenant.as_str());
    tracing::warn!(sink = key.name, tenant, count, reason, "dropped messages for a sink");
}

/// Saves the progress of all tasks. After a failure, returns `None`, and the next call retries.
pub(crate) async fn save(
    telemetry: &Telemetry,
    source: Source,
    tasks: &[(&PolicyKey, &watch::Sender<Progress>)],
) -> Option<()> {
    let (cluster, mut current) = (&telemetry.cluster, Vec::new());
    for &(key, task) in tasks {
        let progress = task.borrow().clone();
        // Log tasks also run on spares, where comparing with the outbox would take an RPC.
        if source == Source::Cluster || progress.dropped > 0 || progress.saved_error.as_ref() != Some(&progress.error) {
            let record = cluster.ledger().read(|state| state.sink(key));
            current.extend(record.filter(|it| it.revision == progress.revision).map(|it| (it, task, progress)));
        }
    }
    if current.is_empty() {
        return Some(());
    }
    let state = cluster.ledger().read(State::clone);
    let _guard = telemetry.outbox.status_writer.lock().await;
    let view = outbox_reads::summary(telemetry).await?;
    let writer = RowWriter { state: &state, view: &view, node: cluster.me(), now_ms: cluster.ledger().now_ms() };
    let entries: Vec<_> = current.iter().filter_map(|(record, _, it)| writer.entry(record, source, it)).collect();
    if !entries.is_empty() {
        cluster.merge_store().write(entries).await.ok()?;
    }
    for (record, task, saved) in current {
        if saved.dropped > 0 {
            log_drop(&record.key, saved.dropped, &saved.drop_reason);
        }
        task.send_modify(|progress| {
            progress.dropped -= saved.dropped;
            progress.saved_error = Some(saved.error);
        });
    }
    Some(())
}
