//! The interface between the admin port and the members and tokens of the ledger.

use async_trait::async_trait;
use fabric::ids::TokenId;
use fabric::model::{AccessRole, Name, Subnet};

use super::{One, Page, Query, Read, Result, Write};
use crate::types::{ApiToken, TenantMember};

/// A token to be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewApiToken {
    /// Its tenant; none for the whole cluster.
    pub tenant: Option<Name>,
    /// The member that holds it.
    pub member: Option<Name>,
    /// Its role; none for a member's token.
    pub role: Option<AccessRole>,
    /// What its creator calls it.
    pub name: Option<Name>,
    /// The only services that it is for.
    pub services: Vec<Name>,
    /// The only addresses from which it is accepted.
    pub from: Vec<Subnet>,
    /// Valid this long.
    pub ttl_ms: u64,
}

/// A new token: the only time its secret is seen.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedApiToken {
    /// Its public half.
    pub view: ApiToken,
    /// The whole token.
    pub token: String,
    /// Fingerprint of the cluster's CA, by which clients recognize nodes.
    pub fingerprint: String,
    /// An address at which other hosts reach the node that was asked, without a port.
    pub host: String,
}

/// Members of tenants, and tokens of the admin API, as the admin port uses them.
#[async_trait]
pub trait AccessBackend: Send + Sync {
    /// A tenant's members by name.
    async fn list_members(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<TenantMember>>;
    /// Adds a member, or gives it another role.
    async fn put_member(&self, write: &Write, tenant: &Name, name: &Name, role: AccessRole) -> Result<TenantMember>;
    /// Removes a member and its tokens.
    async fn remove_member(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Tokens by id: those of a tenant, or all that the caller may see.
    async fn list_api_tokens(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<ApiToken>>;
    /// One token.
    async fn api_token(&self, read: &Read, id: TokenId) -> Result<One<ApiToken>>;
    /// Makes a token.
    async fn create_api_token(&self, write: &Write, new: NewApiToken) -> Result<IssuedApiToken>;
    /// Revokes a token.
    async fn revoke_api_token(&self, write: &Write, id: TokenId) -> Result<()>;
}
