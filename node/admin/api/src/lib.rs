//! The admin API server: HTTP and JSON under `/v1`, on a Unix socket and a TCP port.
//!
//! A request passes through `port` (connections), `gate` (authentication, limits and redaction) and `router` to its
//! handler, which is a method in the package that owns the subject (see [`handler`]). The server reaches the node only
//! through the traits in [`ApiHooks`], and makes no cluster decisions, so its tests need no cluster.
//!
//! The TLS certificate identifies the node, not its address. Clients reject workers and accept any voter. Sending a
//! token to any voter is safe, because voters already have full access to the cluster. A node hands what it
//! cannot serve to a voter (`relay`).

mod anonymous_limits;
mod archives;
mod auth_failures;
mod conflicts;
mod denials;
mod event_stream;
mod extract;
mod freshness;
mod gate;
pub mod handler;
mod hooks;
mod local_api;
mod log_stream;
mod metrics;
#[cfg(test)]
mod openapi_generator;
mod operations;
mod own_routes;
mod port;
mod quorum;
mod referral;
pub mod registry;
mod relay;
mod request_tenant;
mod respond;
mod rights;
mod route;
mod router;
mod service_api;
mod session_routes;
mod sessions;
mod shared;
mod site_proxy;
#[cfg(any(test, feature = "stub"))]
pub mod stub;
#[cfg(test)]
mod tests;
mod time_budget;
mod traits;
mod upgrade;
mod waiting;
mod waiting_socket;
mod websocket;

use smartnode_api_types::{backend, client, failure, frames, json, limits, ops, redact, types};

pub use gate::PageHandler;
pub use hooks::ApiHooks;
pub use local_api::LocalServer;
pub use port::{AdminPort, PortConfig, PortError};
pub use relay::{PeerApi, Relay};
pub use router::server_routes;
pub use traits::{Authenticator, DenialAudit, Quorum, SiteRelay, TenantLimits};
pub use waiting_socket::WaitingSocket;
