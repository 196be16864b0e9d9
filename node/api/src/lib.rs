//! The admin port: HTTP and JSON under `/v1`, on a Unix socket and a loopback TCP port.
//!
//! `backend` has the traits that the node implements, `types` the JSON types (separate from the domain types, converted
//! with `From`), `failure` the only mapping of errors to statuses and exit codes, and `frames` the `exec` framing. This
//! crate never accesses the ledger, gossip or machines directly, and makes no cluster decisions.

mod anonymous;
mod attempts;
pub mod backend;
pub mod client;
mod denials;
#[cfg(test)]
mod description;
pub mod direct;
mod extract;
pub mod failure;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
pub mod frames;
mod gate;
mod handlers;
pub mod limits;
mod metrics;
mod port;
pub mod redact;
mod respond;
mod rights;
mod router;
mod routes;
pub mod service_api;
mod sessions;
pub mod types;
mod waiting;

pub use extract::IDEMPOTENCY_KEY;
pub use gate::PageHandler;
pub use handlers::streams::UPGRADE_PROTOCOL;
pub use port::{AdminPort, PortConfig, PortError};
pub use redact::{HIDDEN, LAST_LINES};
pub use respond::PROBLEM_JSON;
pub use rights::roles::can;

#[cfg(test)]
mod tests;
