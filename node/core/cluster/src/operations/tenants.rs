//! Detaches operations from deleted tenants, so that a new tenant with the same name cannot see them.

use std::fmt;

use fabric::model::Name;
use raft_store::ledger::Ledger;

use super::Operations;

/// Looks up when tenants were created.
pub(super) struct TenantLookup(Ledger);

impl fmt::Debug for TenantLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tenants")
    }
}

impl TenantLookup {
    fn created_ms(&self, tenant: &Name) -> Option<u64> {
        self.0.read(|state| state.tenants.get(tenant).map(|tenant| tenant.created_ms))
    }
}

/// Distinguishes successive tenants with the same name by ledger timestamps.
#[derive(Debug, Clone, Copy)]
pub(super) enum TenantIncarnation {
    CreatedAt(u64),
    /// The operation's start time. Used instead of the creation time if the tenant had not reached the local replica
    /// yet.
    ExistedAt(u64),
}

impl TenantIncarnation {
    /// Whether this tenant has been deleted. `current` is the creation time of the tenant that now has its name, if
    /// any.
    fn is_deleted(self, current: Option<u64>) -> bool {
        match self {
            TenantIncarnation::CreatedAt(stamp) => current != Some(stamp),
            TenantIncarnation::ExistedAt(stamp) => current > Some(stamp),
        }
    }
}

impl Operations {
    /// Sets the ledger that is used to detect when an operation's tenant has been deleted.
    pub fn track_tenants(&self, ledger: Ledger) {
        self.tenants.get_or_init(|| TenantLookup(ledger));
    }

    pub(super) fn incarnation(&self, tenant: Option<&Name>) -> Option<TenantIncarnation> {
        let tenants = self.tenants.get()?;
        let created = tenants.created_ms(tenant?);
        Some(created.map_or_else(|| TenantIncarnation::ExistedAt(tenants.0.stamp_ms()), TenantIncarnation::CreatedAt))
    }

    /// Removes the tenant and idempotency key from operations whose tenant was deleted, so that no tenant can read or
    /// replay them.
    pub(super) fn detach_deleted_tenants(&self) {
        let Some(tenants) = self.tenants.get() else { return };
        // Release the registry lock before reading the ledger. Other callers lock the ledger first, so holding both
        // could deadlock.
        let mut bound: Vec<_> = self
            .entries
            .lock()
            .values()
            .filter_map(|entry| Some((entry.view.id, entry.view.tenant.clone()?, entry.incarnation?)))
            .collect();
        bound.retain(|(_, tenant, incarnation)| incarnation.is_deleted(tenants.created_ms(tenant)));
        let mut entries = self.entries.lock();
        for (id, ..) in bound {
            if let Some(entry) = entries.get_mut(&id)
                && let Some(tenant) = entry.view.tenant.take()
            {
                entry.view.subject = format!("{tenant}/{}", entry.view.subject);
                entry.request = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lagging_replica_is_not_mistaken_for_a_deletion() {
        let deleted = |incarnation: TenantIncarnation| [None, Some(5), Some(9)].map(|now| incarnation.is_deleted(now));
        assert_eq!(deleted(TenantIncarnation::CreatedAt(5)), [true, false, true]);
        assert_eq!(deleted(TenantIncarnation::ExistedAt(7)), [false, false, true]);
    }
}
