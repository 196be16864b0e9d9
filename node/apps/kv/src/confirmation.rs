//! Decides when a write is acknowledged: once a second replica has persisted it.
//!
//! One copy suffices if there is no other replica, if a quorum confirms that the others are down, or if the store has
//! opted out. A node that is cut off cannot tell whether it will return, so it only serves reads.

use std::sync::Arc;

use fabric::{Code, Refusal, wire};
use tokio::time::{Instant, sleep};

use crate::entry::EntryV1;
use crate::limits::{CONFIRMATION_RETRY_DELAY, CONFIRMATION_TIMEOUT};
use crate::messages::PushV1;
use crate::replica::Replica;

fn unconfirmed(outcome: &str) -> Refusal {
    Refusal::new(Code::NotReady, format!("no second replica of the key-value store is available; {outcome}"))
        .hint("check the voters with `smartnode status`, then try again")
}

impl Replica {
    /// Whether all other replicas are down, as opposed to unreachable from this node.
    pub(crate) async fn is_last_live_replica(&self) -> bool {
        self.live_peers().is_empty() && self.env().leads_without_peers().await
    }

    async fn one_copy_suffices(&self, store: &str) -> bool {
        let env = self.env();
        let is_only_replica = env.replica_nodes() == [env.node()] && env.standby_nodes().is_empty();
        is_only_replica || env.allows_local_writes(store) || self.is_last_live_replica().await
    }

    /// Refuses a write that is certain to stay unconfirmed, so that it cannot appear when the partition ends.
    pub(crate) async fn check_confirmable(&self, store: &str) -> Result<(), Refusal> {
        if self.live_peers().is_empty() && !self.one_copy_suffices(store).await {
            return Err(unconfirmed("nothing was written"));
        }
        Ok(())
    }

    /// Pushes a committed write to the peers, and succeeds once it may be acknowledged.
    pub(crate) async fn replicate(&self, store: &str, entry: EntryV1) -> Result<(), Refusal> {
        let is_large = entry.head.is_large();
        let push = PushV1 { store: store.to_owned(), entries: vec![entry] };
        let message = Arc::new(if is_large { push.encode_large() } else { wire::encode(&push) });
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        loop {
            let is_stored = match is_large {
                true => self.replicate_large(self.live_peers(), &message).await,
                false => self.replicate_small(self.live_peers(), &message).await,
            };
            if is_stored {
                return Ok(());
            }
            self.env().check_unsealed()?;
            if self.one_copy_suffices(store).await {
                return Ok(());
            }
            // The only peer may be starting, or about to be declared down.
            if Instant::now() + CONFIRMATION_RETRY_DELAY >= deadline {
                return Err(unconfirmed("the write may still be applied"));
            }
            sleep(CONFIRMATION_RETRY_DELAY).await;
        }
    }
}
