//! Logs that outlive machines and nodes: each node ships its machines' new lines to two voters.
//!
//! Workers retain no logs, since their root could then read those of all tenants.

mod api;
pub(crate) mod retention;
pub(crate) mod ship;
