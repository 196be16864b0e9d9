//! Declarations and defaults, named backup targets, and the controller that gives volumes their copies and mode.

mod api;
mod copies;
mod copy_notes;
mod driver;
mod replication;
mod rules;
mod shared;
mod targets;

use std::sync::Weak;

pub(crate) use driver::run;
use smartnode_api::handler::Route;

use crate::handle::Protect;

pub(crate) fn routes(protect: &Weak<Protect>) -> Vec<Route> {
    api::routes(protect).into_iter().chain(targets::routes(protect)).collect()
}
