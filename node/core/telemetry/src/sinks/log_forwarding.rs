//! Forwards stored log lines to a sink, and reports the lines that it will never receive.
//!
//! A node forwards its own segments, and those that it has adopted from an unavailable node. It saves its cursors on
//! the local disk, and other nodes learn them from its inventories.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, RaftRole};
use fabric::{Code, Digest, NodeId, Refusal, human};
use raft_store::policies::sinks::SinkRecord;
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{LogStore, Segment, SegmentId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::messages::{from_log, log_gap};
use super::progress::Progress;
use super::target::deliver;
use crate::handle::Telemetry;
use crate::logs::copies::missing_segments;
use crate::logs::inventory::{self, cursor_name, retained_since_ms, sink_id, tenant_for_sink, with_cursors};
use crate::state::log_catalog::{Inventory, Missing, SinkExtentsV1, describe, lines_after};
use crate::transport::Delivery;
use crate::transport::formats::Message;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A large cursor file is saved less often.
const SAVE_DELAY_PER_CURSOR: Duration = Duration::from_millis(1);

/// The local segments.
#[derive(Default)]
struct Listing {
    /// By tenant directory.
    segments: BTreeMap<String, Vec<Segment>>,
    /// Set if a directory could not be read. Any segment may then exist.
    error: Option<io::Error>,
}

impl Listing {
    /// An unreadable directory does not hold up the other tenants' lines.
    fn read(store: &LogStore, tenant_dirs: Vec<String>) -> Self {
        let mut listing = Listing::default();
        for tenant_dir in tenant_dirs {
            match store.segments(&tenant_dir) {
                Ok(segments) => drop(listing.segments.insert(tenant_dir, segments)),
                Err(error) => listing.error = Some(error),
            }
        }
        listing
    }

    fn may_have_tenant(&self, tenant_dir: &str) -> bool {
        self.error.is_some() || self.segments.contains_key(tenant_dir)
    }

    fn may_have_segment(&self, tenant_dir: &str, id: SegmentId) -> bool {
        let segments = self.segments.get(tenant_dir);
        self.error.is_some() || segments.is_some_and(|all| all.binary_search_by_key(&id, |it| it.id).is_ok())
    }
}

struct Forwarder {
    telemetry: Arc<Telemetry>,
    store: Arc<LogStore>,
    record: SinkRecord,
    progress: watch::Sender<Progress>,
}

impl Forwarder {
    fn tenant(&self, tenant_dir: &str) -> Option<Name> {
        self.telemetry.cluster.ledger().read(|state| tenant_for_sink(state, &self.record, tenant_dir))
    }

    async fn send(&self, messages: &[Message]) {
        let report = |_, delivery: &Delivery| {
            if delivery.error.is_some() && self.progress.borrow().error.is_none() {
                tracing::warn!(sink = self.record.key.name, reason = delivery.error, "failed to send logs; retrying");
            }
            let now_ms = self.telemetry.cluster.ledger().now_ms();
            self.progress.send_modify(|progress| progress.record(delivery, now_ms));
        };
        deliver(&self.telemetry, &self.record, messages, report).await;
    }

    /// Waits until dropped lines are counted, so that no saved cursor is beyond uncounted ones.
    async fn wait_for_count(&self) {
        let _ = self.progress.subscribe().wait_for(|progress| progress.dropped == 0).await;
    }

    async fn list_segments(&self) -> io::Result<Listing> {
        let store = self.store.clone();
        let mut tenant_dirs = blocking(move || store.tenant_dirs()).await??;
        tenant_dirs.retain(|tenant_dir| self.tenant(tenant_dir).is_some());
        let store = self.store.clone();
        blocking(move || Listing::read(&store, tenant_dirs)).await
    }

    /// Shows a read error as the sink's error, or with `None` clears it.
    fn report_read_error(&self, error: Option<&io::Error>) {
        let error = error.map(|error| format!("failed to read the stored logs: {error}"));
        let delivery = Delivery { error, ..Delivery::default() };
        let now_ms = self.telemetry.cluster.ledger().now_ms();
        self.progress.send_modify(|progress| progress.record(&delivery, now_ms));
    }

    /// Sends the rest of a tenant's oldest unfinished segment. Returns false if there is none.
    async fn forward_next(&self, tenant_dir: &str, segments: &[Segment]) -> bool {
        let (telemetry, me) = (&*self.telemetry, self.telemetry.cluster.me());
        let Some(tenant) = self.tenant(tenant_dir) else { return false };
        let adopted = telemetry.logs.replication().adopted.get(tenant_dir).cloned().unwrap_or_default();
        for &Segment { id, bytes, .. } in segments {
            let sent = with_cursors(telemetry, &self.record, |cursors| cursors.get(me, tenant_dir, id));
            if sent.bytes >= bytes || !(id.is_from(me) || adopted.contains(&id)) {
                continue;
            }
            let (store, task_dir) = (self.store.clone(), tenant_dir.to_owned());
            let (chunks, end) = blocking(move || store.read_chunks(&task_dir, id, sent)).await.unwrap_or_default();
            if chunks.is_empty() {
                continue;
            }
            let lines: Vec<Message> = chunks
                .iter()
                .filter(|chunk| chunk.forward_to_sinks)
                .flat_map(|chunk| from_log(&tenant, chunk))
                .collect();
            self.send(&lines).await;
            // If the segment expired during the retries, these lines were counted as unsent.
            let is_listed =
                telemetry.logs.replication().inventories.get(tenant_dir).is_some_and(|it| it.find(id).is_some());
            let has_expired = !is_listed && id.number <= self.store.pruned_to(tenant_dir);
            with_cursors(telemetry, &self.record, |cursors| {
                if has_expired {
                    cursors.expired_lines = cursors.expired_lines.saturating_sub(lines.len() as u64);
                }
                cursors.advance(me, tenant_dir, id, end);
                if id == SegmentId::legacy(id.number, me) {
                    cursors.positions.insert(tenant_dir.to_owned(), (id.number, end.bytes));
                }
            });
            return true;
        }
        false
    }

    /// Saves changed cursors, without those of deleted segments. Returns how many were written.
    async fn save_cursors(&self, listing: &Listing) -> usize {
        self.wait_for_count().await;
        let name = cursor_name(&self.record);
        let positions = {
            let replication = &mut *self.telemetry.logs.replication();
            let inventories = &replication.inventories;
            let Some(cursors) = replication.sinks.get_mut(&name).filter(|it| it.is_unsaved) else { return 0 };
            // The next inventory needs a deleted segment's cursor to count its unsent lines.
            let exists = |tenant_dir: &str, id: SegmentId| {
                listing.may_have_segment(tenant_dir, id)
                    || inventories.get(tenant_dir).is_some_and(|it| it.find(id).is_some())
            };
            cursors.positions.retain(|key, _| match key.split_once('/') {
                Some((tenant_dir, id)) => SegmentId::parse(id).is_some_and(|id| exists(tenant_dir, id)),
                None => listing.may_have_tenant(key) || inventories.contains_key(key),
            });
            cursors.is_unsaved = false;
            cursors.positions.clone()
        };
        self.store.save_cursors(&name, &positions);
        positions.len()
    }

    async fn report_expired(&self) {
        let count = with_cursors(&self.telemetry, &self.record, |cursors| cursors.expired_lines);
        if count > 0 {
            let now_ms = self.telemetry.cluster.ledger().now_ms();
            let message = format!("{} expired before delivery", human::count(count as usize, "log line"));
            self.send(&[log_gap(&self.record, format!("{now_ms:x}-{count:x}"), now_ms, message.clone())]).await;
            with_cursors(&self.telemetry, &self.record, |it| it.expired_lines = it.expired_lines.saturating_sub(count));
            self.progress.send_modify(|progress| progress.add_drops(count, &message));
        }
    }

    /// On the leader, reports the lines that were lost with former nodes. `checked` lists their inventories.
    async fn report_losses(&self, checked: &mut Vec<(String, NodeId)>) -> Result<(), Refusal> {
        let cluster = &self.telemetry.cluster;
        if cluster.ledger().raft_role() != RaftRole::Leader || !cluster.merge_store().is_ready() {
            return Ok(());
        }
        let (mut former, members) = (inventory::list_published(cluster).await?, inventory::members(cluster));
        former.retain(|(_, node)| !members.contains(node));
        if former == *checked || !cluster.merge_store().sync().await {
            return Ok(());
        }
        for key in &former {
            if !checked.contains(key) {
                self.report_loss(&key.0).await?;
            }
        }
        *checked = former;
        Ok(())
    }

    async fn report_loss(&self, tenant_dir: &str) -> Result<(), Refusal> {
        let (cluster, sink) = (&self.telemetry.cluster, sink_id(&self.record));
        let (Some(tenant), Some(since_ms)) = (self.tenant(tenant_dir), retained_since_ms(cluster, tenant_dir)) else {
            return Ok(());
        };
        let (mut catalog, members) = (inventory::load_catalog(cluster, tenant_dir).await?, inventory::members(cluster));
        let lost = missing_segments(&self.telemetry, tenant_dir, &mut catalog, &members, &(since_ms..u64::MAX)).await;
        // A receipt has its own sink id, because lines before the lost part may still be waiting.
        let receipt_id = format!("{sink}:lost");
        let unreported = |it: &Missing| {
            let done = catalog.forwarded(&sink, it.segment.id).max(catalog.forwarded(&receipt_id, it.segment.id));
            Some(Missing { remaining: it.remaining.max(done), ..*it })
                .filter(|it| lines_after(it.segment.extent, it.remaining) > 0)
        };
        let unsent: Vec<Missing> = lost.iter().filter_map(unreported).collect();
        let Some(lines) = describe(tenant.as_str(), &unsent) else { return Ok(()) };
        let (message, now_ms) = (format!("lost {lines}: no node has a copy"), cluster.ledger().now_ms());
        self.send(&[log_gap(&self.record, Digest::of(message.as_bytes()).to_string(), now_ms, message.clone())]).await;
        if cluster.ledger().raft_role() != RaftRole::Leader {
            return Err(Refusal::new(Code::NotReady, "the next leader counts the lost lines"));
        }
        let count: u64 = unsent.iter().map(|it| lines_after(it.segment.extent, it.remaining)).sum();
        self.progress.send_modify(|progress| progress.add_drops(count, &message));
        self.wait_for_count().await;
        // The receipt prevents a second report. It is the inventory of a node that does not exist.
        let writer = NodeId(*blake3::hash(receipt_id.as_bytes()).as_bytes());
        let receipt = Inventory {
            taken_ms: catalog.0.get(&writer).map_or(now_ms, |it| now_ms.max(it.taken_ms.saturating_add(1))),
            pruned_to: 0,
            segments: lost.iter().map(|it| it.segment).collect(),
            forwarded: vec![SinkExtentsV1 {
                sink: receipt_id,
                extents: lost.iter().map(|it| it.segment.extent).collect(),
            }],
        };
        inventory::publish(cluster, tenant_dir, writer, &receipt).await
    }
}

/// Forwards lines to one sink until the task is aborted.
pub(super) async fn send_logs(telemetry: Arc<Telemetry>, record: SinkRecord, progress: watch::Sender<Progress>) {
    let Some(store) = telemetry.logs.store.get().cloned() else { return std::future::pending().await };
    let forwarder = Forwarder { telemetry, store, record, progress };
    let mut save_at = Instant::now();
    let mut checked = Vec::new();
    let mut had_read_error = false;
    loop {
        let listing = match forwarder.list_segments().await {
            Ok(listing) => listing,
            Err(error) => Listing { segments: BTreeMap::new(), error: Some(error) },
        };
        let mut has_sent = false;
        for (tenant_dir, segments) in &listing.segments {
            has_sent |= forwarder.forward_next(tenant_dir, segments).await;
        }
        if let Some(error) = &listing.error
            && !had_read_error
        {
            tracing::warn!(sink = forwarder.record.key.name, %error, "failed to read the stored logs; retrying");
        }
        if had_read_error || listing.error.is_some() {
            forwarder.report_read_error(listing.error.as_ref());
        }
        had_read_error = listing.error.is_some();
        if save_at <= Instant::now() {
            save_at = Instant::now() + SAVE_DELAY_PER_CURSOR * forwarder.save_cursors(&listing).await as u32;
        }
        forwarder.report_expired().await;
        if let Err(error) = forwarder.report_losses(&mut checked).await {
            tracing::debug!(%error, "failed to report lost log lines to a sink; retrying");
        }
        if !has_sent {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_log_store::DIRECTORY;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "puts a file in place of a directory")]
    fn unreadable_directory_is_an_error_and_keeps_its_cursors() {
        let data = tempfile::tempdir().unwrap();
        let node = NodeId([1; 32]);
        let store = LogStore::new(data.path(), node);
        let (id, _) = store.append("acme.1", &[], SegmentId::new(7, node)).unwrap();
        let list = || Listing::read(&store, vec!["broken.1".to_owned(), "acme.1".to_owned()]);
        assert!(list().error.is_none());
        assert!(!list().may_have_segment("broken.1", id));

        std::fs::write(data.path().join(DIRECTORY).join("broken.1"), "").unwrap();
        let listing = list();
        assert!(listing.error.is_some());
        assert!(listing.may_have_tenant("broken.1") && listing.may_have_segment("broken.1", id));
        assert_eq!(listing.segments["acme.1"].len(), 1);
    }
}
