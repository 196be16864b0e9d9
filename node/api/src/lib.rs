//! The admin port: HTTP and JSON under `/v1`, on a unix socket and on a loopback TCP port.
//!
//! `backend` has the traits that the node implements for it, `types` the JSON shapes (apart from the domain's types,
//! with `From`), `failure` the only mapping of refusals to statuses and exit codes, `frames` the framing of `exec`.
//! Nothing here reads the ledger, gossip or a machine, and nothing here decides.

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
