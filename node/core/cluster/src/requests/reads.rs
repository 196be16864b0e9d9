//! Consistency, staleness and pagination of reads.

use std::time::Duration;

use fabric::model::{Name, Role};
use smartnode_api_types::backend::{One, Page, Query, Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::note_staleness;

use super::Requests;
use crate::cluster::Cluster;

/// A node outside the Raft group serves reads from a cached ledger state, which it refreshes when older than this.
pub const CACHE_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for refreshing the cached ledger.
pub const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

impl Requests {
    /// Brings the local ledger state up to date for a read. A linearizable read waits for all previously acknowledged
    /// writes. For other reads, a node that gets no updates from the leader tries to refresh its cache. If that fails,
    /// the response uses the stale data and reports its age.
    pub async fn prepare_read(&self, read: &Read) -> Result<()> {
        if read.linearizable {
            self.cluster.ledger().linearizable().await?;
        } else if self.cluster.ledger().raft_role() == raft_store::ledger::LedgerRole::Spare {
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, self.cluster.ledger().refresh(CACHE_AGE_MAX)).await;
        }
        note_staleness(self.staleness_ms());
        Ok(())
    }

    /// Fails if the tenant does not exist, so that a wrong name does not produce an empty list. Always succeeds on a
    /// worker, which has no tenant records.
    pub fn check_tenant(&self, tenant: &Name) -> Result<()> {
        let exists = self.cluster.ledger().read(|state| state.tenants.contains_key(tenant));
        if exists || self.cluster.role() == Role::Worker {
            return Ok(());
        }
        Err(Failure::not_found("tenant", tenant))
    }

    pub fn staleness_ms(&self) -> u64 {
        staleness_ms(&self.cluster)
    }

    pub fn read_age(&self) -> ReadAge {
        ReadAge { staleness_ms: self.staleness_ms(), read_at: tokio::time::Instant::now() }
    }

    pub fn single_item<T>(&self, item: T) -> One<T> {
        One { item, staleness_ms: self.staleness_ms(), unreachable: Vec::new() }
    }

    /// Returns the requested page of a list sorted by key.
    pub fn paginate<T>(&self, query: &Query, all: impl Iterator<Item = (String, T)>) -> Page<T> {
        let limit = query.limit.max(1);
        let mut items: Vec<T> =
            all.filter(|(key, _)| query.is_after_cursor(key)).take(limit + 1).map(|(_, item)| item).collect();
        let more = items.len() > limit;
        items.truncate(limit);
        let partial = self.cluster.role() == Role::Worker;
        Page { items, has_more: more, staleness_ms: self.staleness_ms(), unreachable: Vec::new(), partial }
    }
}

/// An upper bound on the staleness of this node's ledger state. If the state has not been up to date since the daemon
/// started, the age of its last entry is used.
pub fn staleness_ms(cluster: &Cluster) -> u64 {
    let since_last_entry = || {
        let last_ms = cluster.ledger().read(|state| state.settings.at_ms);
        let age_ms = if last_ms == 0 { 0 } else { cluster.ledger().stamp_ms().saturating_sub(last_ms) };
        age_ms.max(cluster.started_at().elapsed().as_millis() as u64)
    };
    cluster.ledger().state_age().map_or_else(since_last_entry, |age| age.as_millis() as u64)
}

/// The staleness of records at the time they were read. A request that then waits for other nodes must report this age,
/// not that of the ledger, which may have caught up since.
pub struct ReadAge {
    staleness_ms: u64,
    read_at: tokio::time::Instant,
}

impl ReadAge {
    pub fn ms(&self) -> u64 {
        self.staleness_ms + self.read_at.elapsed().as_millis() as u64
    }
}
