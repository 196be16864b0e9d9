//! This node as a member of its cluster: how it becomes a member and stays one, its requests to peers, and the choice
//! of a node for a machine.
//!
//! [`asks`] has the requests between nodes, [`cluster`] the handle with which all other parts of a node work. Decisions
//! about placement ([`schedule`]) and disk space ([`room`]) are pure. Nothing here runs a machine.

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
