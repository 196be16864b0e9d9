//! The admin API for networks.

mod connectivity;
mod handlers;
mod networks;

use std::sync::Weak;

use smartnode_api::handler::Route;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<crate::handle::Network>) -> Vec<Route> {
    [connectivity::routes(handle), handlers::routes(handle), networks::routes(handle)].concat()
}
