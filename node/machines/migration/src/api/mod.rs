//! Implements the admin API for moves, drains and node changes.

mod blocked_drains;
mod handlers;
pub(crate) mod node_admin;
mod operations;

use std::sync::Weak;

use smartnode_api::handler::Route;

use crate::migrator::Migrator;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Migrator>) -> Vec<Route> {
    [handlers::routes(handle), node_admin::routes(handle)].concat()
}
