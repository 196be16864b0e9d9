//! A revision for each [`Topic`], and the tasks that wait for them.
//!
//! Every state that a reader can see is compared with its predecessor. If one were skipped, a task could act on a
//! record and never learn of its removal. Only the wakeups are coalesced.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::state::{ImageUse, ImageUses, State, Topic};

/// Bounds the revisions of deleted nodes and networks. At this number, all revisions advance and are forgotten.
const TOPICS_MAX: usize = 4 * fabric::limits::NETWORKS_MAX;

/// Beyond this difference, as after a snapshot, waking every watcher is cheaper than finding the changed topics.
const COMPARED_MACHINES_MAX: usize = 5_000;

/// Where a readable state comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Log,
    Feed,
}

#[derive(Debug, Default)]
pub(crate) struct Revisions(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    /// By [`Origin`].
    latest: [(State, ImageUses); 2],
    current: u64,
    /// The revision of every topic that is missing from `revisions`.
    floor: u64,
    revisions: BTreeMap<Topic, u64>,
    subscriptions: Vec<Subscription>,
    last_id: u64,
}

#[derive(Debug)]
struct Subscription {
    id: u64,
    topics: Vec<Topic>,
    is_pending: bool,
    sender: watch::Sender<()>,
}

/// The other topics use the revision of the whole ledger.
fn has_own_revision(topic: &Topic) -> bool {
    !matches!(topic, Topic::Any | Topic::Machine(_))
}

impl Registry {
    /// `topics` must be sorted.
    fn advance(&mut self, topics: &[Topic]) {
        self.current += 1;
        for topic in topics.iter().filter(|topic| has_own_revision(topic)) {
            self.revisions.insert(*topic, self.current);
        }
        if self.revisions.len() > TOPICS_MAX {
            self.forget_revisions();
        }
        for subscription in self.subscriptions.iter_mut().filter(|it| !it.is_pending) {
            let has_changed = |topic: &Topic| *topic == Topic::Any || topics.binary_search(topic).is_ok();
            subscription.is_pending = subscription.topics.iter().any(has_changed);
        }
    }

    fn forget_revisions(&mut self) {
        self.revisions.clear();
        self.floor = self.current;
    }
}

impl Revisions {
    /// Advances the topics in which `state` differs from the previous one of the same origin.
    pub(crate) fn record(&self, origin: Origin, state: &State) {
        let mut registry = self.0.lock();
        let (before, images) = &mut registry.latest[origin as usize];
        if before.machines.len().abs_diff(state.machines.len()) > COMPARED_MACHINES_MAX {
            images.update(before, state);
            *before = state.baseline();
            drop(registry);
            return self.advance_all();
        }
        let (topics, has_new_images) = (state.topics_since(before), images.update(before, state));
        *before = state.baseline();
        registry.advance(&topics);
        if has_new_images {
            registry.advance(&[Topic::ImageUse]);
        }
    }

    pub(crate) fn advance(&self, topic: Topic) {
        self.0.lock().advance(&[topic]);
    }

    pub(crate) fn advance_all(&self) {
        let mut registry = self.0.lock();
        registry.current += 1;
        registry.forget_revisions();
        registry.subscriptions.iter_mut().for_each(|it| it.is_pending = true);
    }

    /// Wakes the watchers whose topics have advanced.
    pub(crate) fn notify(&self) {
        self.0.lock().subscriptions.retain_mut(|it| !std::mem::take(&mut it.is_pending) || it.sender.send(()).is_ok());
    }

    pub(crate) fn revision(&self, topics: &[Topic]) -> u64 {
        let registry = self.0.lock();
        let revision = |topic: &Topic| match has_own_revision(topic) {
            true => registry.revisions.get(topic).copied().unwrap_or(registry.floor),
            false => registry.current,
        };
        topics.iter().map(revision).max().unwrap_or_default()
    }

    pub(crate) fn image_uses(&self, origin: Origin) -> Vec<ImageUse> {
        self.0.lock().latest[origin as usize].1.list()
    }

    pub(crate) fn watch(&self, topics: &[Topic]) -> Watcher {
        let (mut registry, (sender, receiver)) = (self.0.lock(), watch::channel(()));
        registry.last_id += 1;
        let id = registry.last_id;
        registry.subscriptions.retain(|it| !it.sender.is_closed());
        registry.subscriptions.push(Subscription { id, topics: topics.to_vec(), is_pending: false, sender });
        Watcher { id, registry: Arc::downgrade(&self.0), receiver }
    }
}

/// Waits for changes to some topics of the ledger. Create it before the first read, so that no change is missed.
#[derive(Debug)]
pub struct Watcher {
    id: u64,
    registry: Weak<Mutex<Registry>>,
    receiver: watch::Receiver<()>,
}

impl Watcher {
    /// Waits for a change that no earlier call has returned. Safe to cancel.
    ///
    /// # Errors
    /// The ledger has stopped.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.receiver.changed().await
    }

    /// Discards earlier changes. Call it before a read, never after.
    pub fn mark_unchanged(&mut self) {
        self.receiver.mark_unchanged();
    }

    /// Like [`Watcher::changed`], but does not wait.
    pub fn take_changed(&mut self) -> bool {
        self.receiver.borrow_and_update().has_changed()
    }

    /// Replaces the topics. An added topic counts as a change, since it may have changed after the caller's last read.
    pub fn set_topics(&mut self, topics: &[Topic]) {
        let Some(shared) = self.registry.upgrade() else { return };
        let mut registry = shared.lock();
        let Some(own) = registry.subscriptions.iter_mut().find(|it| it.id == self.id) else { return };
        if own.topics != topics {
            if !own.topics.contains(&Topic::Any) && topics.iter().any(|topic| !own.topics.contains(topic)) {
                self.receiver.mark_changed();
            }
            own.topics = topics.to_vec();
        }
    }
}
