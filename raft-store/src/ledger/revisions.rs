//! The ledger's interface to its revisions. Apply records the changes that come from the log, and this module those
//! that come from the feed.

use std::sync::Arc;

use super::{Inner, Ledger};
use crate::feed::{OverlayCursor, OverlayUpdate, PortCursor};
use crate::state::{ImageUse, State, Topic};
use crate::store::{Origin, Watcher};

/// The data from the feed that the revisions include.
#[derive(Default)]
pub(super) struct RecordedFeed {
    /// Set while [`Ledger::read`] returns a copy.
    state: Option<Arc<State>>,
    /// Whether [`Ledger::local_view`] returns the feed's view.
    reads_view: bool,
    view_version: u64,
}

impl Ledger {
    /// Watches `topics` in [`Ledger::read`] and [`Ledger::local_view`].
    pub fn watch(&self, topics: &[Topic]) -> Watcher {
        self.inner.shared.revisions.watch(topics)
    }

    /// A number that grows whenever one of `topics` changes. It is valid only in this process. Call this before
    /// [`Ledger::read`], and not inside it.
    pub fn revision(&self, topics: &[Topic]) -> u64 {
        self.inner.record_feed();
        self.inner.shared.revisions.revision(topics)
    }

    /// Wakes the watchers of `topic` without a change, so that they report the current log index.
    pub fn wake(&self, topic: Topic) {
        self.inner.shared.revisions.advance(topic);
        self.inner.shared.revisions.notify();
    }

    /// The references to images in [`Ledger::read`], sorted by digest.
    pub fn image_uses(&self) -> Vec<ImageUse> {
        self.inner.shared.revisions.image_uses(self.inner.record_feed())
    }

    /// Brings `cursor` up to date. Returns whether the published ports or their owners changed.
    pub fn update_ports(&self, cursor: &mut PortCursor) -> bool {
        let revision = self.revision(&[Topic::Ports]);
        if self.inner.reads_view() {
            return cursor.feed_revision.replace(revision) != Some(revision)
                && cursor.replace(self.published_ports(), self.port_owners());
        }
        let state = self.inner.shared.read().state.baseline();
        cursor.read_state(state)
    }

    /// Returns the changes to this node's networks since the previous call with `cursor`. `None` if no entry is new.
    pub fn overlay_update(&self, cursor: &mut OverlayCursor) -> Option<OverlayUpdate> {
        if !self.inner.reads_view() {
            let before = self.revision(&[Topic::Ports]);
            let checkpoint = self.inner.checkpoint();
            let ports_revision = (self.revision(&[Topic::Ports]) == before).then_some(before);
            return cursor.read_state(self.inner.me, checkpoint, ports_revision);
        }
        loop {
            let (version, changes) = self.inner.view_changes_since(cursor.feed_version);
            let view = self.inner.view.borrow().clone();
            // Another thread may have installed a delta in between.
            if self.inner.view_changes_since(version).0 == version {
                return cursor.read_view(&view, version, changes);
            }
        }
    }
}

impl Inner {
    /// Whether the feed's view is newer than this node's own replica.
    fn reads_view(&self) -> bool {
        let at = self.view.borrow().at;
        self.shared.is_worker() || at > self.shared.read().position()
    }

    /// Advances the revisions of everything that the feed has changed. Returns the origin of the readable state.
    pub(super) fn record_feed(&self) -> Origin {
        let mut recorded = self.recorded_feed.lock();
        let revisions = &self.shared.revisions;
        let ((view_version, changes), reads_view) = (self.view_changes_since(recorded.view_version), self.reads_view());
        let state = self.newer_copy(self.copies(), &self.shared.read()).map(|copy| copy.state.clone());
        // The log and the feed are never compared with each other.
        if state.is_some() != recorded.state.is_some() || reads_view != recorded.reads_view || changes.is_none() {
            revisions.advance_all();
        }
        match (&recorded.state, &state) {
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => {}
            (_, Some(new)) => revisions.record(Origin::Feed, new),
            (Some(_), None) => revisions.record(Origin::Feed, &State::default()),
            (None, None) => {}
        }
        changes.iter().flatten().flat_map(|change| &change.topics).for_each(|topic| revisions.advance(*topic));
        let origin = if state.is_some() { Origin::Feed } else { Origin::Log };
        *recorded = RecordedFeed { state, reads_view, view_version };
        origin
    }
}
