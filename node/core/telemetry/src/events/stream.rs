//! Streams events to API clients.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::{Code, Event, EventId, Events, ExpiredCursor, Refusal};
use futures_util::stream::{self, BoxStream, StreamExt};
use raft_store::ledger::{LedgerRole, Watcher};
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{EventView, Result};
use smartnode_api_types::event_names::INCOMPLETE;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::Cluster;
use tokio::sync::watch;

use super::alerts::{AlertReader, Discarded};
use super::{Cursor, EventMerger, from_audit, peers};
use crate::handle::Telemetry;
use crate::state::peer_events::PeerCache;

/// How often a spare (a node outside Raft) fetches the ledger to check for events.
const SPARE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of events that are read from one source at once.
const EVENT_BATCH_MAX: usize = 256;

impl Telemetry {
    /// Streams the events after `since` and, with `follow`, new ones. Without `since`, starts with the last `recent`
    /// entries of the audit log and of this node's local events. Fails with `expired-cursor` if the events after
    /// `since` are no longer retained.
    pub async fn events(
        &self,
        since: Option<String>,
        recent: usize,
        follow: bool,
    ) -> Result<BoxStream<'static, Result<EventView>>> {
        let (cluster, ring) = (self.cluster.clone(), self.cluster.events().clone());
        let requested = since
            .map(|text| text.parse::<Cursor>().map_err(|error| Failure::malformed("since", &text, error.to_string())));
        let requested = requested.transpose()?;
        // A spare must fetch the ledger first. On a worker this fetches nothing, so workers show only events that they
        // observed themselves.
        let _ = cluster.ledger().refresh(SPARE_POLL_INTERVAL).await;
        if let Some(cursor) = requested {
            check_epoch(&cluster, cursor).await?;
        }
        let alerts =
            AlertReader::open(cluster.clone(), self.outbox.clone(), requested.map(|it| it.alerts), recent).await;
        let peers = PeerReader::open(self, requested, recent).await;
        let peers_ms = Some(peers.start_ms);
        let cursor = requested.map_or_else(
            || {
                let (epoch, index) = cluster.ledger().read(|state| {
                    let before =
                        state.audit.len().saturating_sub(recent).checked_sub(1).map(|at| state.audit[at].index);
                    (state.settings.epoch, before.unwrap_or_else(|| state.audit_oldest()))
                });
                let (oldest, latest) = (ring.oldest(), ring.latest());
                let sequence = latest.sequence.saturating_sub(recent as u64).max(oldest.sequence);
                Cursor { epoch, index, alerts: alerts.start, local: Some(EventId { sequence, ..oldest }), peers_ms }
            },
            // A position in another daemon's ring buffer is invalid here, so start with this daemon's next event.
            |requested| Cursor {
                local: requested.local.filter(|id| id.boot == ring.latest().boot).or(Some(ring.latest())),
                peers_ms,
                ..requested
            },
        );
        let (ledger, local) = (cluster.ledger().watch(&[Topic::Audit, Topic::Settings]), ring.changed());
        let mut reader = EventReader {
            cluster,
            events: ring,
            merger: EventMerger::new(cursor),
            ledger,
            local,
            peers,
            alerts,
            follow,
            ended: false,
        };
        reader.refill().await?;
        // On a worker, remove the tenant from events. Its root user has no rights in any tenant, but may see the events
        // of local machines.
        let is_worker = self.cluster.role() == fabric::model::Role::Worker;
        let unscope = move |view: EventView| EventView { tenant: view.tenant.filter(|_| !is_worker), ..view };
        Ok(stream::unfold(reader, next_event).map(move |event| event.map(unscope)).boxed())
    }
}

/// One client's position in the local events of other nodes.
struct PeerReader {
    cache: watch::Receiver<PeerCache>,
    /// The stream omits events up to this time.
    start_ms: u64,
    read_count: usize,
    /// The nodes that the client has been warned about.
    unreachable: BTreeSet<String>,
}

impl PeerReader {
    async fn open(telemetry: &Telemetry, since: Option<Cursor>, recent: usize) -> Self {
        let cache = peers::subscribe(telemetry).await;
        let recent = if since.is_some() { 0 } else { recent };
        let start_ms = since.and_then(|cursor| cursor.peers_ms).unwrap_or_else(|| cache.borrow().start_ms(recent));
        PeerReader { cache, start_ms, read_count: 0, unreachable: BTreeSet::new() }
    }

    /// The new events, followed by a warning if more nodes have stopped responding.
    fn read(&mut self, cluster: &Cluster) -> Vec<Event> {
        let (id, at_ms) = (cluster.events().latest(), cluster.now_ms());
        let cache = self.cache.borrow_and_update();
        let mut events = cache.read(self.read_count, self.start_ms);
        if !cache.unreachable.is_subset(&self.unreachable) {
            let names: Vec<&str> = cache.unreachable.iter().map(String::as_str).collect();
            let message = format!("failed to read the events of {}", names.join(", "));
            events.push(Event { id, at_ms, kind: INCOMPLETE, subject: "cluster".to_owned(), message, data: vec![] });
        }
        self.read_count = cache.added;
        self.unreachable.clone_from(&cache.unreachable);
        events
    }
}

/// One client's position in the events.
struct EventReader {
    cluster: Cluster,
    events: Events,
    merger: EventMerger,
    ledger: Watcher,
    local: watch::Receiver<EventId>,
    peers: PeerReader,
    alerts: AlertReader,
    follow: bool,
    /// A failure was sent, which ends the stream.
    ended: bool,
}

impl EventReader {
    /// Reads more events from each source whose events have all been sent.
    async fn refill(&mut self) -> Result<()> {
        if self.merger.alerts.is_empty() {
            let cursor = self.merger.cursor();
            let expired = |Discarded(alerts)| {
                expired_cursor(cursor, Cursor { alerts, ..cursor }, "the alerts after this cursor were discarded")
            };
            self.merger.alerts = self.alerts.read().await.map_err(expired)?.into();
        }
        if self.merger.peers.is_empty() {
            self.merger.peers = self.peers.read(&self.cluster).into();
        }
        self.ledger.mark_unchanged();
        self.local.borrow_and_update();
        let cursor = self.merger.cursor();
        let (ledger, local) = self.merger.needs_refill();
        if ledger {
            let (mut batch, read_to) = self.cluster.ledger().read(|state| read_audit(state, cursor))?;
            batch.iter_mut().for_each(|(_, event)| event.at_ms = self.cluster.ledger().time_of(event.stamp_ms));
            self.merger.add_ledger(batch, read_to);
        }
        if local && let Some(id) = cursor.local {
            let events = self.events.since(id, EVENT_BATCH_MAX);
            let oldest = |expired: ExpiredCursor| {
                let oldest = Cursor { local: Some(expired.oldest), ..cursor };
                expired_cursor(cursor, oldest, "this node has discarded the events after this cursor")
            };
            self.merger.stamp_offset_ms = self.cluster.ledger().read(State::stamp_offset_ms);
            self.merger.add_local(events.map_err(oldest)?);
        }
        Ok(())
    }

    /// Waits for new events of any source. None when the node stops.
    async fn wait_for_events(&mut self) -> Option<()> {
        tokio::select! {
            biased;
            () = self.cluster.shutdown().cancelled() => None,
            changed = self.ledger.changed() => changed.ok(),
            changed = self.local.changed() => changed.ok(),
            changed = self.peers.cache.changed() => changed.ok(),
            () = self.alerts.changed() => Some(()),
            () = tokio::time::sleep(SPARE_POLL_INTERVAL), if self.cluster.ledger().status().role == LedgerRole::Spare => {
                let _ = self.cluster.ledger().refresh(SPARE_POLL_INTERVAL).await;
                Some(())
            }
        }
    }
}

async fn next_event(mut reader: EventReader) -> Option<(Result<EventView>, EventReader)> {
    if reader.ended {
        return None;
    }
    loop {
        let before = reader.merger.cursor();
        // All sources are read before an event is sent, so that events come in the order of time.
        if let Err(failure) = reader.refill().await {
            // The client was too slow, and its position has expired: the stream ends with that error.
            reader.ended = true;
            return Some((Err(failure), reader));
        }
        if let Some(view) = reader.merger.pop() {
            return Some((Ok(view), reader));
        }
        if reader.merger.cursor() != before {
            // The batch held only refused commands, which produce no events. Keep reading.
            tokio::task::consume_budget().await;
            continue;
        }
        if !reader.follow {
            return None;
        }
        reader.wait_for_events().await?;
    }
}

/// Rejects a cursor with a later epoch than the cluster's. Such a cursor comes from another cluster, and would never
/// yield an event.
async fn check_epoch(cluster: &Cluster, cursor: Cursor) -> Result<()> {
    let epoch = || cluster.ledger().read(|state| state.settings.epoch);
    if cursor.epoch <= epoch() {
        return Ok(());
    }
    // This replica may not have applied the recovery that started the new epoch, so catch up and check again.
    cluster.ledger().linearizable().await?;
    if cursor.epoch <= epoch() {
        return Ok(());
    }
    let rule = format!("a cursor from this cluster (epoch {:x} or earlier)", epoch());
    Err(Failure::invalid("since", cursor, rule).hint("retry without a cursor"))
}

/// Returns the ledger events after the cursor, and the index up to which the audit log was read.
fn read_audit(state: &State, cursor: Cursor) -> Result<(Vec<(u64, EventView)>, u64)> {
    let epoch = state.settings.epoch;
    let oldest = Cursor { epoch, index: state.audit_oldest(), ..cursor };
    if cursor.epoch > epoch {
        // This replica is behind, and gets the events later.
        return Ok((Vec::new(), cursor.index));
    }
    if cursor.epoch < epoch && state.is_initialized() {
        // The numbers of alert events that were lost are used again.
        let oldest = Cursor { alerts: 0, ..oldest };
        return Err(expired_cursor(cursor, oldest, "the cluster has been recovered or restored since then"));
    }
    let Ok(entries) = state.audit_since(cursor.index) else {
        return Err(expired_cursor(cursor, oldest, "the events after this cursor were discarded"));
    };
    let name_of = |node: fabric::NodeId| {
        state.nodes.get(&node).map_or_else(|| node.short().to_string(), |record| record.name.to_string())
    };
    let (mut events, mut read_to) = (Vec::new(), cursor.index);
    for entry in entries.take(EVENT_BATCH_MAX) {
        read_to = entry.index;
        let event = from_audit(entry, name_of).filter(|_| !state.is_copy_of_alert(entry));
        events.extend(event.map(|view| (entry.index, view)));
    }
    Ok((events, read_to))
}

fn expired_cursor(cursor: Cursor, oldest: Cursor, reason: &str) -> Failure {
    let refusal = Refusal::new(Code::ExpiredCursor, format!("event cursor {cursor} has expired: {reason}"));
    refusal
        .field("since", cursor)
        .hint(format!("resume from the oldest available cursor, {oldest}, or omit the cursor"))
        .into()
}
