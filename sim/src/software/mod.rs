//! The software that can run on the hosts: parts of the product, from the transport alone to whole nodes, and a
//! control.

pub mod admins;
pub mod budget;
pub mod calls;
pub mod clocks;
pub mod cluster;
pub mod database;
pub mod fragile;
pub mod greedy;
pub mod gremlins;
mod guests;
pub mod history;
pub mod ledger;
pub mod node;
pub mod operators;
pub mod outside;
pub mod ping;
pub mod projects;
pub mod roster;
pub mod rotations;
pub mod served;
pub mod sharing;
pub mod sinks;
pub mod strikes;
