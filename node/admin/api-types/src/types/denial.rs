//! The audit of denied requests.

use serde::{Deserialize, Serialize};

/// A group of identical requests that one node denied. Query strings, headers, bodies and error messages are not
/// recorded, since they may contain secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct DeniedRequest {
    /// The node that denied the requests.
    pub node: String,
    /// The credential, as named in the ledger's audit. Empty if the request was not authenticated.
    pub caller: String,
    /// The caller's top-level tenant. Empty for operators and unauthenticated requests.
    pub tenant: String,
    /// The client's IP address, `uid N` on the unix socket, or `machine` for the API inside machines.
    pub from: String,
    /// The HTTP method.
    pub method: String,
    /// The first 200 bytes of the path.
    pub path: String,
    /// Whether the requests were dry runs.
    pub dry_run: bool,
    /// The HTTP status.
    pub status: u16,
    /// The error code.
    pub code: String,
    /// The number of requests.
    pub count: u64,
    /// The number of this caller's other denied requests whose entries were evicted.
    pub evicted: u64,
    /// The time of the first request.
    pub first_ms: u64,
    /// The time of the latest request.
    pub last_ms: u64,
}
