//! Reads alert events from the outbox for one event stream.

use std::sync::Arc;
use std::time::Duration;

use smartnode_api_types::backend::EventView;
use smartnode_cluster::Cluster;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::alerts::identity::event_view;
use crate::outbox::Outbox;
use crate::outbox::queue::QueueCursor;
use crate::outbox_reads::{alert_events, is_remote};

/// How often a spare queries a replica.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The events up to this number have been discarded, including some that the stream has not read.
pub(super) struct Discarded(pub u64);

pub(super) struct AlertReader {
    cluster: Cluster,
    outbox: Arc<Outbox>,
    changed: watch::Receiver<u64>,
    /// The stream starts after this event number.
    pub start: u64,
    /// Lets the stream pick up lower numbers that arrive when a partition ends.
    received: QueueCursor,
    /// When a read last found nothing.
    drained_at: Option<Instant>,
}

impl AlertReader {
    /// Starts after the event number `since`, or else with the last `recent` events.
    pub(super) async fn open(cluster: Cluster, outbox: Arc<Outbox>, since: Option<u64>, recent: usize) -> Self {
        let (changed, received) = (cluster.merge_store().changed(), QueueCursor::default());
        let start = match since {
            Some(number) => number,
            None => {
                let bounds = alert_events(&cluster, &outbox, u64::MAX, &received).await;
                bounds.highest_number.saturating_sub(recent as u64).max(bounds.discarded)
            }
        };
        AlertReader { cluster, outbox, changed, start, received, drained_at: None }
    }

    fn may_have_events(&self) -> bool {
        let is_poll_due = |at: Instant| at.elapsed() >= POLL_INTERVAL && is_remote(&self.cluster);
        self.drained_at.is_none_or(is_poll_due) || self.changed.has_changed().unwrap_or(false)
    }

    /// The next events with their numbers.
    pub(super) async fn read(&mut self) -> Result<Vec<(u64, EventView)>, Discarded> {
        let mut views = Vec::new();
        while views.is_empty() && self.may_have_events() {
            self.changed.mark_unchanged();
            let page = alert_events(&self.cluster, &self.outbox, self.start, &self.received).await;
            if page.discarded > self.start.max(self.received.highest_number()) {
                return Err(Discarded(page.discarded));
            }
            self.drained_at = page.events.is_empty().then(Instant::now);
            for event in &page.events {
                self.received.advance(event.id);
                // An alert that is resent after a tenant's mute ends is meant only for that tenant's sinks.
                if !event.is_silent && event.only_for.is_none() {
                    let at_ms = self.cluster.ledger().time_of(event.stamp_ms);
                    views.push((event.id.number, EventView { at_ms, ..event_view(event) }));
                }
            }
        }
        Ok(views)
    }

    /// Waits until the local replica changes. On a spare, the caller must poll instead.
    pub(super) async fn changed(&mut self) {
        // The cluster handle keeps the sender alive.
        let _ = self.changed.changed().await;
        self.drained_at = None;
    }
}
