//! Tenant members and admin API tokens.
//!
//! The ledger stores only token hashes. Every replica checks tokens in memory, so a revocation takes effect wherever
//! its entry is applied. A member's token inherits the member's role and is deleted with the member.

use fabric::human::count;
use fabric::limits::{ACCESS_ENTRIES_MAX, ACCESS_ENTRIES_PER_TENANT_MAX, API_TOKEN_SCOPE_ITEMS_MAX, API_TOKEN_TTL_MAX};
use fabric::model::{AccessRole, Name, Subnet};
use fabric::{Code, Digest, Reason, Refusal, TokenId, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::cluster::millis;
use super::resources::Resource;
use super::violation::{Invariant, Violation};
use super::{State, check_name, retain, truncate};
use crate::command::{AccessCommand, ApiTokenSpec, Outcome};
use crate::limits::{PRUNED_PER_ENTRY_MAX, SUBJECT_BYTES_MAX, TOKEN_GRACE};

/// A member of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MemberRecordV1 {
    pub tenant: Name,
    /// Unique among the tenant's members.
    pub name: Name,
    pub role: AccessRole,
    /// When the member was added, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type MemberRecord = MemberRecordV1;

/// A token of the admin API, without its secret.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ApiTokenRecordV1 {
    /// The public part of the token.
    pub id: TokenId,
    pub secret_hash: Digest,
    /// The tenant that the token can access. `None` means the whole cluster.
    pub tenant: Option<Name>,
    /// The member that owns the token. The token has that member's role.
    pub member: Option<Name>,
    /// `None` for a member's token.
    pub role: Option<AccessRole>,
    pub name: Option<Name>,
    /// Restricts the token to these services; empty means unrestricted.
    pub services: Vec<Name>,
    /// Allowed source addresses; empty means any.
    pub allowed_sources: Vec<Subnet>,
    /// The credential that requested the token.
    pub created_by: String,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Unix milliseconds.
    pub expires_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type ApiTokenRecord = ApiTokenRecordV1;

records!(MemberRecordV1 = (567, 1), ApiTokenRecordV1 = (568, 1));

pub(super) fn token_not_found(id: TokenId) -> Refusal {
    Refusal::new(Code::NotFound, reason!(ApiTokenNotFound, id)).field("token", id).hint(reason!(ListApiTokens))
}

fn member_not_found(tenant: &Name, name: &Name) -> Refusal {
    Refusal::new(Code::NotFound, reason!(MemberNotFound, tenant, name)).field("member", name).hint(reason!(ListMembers))
}

fn limit_error(what: &str) -> Refusal {
    let message = reason!(AccessLimit, ACCESS_ENTRIES_PER_TENANT_MAX, what, ACCESS_ENTRIES_MAX);
    Refusal::new(Code::Limit, message).hint(reason!(RemoveUnused))
}

fn check_token_spec(spec: &ApiTokenSpec) -> Result<(), Refusal> {
    let invalid =
        |field: &str, value: String, message: Reason| Err(Refusal::new(Code::Invalid, message).field(field, value));
    if !(1_000..=millis(API_TOKEN_TTL_MAX)).contains(&spec.ttl_ms) {
        return invalid("ttl", format!("{} s", spec.ttl_ms / 1000), reason!(ApiTokenTtl));
    }
    match (spec.role, &spec.member, &spec.tenant) {
        (None, Some(_), Some(_)) => {}
        (Some(role), None, tenant) if role.is_cluster_wide() == tenant.is_none() => {}
        (Some(role), None, _) => {
            let message = reason!(RoleScope);
            return invalid("role", role.to_string(), message);
        }
        (_, member, _) => {
            let member = member.as_ref().map(ToString::to_string).unwrap_or_default();
            return invalid("member", member, reason!(RoleOrMember));
        }
    }
    if !spec.services.is_empty() && !matches!(spec.role, Some(AccessRole::Viewer | AccessRole::Deployer)) {
        let message = reason!(ServiceScopeRole);
        return invalid("services", count(spec.services.len(), "service"), message);
    }
    for (field, items) in [("services", spec.services.len()), ("from", spec.allowed_sources.len())] {
        if items > API_TOKEN_SCOPE_ITEMS_MAX {
            let message = reason!(ApiTokenItemLimit, API_TOKEN_SCOPE_ITEMS_MAX);
            return invalid(field, items.to_string(), message);
        }
    }
    match spec.allowed_sources.iter().all(Subnet::is_valid) {
        true => Ok(()),
        false => invalid("from", String::new(), reason!(InvalidSourceSubnets)),
    }
}

/// Describes a token for the audit log.
fn describe_token(id: TokenId, name: Option<&Name>, member: Option<&Name>) -> String {
    match (name, member) {
        (Some(name), _) => format!("{id} ({name})"),
        (None, Some(member)) => format!("{id} (of {member})"),
        (None, None) => id.to_string(),
    }
}

impl State {
    pub(super) fn apply_access(&mut self, command: &AccessCommand) -> Result<Outcome, Refusal> {
        match command {
            AccessCommand::PutMember { tenant, name, role } => self.put_member(tenant, name, *role),
            AccessCommand::RemoveMember { tenant, name } => {
                self.remove_tenant_member(tenant, name).inspect(|_| self.remove_vpn_clients(tenant, name))
            }
            AccessCommand::CreateToken(spec) => self.create_api_token(spec),
            AccessCommand::RevokeToken { id } => match self.api_tokens.remove(id) {
                Some(_) => Ok(Outcome::Removed),
                None => Err(token_not_found(*id)),
            },
        }
    }

    /// The tenant and object name to record in the audit log.
    pub(super) fn access_subject(&self, command: &AccessCommand) -> (Option<Name>, String) {
        match command {
            AccessCommand::PutMember { tenant, name, .. } | AccessCommand::RemoveMember { tenant, name } => {
                (Some(tenant.clone()), name.to_string())
            }
            AccessCommand::CreateToken(spec) => {
                (spec.tenant.clone(), describe_token(spec.id, spec.name.as_ref(), spec.member.as_ref()))
            }
            AccessCommand::RevokeToken { id } => match self.api_tokens.get(id) {
                Some(token) => (token.tenant.clone(), describe_token(*id, token.name.as_ref(), token.member.as_ref())),
                None => (None, id.to_string()),
            },
        }
    }

    /// The token's current role; `None` if its member was removed, which invalidates the token.
    pub fn role_of(&self, token: &ApiTokenRecord) -> Option<AccessRole> {
        match (&token.tenant, &token.member) {
            (Some(tenant), Some(member)) => Some(self.members.get(&(tenant.clone(), member.clone()))?.role),
            _ => token.role,
        }
    }

    fn put_member(&mut self, tenant: &Name, name: &Name, role: AccessRole) -> Result<Outcome, Refusal> {
        self.tenant_of(tenant)?;
        check_name("name", name)?;
        if role.is_cluster_wide() {
            let message = reason!(InvalidMemberRole);
            return Err(Refusal::new(Code::Invalid, message)
                .field("role", role)
                .hint(reason!(CreateClusterToken, role)));
        }
        let key = (tenant.clone(), name.clone());
        let (now_ms, revision) = (self.now_ms(), self.revision());
        if let Some(existing) = self.members.get_mut(&key) {
            if existing.role != role {
                (existing.role, existing.revision) = (role, revision);
            }
            return Ok(Outcome::Done { revision: existing.revision });
        }
        let tenant_count = || self.members.keys().filter(|(owner, _)| owner == tenant).count();
        if self.members.len() >= ACCESS_ENTRIES_MAX
            || (!self.enforces_shares() && tenant_count() >= ACCESS_ENTRIES_PER_TENANT_MAX)
        {
            return Err(limit_error("members"));
        }
        let record = MemberRecord { tenant: tenant.clone(), name: name.clone(), role, created_ms: now_ms, revision };
        self.members.insert(key, record);
        Ok(Outcome::Done { revision })
    }

    fn remove_tenant_member(&mut self, tenant: &Name, name: &Name) -> Result<Outcome, Refusal> {
        if self.members.remove(&(tenant.clone(), name.clone())).is_none() {
            return Err(member_not_found(tenant, name));
        }
        let keep =
            |token: &ApiTokenRecord| token.tenant.as_ref() != Some(tenant) || token.member.as_ref() != Some(name);
        retain(&mut self.api_tokens, |_, token| keep(token));
        Ok(Outcome::Removed)
    }

    fn create_api_token(&mut self, spec: &ApiTokenSpec) -> Result<Outcome, Refusal> {
        check_token_spec(spec)?;
        for (field, name) in [("name", &spec.name), ("member", &spec.member)] {
            name.as_ref().map_or(Ok(()), |name| check_name(field, name))?;
        }
        if let Some(tenant) = &spec.tenant {
            self.tenant_of(tenant)?;
            if let Some(member) = spec.member.as_ref()
                && !self.members.contains_key(&(tenant.clone(), member.clone()))
            {
                return Err(member_not_found(tenant, member));
            }
            if let Some(service) = spec.services.iter().find(|service| self.service(tenant, service).is_none()) {
                return Err(Refusal::new(Code::NotFound, reason!(TokenServiceNotFound, service))
                    .field("services", service)
                    .hint(reason!(ListTokenServices)));
            }
        }
        if self.api_tokens.contains_key(&spec.id) {
            return Err(Refusal::new(Code::Exists, reason!(ApiTokenExists, spec.id)));
        }
        for id in self.tokens_to_prune(spec.tenant.as_ref())? {
            self.api_tokens.remove(&id);
        }
        let (created_ms, revision) = (self.now_ms(), self.revision());
        let record = ApiTokenRecord {
            id: spec.id,
            secret_hash: spec.secret_hash,
            tenant: spec.tenant.clone(),
            member: spec.member.clone(),
            role: spec.role,
            name: spec.name.clone(),
            services: spec.services.clone(),
            allowed_sources: spec.allowed_sources.clone(),
            created_by: truncate(&spec.created_by, SUBJECT_BYTES_MAX),
            created_ms,
            expires_ms: created_ms.saturating_add(spec.ttl_ms),
            revision,
        };
        self.api_tokens.insert(record.id, record);
        Ok(Outcome::Done { revision })
    }

    /// Returns the expired tokens to remove before a token is added. Fails if a fixed token limit is reached. The
    /// tenant's share of the cluster-wide limit is enforced elsewhere.
    fn tokens_to_prune(&self, tenant: Option<&Name>) -> Result<Vec<TokenId>, Refusal> {
        let mut prunable = self.prunable_api_tokens();
        if let Some(tenant) = tenant.filter(|_| self.enforces_shares()) {
            // A tenant at or above its limit can still replace an expired token, so that logins keep working.
            if self.check_can_add(tenant, Resource::ApiTokens).is_err() {
                let root = self.root_tenant(tenant);
                let mut expired = self.api_tokens.values().filter(|token| token.expires_ms <= self.now_ms());
                let own = expired.find(|token| token.tenant.as_ref().is_some_and(|it| self.is_within(it, &root)));
                prunable.extend(own.map(|token| token.id));
            }
            return Ok(prunable);
        }
        let is_own = |token: &&ApiTokenRecord| token.tenant.as_ref() == tenant && !prunable.contains(&token.id);
        let own = self.api_tokens.values().filter(is_own).count();
        if !self.enforces_shares()
            && (self.api_tokens.len() - prunable.len() >= ACCESS_ENTRIES_MAX || own >= ACCESS_ENTRIES_PER_TENANT_MAX)
        {
            return Err(limit_error("API tokens"));
        }
        // Operator tokens have their own limit. Operators can thus create tokens even if tenants used up the
        // cluster-wide limit under an older version.
        if own >= ACCESS_ENTRIES_PER_TENANT_MAX {
            let message = reason!(OperatorTokenLimit, own + 1, ACCESS_ENTRIES_PER_TENANT_MAX);
            return Err(Refusal::new(Code::Limit, message).hint(reason!(RevokeToken)));
        }
        Ok(prunable)
    }

    /// Tokens that expired at least `TOKEN_GRACE` ago. More recent ones are retained, so that clients get a "token
    /// expired" error.
    fn prunable_api_tokens(&self) -> Vec<TokenId> {
        let now_ms = self.now_ms();
        let is_prunable = |token: &&ApiTokenRecord| token.expires_ms.saturating_add(millis(TOKEN_GRACE)) <= now_ms;
        self.api_tokens.values().filter(is_prunable).take(PRUNED_PER_ENTRY_MAX).map(|token| token.id).collect()
    }

    /// Checks that members and tokens refer only to tenants and members that exist.
    pub(super) fn check_access(&self) -> Result<(), Violation> {
        for ((tenant, name), member) in &self.members {
            if (&member.tenant, &member.name) != (tenant, name) || !self.tenants.contains_key(tenant) {
                return Err(Invariant::Access.violated(format!(
                    "member {name} is stored under the wrong key, or tenant {tenant} does not exist"
                )));
            }
        }
        for (id, token) in &self.api_tokens {
            let has_tenant = token.tenant.as_ref().is_none_or(|tenant| self.tenants.contains_key(tenant));
            if token.id != *id || !has_tenant || self.role_of(token).is_none() {
                return Err(Invariant::Access.violated(format!(
                    "API token {id} is stored under the wrong key, or its tenant or member does not exist"
                )));
            }
        }
        Ok(())
    }
}
