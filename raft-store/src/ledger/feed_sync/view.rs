//! Keeps a spare's view current, in memory and on disk.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId};
use tokio::time::Instant;

use super::fetch::{Download, Query};
use crate::feed::{FeedView, SavedDeltas, Update, ViewChange, ViewDelta};
use crate::ledger::messages::SubjectV1;
use crate::ledger::{Inner, Replica};
use crate::state::State;
use crate::store::{HaltKind, HaltReason};

/// A view with at most this many network members and published ports is saved whole after every change.
const SMALL_VIEW_MAX: usize = 256;
/// How often a larger view's deltas are saved while only other nodes' machines change.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// Number of deltas whose keys are retained for [`Inner::view_changes_since`].
const RECENT_CHANGES_MAX: usize = 32;

/// Locked while the view changes, on disk and in memory.
#[derive(Default)]
pub(super) struct ViewLog {
    /// Counts changes of the content. Zero for the view from disk, which another release may have built.
    version: u64,
    /// The deltas that led to `version`, oldest first.
    recent: Vec<Arc<ViewChange>>,
    /// The deltas since the whole view was saved; `None` if it has to be saved again.
    deltas: Option<SavedDeltas>,
    /// Time of the oldest change that is not on disk.
    unsaved_since: Option<Instant>,
    /// Set after an invalid response.
    needs_whole: bool,
}

impl ViewLog {
    fn record_save(&mut self, result: io::Result<SavedDeltas>) -> Option<()> {
        self.deltas =
            result.inspect_err(|error| tracing::warn!(%error, "failed to save this node's view of the ledger")).ok();
        self.deltas.as_ref()?;
        self.unsaved_since = None;
        Some(())
    }
}

impl Inner {
    /// The view's version, and its changes since `version`. `None` means that anything may have changed.
    pub(in crate::ledger) fn view_changes_since(&self, version: u64) -> (u64, Option<Vec<Arc<ViewChange>>>) {
        let log = self.feed.view_log.lock();
        let first = log.version.checked_sub(version).and_then(|count| log.recent.len().checked_sub(count as usize));
        (log.version, first.map(|first| log.recent[first..].to_vec()))
    }

    /// Polls the feed for a view of at least `min_index`. Returns the view's position, or `None` on failure.
    pub(super) async fn fetch_view(&self, source: NodeId, min_index: u64, wait: Duration) -> Option<(u64, u64)> {
        loop {
            let (version, query) = {
                let log = self.feed.view_log.lock();
                let known_at = self.view.borrow().at;
                let has_base = log.version > 0 && !log.needs_whole;
                (log.version, Query { subject: SubjectV1::View, known_at, has_base, has_keys: false, min_index, wait })
            };
            let download = self.fetch(source, query, &mut None).await?;
            self.record_feed_contact();
            if self.install(&download, version)? {
                return Some(download.at);
            }
        }
    }

    /// Returns whether the view is now at least as new as `download`. It is not if a concurrent fetch has replaced
    /// `base_version`, to which a delta refers.
    fn install(&self, download: &Download, base_version: u64) -> Option<bool> {
        let mut log = self.feed.view_log.lock();
        let (current_at, position) = (self.view.borrow().at, (download.at, download.at_ms));
        if download.at < current_at || (download.at == current_at && log.version > 0 && !log.needs_whole) {
            // A position that does not advance still completes a postponed save.
            self.save_if_due(&mut log);
            return Some(true);
        }
        let installed = Update::parse(&download.bytes).and_then(|update| {
            Ok(match update {
                Update::Whole(bytes) => {
                    self.replace_view(&mut log, FeedView::decode(position, bytes)?, download.digest)
                }
                _ if log.version != base_version => Some(false),
                Update::Delta { removed, added } => {
                    self.patch_view(&mut log, ViewDelta::decode(position, removed, added)?, download)
                }
                Update::Unchanged => {
                    self.publish_view(false, Box::new(move |view: &mut FeedView| (view.at, view.at_ms) = position));
                    Some(true)
                }
            })
        });
        log.needs_whole |= installed.is_err();
        self.save_if_due(&mut log);
        installed.inspect_err(|error| tracing::warn!(%error, "failed to decode this node's view of the ledger")).ok()?
    }

    fn replace_view(&self, log: &mut ViewLog, view: FeedView, digest: Digest) -> Option<bool> {
        if view.feature_level > self.shared.max_feature_level {
            let (level, current) = (view.feature_level, self.shared.max_feature_level);
            let message = format!(
                "the cluster requires feature level {level}, but this binary supports up to {current}; upgrade this \
                 node"
            );
            self.shared.halt.trigger(HaltReason { kind: HaltKind::Outdated, message });
            return None;
        }
        // A node with a full disk can still confirm the view that it saved before a restart.
        let current = self.view.borrow().clone();
        if log.version > 0 || Digest::of(&current.encode()) != digest {
            log.record_save(view.save(&*self.disk, self.me))?;
        }
        drop(current);
        *log = ViewLog { version: log.version + 1, deltas: log.deltas.take(), ..ViewLog::default() };
        self.publish_view(true, Box::new(move |current: &mut FeedView| *current = view));
        Some(true)
    }

    fn patch_view(&self, log: &mut ViewLog, delta: ViewDelta, download: &Download) -> Option<bool> {
        let (view, me) = (self.view.borrow().clone(), self.me);
        let is_routing_only = delta.is_routing_only(&view);
        let is_large = view.member_count() + view.published_ports.len() > SMALL_VIEW_MAX;
        let append = |deltas: SavedDeltas| deltas.with(me, (download.at, download.at_ms), &download.bytes);
        let mut deltas = log.deltas.take().filter(|_| is_large).and_then(append);
        if deltas.is_none() && is_large && !is_routing_only {
            // Starting a new file of deltas is cheaper than patching a copy of the view.
            log.record_save(view.save(&*self.disk, me))?;
            deltas = log.deltas.take().and_then(append);
        }
        // Persist this node's own records before any task acts on them, so that a restart cannot revert them.
        if is_routing_only && is_large {
            log.deltas = deltas;
            log.unsaved_since.get_or_insert_with(Instant::now);
        } else if let Some(deltas) = deltas {
            log.record_save(deltas.save(&*self.disk))?;
        } else {
            let mut saved = FeedView::clone(&view);
            delta.clone().apply(&mut saved, me);
            log.record_save(saved.save(&*self.disk, me))?;
        }
        if log.recent.len() == RECENT_CHANGES_MAX {
            log.recent.remove(0);
        }
        log.recent.push(Arc::new(delta.describe(&view, me)));
        log.version += 1;
        // A second reference would make the update copy the view.
        drop(view);
        self.publish_view(!is_routing_only, Box::new(move |view: &mut FeedView| delta.apply(view, me)));
        Some(true)
    }

    fn save_if_due(&self, log: &mut ViewLog) {
        if log.unsaved_since.is_some_and(|since| since.elapsed() >= SAVE_INTERVAL) {
            // After a failure, retry in the next interval.
            log.unsaved_since = Some(Instant::now());
            let saved = match log.deltas.take() {
                Some(deltas) => deltas.save(&*self.disk),
                None => self.view.borrow().save(&*self.disk, self.me),
            };
            log.record_save(saved);
        }
    }

    /// Changes the view and the partial state that readers see, then notifies the tasks that wait for the view.
    fn publish_view(&self, changes_records: bool, change: Box<dyn FnOnce(&mut FeedView)>) {
        let has_full_copy = self.replica.lock().is_some();
        self.view.send_modify(|view| {
            change(Arc::make_mut(view));
            match self.view_state().filter(|_| !changes_records) {
                _ if has_full_copy => {}
                Some(old) => {
                    let mut state = State::clone(&old.state);
                    (state.settings.epoch, state.settings.index) = view.at;
                    state.settings.at_ms = view.at_ms;
                    let copy = Replica { position: view.at, state: Arc::new(state), ..*old };
                    *self.view_state.lock() = Some(Arc::new(copy));
                }
                None => self.update_view_state(view),
            }
        });
    }
}
