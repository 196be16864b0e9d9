//! Implements the admin API for moves, drains and node changes.

pub(crate) mod node_admin;
mod operations;
