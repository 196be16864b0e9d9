//! Implements the admin API for moves, drains and node changes.

mod node_admin;
mod operations;
