//! The invariants that every run must satisfy, one per file. Violation messages start with the invariant's number, such
//! as I2.

pub mod acknowledged;
pub mod addresses;
pub mod admissions;
pub mod alerts;
pub mod applied_spec;
pub mod capacity;
pub mod cluster_time;
pub mod constraints;
pub mod converged;
pub mod deployments;
pub mod disruption_budget;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod garbage;
pub mod good_copies;
pub mod isolated;
pub mod last_copies;
pub mod lease_waivers;
pub mod linearizable;
pub mod machine_commands;
pub mod machines_once;
pub mod migrated_disks;
pub mod needed_images;
pub mod one_owner;
pub mod own_disk;
pub mod roles;
pub mod same_state;
pub mod services;
pub mod sink_delivery;
pub mod takeovers;
pub mod trusted_cas;
pub mod volumes;
pub mod write_order;
pub mod writers;
