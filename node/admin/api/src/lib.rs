//! The admin API server: HTTP and JSON under `/v1`, on a Unix socket and a TCP port.
//!
//! A request passes through `port` (connections), `gate` (authentication, limits and redaction) and `router` to its
//! handler. A handler is a method in the package that owns the subject (see [`handler`]), or a function in `handlers`
//! that calls one of the [`Backends`], which tests replace with a fake node. This crate never accesses the ledger,
//! gossip or machines directly, and makes no cluster decisions, so its tests need no cluster.
//!
//! The TLS certificate identifies the node, not its address. Clients reject workers and accept any voter. Sending a
//! token to any voter is safe, because voters already have full access to the cluster. A node hands what it
//! cannot serve to a voter (`relay`).

mod anonymous_limits;
mod auth_failures;
mod backends;
mod denials;
mod extract;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
mod freshness;
mod gate;
pub mod handler;
mod handlers;
mod local_api;
mod metrics;
#[cfg(test)]
mod openapi_generator;
mod operations;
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
mod sessions;
mod shared;
mod site_proxy;
#[cfg(test)]
mod tests;
mod time_budget;
mod waiting;
mod waiting_socket;

use smartnode_api_types::{backend, client, failure, frames, json, limits, ops, redact, types};

pub use backends::Backends;
pub use gate::PageHandler;
pub use local_api::LocalServer;
pub use port::{AdminPort, PortConfig, PortError};
pub use relay::{PeerApi, Relay};
pub use router::server_routes;
pub use waiting_socket::WaitingSocket;
