//! Runs the machines of one node: starts and stops them, moves them to other nodes, and keeps their disks and volumes.
//!
//! [`reconcile`] makes this node run the machines that the ledger assigns to it; [`moving`] moves machines to other
//! nodes, [`volumes`] keeps their data, [`lease`] says whether exclusive machines may run. All use the parts in
//! [`context`]. Decisions are pure functions, in the `mod.rs` of each folder; drivers beside them run the effects. Not
//! in this package: choosing nodes for machines, and connecting clients to them.

pub mod bounds;
pub mod cleanup;
pub mod context;
pub mod crashes;
pub mod data_age;
pub mod disk_space;
pub mod disks;
pub mod engine;
pub mod fencing;
pub mod guests;
pub mod history;
pub mod hosting;
pub mod image_replication;
pub mod images;
pub mod lease;
pub mod lending;
pub mod logs;
pub mod migration;
pub mod observed;
pub mod operations;
pub mod pool;
pub mod ports;
pub mod readings;
pub mod reconcile;
pub mod secrets;
pub mod serving;
pub mod sessions;
pub mod tokens;
pub mod usage;
pub mod volumes;
