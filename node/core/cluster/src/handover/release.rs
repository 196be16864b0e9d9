//! Keeps a node sealed from its handover until it is certain to stay.
//!
//! A removed node serves requests until its daemon stops, and its ledger may never show the removal. A removal that
//! timed out or was cancelled may also still commit.

use fabric::limits::WRITE_TIMEOUT;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::cluster::{Cluster, LEDGER_RETRY_DELAY};
use crate::last_copy::Seal;

/// Held while this node's removal is being requested.
pub(super) struct PendingRemoval(oneshot::Sender<()>);

impl PendingRemoval {
    pub(super) fn begin(cluster: Cluster, seal: Seal) -> Self {
        let (sender, refused) = oneshot::channel();
        tokio::spawn(async move {
            let staying = wait_until_staying(refused, || confirm_membership(&cluster));
            if cluster.shutdown().run_until_cancelled(staying).await.is_none() {
                cluster.data_stores().seal_permanently();
            }
            drop(seal);
        });
        PendingRemoval(sender)
    }

    /// Reports that no request for the removal is in flight any more.
    pub(super) fn refused(self) {
        let _ = self.0.send(());
    }
}

async fn confirm_membership(cluster: &Cluster) -> bool {
    cluster.ledger().linearizable().await.is_ok()
        && cluster.ledger().read(|state| !state.tombstones.contains_key(&cluster.me()))
}

async fn wait_until_staying<F: Future<Output = bool>>(refused: oneshot::Receiver<()>, is_member: impl Fn() -> F) {
    if refused.await.is_err() {
        sleep(2 * WRITE_TIMEOUT).await;
    }
    while !is_member().await {
        sleep(LEDGER_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn unseals_within(limit: Duration, end: fn(PendingRemoval), is_member: bool) -> bool {
        let (sender, refused) = oneshot::channel();
        end(PendingRemoval(sender));
        timeout(limit, wait_until_staying(refused, || std::future::ready(is_member))).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn removed_or_disconnected_node_stays_sealed() {
        assert!(!unseals_within(100 * WRITE_TIMEOUT, drop, false).await);
        assert!(!unseals_within(100 * WRITE_TIMEOUT, PendingRemoval::refused, false).await);
    }

    #[tokio::test(start_paused = true)]
    async fn member_is_unsealed_once_its_removal_cannot_commit() {
        assert!(unseals_within(Duration::from_millis(1), PendingRemoval::refused, true).await);
        assert!(!unseals_within(WRITE_TIMEOUT, drop, true).await);
        assert!(unseals_within(3 * WRITE_TIMEOUT, drop, true).await);
    }
}
