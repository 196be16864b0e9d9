//! Provides the ingress view on every node, from the local replica or by long-polling a member.

use std::sync::Arc;

use bytes::Bytes;
use fabric::ids::{Digest, NodeId};
use fabric::model::Role;
use fabric::rpc::Peer;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::FetchRequest;
use crate::feed::{Blob, IngressView};
use crate::ledger::messages::SubjectV1;
use crate::ledger::{Inner, Ledger, LedgerRole};
use crate::snapshot::CaKeys;
use crate::tuning::{FEED_WAIT, RETRY_MAX};

impl Ledger {
    /// Waits until the ingress view differs from `current`, which may take indefinitely.
    pub fn next_ingress_view(&self, current: Arc<IngressView>) -> BoxFuture<'_, Arc<IngressView>> {
        Box::pin(async move {
            let mut changes = self.changed();
            let mut attempt = 0;
            loop {
                changes.mark_unchanged();
                let is_spare = self.inner.raft_role() == LedgerRole::Spare;
                let fetched = if is_spare { self.inner.fetch_ingress_view(&current, attempt).await } else { None };
                let failed = is_spare && fetched.is_none();
                // If no member is reachable, fall back to the local state. A stale view is better than none.
                let found = fetched.unwrap_or_else(|| self.inner.local_ingress_view());
                if found.at >= current.at && !found.has_same_records(&current) {
                    return Arc::new(found);
                }
                if failed {
                    attempt += 1;
                    sleep(RETRY_MAX).await;
                } else if !is_spare {
                    let _ = timeout(FEED_WAIT, changes.changed()).await;
                }
            }
        })
    }

    /// Returns a view that includes every acknowledged write, or `None` if no majority is reachable. Each `attempt`
    /// queries another member.
    pub fn current_ingress_view(&self, attempt: usize) -> BoxFuture<'_, Option<IngressView>> {
        Box::pin(async move {
            self.linearizable().await.ok()?;
            if self.inner.raft_role() != LedgerRole::Spare {
                return Some(self.inner.local_ingress_view());
            }
            // A member that lags behind this node's feed does not return its view.
            let known = IngressView { at: self.inner.view.borrow().at, ..IngressView::default() };
            self.inner.fetch_ingress_view(&known, attempt).await.filter(|view| view.at >= known.at)
        })
    }
}

impl Inner {
    fn local_ingress_view(&self) -> IngressView {
        let machine = self.shared.read();
        IngressView::from_state(&machine.state, machine.position(), CaKeys::With)
    }

    /// On a node outside the Raft group, long-polls a Raft member for the view.
    async fn fetch_ingress_view(&self, current: &IngressView, attempt: usize) -> Option<IngressView> {
        let sources = self.feed_sources();
        let target: NodeId = *sources.get(attempt % sources.len().max(1))?;
        let known_digest = Some(Digest::of(&current.encode()));
        let query = FetchRequest {
            subject: SubjectV1::Ingress,
            known_at: current.at,
            known_digest,
            min_index: 0,
            wait: FEED_WAIT,
        };
        let fetched = self.fetch(target, &query).await?;
        match fetched.bytes {
            Some(bytes) => IngressView::decode(fetched.at, &bytes).ok(),
            None => Some(current.clone()),
        }
    }

    pub(super) fn ingress_blob(&self, peer: Peer) -> Blob {
        // Voter-eligible nodes are trusted with the CA key, so they may receive the ingress keys too.
        let keys = if peer.role == Role::Voter { CaKeys::With } else { CaKeys::Without };
        let (view, at_ms) = {
            let machine = self.shared.read();
            (IngressView::from_state(&machine.state, machine.position(), keys), machine.state.settings.at_ms)
        };
        let bytes = Bytes::from(view.encode());
        let blob = Blob { at: view.at, at_ms, digest: Digest::of(&bytes), bytes };
        self.blobs().insert(blob.clone());
        blob
    }
}
