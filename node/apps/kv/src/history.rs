//! Decides which entries an outdated replica may drop.
//!
//! After a partition that outlasted the tombstone retention, a replica may hold keys that were deleted elsewhere, so it
//! drops its old entries and fetches them again. That is safe only if the peer once had them. If all replicas with the
//! data were lost at once, their successors started empty, and the outdated replica has the last copy.
//!
//! A replica therefore records the start of its *history*: when it, or the replicas that it was filled from, first became
//! complete.

use fabric::limits::CALL_TIMEOUT;
use fabric::{NodeId, Refusal};

use crate::messages::{HISTORY_START, HistoryStartV1, decode_message};
use crate::replica::{Replica, SyncState};
use crate::storage::Storage;

impl Replica {
    pub(crate) fn history_start(&self) -> Result<HistoryStartV1, Refusal> {
        let start_ms = self.with_storage(Storage::history_start_ms)?;
        Ok(HistoryStartV1 { start_ms: (self.sync_state().last_synced_ms != 0).then_some(start_ms) })
    }

    async fn history_start_of(&self, peer: NodeId) -> Result<Option<u64>, Refusal> {
        let response = self.rpc().call(peer, HISTORY_START, Vec::new(), CALL_TIMEOUT).await?;
        Ok(decode_message::<HistoryStartV1>(&response)?.start_ms)
    }

    /// Continues the oldest history among the peers that this replica was just filled from, or starts a new one.
    pub(crate) async fn inherit_history(&self, sources: &[NodeId], now_ms: u64) -> Result<(), Refusal> {
        let mut start_ms = now_ms;
        for source in sources {
            start_ms = start_ms.min(self.history_start_of(*source).await?.unwrap_or(now_ms));
        }
        self.with_storage(|storage| storage.set_history_start_ms(start_ms))
    }

    /// Prepares this outdated replica for a sync with a complete peer. Writes since the last full sync are always kept.
    pub(crate) async fn reset(&self, peer: NodeId) -> Result<(), Refusal> {
        let common_ms = self.sync_state().last_synced_ms;
        if self.history_start_of(peer).await?.is_some_and(|start_ms| start_ms <= common_ms) {
            tracing::info!("resyncing the key-value stores after a long disconnection");
            self.with_storage(|storage| storage.drop_where(|_, head| head.stamp.ms() < common_ms))?;
        } else {
            tracing::info!("merging the key-value stores into replicas that were created while this node was away");
        }
        self.with_storage(|storage| storage.set_last_synced_ms(0))?;
        self.set_sync_state(SyncState::default());
        Ok(())
    }
}
