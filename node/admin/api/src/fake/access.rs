//! Members and tokens of the fake node.

use smartnode_api_types::freshness::{PendingRevocation, note_revocation};

use super::*;
use crate::types::{ApiToken, TenantMember};

/// The id shared by all tokens that are named after a role, such as `viewer-token`.
pub const ROLE_TOKEN_ID: TokenId = TokenId([9; 8]);

#[derive(Default)]
pub struct Access {
    pub members: BTreeMap<Name, TenantMember>,
    pub tokens: BTreeMap<String, ApiToken>,
    /// Whether the role tokens are revoked, which closes their streams.
    pub revoked: bool,
    /// Creation time of all tenants.
    pub created_ms: u64,
}

pub fn caller_for_token(token: &str, _: Option<IpAddr>) -> Result<Caller> {
    let rights = match token {
        OPERATOR_TOKEN => Rights::Operator,
        TENANT_TOKEN => Rights::Tenant(name("acme")),
        "node-token" => Rights::Node(NodeId([b'2'; 32])),
        _ => {
            let role = token.strip_suffix("-token").and_then(|role| role.parse::<AccessRole>().ok());
            let role = role.ok_or_else(|| Failure::new(Code::Unauthenticated, "unknown token"))?;
            let rights = if role.is_cluster_wide() { Rights::Operator } else { Rights::Tenant(name("acme")) };
            return Ok(Caller { role, token: Some(ROLE_TOKEN_ID), ..Caller::new(format!("token {role}"), rights) });
        }
    };
    Ok(Caller::new(format!("token {token}"), rights))
}

#[async_trait]
impl AccessBackend for Fake {
    async fn list_members(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<TenantMember>> {
        let members = self.state.lock().unwrap().access.members.clone();
        Ok(paginate(members.into_iter().map(|(name, member)| (name.to_string(), member)), query))
    }

    async fn put_member(&self, _: &Write, _: &Name, name: &Name, role: AccessRole) -> Result<TenantMember> {
        let member = TenantMember { name: name.to_string(), role: role.into(), created_ms: 1, revision: 2 };
        self.update_state(|state| drop(state.access.members.insert(name.clone(), member.clone())));
        Ok(member)
    }

    async fn remove_member(&self, _: &Write, _: &Name, name: &Name) -> Result<()> {
        let removed = self.state.lock().unwrap().access.members.remove(name);
        removed.map(drop).ok_or_else(|| Failure::not_found("member", name))
    }

    async fn list_api_tokens(&self, _: &Read, query: &Query, _: Option<&Name>) -> Result<Page<ApiToken>> {
        let tokens = self.state.lock().unwrap().access.tokens.clone();
        Ok(paginate(tokens.into_iter(), query))
    }

    async fn api_token(&self, _: &Read, id: TokenId) -> Result<One<ApiToken>> {
        let found = self.state.lock().unwrap().access.tokens.get(&id.to_string()).cloned();
        found.map(single_item).ok_or_else(|| Failure::not_found("token", id))
    }

    async fn create_api_token(&self, write: &Write, new: NewApiToken) -> Result<IssuedApiToken> {
        let view = ApiToken {
            id: TokenId([7; 8]).to_string(),
            tenant: new.tenant.map(|tenant| tenant.to_string()),
            member: new.member.map(|member| member.to_string()),
            role: new.role.unwrap_or(AccessRole::Viewer).into(),
            name: new.name.map(|name| name.to_string()),
            services: new.services.iter().map(ToString::to_string).collect(),
            from: new.allowed_subnets.iter().map(ToString::to_string).collect(),
            made_by: write.caller.subject.clone(),
            created_ms: 1,
            expires_ms: 1 + new.ttl_ms,
        };
        self.update_state(|state| drop(state.access.tokens.insert(view.id.clone(), view.clone())));
        let (token, fingerprint) = ("snapi1-secret".to_owned(), "ab".repeat(32));
        Ok(IssuedApiToken { view, token, fingerprint, host: "10.0.0.1".into() })
    }

    async fn revoke_api_token(&self, _: &Write, id: TokenId) -> Result<()> {
        self.update_state(|state| drop(state.access.tokens.remove(&id.to_string())));
        note_revocation(PendingRevocation::new(vec!["n3".to_owned()], Some(1_800_000_000_000)));
        Ok(())
    }
}
