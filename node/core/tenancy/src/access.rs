//! Admin API for members and API tokens.

use std::net::IpAddr;

use fabric::model::{AccessRole, Name};
use fabric::{ApiToken, TokenId, random_bytes};
use raft_store::command::{AccessCommand, ApiTokenSpec, Command, Outcome};
use raft_store::state::{ApiTokenRecord, MemberRecord, State};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{self, TenantMember};
use smartnode_cluster::token_already_issued;

use crate::handle::Tenancy;
use crate::login_tokens::records_of;
use crate::revocation;

fn member_view(member: &MemberRecord) -> TenantMember {
    TenantMember {
        name: member.name.to_string(),
        role: member.role.into(),
        created_ms: member.created_ms,
        revision: member.revision,
    }
}

fn token_view(record: &ApiTokenRecord, role: AccessRole) -> types::ApiToken {
    let text = |name: &Option<Name>| name.as_ref().map(ToString::to_string);
    types::ApiToken {
        id: record.id.to_string(),
        tenant: text(&record.tenant),
        member: text(&record.member),
        role: role.into(),
        name: text(&record.name),
        services: record.services.iter().map(ToString::to_string).collect(),
        from: record.allowed_sources.iter().map(ToString::to_string).collect(),
        made_by: record.created_by.clone(),
        created_ms: record.created_ms,
        expires_ms: record.expires_ms,
    }
}

/// The record that the ledger would create for a token.
pub(crate) fn token_record(spec: ApiTokenSpec, now_ms: u64) -> ApiTokenRecord {
    ApiTokenRecord {
        id: spec.id,
        secret_hash: spec.secret_hash,
        tenant: spec.tenant,
        member: spec.member,
        role: spec.role,
        name: spec.name,
        services: spec.services,
        allowed_sources: spec.allowed_sources,
        created_by: spec.created_by,
        created_ms: now_ms,
        expires_ms: now_ms + spec.ttl_ms,
        revision: 0,
    }
}

/// Whether a caller may see a token.
fn may_see(state: &State, caller: &Caller, token: &ApiTokenRecord) -> bool {
    match (&caller.rights, &token.tenant) {
        (Rights::Operator, _) => true,
        (Rights::Tenant(root), Some(tenant)) => state.is_within(tenant, root),
        _ => false,
    }
}

impl Tenancy {
    /// This node's advertised address, formatted for a URL.
    fn url_host(&self) -> String {
        match self.cluster.advertise().current().ip() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        }
    }

    pub(crate) async fn write_access(&self, write: &Write, command: AccessCommand) -> Result<Outcome> {
        self.requests.write(write, Command::Access(Box::new(command))).await
    }

    async fn write_revocation(&self, write: &Write, command: AccessCommand) -> Result<Outcome> {
        revocation::write_and_confirm(&self.requests, write, Command::Access(Box::new(command))).await
    }
}

impl Tenancy {
    /// Lists a tenant's members, sorted by name.
    pub async fn list_members(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<TenantMember>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let members: Vec<TenantMember> = self.cluster.ledger().read(|state| {
            let remaining = raft_store::state::entries_after(&state.members, tenant, query.cursor());
            remaining.take(query.limit + 1).map(member_view).collect()
        });
        Ok(self.requests.paginate(query, members.into_iter().map(|member| (member.name.clone(), member))))
    }

    /// Adds a member, or gives it another role.
    pub async fn put_member(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        role: AccessRole,
    ) -> Result<TenantMember> {
        let key = (tenant.clone(), name.clone());
        let old_role = self.cluster.ledger().read(|state| state.members.get(&key).map(|member| member.role));
        let command = AccessCommand::PutMember { tenant: tenant.clone(), name: name.clone(), role };
        let outcome = if old_role.is_some_and(|old_role| old_role != role) {
            self.write_revocation(write, command).await?
        } else {
            self.write_access(write, command).await?
        };
        let found = self.cluster.ledger().read(|state| state.members.get(&key).cloned());
        let found = found.map(|record| member_view(&self.cluster.ledger().as_written(&outcome, record)));
        let created_ms = self.cluster.ledger().now_ms();
        // A dry run does not change the ledger, so the member may be missing or still have its old role.
        let new = TenantMember { name: name.to_string(), role: role.into(), created_ms, revision: 0 };
        Ok(TenantMember { role: role.into(), ..found.unwrap_or(new) })
    }

    /// Removes a member and its tokens.
    pub async fn remove_member(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let command = AccessCommand::RemoveMember { tenant: tenant.clone(), name: name.clone() };
        self.write_revocation(write, command).await.map(drop)
    }

    /// Lists a tenant's tokens or, without `tenant`, all tokens that the caller may see. Sorted by id.
    pub async fn list_api_tokens(
        &self,
        read: &Read,
        query: &Query,
        tenant: Option<&Name>,
    ) -> Result<Page<types::ApiToken>> {
        self.requests.prepare_read(read).await?;
        tenant.map_or(Ok(()), |tenant| self.requests.check_tenant(tenant))?;
        let now_ms = self.cluster.ledger().now_ms();
        let live: Vec<types::ApiToken> = self.cluster.ledger().read(|state| {
            let is_listed = |token: &&ApiTokenRecord| {
                token.expires_ms > now_ms
                    && (tenant.is_none() || token.tenant.as_ref() == tenant)
                    && may_see(state, &read.caller, token)
            };
            let tokens = state.api_tokens.values().filter(is_listed);
            tokens.filter_map(|token| Some(token_view(token, state.role_of(token)?))).collect()
        });
        Ok(self.requests.paginate(query, live.into_iter().map(|token| (token.id.clone(), token))))
    }

    pub async fn api_token(&self, read: &Read, id: TokenId) -> Result<One<types::ApiToken>> {
        self.requests.prepare_read(read).await?;
        let found = self.cluster.ledger().read(|state| {
            let record = state.api_tokens.get(&id).filter(|record| may_see(state, &read.caller, record))?;
            Some(token_view(record, state.role_of(record)?))
        });
        found.map(|token| self.requests.single_item(token)).ok_or_else(|| Failure::not_found("token", id))
    }

    pub async fn create_api_token(&self, write: &Write, new: NewApiToken) -> Result<IssuedApiToken> {
        let entropy = &*self.cluster.seams().entropy;
        let fingerprint = self.requests.newest_ca()?.to_string();
        let token = ApiToken::new(TokenId(random_bytes(entropy)), random_bytes(entropy), self.cluster.id());
        let spec = ApiTokenSpec {
            id: token.id,
            secret_hash: token.secret_hash(),
            tenant: new.tenant,
            member: new.member,
            role: new.role,
            name: new.name,
            services: new.services,
            allowed_sources: new.allowed_subnets,
            ttl_ms: new.ttl_ms,
            created_by: write.caller.subject.clone(),
        };
        let command = Command::Access(Box::new(AccessCommand::CreateToken(spec.clone())));
        let applied = self.requests.write_with_index(write, command).await?;
        let is_recorded = self.cluster.ledger().read(|state| state.api_tokens.contains_key(&token.id));
        // A retry with the same idempotency key returns the first request's outcome. In that case the token generated
        // above was never recorded.
        if !is_recorded && applied.outcome != (Outcome::Done { revision: applied.index }) {
            return Err(token_already_issued().into());
        }
        // Fall back to a locally built record: a dry run creates none, and after a real write the record may not have
        // reached this node yet.
        let expected = token_record(spec, self.cluster.ledger().now_ms());
        let view = self.cluster.ledger().read(|state| {
            let record = state.api_tokens.get(&token.id).unwrap_or(&expected);
            token_view(record, state.role_of(record).unwrap_or(AccessRole::Viewer))
        });
        Ok(IssuedApiToken { view, token: token.to_string(), fingerprint, host: self.url_host() })
    }

    pub async fn revoke_api_token(&self, write: &Write, id: TokenId) -> Result<()> {
        // Also revoke the login's other grants that the caller manages. The named record is last, so that a retry
        // finds the rest.
        let others: Vec<TokenId> = self.cluster.ledger().read(|state| {
            let Some(named) = state.api_tokens.get(&id) else { return Vec::new() };
            let records = records_of(state, id, named.secret_hash).into_iter();
            records.filter(|it| it.id != id && may_see(state, &write.caller, it)).map(|it| it.id).collect()
        });
        let unkeyed = Write { idempotency: None, ..write.clone() };
        for id in others {
            self.write_access(&unkeyed, AccessCommand::RevokeToken { id }).await?;
        }
        self.write_revocation(write, AccessCommand::RevokeToken { id }).await.map(drop)
    }
}
