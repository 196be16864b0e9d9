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
    /// The address of this node's TCP port, as `http://IP:PORT` or `https://IP:PORT`. Present only for callers on the
    /// Unix socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// A new session. Requests also need the session cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NewSession {
    /// The session key. Send it in the `Smartnode-Session` header of each request, or as the second WebSocket
    /// subprotocol.
    pub key: String,
    /// Session lifetime in milliseconds.
    pub ttl_ms: u64,
}
