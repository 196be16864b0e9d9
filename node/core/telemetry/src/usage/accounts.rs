//! Accounts name the tenant of a stored bill line in a way that outlasts the tenant.
//!
//! An account is the path from the top-level tenant, with each tenant's creation time: `acme@17/shop@42`. Reports map
//! it to the tenants that exist now, so deleting or recreating a tenant rewrites no stored line.

use fabric::model::{BilledKind, Name, UsageRecord};
use raft_store::state::{BillKey, State, billing_month};

pub(super) fn account_of(state: &State, tenant: &Name) -> String {
    let Some(record) = state.tenants.get(tenant) else { return tenant.to_string() };
    let parent = record.parent.as_ref().map(|parent| account_of(state, parent) + "/").unwrap_or_default();
    format!("{parent}{tenant}@{}", record.created_ms)
}

/// The stored line that a record is added to.
pub(super) fn stored_key(state: &State, record: &UsageRecord, now_ms: u64) -> BillKey {
    let exists = state.tenants.get(&record.tenant).is_some_and(|tenant| tenant.created_ms <= record.since_ms);
    // A name without a creation time matches no tenant.
    let tenant = match state.metering.payers.get(&record.tenant) {
        _ if exists => account_of(state, &record.tenant),
        Some((payer, _)) => format!("{}/{}", account_of(state, payer), record.tenant),
        None => record.tenant.to_string(),
    };
    BillKey { month: billing_month(record.hour, now_ms), tenant, kind: record.kind, name: record.name.clone() }
}

/// The stored form of a line that the ledger holds.
pub(super) fn from_ledger(state: &State, key: &BillKey) -> BillKey {
    let tenant = key.tenant.parse::<Name>().map_or_else(|_| key.tenant.clone(), |name| account_of(state, &name));
    BillKey { tenant, ..key.clone() }
}

/// The line of a report for a stored line. A deleted tenant's usage goes to its nearest ancestor that still exists.
pub(super) fn billed_key(state: &State, mut key: BillKey) -> BillKey {
    let account = std::mem::take(&mut key.tenant);
    let mut segments = account.rsplit('/').peekable();
    while let Some(segment) = segments.next() {
        let (name, created_ms) = segment.split_once('@').unwrap_or((segment, ""));
        let is_deleted = |name: Name| state.tenants.get(&name).is_none_or(|it| created_ms.parse() != Ok(it.created_ms));
        // Labels such as `(others)` are not names, and stay as they are.
        if !name.parse().is_ok_and(is_deleted) {
            return BillKey { tenant: name.to_owned(), ..key };
        }
        match segments.peek() {
            Some(_) => key.name = format!("{name}/{}", key.name),
            None => key.tenant = format!("{name} (deleted)"),
        }
    }
    key
}

/// The tenant under which a report lists an account.
pub(super) fn billed_tenant(state: &State, account: String) -> String {
    billed_key(state, BillKey { month: 0, tenant: account, kind: BilledKind::Machine, name: String::new() }).tenant
}
