//! Bounds the memory that large values occupy on a node.
//!
//! A task reserves a value's size before it loads or receives the value. Reservations are granted in order of arrival.
//! Each [`Purpose`] has its own budget, and a holder waits only for purposes that are declared after its own, so
//! reservations cannot deadlock.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{SMALL_VALUE_BYTES_MAX, VALUE_BYTES_MAX};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Backups, restores, drills, and syncs that this site starts.
    Background,
    /// Messages from another site.
    Site,
    /// Reads and writes of apps and API clients.
    Request,
    /// Messages from another replica.
    Replication,
}

impl Purpose {
    pub(crate) const ALL: [Purpose; 4] = [Purpose::Background, Purpose::Site, Purpose::Request, Purpose::Replication];

    /// How many values of the maximum size fit in the node's budget.
    fn node_values(self) -> usize {
        if self == Purpose::Request { 5 } else { 2 }
    }

    /// How many of them one tenant may use.
    fn tenant_values(self) -> usize {
        match self {
            Purpose::Background | Purpose::Site => 1,
            Purpose::Request | Purpose::Replication => 2,
        }
    }
}

pub(crate) struct Budget {
    purpose: Purpose,
    node: Arc<Semaphore>,
    tenants: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl Budget {
    pub(crate) fn new(purpose: Purpose) -> Self {
        let node = Arc::new(Semaphore::new(purpose.node_values() * VALUE_BYTES_MAX));
        Budget { purpose, node, tenants: Mutex::default() }
    }

    pub(crate) fn account(&self, owner: String) -> Account {
        let mut tenants = self.tenants.lock();
        let tenant = tenants.get(&owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            tenants.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(self.purpose.tenant_values() * VALUE_BYTES_MAX));
            tenants.insert(owner, Arc::downgrade(&semaphore));
            semaphore
        });
        Account { node: self.node.clone(), tenant }
    }
}

/// A tenant's share of a budget.
#[derive(Debug, Clone)]
pub struct Account {
    node: Arc<Semaphore>,
    tenant: Arc<Semaphore>,
}

impl Account {
    /// An account with a budget of its own.
    pub fn standalone() -> Self {
        Budget::new(Purpose::Request).account(String::new())
    }

    /// A reservation that covers only small values.
    pub fn reservation(&self) -> Reservation {
        Reservation { account: self.clone(), permits: Arc::default() }
    }

    /// Waits until a value of this size fits.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let reservation = self.reservation();
        reservation.ensure(bytes).await;
        reservation
    }
}

/// Memory for one value. Clones share it, and the last one releases it.
#[derive(Debug, Clone)]
pub struct Reservation {
    account: Account,
    permits: Arc<Mutex<Vec<OwnedSemaphorePermit>>>,
}

impl Reservation {
    /// The largest value that this reservation covers.
    pub fn bytes_max(&self) -> usize {
        self.permits.lock().first().map_or(SMALL_VALUE_BYTES_MAX, OwnedSemaphorePermit::num_permits)
    }

    /// Waits until the reservation covers a value of this size. Releases a smaller one first.
    pub async fn ensure(&self, bytes: usize) {
        let bytes = bytes.min(VALUE_BYTES_MAX);
        if bytes <= self.bytes_max() {
            return;
        }
        self.permits.lock().clear();
        let mut permits = Vec::new();
        for semaphore in [&self.account.tenant, &self.account.node] {
            // The semaphores are never closed.
            permits.extend(semaphore.clone().acquire_many_owned(bytes as u32).await.ok());
        }
        *self.permits.lock() = permits;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn try_reserve(account: &Account, bytes: usize) -> Option<Reservation> {
        tokio::time::timeout(Duration::from_secs(1), account.reserve(bytes)).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_at_its_share_blocks_only_its_own_large_values() {
        let budget = Budget::new(Purpose::Request);
        let account = |tenant: &str| budget.account(tenant.to_owned());
        let mut held = Vec::new();
        for tenant in ["a", "a", "b", "b"] {
            held.push(try_reserve(&account(tenant), VALUE_BYTES_MAX).await.unwrap());
        }
        assert!(try_reserve(&account("a"), SMALL_VALUE_BYTES_MAX + 1).await.is_none());
        assert!(try_reserve(&account("a"), SMALL_VALUE_BYTES_MAX).await.is_some());
        held.push(try_reserve(&account("c"), VALUE_BYTES_MAX).await.unwrap());
        assert!(try_reserve(&account("d"), SMALL_VALUE_BYTES_MAX + 1).await.is_none(), "the node's budget is used");
        held.remove(0);
        assert_eq!(try_reserve(&account("a"), 3 << 20).await.unwrap().bytes_max(), 3 << 20);
    }
}
