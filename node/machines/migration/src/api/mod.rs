//! Implements the admin API for moves, drains and node changes.

mod blocked_drains;
pub(crate) mod node_admin;
mod operations;
