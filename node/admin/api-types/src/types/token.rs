//! Join tokens.

use fabric::limits::{TOKEN_TTL_MAX, TOKEN_USES_MAX};
use serde::{Deserialize, Serialize};

use super::Role;
use crate::backend::views::NewToken;
use crate::failure::Failure;

/// A request to create a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// The role of joining nodes.
    #[serde(default)]
    pub role: Role,
    /// Lifetime.
    #[serde(default = "hour_ms")]
    pub ttl_ms: u64,
    /// Number of nodes that may join.
    #[serde(default = "once")]
    pub uses: u32,
}

fn hour_ms() -> u64 {
    3_600_000
}
fn once() -> u32 {
    1
}

impl CreateToken {
    pub fn validate(self) -> Result<NewToken, Failure> {
        if !(1_000..=TOKEN_TTL_MAX.as_millis() as u64).contains(&self.ttl_ms) {
            let days = TOKEN_TTL_MAX.as_secs() / (24 * 3600);
            return Err(Failure::invalid("ttl_ms", self.ttl_ms, format!("1 second to {days} days")));
        }
        if !(1..=TOKEN_USES_MAX).contains(&self.uses) {
            return Err(Failure::invalid("uses", self.uses, format!("1 to {TOKEN_USES_MAX}")));
        }
        Ok(NewToken { role: self.role.into(), ttl_ms: self.ttl_ms, uses: self.uses })
    }
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Token {
    /// Token id.
    pub id: String,
    /// The role of joining nodes.
    pub role: Role,
    /// When it expires.
    pub expires_ms: u64,
    /// Remaining uses.
    pub uses_left: u32,
    /// Creation time.
    pub created_ms: u64,
}

/// A new token. This is the only response that contains its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = NewTokenAnswer))]
pub struct NewTokenResponse {
    /// The token.
    pub token: String,
    /// The command that joins a node with it.
    pub join: String,
    /// Token id.
    pub id: String,
    /// The role of joining nodes.
    pub role: Role,
    /// When it expires.
    pub expires_ms: u64,
    /// Remaining uses.
    pub uses_left: u32,
}

impl NewTokenResponse {
    /// `token` includes the secret. `peers` are the addresses for the join command.
    pub fn new(Token { id, role, expires_ms, uses_left, .. }: Token, token: String, peers: &[String]) -> Self {
        let join = format!("smartnode join {} --token {token}", peers.join(" "));
        NewTokenResponse { token, join, id, role, expires_ms, uses_left }
    }
}
