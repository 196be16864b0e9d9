//! Logs that outlive machines and nodes: each node sends the new lines of its machines to two voters, which keep them.
//!
//! Workers keep none, since their root would read the logs of all tenants.

pub mod retention;
pub mod ship;
pub(crate) mod state;
