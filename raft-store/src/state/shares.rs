//! Enforces tenant limits, and each top-level tenant's share of the cluster-wide tables.
//!
//! Only increases are rejected, so a tenant above a limit keeps its existing resources.

use fabric::limits::{
    ACCESS_ENTRIES_MAX, ACCESS_ENTRIES_PER_TENANT_MAX, IMAGES_MAX, MACHINES_MAX, NETWORKS_MAX, TENANTS_MAX,
};
use fabric::model::{Bound, Name};
use fabric::{Code, Refusal, reason};

use super::resources::{Resource, SHARES_LEVEL, Tally};
use super::{State, units};
use crate::command::Actor;

/// A cluster-wide table that tenants share.
#[derive(Debug, Clone, Copy)]
pub(super) struct SharedTable {
    pub resource: Resource,
    /// Plural noun for messages.
    pub noun: &'static str,
    /// The capacity available to all tenants combined. The rest is reserved for operators.
    pub pool: u64,
}

/// Reserves a tenth of `capacity` for operators.
const fn table(resource: Resource, noun: &'static str, capacity: usize) -> SharedTable {
    SharedTable { resource, noun, pool: (capacity - capacity / 10) as u64 }
}

/// The feature level from which one tenant's share fits 50,000 machines, as many volumes, and 5,000 services.
const LARGE_TABLES_LEVEL: u32 = 5;
/// Total size of tenant records above which tenant tokens may only delete.
const LEDGER_POOL_BYTES: u64 = 512 << 20;
/// Total size above which operators, too, may only delete. Stays below the 1 GiB snapshot that a new voter accepts.
const LEDGER_BYTES_MAX: u64 = 768 << 20;

/// Tables not listed here are bounded only by the ledger's size. Changing any of these capacities requires a new
/// feature level.
pub(super) const SHARED_TABLES: [SharedTable; 16] = [
    table(Resource::Machines, "machines", MACHINES_MAX),
    table(Resource::Services, "services", super::services::SERVICES_MAX),
    table(Resource::Networks, "networks", NETWORKS_MAX),
    table(Resource::Certificates, "certificates", super::certificates::CERTIFICATES_MAX),
    table(Resource::Secrets, "secrets", super::secrets::SECRETS_MAX),
    table(Resource::SecretBytes, "secret storage", super::secrets::TOTAL_BYTES_MAX),
    table(Resource::Images, "images", IMAGES_MAX),
    table(Resource::VolumeRecords, "volumes and snapshots", super::volumes::VOLUMES_MAX),
    table(Resource::Deployments, "projects and apps", super::deployments::DEPLOYMENTS_MAX),
    table(Resource::Tenants, "tenants", TENANTS_MAX),
    table(Resource::Members, "members", ACCESS_ENTRIES_MAX),
    table(Resource::ApiTokens, "API tokens", ACCESS_ENTRIES_MAX),
    table(Resource::Sinks, "sinks", super::SINKS_MAX),
    table(Resource::VpnClients, "VPN clients", super::VPN_CLIENTS_MAX),
    table(Resource::Alerts, "alerts", super::ALERTS_MAX),
    SharedTable { resource: Resource::StoredBytes, noun: "ledger space", pool: LEDGER_POOL_BYTES },
];

/// A tenant's share: half of the pool space that other tenants do not use, so that one tenant can never fill it.
pub(super) fn share_of(pool: u64, others: u64) -> u64 {
    pool.saturating_sub(others) / 2
}

/// The usage of a tenant and its sub-tenants before and after a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Growth {
    pub before: Tally,
    pub after: Tally,
}

fn format_amount(value: u64, is_bytes: bool, round_up: bool) -> String {
    if is_bytes { units::bytes(value, round_up) } else { value.to_string() }
}

impl State {
    pub(super) fn has_large_tables(&self) -> bool {
        self.settings.feature_level >= LARGE_TABLES_LEVEL
    }

    pub(super) fn enforces_shares(&self) -> bool {
        self.settings.feature_level >= SHARES_LEVEL
    }

    /// Checks a change against the limits of a tenant and its ancestors, and against the top-level tenant's shares.
    /// `token_tenant` is the tenant of the requesting token, or `None` for an operator.
    pub(super) fn check_limits(
        &self,
        tenant: &Name,
        token_tenant: Option<&Name>,
        growth_of: &dyn Fn(&Name) -> Growth,
    ) -> Result<(), Refusal> {
        let lineage = self.self_and_ancestors(tenant);
        for name in &lineage {
            let by_token = token_tenant.is_some_and(|token_tenant| self.is_within(name, token_tenant));
            self.check_own_limits(name, growth_of(name), by_token)?;
        }
        let Some(root) = lineage.last().filter(|_| self.enforces_shares()) else { return Ok(()) };
        let growth = growth_of(root);
        // Shares apply to API tokens and certificates even without a tenant token: nodes create them with operator
        // rights, but on a tenant's behalf.
        let applies = |table: &&SharedTable| {
            token_tenant.is_some() || matches!(table.resource, Resource::ApiTokens | Resource::Certificates)
        };
        for table in SHARED_TABLES.iter().filter(|table| growth.after[table.resource] > growth.before[table.resource]) {
            check_access_limit(root, table, growth.after[table.resource])?;
            if applies(&table) {
                self.check_share(root, table, growth.after[table.resource])?;
            }
        }
        Ok(())
    }

    fn check_own_limits(&self, tenant: &Name, growth: Growth, by_token: bool) -> Result<(), Refusal> {
        for (bound, name, _) in Bound::ALL {
            let Some(used) = growth.after.used(bound).filter(|used| Some(*used) > growth.before.used(bound)) else {
                continue;
            };
            let Some(limit) = self.limit_of(tenant, bound, by_token).filter(|limit| used > *limit) else { continue };
            // Round the usage up and the limit down, so that the message never shows two equal numbers.
            let used = format_amount(used, bound.is_in_bytes(), true);
            let limit = format_amount(limit, bound.is_in_bytes(), !self.enforces_shares());
            let message = reason!(TenantLimit, tenant, used, limit, name);
            let hint = reason!(RaiseLimit, name);
            return Err(Refusal::new(Code::Quota, message).field(name, used).hint(hint));
        }
        Ok(())
    }

    fn check_share(&self, root: &Name, table: &SharedTable, used: u64) -> Result<(), Refusal> {
        let SharedTable { resource, noun, pool } = *table;
        let share = share_of(pool, self.index.totals[resource].saturating_sub(self.tally(root)[resource]));
        if used <= share {
            return Ok(());
        }
        let is_bytes = matches!(resource, Resource::StoredBytes | Resource::SecretBytes);
        let (used, share) = (format_amount(used, is_bytes, true), format_amount(share, is_bytes, false));
        let message = reason!(TenantShare, root, noun, used, share);
        Err(Refusal::new(Code::Limit, message).hint(reason!(DeleteOrContactOperator)))
    }

    /// Checks that a tenant's share of one table has space for another record.
    pub(super) fn check_can_add(&self, tenant: &Name, resource: Resource) -> Result<(), Refusal> {
        let Some(table) = SHARED_TABLES.iter().find(|table| table.resource == resource) else { return Ok(()) };
        let root = self.root_tenant(tenant);
        let used = self.tally(&root)[resource] + 1;
        check_access_limit(&root, table, used)?;
        self.check_share(&root, table, used)
    }

    /// Returns a filter for new alerts. Called with each alert's tenant, it returns false once that tenant's share is
    /// full. `stored` has the tenant of each open alert that is not in the ledger.
    pub fn alert_filter(&self, stored: &[&Name]) -> impl FnMut(Option<&Name>) -> bool + use<> {
        let mut state = self.clone();
        for tenant in stored {
            state.adjust_tallies(state.self_and_ancestors(tenant), Tally::one(Resource::Alerts), Tally::plus);
        }
        move |tenant| {
            let Some(tenant) = tenant else { return true };
            let fits = state.check_can_add(tenant, Resource::Alerts).is_ok();
            if fits {
                state.adjust_tallies(state.self_and_ancestors(tenant), Tally::one(Resource::Alerts), Tally::plus);
            }
            fits
        }
    }

    pub(super) fn check_ledger_size(&self, actor: &Actor) -> Result<(), Refusal> {
        let resource = if self.has_large_tables() { Resource::StoredBytes } else { Resource::LedgerBytes };
        let used = self.index.totals[resource];
        let limit = if actor.tenant.is_some() { LEDGER_POOL_BYTES } else { LEDGER_BYTES_MAX };
        if used < limit {
            return Ok(());
        }
        let size = match self.enforces_shares() {
            true => format!(" ({} of {})", units::bytes(used, true), units::bytes(limit, false)),
            false => String::new(),
        };
        Err(Refusal::new(Code::Limit, reason!(LedgerFull, size)).hint(reason!(DeleteUnusedResources)))
    }
}

/// Checks the fixed limit on a top-level tenant's members and API tokens.
fn check_access_limit(root: &Name, table: &SharedTable, used: u64) -> Result<(), Refusal> {
    let hint = match table.resource {
        _ if used <= ACCESS_ENTRIES_PER_TENANT_MAX as u64 => return Ok(()),
        Resource::Members => reason!(RemoveMember),
        Resource::ApiTokens => reason!(RevokeToken),
        _ => return Ok(()),
    };
    let noun = table.noun;
    let message = reason!(TenantAccessLimit, noun, root, used, ACCESS_ENTRIES_PER_TENANT_MAX);
    Err(Refusal::new(Code::Limit, message).hint(hint))
}
