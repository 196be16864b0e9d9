//! Provides the ingress view on every node, from the local replica or by long-polling a member. Both apply deltas.

use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::fetch::Query;
use crate::feed::{Changes, Checkpoint, IngressDelta, IngressTable, IngressView, Update};
use crate::ledger::messages::SubjectV1;
use crate::ledger::{Inner, Ledger, LedgerRole};
use crate::snapshot::CaKeys;
use crate::state::Topic;
use crate::tuning::{FEED_WAIT, RETRY_MAX};

/// This node's newest ingress records.
#[derive(Default)]
pub(super) struct IngressCache {
    at: (u64, u64),
    view: Arc<IngressView>,
    /// The table behind `view`, if deltas can be applied to it.
    table: Option<IngressTable>,
    /// The state behind `table`, if that is the local replica.
    base: Option<Box<Checkpoint>>,
    /// Number of failed fetches, which selects the member to poll.
    attempt: usize,
}

impl IngressCache {
    fn set_table(&mut self, table: IngressTable, at: (u64, u64)) {
        self.view = Arc::new(table.to_view(at));
        self.table = Some(table);
    }
}

impl Ledger {
    /// Waits until the ingress view differs from `current`, which may take indefinitely.
    pub fn next_ingress_view(&self, current: Arc<IngressView>) -> BoxFuture<'_, Arc<IngressView>> {
        Box::pin(async move {
            let mut changes = self.watch(&[Topic::Ingress]);
            loop {
                changes.mark_unchanged();
                let mut cache = self.inner.feed.ingress.lock().await;
                let is_spare = self.inner.raft_role() == LedgerRole::Spare;
                let wait = if Arc::ptr_eq(&cache.view, &current) { FEED_WAIT } else { Duration::ZERO };
                let is_fetched = is_spare && self.inner.fetch_ingress(&mut cache, current.at.1, wait).await.is_some();
                // If no member is reachable, fall back to the local state. A stale view is better than none.
                if !is_fetched {
                    cache.attempt += usize::from(is_spare);
                    self.inner.read_ingress(&mut cache);
                }
                if cache.at >= current.at && !Arc::ptr_eq(&cache.view, &current) {
                    if !cache.view.has_same_records(&current) {
                        return cache.view.clone();
                    }
                    cache.view = current.clone();
                }
                drop(cache);
                if !is_spare {
                    let _ = timeout(FEED_WAIT, changes.changed()).await;
                } else if !is_fetched {
                    sleep(RETRY_MAX).await;
                }
            }
        })
    }

    /// Returns a view that includes every acknowledged write, or `None` if no majority is reachable. Each `attempt`
    /// queries another member.
    pub fn current_ingress_view(&self, attempt: usize) -> BoxFuture<'_, Option<IngressView>> {
        Box::pin(async move {
            self.linearizable().await.ok()?;
            // The shared cache may be locked by a long poll.
            let mut cache = IngressCache { attempt, ..IngressCache::default() };
            if self.inner.raft_role() == LedgerRole::Spare {
                let index = self.read_at(|index, _| index);
                self.inner.fetch_ingress(&mut cache, index, Duration::ZERO).await?;
            } else {
                self.inner.read_ingress(&mut cache);
            }
            Some(IngressView { at: cache.at, ..Arc::unwrap_or_clone(cache.view) })
        })
    }
}

impl Inner {
    /// Updates the cache from the local replica, if that is newer.
    fn read_ingress(&self, cache: &mut IngressCache) {
        if self.shared.is_worker() || self.shared.read().position() <= cache.at {
            return;
        }
        let head = self.checkpoint();
        match (cache.base.take().filter(|base| base.precedes(&head)), &mut cache.table) {
            (Some(base), Some(table)) => {
                let changes = Changes::between(&base, &head);
                if let Some(delta) = IngressDelta::between(&base.state, &head.state, &changes, CaKeys::With) {
                    delta.apply(table);
                    cache.view = Arc::new(table.to_view(head.at));
                }
            }
            _ => cache.set_table(IngressTable::from_state(&head.state, CaKeys::With), head.at),
        }
        (cache.at, cache.base) = (head.at, Some(Box::new(head)));
    }

    /// Updates the cache from a member that has reached `min_index`.
    async fn fetch_ingress(&self, cache: &mut IngressCache, min_index: u64, wait: Duration) -> Option<()> {
        let sources = self.feed_sources();
        let source: NodeId = *sources.get(cache.attempt % sources.len().max(1))?;
        let has_keys = cache.table.as_ref().is_some_and(|table| table.has_keys);
        let has_base = cache.table.is_some();
        let query = Query { subject: SubjectV1::Ingress, known_at: cache.at, has_base, has_keys, min_index, wait };
        let download = self.fetch(source, query, &mut None).await?;
        // After an invalid response there is no table, so the next one is whole.
        let table = cache.table.take();
        match Update::parse(&download.bytes).ok()? {
            Update::Unchanged => cache.table = table,
            Update::Whole(bytes) => cache.set_table(IngressTable::decode(bytes).ok()?, download.at),
            Update::Delta { removed, added } => {
                let mut table = table?;
                IngressDelta::decode(removed, added).ok()?.apply(&mut table);
                cache.set_table(table, download.at);
            }
        }
        (cache.at, cache.base) = (download.at, None);
        Some(())
    }
}
