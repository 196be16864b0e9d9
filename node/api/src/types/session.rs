//! Sessions of browsers.

use serde::{Deserialize, Serialize};

/// A code that begins one session with the rights of whoever has asked for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SessionCode {
    /// The code. It is shown like a token, to `POST /v1/session` of this node.
    pub code: String,
    /// It is void after this time, milliseconds.
    pub ttl_ms: u64,
    /// For a caller at the unix socket: the address of this node's TCP port, as `http://IP:PORT` or `https://IP:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// A session that has begun. Its other half is a cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NewSession {
    /// To be sent as `Smartnode-Session` with each request, or as the second protocol of a websocket.
    pub key: String,
    /// The session ends after this time, milliseconds.
    pub ttl_ms: u64,
}
