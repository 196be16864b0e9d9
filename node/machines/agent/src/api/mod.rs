//! Implements the admin API for machines, their streams and quarantined disks.

pub(crate) mod defaults;
mod disk_handlers;
pub(crate) mod disks;
pub(crate) mod guest_image;
mod log_handlers;
mod machine_handlers;
pub(crate) mod machines;
pub(crate) mod orphans;
mod requirements;
mod session_handlers;
mod streams;
mod update_handler;
pub(crate) mod views;
mod waiting;

use std::sync::Weak;

use smartnode_api::handler::Route;

use crate::agent::Agent;

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    [
        disk_handlers::routes(handle),
        disks::routes(handle),
        log_handlers::routes(handle),
        machine_handlers::routes(handle),
        session_handlers::routes(handle),
        update_handler::routes(handle),
    ]
    .concat()
}
