//! Browser sessions.

use serde::{Deserialize, Serialize};

/// A one-time code that starts a session with its creator's permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionCode {
    /// The code. Send it as a bearer token to `POST /v1/session` on this node.
    pub code: String,
    /// Lifetime in milliseconds.
    pub ttl_ms: u64,
    /// For a caller at the unix socket: the address of this node's TCP port, as `http://IP:PORT` or `https://IP:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// A new session. Requests also need the session cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NewSession {
    /// To be sent as `Smartnode-Session` with each request, or as the second protocol of a websocket.
    pub key: String,
    /// The session ends after this time, milliseconds.
    pub ttl_ms: u64,
}
