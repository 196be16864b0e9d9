//! The admin API's contract, shared by the server, the packages with handlers and clients.
//!
//! `ops` declares the operations. `types` has their JSON types, `backend` the values that handlers work
//! with, `failure` the only mapping of errors to HTTP statuses and exit codes, and `frames` the framing of `exec`.

pub mod access_rules;
pub mod backend;
pub mod client;
pub mod confirmation;
#[cfg(test)]
mod error_reference;
pub mod event_names;
pub mod failure;
pub mod frames;
pub mod freshness;
pub mod hints;
pub mod json;
pub mod limits;
pub mod ops;
pub mod redact;
pub mod route_warnings;
pub mod types;

pub use redact::{HIDDEN, LAST_LINES_MARKER};
