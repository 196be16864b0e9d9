//! Requests about the members of tenants and the tokens of the admin API.
//!
//! The node that receives a request checks the role of its caller. The ledger checks the tenant, and that nobody with the
//! rights of a tenant gives rights to the whole cluster.

use fabric::ids::{Digest, TokenId};
use fabric::model::{AccessRole, Name, Subnet};
use rkyv::{Archive, Deserialize, Serialize};

/// A token to be created.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ApiTokenSpecV1 {
    /// Drawn by the caller.
    pub id: TokenId,
    /// Hash of its secret; the secret itself is never stored.
    pub secret_hash: Digest,
    /// The tenant to which it gives access; none for the whole cluster.
    pub tenant: Option<Name>,
    /// The member of the tenant that holds it. Its role is then that of the member.
    pub member: Option<Name>,
    /// Its role; none for a member's token.
    pub role: Option<AccessRole>,
    /// What its creator calls it.
    pub name: Option<Name>,
    /// The only services that it is for; empty when it is for everything.
    pub services: Vec<Name>,
    /// The only addresses from which it is accepted; empty when it is accepted from anywhere.
    pub from: Vec<Subnet>,
    /// Lifetime, milliseconds.
    pub ttl_ms: u64,
    /// The credential that asked for it.
    pub created_by: String,
}
/// Current version of such an order.
pub type ApiTokenSpec = ApiTokenSpecV1;

/// A request about members and tokens.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AccessCommandV1 {
    /// Adds a member to a tenant, or gives a member another role.
    PutMember {
        /// The tenant.
        tenant: Name,
        /// Unique among the tenant's members.
        name: Name,
        /// The role in the tenant.
        role: AccessRole,
    },
    /// Removes a member, with all tokens of that member.
    RemoveMember {
        /// The tenant.
        tenant: Name,
        /// The member.
        name: Name,
    },
    /// Creates a token.
    CreateToken(ApiTokenSpec),
    /// Revokes a token.
    RevokeToken {
        /// The token.
        id: TokenId,
    },
}
/// Current version of what is asked.
pub type AccessCommand = AccessCommandV1;

impl AccessCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match self {
            AccessCommandV1::PutMember { .. } => "put-member",
            AccessCommandV1::RemoveMember { .. } => "remove-member",
            AccessCommandV1::CreateToken(_) => "create-api-token",
            AccessCommandV1::RevokeToken { .. } => "revoke-api-token",
        }
    }

    /// The object of the request, for the audit. The id of a new token is left out, since a repeated request draws
    /// another one.
    pub fn audit_target(&self) -> String {
        match self {
            AccessCommandV1::PutMember { tenant, name, .. } | AccessCommandV1::RemoveMember { tenant, name } => {
                format!("{tenant}/{name}")
            }
            AccessCommandV1::CreateToken(token) => token.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
            AccessCommandV1::RevokeToken { id } => id.to_string(),
        }
    }
}
