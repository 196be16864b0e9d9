//! The resources that the ledger counts per tenant.

use std::ops::{Index, IndexMut};

use fabric::model::Bound;

/// The feature level from which each tenant is limited to a share of the cluster-wide tables, and tenant limits also
/// apply to machines that services create.
pub(super) const SHARES_LEVEL: u32 = 5;

/// A resource that the ledger counts per tenant. The first `Bound::LEDGER_BOUND_COUNT` variants must match those of
/// [`Bound`], in the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Services,
    Networks,
    Addresses,
    Domains,
    Certificates,
    Secrets,
    Images,
    ImageBytes,
    VolumeCount,
    Projects,
    Tenants,
    Processes,
    LedgerBytes,
    /// Like `LedgerBytes`, with a lower minimum per machine. Counts towards the cluster's limit, not the tenant's.
    StoredBytes,
    Machines,
    Members,
    ApiTokens,
    Sinks,
    VpnClients,
    SecretBytes,
    /// Includes deleted volumes that a node still stores.
    VolumeRecords,
    /// Includes apps, and projects that were removed recently.
    Deployments,
    Alerts,
}

const RESOURCE_COUNT: usize = Resource::Alerts as usize + 1;

/// An amount of each counted resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally([u64; RESOURCE_COUNT]);

impl Tally {
    /// The usage that counts towards `bound`. `None` if nodes enforce that bound instead of the ledger.
    pub fn used(&self, bound: Bound) -> Option<u64> {
        self.0[..Bound::LEDGER_BOUND_COUNT].get(bound as usize).copied()
    }

    pub(super) fn plus(self, other: Tally) -> Tally {
        self.combine(other, u64::saturating_add)
    }

    pub(super) fn minus(self, other: Tally) -> Tally {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn times(self, factor: u64) -> Tally {
        self.combine(Tally([factor; RESOURCE_COUNT]), u64::saturating_mul)
    }

    fn combine(mut self, other: Tally, operation: fn(u64, u64) -> u64) -> Tally {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own = operation(*own, other);
        }
        self
    }

    /// One unit of a resource, and nothing else.
    pub(super) fn one(resource: Resource) -> Tally {
        let mut tally = Tally::default();
        tally[resource] = 1;
        tally
    }
}

impl Index<Resource> for Tally {
    type Output = u64;

    fn index(&self, resource: Resource) -> &u64 {
        &self.0[resource as usize]
    }
}

impl IndexMut<Resource> for Tally {
    fn index_mut(&mut self, resource: Resource) -> &mut u64 {
        &mut self.0[resource as usize]
    }
}
