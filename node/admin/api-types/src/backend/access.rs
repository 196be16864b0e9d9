//! Backend trait for tenant members and API tokens.

use async_trait::async_trait;
use fabric::TokenId;
use fabric::model::{AccessRole, Name, Subnet};

use super::{One, Page, Query, Read, Result, Write};
use crate::types::{ApiToken, LoginGrant, TenantMember};

#[derive(Debug)]
pub struct SsoLogin {
    pub user_id: String,
    pub grants: Vec<LoginGrant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewApiToken {
    /// `None` for a cluster-wide token.
    pub tenant: Option<Name>,
    /// The member who holds the token.
    pub member: Option<Name>,
    /// `None` for a member's token.
    pub role: Option<AccessRole>,
    /// A label chosen by the creator.
    pub name: Option<Name>,
    /// Restricts the token to these services.
    pub services: Vec<Name>,
    /// Restricts the token to these client addresses.
    pub allowed_subnets: Vec<Subnet>,
    pub ttl_ms: u64,
}

/// A newly created token. This is the only time that its secret is available.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedApiToken {
    /// The token's metadata.
    pub view: ApiToken,
    /// The full token, including its secret.
    pub token: String,
    /// Fingerprint of the cluster's CA, by which clients recognize nodes.
    pub fingerprint: String,
    /// The responding node's advertised address, without a port.
    pub host: String,
}

/// Tenant members and API tokens.
#[async_trait]
pub trait AccessBackend: Send + Sync {
    /// Lists a tenant's members, sorted by name.
    async fn list_members(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<TenantMember>>;
    /// Adds a member, or gives it another role.
    async fn put_member(&self, write: &Write, tenant: &Name, name: &Name, role: AccessRole) -> Result<TenantMember>;
    /// Removes a member and its tokens.
    async fn remove_member(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Lists a tenant's tokens or, without `tenant`, all tokens that the caller may see. Sorted by id.
    async fn list_api_tokens(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<ApiToken>>;
    async fn api_token(&self, read: &Read, id: TokenId) -> Result<One<ApiToken>>;
    async fn create_api_token(&self, write: &Write, new: NewApiToken) -> Result<IssuedApiToken>;
    async fn revoke_api_token(&self, write: &Write, id: TokenId) -> Result<()>;
}
