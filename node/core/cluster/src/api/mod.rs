//! The admin API for nodes, join tokens, CA rotation, catalog sources and the feature level.

pub(crate) mod ca;
mod catalog_sources;
mod feature_level;
mod node_handlers;
pub(crate) mod nodes;
pub(crate) mod views;

use std::sync::Weak;

use smartnode_api::handler::Route;

use crate::requests::Requests;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Requests>) -> Vec<Route> {
    [ca::routes(handle), catalog_sources::routes(handle), feature_level::routes(handle), node_handlers::routes(handle)]
        .concat()
}
