//! Logs that outlive machines and nodes: each node ships its machines' new lines to two voters.
//!
//! Workers retain no logs, since their root could then read those of all tenants.

mod api;
pub mod retention;
pub mod ship;
