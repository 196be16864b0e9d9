//! API tokens and logins.

use fabric::model::{AccessRole, Name, Subnet};

use crate::types::{ApiToken, LoginGrant};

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
