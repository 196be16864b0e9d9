//! Logins with several grants.
//!
//! The ledger holds an ordinary token record for each grant, so every tenant lists, limits and revokes its own. The
//! records of one login share their secret and all but the last byte of their ID. Each request uses one of them.

use fabric::model::{AccessRole, Name};
use fabric::{Digest, TokenId};
use raft_store::command::Grant;
use raft_store::state::{ApiTokenRecord, State};

/// Maximum grants in one login.
const LOGIN_GRANTS_MAX: usize = 64;
/// Released text: `sso NAME (ID)`, which the ledger stores as the creator of a login token.
pub(crate) const CREATOR_PREFIX: &str = "sso ";

/// The ID of the record at `index` in the login that `id` belongs to.
pub(crate) fn record_id(TokenId(mut id): TokenId, index: u8) -> TokenId {
    id[7] = index;
    TokenId(id)
}

/// All records of a token, in grant order. Only login tokens have more than one.
pub(crate) fn records_of(state: &State, id: TokenId, secret_hash: Digest) -> Vec<&ApiTokenRecord> {
    // `blake3::Hash` compares in constant time.
    let expected = blake3::Hash::from_bytes(secret_hash.0);
    let nearby = state.api_tokens.range(record_id(id, 0)..=record_id(id, u8::MAX));
    nearby.map(|(_, record)| record).filter(|record| expected == record.secret_hash.0).collect()
}

/// Identifies the user of a login token, even after a name change at the provider.
pub(crate) fn user_id(record: &ApiTokenRecord) -> Option<&str> {
    record.created_by.strip_prefix(CREATOR_PREFIX)?.rsplit_once(" (")?.1.strip_suffix(')')
}

/// Orders roles by their rights within a tenant.
fn rank(role: AccessRole) -> u8 {
    match role {
        AccessRole::Auditor => 0,
        AccessRole::Viewer => 1,
        AccessRole::Deployer => 2,
        AccessRole::Member => 3,
        AccessRole::Admin => 4,
        AccessRole::Operator => 5,
    }
}

/// Whether a grant for `scope` applies to `tenant`. `None` is the whole cluster.
fn covers(state: &State, scope: Option<&Name>, tenant: Option<&Name>) -> bool {
    scope.is_none_or(|scope| tenant.is_some_and(|tenant| state.is_within(tenant, scope)))
}

/// The record with the highest role in `tenant`, or the first record if none applies there.
pub(crate) fn select_record<'a>(
    state: &State,
    records: &[&'a ApiTokenRecord],
    tenant: Option<&Name>,
) -> Option<&'a ApiTokenRecord> {
    let applicable = records.iter().filter(|record| covers(state, record.tenant.as_ref(), tenant));
    applicable.max_by_key(|record| record.role.map(rank)).or(records.first()).copied()
}

/// The grants of a login: the first match for each tenant, unless a wider grant includes it. The grant for `requested`
/// comes first; without one, the result is empty.
pub(crate) fn login_grants<'a>(state: &State, matching: &[&'a Grant], requested: Option<&Name>) -> Vec<&'a Grant> {
    let mut distinct: Vec<&Grant> = Vec::new();
    for grant in matching {
        if distinct.iter().all(|earlier| earlier.tenant != grant.tenant) {
            distinct.push(grant);
        }
    }
    let includes = |wider: &Grant, grant: &Grant| {
        wider.tenant != grant.tenant
            && rank(wider.role) >= rank(grant.role)
            && covers(state, wider.tenant.as_ref(), grant.tenant.as_ref())
    };
    let mut grants = distinct.clone();
    grants.retain(|grant| !distinct.iter().any(|wider| includes(wider, grant)));
    if requested.is_some() {
        let applicable = (0..grants.len()).filter(|at| covers(state, grants[*at].tenant.as_ref(), requested));
        let Some(best) = applicable.max_by_key(|at| rank(grants[*at].role)) else { return Vec::new() };
        grants.swap(0, best);
    }
    grants.truncate(LOGIN_GRANTS_MAX);
    grants
}

#[cfg(test)]
mod tests {
    use fabric::model::AccessRoleV1::*;
    use fabric::model::{Quota, TenantRecord};

    use super::*;

    /// The roles of a login. Tenant `a` has the subtenant `sub`, and an empty name stands for the cluster.
    fn roles(matching: &[(AccessRole, &str)], requested: &str) -> Vec<AccessRole> {
        let (mut state, name) = (State::default(), "sub".parse::<Name>().unwrap());
        let sub = TenantRecord { name, parent: "a".parse().ok(), quota: Quota::default(), created_ms: 1, revision: 1 };
        state.tenants.insert(sub.name.clone(), sub);
        let grant = |it: &(AccessRole, &str)| Grant { group: "devs".into(), role: it.0, tenant: it.1.parse().ok() };
        let grants: Vec<Grant> = matching.iter().map(grant).collect();
        let grants = login_grants(&state, &grants.iter().collect::<Vec<_>>(), requested.parse().ok().as_ref());
        grants.iter().map(|grant| grant.role).collect()
    }

    #[test]
    fn first_match_applies_in_each_tenant() {
        assert_eq!(roles(&[(Viewer, "a"), (Admin, "a"), (Member, "b")], ""), [Viewer, Member]);
    }

    #[test]
    fn wider_grant_replaces_only_lower_roles() {
        assert_eq!(roles(&[(Viewer, "sub"), (Admin, "a")], ""), [Admin]);
        assert_eq!(roles(&[(Admin, "a"), (Operator, "")], ""), [Operator]);
        assert_eq!(roles(&[(Auditor, ""), (Viewer, "a"), (Admin, "sub")], ""), [Auditor, Viewer, Admin]);
    }

    #[test]
    fn requested_tenant_comes_first_and_needs_a_grant() {
        assert_eq!(roles(&[(Member, "b"), (Viewer, "a")], "sub"), [Viewer, Member]);
        assert!(roles(&[(Member, "sub")], "a").is_empty());
    }
}
