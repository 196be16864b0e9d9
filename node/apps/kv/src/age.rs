//! How far a replica may lag behind the others. A push can be lost unnoticed, so only a sync bounds the lag.

use std::time::Duration;

use fabric::Refusal;
use tokio::time::{Instant, timeout};

use crate::limits::{REFRESH_AFTER, REFRESH_TIMEOUT};
use crate::replica::Replica;

/// A finished pass over the reachable peers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SyncPass {
    pub started_at: Instant,
    /// Whether the pass missed a node that accepts writes.
    pub is_partial: bool,
}

/// The writes that a replica is known to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaAge {
    /// The replica has the writes that its peers had this long ago.
    pub age: Duration,
    /// It may also lack older writes, because a peer did not respond.
    pub is_partial: bool,
}

impl Replica {
    /// The age of a read that follows this call. If the last sync is not recent, waits briefly for another.
    ///
    /// # Errors
    /// Fails with `Code::NotReady` if the replica cannot serve reads.
    pub async fn refresh(&self) -> Result<ReplicaAge, Refusal> {
        self.wait_until_synced().await?;
        let is_recent = |pass: &Option<SyncPass>| pass.is_some_and(|it| it.started_at.elapsed() <= REFRESH_AFTER);
        let mut passes = self.last_pass().subscribe();
        let needs_sync = !is_recent(&passes.borrow());
        if needs_sync {
            self.request_sync();
            // After a timeout, the result states the higher age.
            drop(timeout(REFRESH_TIMEOUT, passes.wait_for(is_recent)).await);
        }
        let pass = *passes.borrow();
        Ok(ReplicaAge {
            age: pass.map_or(Duration::ZERO, |it| it.started_at.elapsed()),
            is_partial: pass.is_none_or(|it| it.is_partial),
        })
    }
}
