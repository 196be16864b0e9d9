//! Cluster membership: joining and staying a member, requests to peers, and choosing a node for a machine.
//!
//! [`rpc`] defines the requests between nodes, and [`cluster`] the handle that all other parts of a node use. Decisions
//! about placement ([`schedule`]) and [`disk_space`] are pure. This crate runs no machines.

pub mod address;
pub mod admission;
pub mod anchors;
pub mod bootstrap;
mod calls;
pub mod clock;
pub mod clones;
pub mod cluster;
pub mod cold_start;
pub mod disk_space;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod host;
pub mod identity;
pub mod liveness;
pub mod owners;
pub mod peers;
pub mod renewal;
pub mod rotation;
pub mod rpc;
pub mod schedule;
pub mod start;
pub mod starting;
pub mod status_details;
pub mod streams;
pub mod trust;
